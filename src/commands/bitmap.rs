//! The bits of strings. Bit 0 is the most significant one of the first byte, and the bits beyond a
//! string's end are zero.

use std::ops::Range;

use shoal_types::{Key, Splice, integer};

use crate::table::commands;
use crate::{Call, Draft, Error, Reply};

commands! {
    "getbit"       3 [READ]       FIRST getbit;
    "setbit"       4 [READ WRITE] FIRST setbit;
    "bitcount"    -2 [READ]       FIRST bitcount;
    "bitpos"      -3 [READ]       FIRST bitpos;
    "bitfield"    -2 [READ WRITE] FIRST bitfield;
    "bitfield_ro" -2 [READ]       FIRST bitfield;
}

/// The number of bits in the largest string of Redis.
const OFFSET_END: u64 = 1 << 32;

/// An integer within a string.
#[derive(Clone, Copy)]
struct Field {
    offset: u64,
    bits: u32,
    is_signed: bool,
}

/// One subcommand of `BITFIELD`.
enum Access {
    Get,
    Set(i64, Overflow),
    Add(i64, Overflow),
}

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

impl Field {
    fn bit(call: &Call) -> Result<Field, Error> {
        Ok(Field {
            offset: offset(call.get(2), 1)?,
            bits: 1,
            is_signed: false,
        })
    }

    /// Parses a type such as `u8`, and an offset in bits or, after `#`, in fields.
    fn parse(kind: &[u8], position: &[u8]) -> Result<Field, Error> {
        let (is_signed, bits) = match kind.split_first().map(|(sign, bits)| (sign, integer(bits))) {
            Some((b'i' | b'I', Some(bits @ 1..=64))) => (true, bits as u32),
            Some((b'u' | b'U', Some(bits @ 1..=63))) => (false, bits as u32),
            _ => {
                return Err(Error::new(
                    "Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
                ));
            }
        };
        let offset = match position.strip_prefix(b"#") {
            Some(index) => offset(index, bits.into())?,
            None => offset(position, 1)?,
        };
        Ok(Field {
            offset,
            bits,
            is_signed,
        })
    }

    /// The bytes that have a part of the field. There are at most nine.
    fn bytes(self) -> Range<usize> {
        let end = self.offset + u64::from(self.bits);
        (self.offset / 8) as usize..end.div_ceil(8) as usize
    }

    /// Returns those bytes as one number, and the place of the field's lowest bit in it.
    fn window(self, string: &[u8]) -> (u128, u32) {
        let byte = |index| u128::from(string.get(index).copied().unwrap_or(0));
        let window = self.bytes().fold(0, |all, index| all << 8 | byte(index));
        let shift = 8 * self.bytes().end as u64 - self.offset - u64::from(self.bits);
        (window, shift as u32)
    }

    fn read(self, draft: &Draft, key: &Key) -> Result<i64, Error> {
        let (window, shift) = self.window(string(draft, key)?);
        Ok(self.wrap((window >> shift) as i128))
    }

    /// Changes the string only if the field has another value, or is beyond its end.
    fn write(self, draft: &mut Draft, key: &Key, value: i64) -> Result<(), Error> {
        let string = string(draft, key)?;
        let (old, shift) = self.window(string);
        let mask = ((1 << self.bits) - 1) << shift;
        let new = old & !mask | (value as u128) << shift & mask;

        let range = self.bytes();
        if new != old || range.end > string.len() {
            let bytes = new.to_be_bytes()[size_of::<u128>() - range.len()..].to_vec();
            draft.splice(key, Splice::new(range, bytes.into()))?;
        }
        Ok(())
    }

    /// Returns what the field makes of `value`, unless that fails.
    fn fit(self, value: i128, overflow: Overflow) -> Option<i64> {
        let (min, max) = match self.is_signed {
            true => (-1 << (self.bits - 1), (1 << (self.bits - 1)) - 1),
            false => (0, (1 << self.bits) - 1),
        };
        match overflow {
            Overflow::Wrap => Some(self.wrap(value)),
            Overflow::Saturate => Some(value.clamp(min, max) as i64),
            Overflow::Fail => (min..=max).contains(&value).then_some(value as i64),
        }
    }

    /// Keeps the lowest bits of `value`.
    fn wrap(self, value: i128) -> i64 {
        let unused = i128::BITS - self.bits;
        match self.is_signed {
            true => (value << unused >> unused) as i64,
            false => ((value as u128) << unused >> unused) as i64,
        }
    }
}

fn string<'a>(draft: &'a Draft, key: &Key) -> Result<&'a [u8], Error> {
    Ok(draft.string(key)?.map_or(&[], |string| string))
}

/// Parses a number of units that have `bits` each.
fn offset(text: &[u8], bits: u64) -> Result<u64, Error> {
    let offset = integer(text).and_then(|number| u64::try_from(number).ok()?.checked_mul(bits));
    offset
        .filter(|offset| *offset < OFFSET_END)
        .ok_or(Error::new("bit offset is not an integer or out of range"))
}

fn getbit(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let bit = Field::bit(call)?;
    bit.read(draft, call.key()).map(Reply::Integer)
}

fn setbit(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let bit = Field::bit(call)?;
    let Some(value @ 0..=1) = integer(call.get(3)) else {
        return Err(Error::new("bit is not an integer or out of range"));
    };
    let old = bit.read(draft, call.key())?;
    bit.write(draft, call.key(), value)?;
    Ok(Reply::Integer(old))
}

/// Inclusive offsets, of which negative ones count from the end.
struct Span {
    first: i64,
    last: i64,
    /// The bits in a unit.
    unit: i64,
}

impl Span {
    /// Parses `[first [last [BYTE | BIT]]]`, from the argument `index` on.
    fn parse(call: &Call, index: usize) -> Result<Span, Error> {
        if call.len() > index + 3 {
            return Err(Error::SYNTAX);
        }
        let or = |index, default| match index < call.len() {
            true => call.integer(index),
            false => Ok(default),
        };
        let (first, last) = (or(index, 0)?, or(index + 1, -1)?);
        let is_in_bits = call.len() > index + 2 && call.choice(index + 2, ["byte", "bit"])?;
        let unit = if is_in_bits { 1 } else { 8 };
        Ok(Span { first, last, unit })
    }

    /// Returns the offsets of the bits in a string of that many `bytes`.
    fn bits(&self, bytes: usize) -> Range<usize> {
        let len = 8 * bytes as i64 / self.unit;
        let resolve = |end: i64| if end < 0 { (len + end).max(0) } else { end };
        let end = resolve(self.last).saturating_add(1).min(len);
        let start = resolve(self.first).min(end);
        (start * self.unit) as usize..(end * self.unit) as usize
    }
}

/// Splits a range of `bits` into the whole bytes in it, and the bits before and after those.
fn split(bits: Range<usize>) -> [Range<usize>; 3] {
    let start = bits.start.next_multiple_of(8).min(bits.end);
    let end = (bits.end / 8 * 8).max(start);
    [bits.start..start, start / 8..end / 8, end..bits.end]
}

fn is_set(string: &[u8], bit: usize) -> bool {
    string[bit / 8] & 0x80 >> (bit % 8) != 0
}

/// `BITCOUNT key [first last [BYTE | BIT]]`
fn bitcount(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let Some(string) = draft.string(call.key())?.cloned() else {
        return Ok(Reply::Integer(0));
    };
    if call.len() == 3 {
        return Err(Error::SYNTAX);
    }
    let span = Span::parse(call, 2)?;
    if span.last < span.first && span.first < 0 {
        return Ok(Reply::Integer(0));
    }

    let [before, bytes, after] = split(span.bits(string.len()));
    draft.spend(bytes.len())?;
    let whole = string[bytes].iter().map(|byte| byte.count_ones() as usize);
    let others = before.chain(after).filter(|bit| is_set(&string, *bit));
    Ok(Reply::count(whole.sum::<usize>() + others.count()))
}

/// `BITPOS key bit [first [last [BYTE | BIT]]]`
fn bitpos(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let wanted = match call.integer(2)? {
        bit @ 0..=1 => bit == 1,
        _ => return Err(Error::new("The bit argument must be 1 or 0.")),
    };
    let Some(string) = draft.string(call.key())?.cloned() else {
        return Ok(Reply::Integer(if wanted { -1 } else { 0 }));
    };

    let bits = Span::parse(call, 3)?.bits(string.len());
    let [before, mut bytes, after] = split(bits.clone());
    draft.spend(bytes.len())?;
    let without = if wanted { 0 } else { u8::MAX };
    let byte = bytes.find(|index| string[*index] != without);
    let within = byte.map_or(0..0, |index| 8 * index..8 * (index + 1));
    let mut candidates = before.chain(within).chain(after);
    let found = candidates.find(|bit| is_set(&string, *bit) == wanted);

    // Without a last offset, the zeros after the string count.
    let is_open = !wanted && call.len() <= 4 && !bits.is_empty();
    let found = found.or(is_open.then_some(bits.end));
    Ok(found.map_or(Reply::Integer(-1), Reply::count))
}

/// `BITFIELD key [GET type offset | SET type offset value | INCRBY type offset step |
/// OVERFLOW WRAP | SAT | FAIL]…`, and `BITFIELD_RO`.
fn bitfield(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (key, accesses) = (call.key(), accesses(call)?);
    let written = accesses
        .iter()
        .filter(|(_, access)| !matches!(access, Access::Get));
    let end = written.map(|(field, _)| field.bytes().end).max();
    if end.is_some() && call.spec.name == "bitfield_ro" {
        return Err(Error::new("BITFIELD_RO only supports the GET subcommand"));
    }
    draft.spend_on_reply(accesses.len())?;

    // As in Redis, the string grows even for a write that fails.
    let length = string(draft, key)?.len();
    if let Some(end) = end.filter(|end| *end > length) {
        draft.splice(key, Splice::new(end - 1..end, vec![0].into()))?;
    }

    let mut replies = Vec::with_capacity(accesses.len());
    for (field, access) in accesses {
        let old = field.read(draft, key)?;
        let (new, reply) = match access {
            Access::Get => (None, Some(old)),
            Access::Set(value, overflow) => {
                // Redis takes a negative number for a large unsigned one.
                let value = match field.is_signed {
                    true => i128::from(value),
                    false => i128::from(value as u64),
                };
                let new = field.fit(value, overflow);
                (new, new.and(Some(old)))
            }
            Access::Add(step, overflow) => {
                let new = field.fit(i128::from(old) + i128::from(step), overflow);
                (new, new)
            }
        };
        if let Some(new) = new {
            field.write(draft, key, new)?;
        }
        replies.push(reply.map_or(Reply::Null, Reply::Integer));
    }
    Ok(Reply::Array(replies))
}

fn accesses(call: &Call) -> Result<Vec<(Field, Access)>, Error> {
    let mut accesses = Vec::new();
    let mut overflow = Overflow::Wrap;
    let mut index = 2;
    while index < call.len() {
        let subcommand = call.keyword(index);
        let next = match (&*subcommand, call.len() - index) {
            ("overflow", 2..) => index + 2,
            ("get", 3..) => index + 3,
            ("set" | "incrby", 4..) => index + 4,
            _ => return Err(Error::SYNTAX),
        };

        if subcommand == "overflow" {
            overflow = match &*call.keyword(index + 1) {
                "wrap" => Overflow::Wrap,
                "sat" => Overflow::Saturate,
                "fail" => Overflow::Fail,
                _ => return Err(Error::new("Invalid OVERFLOW type specified")),
            };
        } else {
            let field = Field::parse(call.get(index + 1), call.get(index + 2))?;
            let access = match &*subcommand {
                "get" => Access::Get,
                "set" => Access::Set(call.integer(index + 3)?, overflow),
                _ => Access::Add(call.integer(index + 3)?, overflow),
            };
            accesses.push((field, access));
        }
        index = next;
    }
    Ok(accesses)
}

#[cfg(test)]
mod tests {
    use crate::testing::expect;

    #[test]
    fn bits_are_set_counted_and_found() {
        expect(
            r#"BITPOS k 0 => 0
            SETBIT k 9 1 => 0
            SETBIT k 9 1 => 1
            GET k => "\x00@"
            GETBIT k 900 => 0
            BITCOUNT k => 1
            BITCOUNT k 10 -1 BIT => 0
            BITPOS k 1 => 9
            BITPOS k 0 9 12 BIT => 10
            SETBIT k 160000 1 => TOOLARGE…
            SETBIT k 4294967296 1 => ERR bit offset is not an integer or out of range"#,
        );
    }

    #[test]
    fn fields_wrap_saturate_or_fail() {
        expect(
            r#"BITFIELD k GET u8 0 => [0]
            EXISTS k => 0
            BITFIELD k SET i64 3 -2 GET i64 3 GET u3 64 => [0 -2 6]
            BITFIELD n SET u16 #1 65534 OVERFLOW SAT INCRBY u16 #1 5 => [0 65535]
            BITFIELD n OVERFLOW FAIL INCRBY u16 #1 1 OVERFLOW WRAP INCRBY u16 #1 2 => [nil 1]
            BITFIELD n INCRBY u8 0 1 SET u8 160000 1 => TOOLARGE…
            BITFIELD_RO n GET u16 16 GET u8 0 => [1 0]
            BITFIELD_RO n SET u8 0 1 => ERR BITFIELD_RO only supports the GET subcommand"#,
        );
    }
}
