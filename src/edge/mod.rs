//! What every protocol for clients needs: connections and their limits, TLS, timeouts, memory, principals, the access log.
//!
//! A protocol is a codec that implements `Protocol` and has its operations performed by `Edge`. This module knows none of
//! them. Invariant: every connection, request and long value of a client is counted, whatever protocol it comes by.

mod accept;
mod access_log;
mod account;
mod bodies;
mod connection;
mod connections;
mod hot_keys;
mod limits;
mod operation;
mod popular;
mod principal;
mod protocol;
mod state;
mod stream;
mod timeouts;

#[cfg(test)]
pub(crate) use self::account::Account;
pub(crate) use self::bodies::{Bodies, BodyPermit, UNCOUNTED_BYTES};
pub(crate) use self::connection::{Caller, part};
pub(crate) use self::hot_keys::HotKeys;
pub use self::limits::Limits;
pub(crate) use self::operation::Reach;
pub(crate) use self::principal::{Denial, Principal};
pub(crate) use self::protocol::{Protocol, Rejection};
pub(crate) use self::state::Edge;
pub use self::state::ReloadResult;
pub(crate) use self::stream::TimeoutStream;
pub(crate) use self::timeouts::ConnectionState;
