//! `struct`: C structures, in the format of Roberto Ierusalimschy's
//! [library](https://www.inf.puc-rio.br/~roberto/struct/) on a little-endian 64-bit machine.

use mlua::{Error, Lua, LuaString, Result, Table, Value};

use crate::budget::Budget;
use crate::convert::number;

const INTEGER_BYTES_MAX: usize = 16;

pub(crate) fn pack(
    lua: &Lua,
    budget: &Budget,
    (format, values): (LuaString, Table),
) -> Result<LuaString> {
    let (format, mut out, mut index) = (format.as_bytes(), Vec::new(), 0_usize);
    let mut layout = Layout::new(&format, budget);

    while let Some(Field { kind, start, bytes }) = layout.next(out.len())? {
        out.resize(start, 0);
        if kind != Kind::Padding {
            index += 1;
        }

        match kind {
            Kind::Padding => out.push(0),
            Kind::Signed | Kind::Unsigned | Kind::Float => {
                let value: f64 = values.raw_get(index)?;
                let bits: i128 = match (kind, bytes) {
                    (Kind::Float, 4) => (value as f32).to_bits().into(),
                    (Kind::Float, _) => value.to_bits().into(),
                    _ => value as i128,
                };
                out.extend_from_slice(&bits.to_le_bytes()[..bytes]);
                layout.order(&mut out[start..]);
            }
            Kind::Chars | Kind::Terminated => {
                let string = values.raw_get::<LuaString>(index)?.as_bytes();
                let part = string.get(..if bytes == 0 { string.len() } else { bytes });
                let part = part.ok_or_else(|| Error::runtime("string too short"))?;
                budget.check_bytes(start + part.len())?;
                out.extend_from_slice(part);
                if kind == Kind::Terminated {
                    out.push(0);
                }
            }
        }
    }
    lua.create_string(out)
}

/// Returns the values that start at `position`, which counts from 1, followed by the position after
/// them.
pub(crate) fn unpack(
    lua: &Lua,
    budget: &Budget,
    (format, data, position): (LuaString, LuaString, usize),
) -> Result<Table> {
    let (format, data, values) = (format.as_bytes(), data.as_bytes(), lua.create_table()?);
    let too_short = || Error::runtime("data string too short");
    let mut end = position
        .checked_sub(1)
        .filter(|offset| *offset <= data.len())
        .ok_or_else(too_short)?;

    let mut layout = Layout::new(&format, budget);
    while let Some(Field { kind, start, bytes }) = layout.next(end)? {
        let rest = data.get(start..).ok_or_else(too_short)?;
        let bytes = match (kind, bytes) {
            (Kind::Terminated, _) => rest
                .iter()
                .position(|byte| *byte == 0)
                .ok_or_else(too_short)?,
            (Kind::Chars, 0) => {
                let previous = number(&values.raw_pop::<Value>()?);
                previous.ok_or_else(|| Error::runtime("format 'c0' needs a previous size"))?
                    as usize
            }
            _ => bytes,
        };

        let field = rest.get(..bytes).ok_or_else(too_short)?;
        match kind {
            Kind::Padding => {}
            Kind::Chars | Kind::Terminated => values.raw_push(lua.create_string(field)?)?,
            Kind::Signed | Kind::Unsigned | Kind::Float => {
                values.raw_push(layout.number(kind, field))?;
            }
        }
        end = start + bytes + usize::from(kind == Kind::Terminated);
    }

    values.raw_push(end + 1)?;
    Ok(values)
}

pub(crate) fn size(_: &Lua, budget: &Budget, (format,): (LuaString,)) -> Result<usize> {
    let (format, mut end) = (format.as_bytes(), 0);
    let mut layout = Layout::new(&format, budget);
    while let Some(Field { start, bytes, .. }) = layout.next(end)? {
        if bytes == 0 {
            return Err(Error::runtime("options 'c0' and 's' have no fixed size"));
        }
        end = start + bytes;
    }
    Ok(end)
}

/// A parser of a format string.
struct Layout<'a> {
    rest: &'a [u8],
    budget: &'a Budget,
    is_big_endian: bool,
    alignment: usize,
}

struct Field {
    kind: Kind,
    start: usize,
    /// Zero if the size depends on the value.
    bytes: usize,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Padding,
    Signed,
    Unsigned,
    Float,
    Chars,
    Terminated,
}

impl<'a> Layout<'a> {
    fn new(format: &'a [u8], budget: &'a Budget) -> Layout<'a> {
        Layout {
            rest: format,
            budget,
            is_big_endian: false,
            alignment: 1,
        }
    }

    /// Returns the next field, given the `end` of the previous one.
    fn next(&mut self, end: usize) -> Result<Option<Field>> {
        while let Some(&option) = self.rest.split_off_first() {
            self.budget.check_bytes(end)?;
            let invalid =
                || Error::runtime(format!("invalid format option '{}'", option.escape_ascii()));

            match option {
                b' ' => {}
                b'<' | b'>' => self.is_big_endian = option == b'>',
                b'!' => {
                    self.alignment = self
                        .count(8)
                        .filter(|bytes| bytes.is_power_of_two())
                        .ok_or_else(invalid)?;
                }
                _ => {
                    let (kind, bytes) = self.field(option).ok_or_else(invalid)?;
                    let alignment = if kind == Kind::Chars {
                        1
                    } else {
                        bytes.clamp(1, self.alignment)
                    };
                    return Ok(Some(Field {
                        kind,
                        start: end.next_multiple_of(alignment),
                        bytes,
                    }));
                }
            }
        }
        Ok(None)
    }

    fn field(&mut self, option: u8) -> Option<(Kind, usize)> {
        let integer = if option.is_ascii_lowercase() {
            Kind::Signed
        } else {
            Kind::Unsigned
        };
        Some(match option {
            b'b' | b'B' => (integer, 1),
            b'h' | b'H' => (integer, 2),
            b'l' | b'L' | b'T' => (integer, 8),
            b'i' | b'I' => (
                integer,
                self.count(4)
                    .filter(|bytes| (1..=INTEGER_BYTES_MAX).contains(bytes))?,
            ),
            b'f' => (Kind::Float, 4),
            b'd' => (Kind::Float, 8),
            b'x' => (Kind::Padding, 1),
            b'c' => (Kind::Chars, self.count(1)?),
            b's' => (Kind::Terminated, 0),
            _ => return None,
        })
    }

    /// Parses the optional number after an option. Returns `None` if it overflows.
    fn count(&mut self, default: usize) -> Option<usize> {
        let digits = self
            .rest
            .iter()
            .take_while(|byte| byte.is_ascii_digit())
            .count();
        let digits = str::from_utf8(self.rest.split_off(..digits)?).ok()?;
        if digits.is_empty() {
            Some(default)
        } else {
            digits.parse().ok().map(|count: u32| count as usize)
        }
    }

    fn number(&self, kind: Kind, field: &[u8]) -> f64 {
        let mut bytes = [0; INTEGER_BYTES_MAX];
        bytes[..field.len()].copy_from_slice(field);
        self.order(&mut bytes[..field.len()]);
        let (bits, unused) = (
            u128::from_le_bytes(bytes),
            8 * (INTEGER_BYTES_MAX - field.len()),
        );
        match (kind, field.len()) {
            (Kind::Float, 4) => f32::from_bits(bits as u32).into(),
            (Kind::Float, _) => f64::from_bits(bits as u64),
            (Kind::Signed, _) => ((bits << unused) as i128 >> unused) as f64,
            _ => bits as f64,
        }
    }

    /// Converts between little-endian and the current byte order.
    fn order(&self, bytes: &mut [u8]) {
        if self.is_big_endian {
            bytes.reverse();
        }
    }
}
