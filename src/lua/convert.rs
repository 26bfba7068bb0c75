//! Conversions between replies and Lua values, by the rules of
//! [Redis](https://redis.io/docs/latest/develop/programmability/lua-api/#data-type-conversion).
//!
//! Invariant: a conversion never calls a metamethod, and a status or an error never contains a line
//! break.

use mlua::{Table, Value};
use shoal_commands::{Error, Layout, Reply, format_double};
use shoal_types::packed;

use crate::budget::{Budget, DEPTH_MAX};
use crate::vm::Vm;

/// The length at which a status or an error is cut.
const LINE_BYTES_MAX: usize = 4096;

/// Converts the reply to a script's command.
pub(crate) fn to_lua(vm: &Vm, reply: &Reply, is_resp3: bool) -> mlua::Result<Value> {
    vm.budget.check()?;
    let (lua, convert) = (&vm.lua, |reply| to_lua(vm, reply, is_resp3));
    let string = |bytes: &[u8]| lua.create_string(bytes).map(Value::String);
    let tagged = |tag: &str, value: Value| lua.create_table_from([(tag, value)]).map(Value::Table);

    match reply {
        Reply::Status(status) => tagged("ok", string(status.as_bytes())?),
        Reply::Error(error) => tagged("err", string(error.to_string().as_bytes())?),
        Reply::Integer(number) => Ok(Value::Number(*number as f64)),
        Reply::Bulk(value) => string(value),
        Reply::Text(text) => string(text.as_bytes()),
        Reply::Double(number) if is_resp3 => tagged("double", Value::Number(*number)),
        Reply::Double(number) => string(format_double(*number).as_bytes()),
        Reply::Packed(layout, strings) => unpack(vm, *layout, strings, is_resp3).map(Value::Table),
        Reply::Array(all) | Reply::Map(all) => {
            let list = lua.create_table_with_capacity(all.len(), 0)?;
            for (index, element) in (1..).zip(all) {
                list.raw_set(index, convert(element)?)?;
            }
            Ok(Value::Table(list))
        }
        Reply::Pairs(all) => {
            let table = lua.create_table()?;
            for [key, value] in all.as_chunks().0 {
                let (key, value) = (convert(key)?, convert(value)?);
                if is_resp3 {
                    table.raw_set(key, value)?;
                } else {
                    table.raw_push(lua.create_sequence_from([key, value])?)?;
                }
            }
            let table = Value::Table(table);
            if is_resp3 {
                tagged("map", table)
            } else {
                Ok(table)
            }
        }
        _ => Ok(if is_resp3 {
            Value::Nil
        } else {
            Value::Boolean(false)
        }),
    }
}

fn unpack(vm: &Vm, layout: Layout, strings: &[u8], is_resp3: bool) -> mlua::Result<Table> {
    let (lua, table, mut strings) = (&vm.lua, vm.lua.create_table()?, packed::iter(strings));
    while let Some(first) = strings.next() {
        vm.budget.check()?;
        let mut second = || match strings.next().unwrap_or_default() {
            digits if layout.has_doubles(is_resp3) => to_lua(
                vm,
                &Reply::Double(line(digits).parse().unwrap_or_default()),
                true,
            ),
            fields if layout == Layout::Entries => {
                unpack(vm, Layout::Array, fields, is_resp3).map(Value::Table)
            }
            string => lua.create_string(string).map(Value::String),
        };

        match (layout, Value::String(lua.create_string(first)?)) {
            (Layout::Set, member) if is_resp3 => table.raw_set(member, true)?,
            (Layout::Map, field) if is_resp3 => table.raw_set(field, second()?)?,
            (_, first) if layout.is_nested(is_resp3) => {
                table.raw_push(lua.create_sequence_from([first, second()?])?)?;
            }
            (_, string) => table.raw_push(string)?,
        }
    }

    match layout {
        Layout::Set if is_resp3 => lua.create_table_from([("set", table)]),
        Layout::Map if is_resp3 => lua.create_table_from([("map", table)]),
        _ => Ok(table),
    }
}

/// Encodes a script's result for its client. As one buffer, a result of any shape has a known size.
pub(crate) struct Encoder<'a> {
    budget: &'a Budget,
    /// Whether the script has chosen RESP3, which has booleans.
    has_booleans: bool,
    /// Whether the client has.
    is_resp3: bool,
    out: Vec<u8>,
}

impl Encoder<'_> {
    pub(crate) fn new(budget: &Budget, has_booleans: bool, is_resp3: bool) -> Encoder<'_> {
        Encoder {
            budget,
            has_booleans,
            is_resp3,
            out: Vec::new(),
        }
    }

    pub(crate) fn finish(mut self, value: &Value) -> mlua::Result<Reply> {
        self.value(value, 0)?;
        Ok(match &self.out[..] {
            [b'-', message @ .., _, _] => Reply::Error(error(&line(message))),
            _ => Reply::Encoded(self.out.into_boxed_slice().into()),
        })
    }

    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        match (value, number(value)) {
            (_, Some(number)) => self.line(b':', number as i64),
            (Value::String(string), _) => self.string(b'$', &string.as_bytes()),
            (Value::Boolean(is_true), _) if self.has_booleans && self.is_resp3 => {
                self.line(b'#', if *is_true { "t" } else { "f" })
            }
            (Value::Boolean(is_true), _) if self.has_booleans || *is_true => {
                self.line(b':', u8::from(*is_true))
            }
            (Value::Table(_), _) if depth == DEPTH_MAX => {
                self.line(b'-', "ERR reached lua stack limit")
            }
            (Value::Table(table), _) => self.table(table, depth + 1),
            _ if self.is_resp3 => self.line(b'_', ""),
            _ => self.line(b'$', -1),
        }
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        for tag in [
            "err",
            "ok",
            "double",
            "big_number",
            "verbatim_string",
            "map",
            "set",
        ] {
            let field = table.raw_get(tag)?;
            match (tag, &field, number(&field)) {
                ("err", Value::String(text), _) => return self.line(b'-', line(&text.as_bytes())),
                ("ok", Value::String(text), _) => return self.line(b'+', line(&text.as_bytes())),
                ("double", _, Some(number)) => {
                    return self.resp3_line(b',', &format_double(number));
                }
                ("big_number", Value::String(text), _) => {
                    return self.resp3_line(b'(', &line(&text.as_bytes()));
                }
                ("verbatim_string", Value::Table(fields), _) => {
                    if let (Value::String(format), Value::String(text)) =
                        (fields.raw_get("format")?, fields.raw_get("string")?)
                    {
                        return self.verbatim(&format.as_bytes(), &text.as_bytes());
                    }
                }
                ("map" | "set", Value::Table(members), _) => {
                    return self.members(members, tag == "map", depth);
                }
                _ => {}
            }
        }

        // An array ends at its first nil.
        let length = table
            .sequence_values::<Value>()
            .try_fold(0, |length, _| self.budget.check().map(|()| length + 1))?;
        self.line(b'*', length)?;
        for index in 1..=length {
            self.value(&table.raw_get(index)?, depth)?;
        }
        Ok(())
    }

    fn members(&mut self, table: &Table, is_map: bool, depth: usize) -> mlua::Result<()> {
        let Shape { count, .. } = Shape::of(table, self.budget)?;
        match (self.is_resp3, is_map) {
            (true, _) => self.line(if is_map { b'%' } else { b'~' }, count)?,
            (false, _) => self.line(b'*', if is_map { 2 * count } else { count })?,
        }
        let mut left = count;
        table.for_each(|key: Value, value: Value| {
            left = left.wrapping_sub(1);
            self.value(&key, depth)?;
            if is_map {
                self.value(&value, depth)
            } else {
                Ok(())
            }
        })?;
        // The garbage collector can remove the members of a weak table.
        if left == 0 {
            Ok(())
        } else {
            Err(mlua::Error::runtime("table changed while it was encoded"))
        }
    }

    fn verbatim(&mut self, format: &[u8], text: &[u8]) -> mlua::Result<()> {
        if !self.is_resp3 {
            return self.string(b'$', text);
        }
        let format = format.iter().chain(b"   ").take(3);
        self.string(
            b'=',
            &format.chain(b":").chain(text).copied().collect::<Vec<_>>(),
        )
    }

    /// Encodes a type that is a bulk string in RESP2.
    fn resp3_line(&mut self, kind: u8, text: &str) -> mlua::Result<()> {
        if self.is_resp3 {
            self.line(kind, text)
        } else {
            self.string(b'$', text.as_bytes())
        }
    }

    fn string(&mut self, kind: u8, bytes: &[u8]) -> mlua::Result<()> {
        self.line(kind, bytes.len())?;
        self.push_terminated(bytes)
    }

    fn line(&mut self, kind: u8, content: impl std::fmt::Display) -> mlua::Result<()> {
        self.out.push(kind);
        self.push_terminated(content.to_string().as_bytes())
    }

    fn push_terminated(&mut self, bytes: &[u8]) -> mlua::Result<()> {
        self.budget.check_bytes(self.out.len() + bytes.len())?;
        self.out.reserve(bytes.len() + 2);
        self.out.extend_from_slice(bytes);
        self.out.extend_from_slice(b"\r\n");
        Ok(())
    }
}

/// The keys of a table, which decide whether it is encoded as an array.
pub(crate) struct Shape {
    pub(crate) count: usize,
    /// The greatest key, if all keys are positive integers.
    pub(crate) last_index: Option<usize>,
}

impl Shape {
    pub(crate) fn of(table: &Table, budget: &Budget) -> mlua::Result<Shape> {
        let (mut count, mut last_index) = (0, Some(0));
        table.for_each(|key: Value, _: Value| {
            let index = number(&key).filter(|index| *index >= 1.0 && index.fract() == 0.0);
            last_index = last_index
                .zip(index)
                .map(|(last, index)| (index as usize).max(last));
            count += 1;
            budget.check()
        })?;
        Ok(Shape { count, last_index })
    }
}

/// Returns the value of a Lua number, without converting strings.
pub(crate) fn number(value: &Value) -> Option<f64> {
    value
        .as_number()
        .or(value.as_integer().map(|integer| integer as f64))
}

/// Formats a number like C's `%.*g`, with that many significant `digits`.
pub(crate) fn format_number(number: f64, digits: usize) -> String {
    if number.is_nan() {
        return if number.is_sign_negative() {
            "-nan"
        } else {
            "nan"
        }
        .into();
    }
    if number == 0.0 || number.is_infinite() {
        return number.to_string();
    }

    let integer = number as i64;
    if integer as f64 == number && integer.unsigned_abs() < 10_u64.pow(digits.min(15) as u32) {
        return integer.to_string();
    }

    let trim = |text: &str| {
        if text.contains('.') {
            text.trim_end_matches('0').trim_end_matches('.')
        } else {
            text
        }
        .to_owned()
    };

    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or_default();
    match exponent.parse().unwrap_or_default() {
        exponent @ -4.. if exponent < digits as i32 => trim(&format!(
            "{number:.*}",
            (digits as i32 - 1 - exponent) as usize
        )),
        exponent => format!("{}e{exponent:+03}", trim(mantissa)),
    }
}

/// Makes text fit on one line of the protocol.
pub(crate) fn line(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(LINE_BYTES_MAX)]).replace(['\r', '\n'], " ")
}

/// Splits the text of an error into its code and its message.
pub(crate) fn error(text: &str) -> Error {
    let (code, message) = text.split_once(' ').unwrap_or((text, ""));
    Error {
        code: code.to_owned().into(),
        message: message.to_owned().into(),
    }
}
