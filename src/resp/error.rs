//! Converts the errors of other layers to Redis error replies.
//!
//! Invariant: a write that may have been applied fails with `AMBIGUOUS`. Clients retry
//! automatically after `TRYAGAIN`, which could apply an increment twice, and phpredis hides `ERR`
//! from the application.

use super::parser::ParseError;
use crate::commands::{Error, Reply};
use crate::edge::{Denial, Rejection};
use crate::node::NodeError;

/// The result of a command: a reply or an error.
pub(super) type CommandResult = Result<Reply, Error>;

pub(super) const CANCELED: Error = Error::from_static(
    "ERR",
    "command canceled: the client has closed the connection",
);

pub(super) const AMBIGUOUS: &str = "AMBIGUOUS";
pub(super) const TRY_AGAIN: &str = "TRYAGAIN";

/// Controls whether clients retry after an error.
pub(super) trait ErrorExt {
    /// Converts the `NodeError` of a failed read to an error reply. Reads are always safe to retry,
    /// so the reply is `TRYAGAIN` if the outcome is unknown.
    fn for_read(error: NodeError) -> Error;

    /// Makes the error non-retryable. Used when part of the command or transaction may already have
    /// been applied.
    fn non_retryable(self) -> Error;
}

impl ErrorExt for Error {
    fn for_read(error: NodeError) -> Error {
        if error.may_be_applied() {
            Error::with_code(TRY_AGAIN, error.to_string())
        } else {
            error.into()
        }
    }

    fn non_retryable(self) -> Error {
        if self.code == TRY_AGAIN {
            Error::with_code(AMBIGUOUS, self.message)
        } else {
            self
        }
    }
}

impl From<NodeError> for Error {
    fn from(error: NodeError) -> Error {
        match error {
            NodeError::OutOfMemory => Error::with_code("OOM", error.to_string()),
            NodeError::Joining(reason)
            | NodeError::Overloaded(reason)
            | NodeError::NoQuorum(reason)
            | NodeError::Undecided(reason)
            | NodeError::NodeNotFound(reason) => Error::with_code(TRY_AGAIN, reason),
            NodeError::NeedsMemory(_) | NodeError::NeedsTurn | NodeError::Locked(_) => {
                Error::with_code(TRY_AGAIN, error.to_string())
            }
            NodeError::TooLarge(_) => Error::too_large(error.to_string()),
            NodeError::CrossSlot | NodeError::PreconditionFailed(_) => {
                Error::new(format!("internal error: {error}"))
            }
            NodeError::ForwardFailed(_) | NodeError::DecodeFailed(_) => {
                Error::with_code(AMBIGUOUS, error.to_string())
            }
        }
    }
}

impl From<ParseError> for Error {
    fn from(error: ParseError) -> Error {
        match error.is_limit() {
            true => Error::too_large(error.to_string()),
            false => Error::new(format!("Protocol error: {error}")),
        }
    }
}

impl From<Denial> for Error {
    fn from(denial: Denial) -> Error {
        (&denial).into()
    }
}

impl From<&Denial> for Error {
    fn from(denial: &Denial) -> Error {
        match denial {
            Denial::NoKey | Denial::UnknownKey => {
                Error::from_static("NOAUTH", "Authentication required.")
            }
            Denial::NoKeys => Error::with_code("NOAUTH", denial.to_string()),
            Denial::Right { .. } | Denial::Prefix { .. } => {
                Error::with_code("NOPERM", denial.to_string())
            }
        }
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Error {
        match rejection {
            Rejection::Connections | Rejection::ConnectionsPerAddress => {
                Error::new("max number of clients reached")
            }
            Rejection::NotTls => {
                Error::new(format!("{rejection}: use rediss://, or redis-cli --tls"))
            }
            Rejection::NoCertificate | Rejection::HeadTimeout | Rejection::HeadMemory => {
                Error::new(rejection.to_string())
            }
        }
    }
}
