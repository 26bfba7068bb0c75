//! Reads commands from bytes as they arrive: an array of bulk strings, or one line of words (an *inline* command).
//!
//! A request is never nested, so neither is the parser. It reserves nothing for a length that is only announced, and looks at each
//! byte a bounded number of times. Invariant: the commands and the error do not depend on where the input was cut.
//!
//! Source: the specification of the Redis serialization protocol. The errors have the texts that clients know from Redis 7.

use std::ops::Range;

use bytes::{Buf, Bytes, BytesMut};
use smallvec::SmallVec;

use crate::link::BATCH_BYTES_MAX;
use crate::model::edit::integer;
use crate::runtime::SHORT_BYTES;

/// The longest inline command, as in Redis.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// The longest line with a length: a type, a sign, 19 digits and the end of the line.
const LENGTH_BYTES_MAX: usize = 23;
/// About what an argument takes besides its bytes while its command is done: it may become an operation and an outcome.
const ARGUMENT_BYTES: usize = 256;

/// How long a command may be.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    arguments: usize,
    argument_bytes: usize,
    pub(super) command_bytes: usize,
    is_authenticated: bool,
}

impl Bounds {
    /// For a client that has yet to show its API key.
    pub(super) const UNAUTHENTICATED: Bounds = Bounds {
        arguments: 10,
        argument_bytes: SHORT_BYTES,
        command_bytes: SHORT_BYTES,
        is_authenticated: false,
    };

    /// For a client that is served. Where values have to be shorter than scripts and patterns may be, the store refuses them.
    pub(super) fn new(value_bytes_max: usize) -> Bounds {
        let argument_bytes = value_bytes_max.max(INLINE_BYTES_MAX);
        let command_bytes = (2 * argument_bytes + INLINE_BYTES_MAX).max(BATCH_BYTES_MAX);
        Bounds { arguments: 1 << 16, argument_bytes, command_bytes, is_authenticated: true }
    }
}

/// Why the bytes are no command. The connection cannot go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ParseError {
    #[error("invalid multibulk length: a command has at most {0} arguments")]
    Arguments(usize),
    #[error("invalid bulk length: an argument has at most {0} bytes (--max-value-size)")]
    ArgumentLength(usize),
    #[error("too big request: a command has at most {0} bytes")]
    CommandLength(usize),
    #[error("unauthenticated {0} length")]
    Unauthenticated(&'static str),
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    NoBulk(u8),
    #[error("a bulk string does not end after its length")]
    NoEnd,
    #[error("unbalanced quotes in request")]
    Quotes,
    #[error("too big inline request")]
    InlineLength,
}

/// The name of a command and its arguments. There is at least the name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Command {
    bytes: Bytes,
    arguments: Ranges,
}

type Ranges = SmallVec<[Range<u32>; 6]>;

impl Command {
    /// The number of arguments, the name included.
    pub(super) fn len(&self) -> usize {
        self.arguments.len()
    }

    /// An argument; the name is number 0. One that is not there is empty.
    pub(super) fn get(&self, number: usize) -> &[u8] {
        self.arguments.get(number).map_or(&[], |range| &self.bytes[range.start as usize..range.end as usize])
    }

    /// The arguments from this one on.
    pub(super) fn from(&self, first: usize) -> impl ExactSizeIterator<Item = &[u8]> {
        (first.min(self.len())..self.len()).map(|number| self.get(number))
    }

    /// An argument that shares the buffer in which it arrived.
    pub(super) fn value(&self, number: usize) -> Bytes {
        self.bytes.slice_ref(self.get(number))
    }

    /// The memory that it takes until it is answered.
    pub(super) fn weight(&self) -> usize {
        self.bytes.len() + self.len() * ARGUMENT_BYTES
    }

    /// The command in a buffer of its own, so that it keeps no other one alive while it waits in a transaction.
    pub(super) fn detached(self) -> Command {
        Command { bytes: Bytes::copy_from_slice(&self.bytes), ..self }
    }
}

/// What is known of the command at the beginning of the input.
#[derive(Debug, Default)]
pub(super) struct Parser {
    /// How many bytes of it were read.
    read: usize,
    /// How many arguments are still to come. Zero before the length of the array is read.
    missing: usize,
    arguments: Ranges,
}

impl Parser {
    /// Takes the next command off `input`. None if it is not whole yet: the next call has to bring the same bytes, and more.
    pub(super) fn next(
        &mut self,
        input: &mut BytesMut,
        bounds: Bounds,
    ) -> Result<Option<Command>, ParseError> {
        while self.missing == 0 {
            match input.first() {
                None => return Ok(None),
                Some(b'*') => {
                    let wrong = ParseError::Arguments(bounds.arguments);
                    let Some((count, end)) = length(input, wrong)? else { return Ok(None) };
                    match usize::try_from(count) {
                        // Redis ignores an empty array, and one with a negative length.
                        Ok(0) | Err(_) => input.advance(end),
                        Ok(count) if count <= bounds.arguments => (self.read, self.missing) = (end, count),
                        Ok(_) if bounds.is_authenticated => return Err(wrong),
                        Ok(_) => return Err(ParseError::Unauthenticated("multibulk")),
                    }
                }
                Some(_) => match self.line(input, bounds)? {
                    Some(command) if command.len() == 0 => {}
                    command => return Ok(command),
                },
            }
        }
        while self.missing > 0 {
            let Some(range) = bulk(input, self.read, bounds)? else { return Ok(None) };
            (self.read, self.missing) = (range.end + 2, self.missing - 1);
            self.arguments.push(range.start as u32..range.end as u32);
        }
        let Parser { read, arguments, .. } = std::mem::take(self);
        Ok(Some(Command { bytes: input.split_to(read).freeze(), arguments }))
    }

    /// Takes an inline command, which may be empty.
    fn line(&mut self, input: &mut BytesMut, bounds: Bounds) -> Result<Option<Command>, ParseError> {
        let bytes_max = INLINE_BYTES_MAX.min(bounds.command_bytes);
        let allowed = &input[..input.len().min(bytes_max)];
        let Some(end) = allowed[self.read..].iter().position(|byte| *byte == b'\n') else {
            self.read = allowed.len();
            return if self.read < bytes_max { Ok(None) } else { Err(ParseError::InlineLength) };
        };
        let command = words(&input.split_to(std::mem::take(&mut self.read) + end + 1))?;
        // No line that is allowed has too many for a client that is served.
        if command.len() > bounds.arguments {
            Err(ParseError::Unauthenticated("inline"))
        } else {
            Ok(Some(command))
        }
    }
}

/// The number in a line such as `$12`, and the length of that line. None if the line is not whole yet.
fn length(input: &[u8], wrong: ParseError) -> Result<Option<(i64, usize)>, ParseError> {
    let Some(end) = input.iter().take(LENGTH_BYTES_MAX).position(|byte| *byte == b'\n') else {
        return if input.len() < LENGTH_BYTES_MAX { Ok(None) } else { Err(wrong) };
    };
    let number = input[1..end].strip_suffix(b"\r").and_then(integer);
    Ok(Some((number.ok_or(wrong)?, end + 1)))
}

/// Where the bytes of the bulk string are that begins at `at`. None if it is not whole yet.
fn bulk(input: &[u8], at: usize, bounds: Bounds) -> Result<Option<Range<usize>>, ParseError> {
    match input.get(at) {
        None => return Ok(None),
        Some(b'$') => {}
        Some(other) => return Err(ParseError::NoBulk(*other)),
    }
    let wrong = ParseError::ArgumentLength(bounds.argument_bytes);
    let Some((bytes, line)) = length(&input[at..], wrong)? else { return Ok(None) };
    let bytes = usize::try_from(bytes).map_err(|_| wrong)?;
    let range = at + line..(at + line).saturating_add(bytes);
    match range.end {
        end if end > bounds.command_bytes && !bounds.is_authenticated => {
            Err(ParseError::Unauthenticated("bulk"))
        }
        _ if bytes > bounds.argument_bytes => Err(wrong),
        end if end > bounds.command_bytes => Err(ParseError::CommandLength(bounds.command_bytes)),
        end => match input.get(end..end + 2) {
            None => Ok(None),
            Some(b"\r\n") => Ok(Some(range)),
            Some(_) => Err(ParseError::NoEnd),
        },
    }
}

/// Splits a line at white space. Quotes keep a word together; within double ones a backslash begins an escape, such as `\n` or `\x1f`.
fn words(mut line: &[u8]) -> Result<Command, ParseError> {
    let (mut bytes, mut arguments) = (Vec::new(), Ranges::new());
    loop {
        line = line.trim_ascii_start();
        if line.is_empty() {
            return Ok(Command { bytes: bytes.into(), arguments });
        }
        let start = bytes.len() as u32;
        while let [first, rest @ ..] = line
            && !first.is_ascii_whitespace()
        {
            line = rest;
            if let b'"' | b'\'' = first {
                line = quoted(line, *first, &mut bytes).ok_or(ParseError::Quotes)?;
            } else {
                bytes.push(*first);
            }
        }
        arguments.push(start..bytes.len() as u32);
    }
}

/// Appends what stands before the closing quote, and returns what follows it. None unless that quote ends a word.
fn quoted<'a>(mut line: &'a [u8], quote: u8, bytes: &mut Vec<u8>) -> Option<&'a [u8]> {
    let digit = |digit: &u8| char::from(*digit).to_digit(16).map(|digit| digit as u8);
    loop {
        let (byte, rest) = match (quote, line) {
            (_, []) => return None,
            (_, [first, rest @ ..]) if *first == quote => {
                return rest.first().is_none_or(u8::is_ascii_whitespace).then_some(rest);
            }
            (b'"', [b'\\', b'x', high, low, rest @ ..]) if digit(high).and(digit(low)).is_some() => {
                (digit(high)? << 4 | digit(low)?, rest)
            }
            (b'"', [b'\\', letter, rest @ ..]) => {
                let control = b"nrtba".iter().zip(b"\n\r\t\x08\x07").find(|(name, _)| *name == letter);
                (*control.map_or(letter, |(_, byte)| byte), rest)
            }
            (_, [b'\\', b'\'', rest @ ..]) => (b'\'', rest),
            (_, [first, rest @ ..]) => (*first, rest),
        };
        bytes.push(byte);
        line = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::fuzz::parse;

    fn commands(input: &str) -> Result<Vec<Vec<String>>, ParseError> {
        let (commands, error) = parse(input.as_bytes().chunks(1), Bounds::new(1 << 20));
        let words = |command: &Command| command.from(0).map(|word| word.escape_ascii().to_string()).collect();
        error.map_or_else(|| Ok(commands.iter().map(words).collect()), Err)
    }

    #[test]
    fn arrays_and_lines_are_commands_and_empty_ones_are_skipped() {
        let input = "\r\n*0\r\n*-10\r\n*2\r\n$3\r\nGET\r\n$2\r\n\r\n\r\n  PING\n*1\r\n$4\r\nPI";
        assert_eq!(commands(input).unwrap(), [&["GET", "\\r\\n"][..], &["PING"]]);
    }

    #[test]
    fn quotes_keep_words_together() {
        let words = commands("SET \"a b\\xff\\n\\q\" 'it\\'s \\n' \"\"\r\n").unwrap();
        assert_eq!(words, [["SET", "a b\\xff\\nq", "it\\'s \\\\n", ""]]);
        for line in ["GET \"a\n", "GET \"a\"b\n", "GET 'a\n"] {
            assert_eq!(commands(line), Err(ParseError::Quotes), "{line}");
        }
    }

    #[test]
    fn a_length_is_refused_before_its_bytes_arrive() {
        for (input, error) in [
            ("*1000000000\r\n", ParseError::Arguments(1 << 16)),
            ("*1\r\n$9999999999\r\n", ParseError::ArgumentLength(1 << 20)),
            ("*1\r\n$-1\r\n", ParseError::ArgumentLength(1 << 20)),
            ("*1\r\n$111111111111111111111111", ParseError::ArgumentLength(1 << 20)),
            ("*1\r\n*1\r\n", ParseError::NoBulk(b'*')),
            ("*1\r\n$1\r\nab\r\n", ParseError::NoEnd),
            (&"a".repeat(INLINE_BYTES_MAX), ParseError::InlineLength),
        ] {
            assert_eq!(commands(input), Err(error), "{input:.40}");
        }
        for (input, what) in [("*11\r\n", "multibulk"), ("*1\r\n$16385\r\n", "bulk")] {
            let (_, error) = parse([input.as_bytes()], Bounds::UNAUTHENTICATED);
            assert_eq!(error, Some(ParseError::Unauthenticated(what)));
        }
    }
}
