//! Converts the errors of other layers to Redis error replies.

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

/// Returns the reply to a failed read, which is always safe to retry.
pub(super) fn read_error(error: NodeError) -> Error {
    if error.may_be_applied() {
        Error::with_code(Error::TRY_AGAIN, error.to_string())
    } else {
        error.into()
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
            Denial::Right { .. } | Denial::Prefix { .. } | Denial::ReservedChannel => {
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
