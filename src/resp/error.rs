//! Every error of the Redis interface. Its first word is its code, and clients match many of the texts.
//!
//! Invariant: a write that may have been done is answered with `ERR`. Clients repeat a command by themselves after `TRYAGAIN`, and an
//! increment would count twice.

use std::borrow::Cow;
use std::fmt;

use super::parser::ParseError;
use super::reply::Reply;
use crate::edge::{Denial, Rejection};
use crate::model::KeyError;
use crate::model::edit::EditError;
use crate::node::NodeError;

/// The reply to a command, or why there is none.
pub(super) type Answer = Result<Reply, Error>;

/// An error as clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Error {
    code: &'static str,
    message: Cow<'static, str>,
}

const TRY_AGAIN: &str = "TRYAGAIN";

impl Error {
    pub(super) const SYNTAX: Error = Error::fixed("ERR", "syntax error");
    pub(super) const WRONG_TYPE: Error =
        Error::fixed("WRONGTYPE", "Operation against a key holding the wrong kind of value");

    pub(super) const fn fixed(code: &'static str, message: &'static str) -> Error {
        Error { code, message: Cow::Borrowed(message) }
    }

    pub(super) fn with_code(code: &'static str, message: impl Into<Cow<'static, str>>) -> Error {
        Error { code, message: message.into() }
    }

    /// An error with the general code `ERR`.
    pub(super) fn new(message: impl Into<Cow<'static, str>>) -> Error {
        Error::with_code("ERR", message)
    }

    /// The error of a command that has only read, so that it may be repeated whatever became of it.
    pub(super) fn of_read(error: NodeError) -> Error {
        if error.may_be_done() { Error::with_code(TRY_AGAIN, error.to_string()) } else { error.into() }
    }

    /// The error of one part of a command or a transaction, of which other parts may be done.
    pub(super) fn not_to_repeat(self) -> Error {
        if self.code == TRY_AGAIN { Error::new(self.message) } else { self }
    }
}

/// The beginning of what a client sent, for an error.
pub(super) fn shown(sent: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&sent[..sent.len().min(128)])
}

impl fmt::Display for Error {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", self.code, self.message)
    }
}

impl From<NodeError> for Error {
    fn from(error: NodeError) -> Error {
        match error {
            NodeError::Unfit(error) => error.into(),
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

impl From<EditError> for Error {
    fn from(error: EditError) -> Error {
        if error == EditError::WrongType { Error::WRONG_TYPE } else { Error::new(error.to_string()) }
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
            Denial::NoKey | Denial::UnknownKey => Error::fixed("NOAUTH", "Authentication required."),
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
            Rejection::NoCertificate | Rejection::HeadTime | Rejection::HeadMemory => {
                Error::new(rejection.to_string())
            }
        }
    }
}
