//! What Redis clients send, as a function of bytes; see [`crate::fuzzing`].

use bytes::BytesMut;

use super::glob;
use super::parser::{Bounds, Command, ParseError, Parser};

/// An input gives the same commands and the same error whether it arrives whole, byte by byte, or in longer pieces.
pub(crate) fn resp(bytes: &[u8]) {
    for bounds in [Bounds::UNAUTHENTICATED, Bounds::new(1)] {
        let whole = parse([bytes], bounds);
        for piece in [1, 2 + bytes.len() % 29] {
            assert_eq!(parse(bytes.chunks(piece), bounds), whole);
        }
        for command in whole.0.iter().filter(|command| command.get(1).len() <= glob::BYTES_MAX) {
            let (pattern, key) = (command.get(1), command.get(2));
            assert!(!glob::matches(pattern, key) || key.starts_with(glob::prefix(pattern)));
        }
    }
}

/// The commands in an input that arrives in these pieces, up to the first error.
pub(super) fn parse<'a>(
    pieces: impl IntoIterator<Item = &'a [u8]>,
    bounds: Bounds,
) -> (Vec<Command>, Option<ParseError>) {
    let (mut parser, mut input, mut commands) = (Parser::default(), BytesMut::new(), Vec::new());
    for piece in pieces {
        input.extend_from_slice(piece);
        loop {
            match parser.next(&mut input, bounds) {
                Ok(Some(command)) => commands.push(command),
                Ok(None) => break,
                Err(error) => return (commands, Some(error)),
            }
        }
    }
    (commands, None)
}

/// Inputs that are worth changing a little.
pub(crate) fn corpus() -> Vec<Vec<u8>> {
    let inputs = [
        "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\nva\r\nl\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n",
        "PING\r\n\r\n*0\r\n*-1\r\nSET \"a\\x20b\\n\" 'c\\'d'\n",
        "MATCH u?er:[^a-c\\]]*x user:dax\r\n",
        "*1\r\n*1\r\n$9999999999\r\n",
    ];
    inputs.map(Vec::from).into()
}
