//! `cjson`, as in the manual of Lua CJSON 2.1. Its strings are bytes and its numbers can be `nan`,
//! so a conforming JSON library cannot take its place.

use mlua::{Error, Lua, LuaString, Result, Table, Value};

use crate::budget::{Budget, DEPTH_MAX};
use crate::convert::{Shape, format_number, number};

/// Each byte that has a short escape, and the letter of that escape.
const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (8, b'b'),
    (12, b'f'),
    (b'\n', b'n'),
    (b'\r', b'r'),
    (b'\t', b't'),
];
/// How many bytes of a string are escaped between two checks of the budget.
const CHUNK_BYTES: usize = 4096;

pub(crate) fn encode(
    lua: &Lua,
    budget: &Budget,
    (value, settings): (Value, Table),
) -> Result<LuaString> {
    let depth_max = DEPTH_MAX.min(settings.raw_get("encode_max_depth")?);
    let digits = settings
        .raw_get::<usize>("encode_number_precision")?
        .clamp(1, 14);
    let mut encoder = Encoder {
        budget,
        settings,
        depth_max,
        digits,
        out: Vec::new(),
    };
    encoder.value(&value, 1)?;
    lua.create_string(encoder.out)
}

pub(crate) fn decode(
    lua: &Lua,
    budget: &Budget,
    (text, settings): (LuaString, Table),
) -> Result<Value> {
    let depth_max = DEPTH_MAX.min(settings.raw_get("decode_max_depth")?);
    let (text, allows_invalid) = (
        &text.as_bytes()[..],
        settings.raw_get("decode_invalid_numbers")?,
    );
    let mut decoder = Decoder {
        lua,
        budget,
        depth_max,
        allows_invalid,
        length: text.len(),
        rest: text,
    };
    let value = decoder.value(1)?;
    if decoder.rest.trim_ascii_start().is_empty() {
        Ok(value)
    } else {
        Err(decoder.expected("the end"))
    }
}

struct Encoder<'a> {
    budget: &'a Budget,
    settings: Table,
    depth_max: usize,
    digits: usize,
    out: Vec<u8>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match (value, number(value)) {
            (_, Some(number)) => self.number(number),
            (Value::String(string), _) => self.string(&string.as_bytes()),
            (Value::Boolean(is_true), _) => self.push(if *is_true { "true" } else { "false" }),
            (Value::Nil | Value::LightUserData(_), _) => self.push("null"),
            (Value::Table(_), _) if depth > self.depth_max => Err(Error::runtime(format!(
                "Cannot serialise, excessive nesting ({depth})"
            ))),
            (Value::Table(table), _) => match self.array_length(table)? {
                Some(length) => self.array(table, length, depth + 1),
                None => self.object(table, depth + 1),
            },
            _ => Err(cannot_encode(value.type_name(), "type not supported")),
        }
    }

    fn array_length(&self, table: &Table) -> Result<Option<usize>> {
        let Shape {
            count,
            last_index: Some(last @ 1..),
        } = Shape::of(table, self.budget)?
        else {
            return Ok(None);
        };
        let ratio: usize = self.settings.raw_get("sparse_ratio")?;
        if ratio == 0
            || last <= count.saturating_mul(ratio)
            || last <= self.settings.raw_get("sparse_safe")?
        {
            return Ok(Some(last));
        }
        if self.settings.raw_get("sparse_convert")? {
            Ok(None)
        } else {
            Err(cannot_encode("table", "excessively sparse array"))
        }
    }

    fn array(&mut self, table: &Table, length: usize, depth: usize) -> Result<()> {
        for index in 1..=length {
            self.push(if index == 1 { "[" } else { "," })?;
            self.value(&table.raw_get(index)?, depth)?;
        }
        self.push("]")
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.push("{")?;
        let mut separator = "";
        table.for_each(|key: Value, value: Value| {
            self.push(std::mem::replace(&mut separator, ","))?;
            match (&key, number(&key)) {
                (Value::String(name), _) => self.string(&name.as_bytes())?,
                (_, Some(number)) => self.string(format_number(number, self.digits).as_bytes())?,
                _ => {
                    return Err(cannot_encode(
                        key.type_name(),
                        "table key must be a number or string",
                    ));
                }
            }
            self.push(":")?;
            self.value(&value, depth)
        })?;
        self.push("}")
    }

    fn number(&mut self, number: f64) -> Result<()> {
        if !number.is_finite() {
            match self.settings.raw_get("encode_invalid_numbers")? {
                Value::Boolean(true) => {}
                Value::String(mode) if mode == "null" => return self.push("null"),
                _ => return Err(cannot_encode("number", "must not be NaN or Inf")),
            }
        }
        self.push(&format_number(number, self.digits))
    }

    fn string(&mut self, bytes: &[u8]) -> Result<()> {
        self.push("\"")?;
        for chunk in bytes.chunks(CHUNK_BYTES) {
            self.budget.check_bytes(self.out.len())?;
            for &byte in chunk {
                match ESCAPES.iter().find(|(escaped, _)| *escaped == byte) {
                    Some(&(_, letter)) => self.out.extend([b'\\', letter]),
                    None if byte.is_ascii_control() => {
                        self.out.extend(format!("\\u{byte:04x}").bytes());
                    }
                    None => self.out.push(byte),
                }
            }
        }
        self.push("\"")
    }

    fn push(&mut self, text: &str) -> Result<()> {
        self.out.extend_from_slice(text.as_bytes());
        self.budget.check_bytes(self.out.len())
    }
}

fn cannot_encode(kind: &str, reason: &str) -> Error {
    Error::runtime(format!("Cannot serialise {kind}: {reason}"))
}

struct Decoder<'a> {
    lua: &'a Lua,
    budget: &'a Budget,
    depth_max: usize,
    allows_invalid: bool,
    length: usize,
    rest: &'a [u8],
}

impl Decoder<'_> {
    fn value(&mut self, depth: usize) -> Result<Value> {
        self.budget.check()?;
        if self.skip(b'"') {
            self.string().map(Value::String)
        } else if self.skip(b'[') {
            self.table(b']', depth).map(Value::Table)
        } else if self.skip(b'{') {
            self.table(b'}', depth).map(Value::Table)
        } else {
            self.scalar().ok_or_else(|| self.expected("value"))
        }
    }

    /// Decodes the members of an array or object, up to its `closing` bracket.
    fn table(&mut self, closing: u8, depth: usize) -> Result<Table> {
        if depth > self.depth_max {
            let at = self.length - self.rest.len();
            return Err(Error::runtime(format!(
                "Found too many nested data structures ({depth}) at character {at}"
            )));
        }
        let (table, mut is_first) = (self.lua.create_table()?, true);
        while !self.skip(closing) {
            if !std::mem::take(&mut is_first) {
                self.require(b',', "comma or closing bracket")?;
            }
            if closing == b']' {
                table.raw_push(self.value(depth + 1)?)?;
            } else {
                self.require(b'"', "object key string")?;
                let name = self.string()?;
                self.require(b':', "colon")?;
                table.raw_set(name, self.value(depth + 1)?)?;
            }
        }
        Ok(table)
    }

    fn scalar(&mut self) -> Option<Value> {
        let word = self
            .rest
            .split(|byte| !byte.is_ascii_alphanumeric() && !b"+-.".contains(byte))
            .next()?;
        let value = match str::from_utf8(word).ok()? {
            "null" => Value::NULL,
            "true" => Value::Boolean(true),
            "false" => Value::Boolean(false),
            word if word.starts_with('.') => return None,
            word => Value::Number(
                word.parse()
                    .ok()
                    .filter(|number: &f64| self.allows_invalid || number.is_finite())?,
            ),
        };
        self.rest = &self.rest[word.len()..];
        Some(value)
    }

    /// Decodes the rest of a string after its opening quote.
    fn string(&mut self) -> Result<LuaString> {
        let mut bytes = Vec::new();
        loop {
            let end = self
                .rest
                .iter()
                .position(|byte| matches!(byte, b'"' | b'\\'));
            let (plain, rest) = self
                .rest
                .split_at(end.ok_or_else(|| self.expected("the end of the string"))?);
            bytes.extend_from_slice(plain);
            self.rest = &rest[1..];
            if rest[0] == b'"' {
                return self.lua.create_string(bytes);
            }
            let escaped = self.escape().ok_or_else(|| self.expected("escape code"))?;
            bytes.extend(escaped.encode_utf8(&mut [0; 4]).bytes());
            self.budget.check()?;
        }
    }

    fn escape(&mut self) -> Option<char> {
        let letter = *self.rest.split_off_first()?;
        if letter != b'u' {
            return ESCAPES
                .iter()
                .find(|(_, other)| *other == letter)
                .map(|(byte, _)| char::from(*byte));
        }
        let first = self.code_unit()?;
        char::from_u32(first.into()).or_else(|| {
            self.rest = self.rest.strip_prefix(b"\\u")?;
            char::decode_utf16([first, self.code_unit()?]).next()?.ok()
        })
    }

    fn code_unit(&mut self) -> Option<u16> {
        self.rest.split_off(..4)?.iter().try_fold(0, |unit, digit| {
            Some(unit << 4 | char::from(*digit).to_digit(16)? as u16)
        })
    }

    /// Skips whitespace. Then skips `byte` if it is next, and returns whether it was.
    fn skip(&mut self, byte: u8) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.rest
            .strip_prefix(&[byte])
            .map(|rest| self.rest = rest)
            .is_some()
    }

    fn require(&mut self, byte: u8, name: &str) -> Result<()> {
        if self.skip(byte) {
            Ok(())
        } else {
            Err(self.expected(name))
        }
    }

    fn expected(&self, what: &str) -> Error {
        let at = self.length - self.rest.len() + 1;
        Error::runtime(format!(
            "Expected {what} but found invalid token at character {at}"
        ))
    }
}
