//! The fuzz target for the Redis protocol parser; see [`crate::fuzzing`].

use bytes::BytesMut;

use super::parser::{Command, CommandLimits, ParseError, Parser};
use crate::types::glob;

/// Checks that the parser returns the same commands and the same error whether the input arrives
/// all at once, byte by byte, or in larger chunks.
pub(crate) fn resp(bytes: &[u8]) {
    for limits in [CommandLimits::UNAUTHENTICATED, CommandLimits::new(1, 0)] {
        let expected = parse([bytes], limits);
        for chunk_size in [1, 2 + bytes.len() % 29] {
            assert_eq!(parse(bytes.chunks(chunk_size), limits), expected);
        }
        for command in expected
            .0
            .iter()
            .filter(|command| command.get(1).len() <= glob::BYTES_MAX)
        {
            let (pattern, key) = (command.get(1), command.get(2));
            assert!(!glob::matches(pattern, key) || key.starts_with(glob::prefix(pattern)));
        }
    }
}

/// Feeds the chunks to the parser one at a time, skipping commands over a limit. Stops at any
/// other error.
pub(super) fn parse<'a>(
    chunks: impl IntoIterator<Item = &'a [u8]>,
    limits: CommandLimits,
) -> (Vec<Command>, Option<ParseError>) {
    let (mut parser, mut input, mut commands) = (Parser::default(), BytesMut::new(), Vec::new());
    for chunk in chunks {
        input.extend_from_slice(chunk);
        loop {
            match parser.next(&mut input, limits) {
                Ok(Some(command)) => commands.push(command),
                Ok(None) => break,
                Err(error) if error.is_limit() => _ = parser.skip(),
                Err(error) => return (commands, Some(error)),
            }
        }
    }
    (commands, None)
}

/// The seed corpus.
pub(crate) fn corpus() -> Vec<Vec<u8>> {
    let inputs = [
        "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$5\r\nva\r\nl\r\n*2\r\n$3\r\nGET\r\n$1\r\nk\r\n",
        "PING\r\n\r\n*0\r\n*-1\r\nSET \"a\\x20b\\n\" 'c\\'d'\n",
        "MATCH u?er:[^a-c\\]]*x user:dax\r\n",
        "*1\r\n*1\r\n$9999999999\r\n",
    ];
    inputs.map(Vec::from).into()
}
