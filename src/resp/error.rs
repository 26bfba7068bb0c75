//! Redis error replies. The first word of a reply is the error code. Many clients also match on the message
//! text.
//!
//! Invariant: a write that may have been applied fails with `ERR`, never `TRYAGAIN`. Clients retry
//! automatically after `TRYAGAIN`, which could apply an increment twice.

use std::borrow::Cow;
use std::fmt;

use super::parser::ParseError;
use super::reply::Reply;
use crate::edge::{Denial, Rejection};
use crate::node::NodeError;
use crate::types::KeyError;
use crate::types::rmw::RmwError;

/// The result of a command: a reply or an error.
pub(super) type CommandResult = Result<Reply, Error>;

/// An error reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Error {
    code: &'static str,
    message: Cow<'static, str>,
}

const TRY_AGAIN: &str = "TRYAGAIN";

impl Error {
    pub(super) const SYNTAX: Error = Error::from_static("ERR", "syntax error");
    pub(super) const WRONG_TYPE: Error =
        Error::from_static("WRONGTYPE", "Operation against a key holding the wrong kind of value");

    pub(super) const fn from_static(code: &'static str, message: &'static str) -> Error {
        Error { code, message: Cow::Borrowed(message) }
    }

    pub(super) fn with_code(code: &'static str, message: impl Into<Cow<'static, str>>) -> Error {
        Error { code, message: message.into() }
    }

    /// Creates an error with the generic code `ERR`.
    pub(super) fn new(message: impl Into<Cow<'static, str>>) -> Error {
        Error::with_code("ERR", message)
    }

    /// Converts the `NodeError` of a failed read to an error reply. Reads are always safe to retry, so the
    /// reply is `TRYAGAIN` if the outcome is unknown.
    pub(super) fn for_read(error: NodeError) -> Error {
        if error.may_be_applied() { Error::with_code(TRY_AGAIN, error.to_string()) } else { error.into() }
    }

    /// Makes the error non-retryable. Used when part of the command or transaction may already have been
    /// applied.
    pub(super) fn non_retryable(self) -> Error {
        if self.code == TRY_AGAIN { Error::new(self.message) } else { self }
    }
}

/// Truncates client input so that it can be quoted in an error message.
pub(super) fn excerpt(input: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&input[..input.len().min(128)])
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", self.code, self.message)
    }
}

impl From<NodeError> for Error {
    fn from(error: NodeError) -> Error {
        match error {
            NodeError::InvalidValue(error) => error.into(),
            NodeError::OutOfMemory => Error::with_code("OOM", error.to_string()),
            NodeError::Joining(reason)
            | NodeError::Overloaded(reason)
            | NodeError::Undecided(reason)
            | NodeError::NodeNotFound(reason) => Error::with_code(TRY_AGAIN, reason),
            NodeError::TooLarge(_)
            | NodeError::PreconditionFailed(_)
            | NodeError::TooManyFlushes
            | NodeError::ForwardFailed(_)
            | NodeError::DecodeFailed(_) => Error::new(error.to_string()),
        }
    }
}

impl From<RmwError> for Error {
    fn from(error: RmwError) -> Error {
        if error == RmwError::WrongType { Error::WRONG_TYPE } else { Error::new(error.to_string()) }
    }
}

impl From<KeyError> for Error {
    fn from(error: KeyError) -> Error {
        Error::new(error.to_string())
    }
}

impl From<ParseError> for Error {
    fn from(error: ParseError) -> Error {
        Error::new(format!("Protocol error: {error}"))
    }
}

impl From<&Denial> for Error {
    fn from(denial: &Denial) -> Error {
        match denial {
            Denial::NoKey | Denial::UnknownKey => Error::from_static("NOAUTH", "Authentication required."),
            Denial::NoKeys => Error::with_code("NOAUTH", denial.to_string()),
            Denial::Right { .. } | Denial::Prefix { .. } => Error::with_code("NOPERM", denial.to_string()),
        }
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Error {
        match rejection {
            Rejection::Connections | Rejection::ConnectionsPerAddress => {
                Error::new("max number of clients reached")
            }
            Rejection::NotTls => Error::new(format!("{rejection}: use rediss://, or redis-cli --tls")),
            Rejection::NoCertificate | Rejection::HeadTimeout | Rejection::HeadMemory => {
                Error::new(rejection.to_string())
            }
        }
    }
}
