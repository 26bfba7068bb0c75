//! Reads RESP2 replies from a server that is not trusted. The parser of the `redis` crate takes as
//! much memory as a server asks for.
//!
//! Invariant: the replies to one pipeline take bounded memory. One that does not fit is skipped, and
//! becomes an error reply.

use std::io::{self, ErrorKind};

use redis::{Value, parse_redis_value};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

/// The limit on the memory of the replies to one pipeline.
pub(crate) const REPLIES_BYTES_MAX: u64 = 64 << 20;
/// The memory of a value apart from its bytes, in a vector that may have just doubled.
const VALUE_BYTES: u64 = 2 * size_of::<Value>() as u64;
const LINE_BYTES_MAX: u64 = 64 << 10;
/// No command of a copy gets arrays that are nested deeper.
const DEPTH_MAX: usize = 16;

/// Reads the replies to one pipeline.
pub(crate) struct Replies<R> {
    input: R,
    line: Vec<u8>,
    /// `None` while a reply is skipped.
    free_bytes: Option<u64>,
}

impl<R: AsyncBufRead + Unpin> Replies<R> {
    /// Reads `count` replies that may take `bytes_max` together.
    pub(crate) async fn read(input: R, count: usize, bytes_max: u64) -> io::Result<Vec<Value>> {
        let mut reader = Replies {
            input,
            line: Vec::new(),
            free_bytes: Some(bytes_max),
        };
        let mut replies = Vec::with_capacity(count);
        for _ in 0..count {
            let free_bytes = reader.free_bytes;
            let mut reply = reader.value(0).await?;
            if reader.free_bytes.is_none() {
                let error = format!("-TOOLARGE the reply takes more than {bytes_max} bytes\r\n");
                reply = parse_redis_value(error.as_bytes()).map_err(io::Error::other)?;
                reader.free_bytes = free_bytes;
            }
            replies.push(reply);
        }
        Ok(replies)
    }

    async fn value(&mut self, depth: usize) -> io::Result<Value> {
        self.line.clear();
        let mut input = (&mut self.input).take(LINE_BYTES_MAX);
        if input.read_until(b'\n', &mut self.line).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        self.reserve(VALUE_BYTES + self.line.len() as u64);

        let [kind, text @ .., b'\r', b'\n'] = &self.line[..] else {
            return Err(malformed());
        };
        match (kind, shoal_types::integer(text)) {
            (b'+', _) if text == b"OK" => Ok(Value::Okay),
            (b'+', _) => Ok(Value::SimpleString(String::from_utf8_lossy(text).into())),
            (b'-', _) => parse_redis_value(&self.line).map_err(|_| malformed()),
            (b':', Some(number)) => Ok(Value::Int(number)),
            (b'$' | b'*', Some(-1)) => Ok(Value::Nil),
            (b'$', Some(length @ 0..)) => self.string(length as u64).await,
            (b'*', Some(length @ 0..)) if depth < DEPTH_MAX => {
                Box::pin(self.array(length, depth)).await
            }
            _ => Err(malformed()),
        }
    }

    async fn string(&mut self, length: u64) -> io::Result<Value> {
        let mut bytes = Vec::new();
        if self.reserve(length) {
            bytes.resize(length as usize, 0);
            self.input.read_exact(&mut bytes).await?;
        } else {
            tokio::io::copy_buf(&mut (&mut self.input).take(length), &mut tokio::io::sink())
                .await?;
        }
        match &self.input.read_u16().await?.to_be_bytes() {
            b"\r\n" => Ok(Value::BulkString(bytes)),
            _ => Err(malformed()),
        }
    }

    async fn array(&mut self, length: i64, depth: usize) -> io::Result<Value> {
        let mut values = Vec::new();
        for _ in 0..length {
            let value = self.value(depth + 1).await?;
            if self.free_bytes.is_some() {
                values.push(value);
            }
        }
        Ok(Value::Array(values))
    }

    /// Returns whether the reply still fits.
    fn reserve(&mut self, bytes: u64) -> bool {
        self.free_bytes = self.free_bytes.and_then(|free| free.checked_sub(bytes));
        self.free_bytes.is_some()
    }
}

fn malformed() -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        "the reply is not in the Redis protocol",
    )
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test]
    async fn replies_are_those_of_the_redis_crate() {
        let input = b"*7\r\n+OK\r\n+set\r\n-ERR no\r\n:-2\r\n$-1\r\n$2\r\n\r\n\r\n*1\r\n*0\r\n";
        let replies = Replies::read(&input[..], 1, 10_000).await.unwrap();
        assert_eq!(replies, [parse_redis_value(input).unwrap()]);
    }

    #[tokio::test]
    async fn reply_that_is_too_large_fails_alone() {
        let string = format!("$2000\r\n{}\r\n", "v".repeat(2000));
        let array = format!("*100\r\n{}", ":1\r\n".repeat(100));
        for large in [string, array] {
            let input = format!(":1\r\n{large}:2\r\n");
            let replies = Replies::read(input.as_bytes(), 3, 1000).await.unwrap();
            assert_matches!(
                &replies[..],
                [Value::Int(1), Value::ServerError(error), Value::Int(2)] if error.code() == "TOOLARGE"
            );
        }
    }

    #[tokio::test]
    async fn announced_size_allocates_nothing() {
        let endless_line = format!("+{}", "v".repeat(100_000));
        for input in [
            "$9223372036854775807\r\nv",
            "*9223372036854775807\r\n",
            &endless_line,
            &"*1\r\n".repeat(100_000),
        ] {
            assert!(Replies::read(input.as_bytes(), 1, 1000).await.is_err());
        }
    }
}
