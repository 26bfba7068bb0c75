//! An incremental command parser. A command is an array of bulk strings, or a single line of words
//! (an *inline* command).
//!
//! Commands are never nested, so the parser is not recursive. It never preallocates memory based on
//! a length sent by the client, and it runs in linear time. Invariant: the parser returns the same
//! commands and errors regardless of how the input is split into chunks.
//!
//! The parser follows the RESP specification, and its error messages match those of Redis 7.

use std::ops::Range;

use bytes::{Buf, Bytes, BytesMut};
use smallvec::SmallVec;

use crate::node::request_bytes_max;
use crate::runtime::SMALL_VALUE_BYTES;
use crate::types::integer;

/// Maximum size of an inline command, as in Redis.
const INLINE_BYTES_MAX: usize = 64 << 10;
/// Maximum size of a length prefix such as `$12`: a type byte, a sign, 19 digits and CRLF.
const LENGTH_BYTES_MAX: usize = 23;
/// The memory that an argument takes once it is parsed, apart from its bytes.
pub(super) const ARGUMENT_OVERHEAD_BYTES: usize = 32;
/// The size of the shortest argument, `$0\r\n\r\n`.
const ARGUMENT_BYTES_MIN: usize = 6;
/// A command that announces more than this is taken for a corrupt stream, and is not skipped. Redis
/// closes the connection at the same size (`client-query-buffer-limit`).
const SKIPPED_BYTES_MAX: usize = 1 << 30;

/// The size limits for a command.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommandLimits {
    arguments: usize,
    argument_bytes: usize,
    /// The limit on the memory that one command or transaction takes.
    pub(super) command_bytes: usize,
    pub(super) is_authenticated: bool,
}

impl CommandLimits {
    /// The limits for a client that has not authenticated yet.
    pub(super) const UNAUTHENTICATED: CommandLimits = CommandLimits {
        arguments: 10,
        argument_bytes: SMALL_VALUE_BYTES,
        command_bytes: SMALL_VALUE_BYTES,
        is_authenticated: false,
    };

    /// Returns the limits for an authenticated client. The maximum argument size is at least 64
    /// KiB, so that scripts and patterns fit even if `value_bytes_max` is small. The store enforces
    /// the value size limit separately. `body_bytes` is `--max-body-memory`.
    pub(super) fn new(value_bytes_max: usize, body_bytes: usize) -> CommandLimits {
        let argument_bytes = value_bytes_max.max(INLINE_BYTES_MAX);
        let command_bytes = request_bytes_max(body_bytes.min(SKIPPED_BYTES_MAX), argument_bytes);
        let arguments = command_bytes / (ARGUMENT_BYTES_MIN + ARGUMENT_OVERHEAD_BYTES);
        CommandLimits {
            arguments,
            argument_bytes,
            command_bytes,
            is_authenticated: true,
        }
    }
}

/// The reason that the input is not an acceptable command. Unless it [is a
/// limit](ParseError::is_limit), the connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ParseError {
    #[error("argument too large: limit is {0} bytes (--max-value-size)")]
    ArgumentLength(usize),
    #[error(
        "request too large: a command or transaction may take {0} bytes of memory (--max-body-memory)"
    )]
    CommandLength(usize),
    #[error("invalid multibulk length")]
    InvalidCount,
    #[error("invalid bulk length")]
    InvalidLength,
    #[error("unauthenticated {0} length")]
    Unauthenticated(&'static str),
    #[error("expected '$', got '{}'", .0.escape_ascii())]
    ExpectedBulk(u8),
    #[error("expected CRLF after bulk string")]
    MissingCrlf,
    #[error("unbalanced quotes in request")]
    UnbalancedQuotes,
    #[error("too big inline request")]
    InlineLength,
}

impl ParseError {
    /// Whether the command is well-formed, so that the connection can go on after [`Parser::skip`].
    pub(super) fn is_limit(self) -> bool {
        matches!(
            self,
            ParseError::ArgumentLength(_) | ParseError::CommandLength(_)
        )
    }
}

/// A command name and its arguments. Never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Command {
    bytes: Bytes,
    arguments: Ranges,
    /// Whether a value of `SET` or one of its relatives exceeded the limit, and was left out.
    pub(super) is_truncated: bool,
}

type Ranges = SmallVec<Range<u32>, 6>;

impl Command {
    /// Creates a command from its name and arguments.
    pub(super) fn of(arguments: &[Bytes]) -> Command {
        let range = |end: &mut u32, argument: &Bytes| {
            Some(std::mem::replace(end, *end + argument.len() as u32)..*end)
        };
        Command {
            bytes: arguments.concat().into(),
            arguments: arguments.iter().scan(0, range).collect(),
            is_truncated: false,
        }
    }

    /// The number of arguments, including the command name.
    pub(super) fn len(&self) -> usize {
        self.arguments.len()
    }

    /// The argument at `index`, where 0 is the command name. Returns an empty slice if out of
    /// range.
    pub(super) fn get(&self, index: usize) -> &[u8] {
        self.arguments.get(index).map_or(&[], |range| {
            &self.bytes[range.start as usize..range.end as usize]
        })
    }

    /// The arguments starting at index `first`.
    pub(super) fn from(&self, first: usize) -> impl ExactSizeIterator<Item = &[u8]> {
        (first.min(self.len())..self.len()).map(|index| self.get(index))
    }

    /// The argument at `index`, as a zero-copy slice of the input buffer.
    pub(super) fn value(&self, index: usize) -> Bytes {
        self.bytes.slice_ref(self.get(index))
    }

    /// Like `value`, but does not touch the buffer's reference count.
    pub(super) fn into_value(mut self, index: usize) -> Bytes {
        let range = self.arguments.get(index).cloned().unwrap_or_default();
        self.bytes.truncate(range.end as usize);
        self.bytes.advance(range.start as usize);
        self.bytes
    }

    /// Returns the approximate number of bytes that the parsed command occupies.
    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes.len() + self.len() * ARGUMENT_OVERHEAD_BYTES
    }

    /// Copies the command into its own buffer, so that it does not pin the input buffer while
    /// queued in a transaction.
    pub(super) fn detached(self) -> Command {
        Command {
            bytes: Bytes::copy_from_slice(&self.bytes),
            ..self
        }
    }
}

/// The parser's state for the command that is currently being received.
#[derive(Debug, Default)]
pub(super) struct Parser {
    /// The number of bytes parsed so far. While skipping, the number of bytes to discard next.
    read: usize,
    /// The number of arguments still expected. Zero until the array length has been parsed.
    remaining: usize,
    arguments: Ranges,
    is_skipping: bool,
    /// While an oversized value is being left out, how many of its bytes have yet to arrive.
    excess: Option<usize>,
    is_truncated: bool,
}

impl Parser {
    /// Parses the next command and removes it from `input`. Returns `None` if the command is
    /// incomplete; call again after appending more bytes to `input`.
    pub(super) fn next(
        &mut self,
        input: &mut BytesMut,
        limits: CommandLimits,
    ) -> Result<Option<Command>, ParseError> {
        if self.is_skipping && !self.discard(input)? {
            return Ok(None);
        }

        while self.remaining == 0 {
            match input.first() {
                None => return Ok(None),
                Some(b'*') => {
                    let Some((count, end)) = length(input, ParseError::InvalidCount)? else {
                        return Ok(None);
                    };
                    match usize::try_from(count) {
                        // Redis ignores empty arrays and arrays with a negative length.
                        Ok(0) | Err(_) => input.advance(end),
                        Ok(count) if count > limits.arguments && !limits.is_authenticated => {
                            return Err(ParseError::Unauthenticated("multibulk"));
                        }
                        Ok(count) if count > SKIPPED_BYTES_MAX / ARGUMENT_BYTES_MIN => {
                            return Err(ParseError::InvalidCount);
                        }
                        Ok(count) => (self.read, self.remaining) = (end, count),
                    }
                }
                Some(_) => match self.line(input, limits)? {
                    Some(command) if command.len() == 0 => {}
                    command => return Ok(command),
                },
            }
        }

        while self.remaining > 0 {
            let range = match bulk(input, self.read, limits) {
                Err(ParseError::ArgumentLength(_)) if self.is_at_value(input) => {
                    self.truncate(input)?
                }
                range => range?,
            };
            let Some(range) = range else { return Ok(None) };
            (self.read, self.remaining) = (range.end + 2, self.remaining - 1);
            self.arguments.push(range.start as u32..range.end as u32);
            // Checked after the first argument, so that the error can be attributed to the
            // command's name.
            if self.arguments.len() + self.remaining > limits.arguments {
                return Err(ParseError::CommandLength(limits.command_bytes));
            }
        }

        let Parser {
            read,
            arguments,
            is_truncated,
            ..
        } = std::mem::take(self);
        Ok(Some(Command {
            bytes: input.split_to(read).freeze(),
            arguments,
            is_truncated,
        }))
    }

    /// Whether the next argument is a value that replaces a key's. The command still removes that
    /// one if the value is refused.
    fn is_at_value(&self, input: &[u8]) -> bool {
        match (
            &*self.name(input).to_ascii_lowercase(),
            self.arguments.len(),
        ) {
            (b"set" | b"getset", 2) | (b"setex" | b"psetex", 3) => true,
            (b"mset", index) => index.is_multiple_of(2),
            _ => false,
        }
    }

    /// Discards the payload of the next argument as it arrives. Returns an empty range once it is
    /// complete.
    fn truncate(&mut self, input: &mut BytesMut) -> Result<Option<Range<usize>>, ParseError> {
        let Some(Range { start, end }) = payload(input, self.read)? else {
            return Ok(None);
        };
        let excess = self.excess.get_or_insert(end - start);
        let arrived = (input.len() - start).min(*excess);
        input.copy_within(start + arrived.., start);
        input.truncate(input.len() - arrived);
        *excess -= arrived;
        self.is_truncated = self.excess.take_if(|_| input.len() >= start + 2).is_some();
        Ok(self.is_truncated.then_some(start..start))
    }

    /// Abandons the command that is being received. [`Parser::next`] then discards its bytes as
    /// they arrive. Returns `false`, and changes nothing, if it is an inline command or its length
    /// has not arrived.
    pub(super) fn skip(&mut self) -> bool {
        if self.remaining > 0 {
            (self.arguments, self.is_skipping, self.is_truncated) = (Ranges::new(), true, false);
        }
        self.is_skipping
    }

    /// Discards the bytes of a skipped command. Returns whether it has ended.
    fn discard(&mut self, input: &mut BytesMut) -> Result<bool, ParseError> {
        loop {
            let arrived = self.read.min(input.len());
            input.advance(arrived);
            self.read -= arrived;
            if self.read > 0 || self.remaining == 0 {
                self.is_skipping = self.read > 0;
                return Ok(!self.is_skipping);
            }
            let Some(range) = payload(input, 0)? else {
                return Ok(false);
            };
            let end = self
                .excess
                .take()
                .map_or(range.end, |excess| range.start + excess);
            (self.read, self.remaining) = (end + 2, self.remaining - 1);
        }
    }

    /// The memory that the parsed part of the current command takes, apart from its bytes.
    pub(super) fn overhead_bytes(&self) -> usize {
        self.arguments.len() * ARGUMENT_OVERHEAD_BYTES
    }

    /// Returns the name of the command whose start is in `input`, if it has been parsed.
    pub(super) fn name<'a>(&self, input: &'a [u8]) -> &'a [u8] {
        let range = self
            .arguments
            .first()
            .map(|range| range.start as usize..range.end as usize);
        range.and_then(|range| input.get(range)).unwrap_or_default()
    }

    /// Parses an inline command, which may be empty.
    fn line(
        &mut self,
        input: &mut BytesMut,
        limits: CommandLimits,
    ) -> Result<Option<Command>, ParseError> {
        let bytes_max = INLINE_BYTES_MAX.min(limits.command_bytes);
        let allowed = &input[..input.len().min(bytes_max)];
        let Some(end) = allowed[self.read..].iter().position(|byte| *byte == b'\n') else {
            self.read = allowed.len();
            return if self.read < bytes_max {
                Ok(None)
            } else {
                Err(ParseError::InlineLength)
            };
        };
        let command = words(&input.split_to(std::mem::take(&mut self.read) + end + 1))?;
        if command.len() > limits.arguments && !limits.is_authenticated {
            Err(ParseError::Unauthenticated("inline"))
        } else {
            Ok(Some(command))
        }
    }
}

/// Parses a length prefix such as `$12`. Returns its value and the number of bytes consumed, or
/// `None` if the prefix is incomplete.
fn length(input: &[u8], error: ParseError) -> Result<Option<(i64, usize)>, ParseError> {
    // Most lengths are below 100.
    let digit = |byte: u8| i64::from(byte - b'0');
    match *input {
        [_, ones @ b'0'..=b'9', b'\r', b'\n', ..] => return Ok(Some((digit(ones), 4))),
        [_, tens @ b'1'..=b'9', ones @ b'0'..=b'9', b'\r', b'\n', ..] => {
            return Ok(Some((10 * digit(tens) + digit(ones), 5)));
        }
        _ => {}
    }

    let Some(end) = input
        .iter()
        .take(LENGTH_BYTES_MAX)
        .position(|byte| *byte == b'\n')
    else {
        return if input.len() < LENGTH_BYTES_MAX {
            Ok(None)
        } else {
            Err(error)
        };
    };
    let number = input[1..end].strip_suffix(b"\r").and_then(integer);
    Ok(Some((number.ok_or(error)?, end + 1)))
}

/// Parses the length prefix of the bulk string at offset `at`. Returns the byte range that its
/// payload will have, or `None` if the prefix is incomplete.
fn payload(input: &[u8], at: usize) -> Result<Option<Range<usize>>, ParseError> {
    match input.get(at) {
        None => return Ok(None),
        Some(b'$') => {}
        Some(other) => return Err(ParseError::ExpectedBulk(*other)),
    }
    let error = ParseError::InvalidLength;
    let Some((bytes, line)) = length(&input[at..], error)? else {
        return Ok(None);
    };
    let bytes = usize::try_from(bytes)
        .ok()
        .filter(|bytes| *bytes <= SKIPPED_BYTES_MAX)
        .ok_or(error)?;
    Ok(Some(at + line..at + line + bytes))
}

/// Parses the bulk string at offset `at`. Returns the byte range of its payload, or `None` if the
/// string is incomplete.
fn bulk(
    input: &[u8],
    at: usize,
    limits: CommandLimits,
) -> Result<Option<Range<usize>>, ParseError> {
    let Some(range) = payload(input, at)? else {
        return Ok(None);
    };
    match range.end {
        end if end > limits.command_bytes && !limits.is_authenticated => {
            Err(ParseError::Unauthenticated("bulk"))
        }
        _ if range.len() > limits.argument_bytes => {
            Err(ParseError::ArgumentLength(limits.argument_bytes))
        }
        end if end > limits.command_bytes => Err(ParseError::CommandLength(limits.command_bytes)),
        end => match input.get(end..end + 2) {
            None => Ok(None),
            Some(b"\r\n") => Ok(Some(range)),
            Some(_) => Err(ParseError::MissingCrlf),
        },
    }
}

/// Splits an inline command into arguments at whitespace. A quoted argument may contain whitespace,
/// and a double-quoted argument may also contain escapes such as `\n` and `\x1f`.
fn words(mut line: &[u8]) -> Result<Command, ParseError> {
    let (mut bytes, mut arguments) = (Vec::new(), Ranges::new());
    loop {
        line = line.trim_ascii_start();
        if line.is_empty() {
            return Ok(Command {
                bytes: bytes.into(),
                arguments,
                is_truncated: false,
            });
        }

        let start = bytes.len() as u32;
        while let [first, rest @ ..] = line
            && !first.is_ascii_whitespace()
        {
            line = rest;
            if let b'"' | b'\'' = first {
                line = quoted(line, *first, &mut bytes).ok_or(ParseError::UnbalancedQuotes)?;
            } else {
                bytes.push(*first);
            }
        }
        arguments.push(start..bytes.len() as u32);
    }
}

/// Parses a quoted string, appends its unescaped contents to `bytes`, and returns the rest of the
/// line. Returns `None` if the closing quote is missing or is followed by a non-whitespace
/// character.
fn quoted<'a>(mut line: &'a [u8], quote: u8, bytes: &mut Vec<u8>) -> Option<&'a [u8]> {
    let digit = |digit: &u8| char::from(*digit).to_digit(16).map(|digit| digit as u8);
    loop {
        let (byte, rest) = match (quote, line) {
            (_, []) => return None,
            (_, [first, rest @ ..]) if *first == quote => {
                return rest
                    .first()
                    .is_none_or(u8::is_ascii_whitespace)
                    .then_some(rest);
            }
            (b'"', [b'\\', b'x', high, low, rest @ ..])
                if digit(high).and(digit(low)).is_some() =>
            {
                (digit(high)? << 4 | digit(low)?, rest)
            }
            (b'"', [b'\\', letter, rest @ ..]) => {
                let control = b"nrtba"
                    .iter()
                    .zip(b"\n\r\t\x08\x07")
                    .find(|(name, _)| *name == letter);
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
        let (commands, error) = parse(input.as_bytes().chunks(1), CommandLimits::new(1 << 16, 0));
        let words = |command: &Command| {
            command
                .from(0)
                .map(|word| word.escape_ascii().to_string())
                .collect()
        };
        error.map_or_else(|| Ok(commands.iter().map(words).collect()), Err)
    }

    #[test]
    fn parses_array_and_inline_commands_and_skips_empty_ones() {
        let input = "\r\n*0\r\n*-10\r\n*2\r\n$3\r\nGET\r\n$2\r\n\r\n\r\n  PING\n*1\r\n$4\r\nPI";
        assert_eq!(
            commands(input).unwrap(),
            [&["GET", "\\r\\n"][..], &["PING"]]
        );
    }

    #[test]
    fn quotes_keep_words_together() {
        let words = commands("SET \"a b\\xff\\n\\q\" 'it\\'s \\n' \"\"\r\n").unwrap();
        assert_eq!(words, [["SET", "a b\\xff\\nq", "it\\'s \\\\n", ""]]);
        for line in ["GET \"a\n", "GET \"a\"b\n", "GET 'a\n"] {
            assert_eq!(commands(line), Err(ParseError::UnbalancedQuotes), "{line}");
        }
    }

    #[test]
    fn command_over_a_limit_is_skipped() {
        let bulk = |bytes: usize| format!("${bytes}\r\n{}\r\n", "*".repeat(bytes));
        for arguments in [vec![3, 70_000, 1], vec![60_000; 4], vec![0; 6000]] {
            let large: String = arguments.iter().map(|bytes| bulk(*bytes)).collect();
            let input = format!("A\r\n*{}\r\n{large}*1\r\n$1\r\nB\r\n", arguments.len());
            assert_eq!(commands(&input).unwrap(), [["A"], ["B"]]);
        }
    }

    #[test]
    fn oversized_length_is_rejected_before_the_payload_arrives() {
        for (input, error) in [
            ("*1000000000\r\n", ParseError::InvalidCount),
            ("*1\r\n$9999999999\r\n", ParseError::InvalidLength),
            ("*1\r\n$-1\r\n", ParseError::InvalidLength),
            ("*1\r\n$111111111111111111111111", ParseError::InvalidLength),
            ("*1\r\n*1\r\n", ParseError::ExpectedBulk(b'*')),
            ("*1\r\n$1\r\nab\r\n", ParseError::MissingCrlf),
            (&"a".repeat(INLINE_BYTES_MAX), ParseError::InlineLength),
        ] {
            assert_eq!(commands(input), Err(error), "{input:.40}");
        }
        for (input, what) in [("*11\r\n", "multibulk"), ("*1\r\n$16385\r\n", "bulk")] {
            let (_, error) = parse([input.as_bytes()], CommandLimits::UNAUTHENTICATED);
            assert_eq!(error, Some(ParseError::Unauthenticated(what)));
        }
    }
}
