//! Infrastructure shared by all client protocols: connection limits, TLS, timeouts, each tenant's
//! share of memory and CPU, authorization, statistics and logs.
//!
//! Each protocol implements the `Protocol` trait and executes its operations through `Edge`. This
//! module does not depend on any specific protocol.
//!
//! Invariant: the same limits apply to all protocols. Every client connection, request and large
//! value counts toward them.

mod accept;
mod bodies;
mod channels;
mod clients;
mod connection;
mod connections;
mod cpu;
mod history;
mod hot_keys;
mod invalidations;
mod limits;
mod operation;
mod principal;
mod problems;
mod protocol;
mod record;
mod sampler;
mod slow_log;
mod state;
mod stream;
mod tenant;
mod timeouts;

pub(crate) use self::bodies::{BUFFER_BYTES_MAX, BodyLimiter, BodyPermit, UNCOUNTED_BYTES};
pub(crate) use self::clients::{Activity, Buffers, Client, ClientState, TrackingState};
pub(crate) use self::connection::{Caller, send_and_close};
pub(crate) use self::history::{History, Sample};
pub(crate) use self::hot_keys::HotKeys;
pub(crate) use self::invalidations::Invalidations;
pub use self::limits::Limits;
pub(crate) use self::operation::{Completed, Routing, Running, is_degraded};
pub(crate) use self::principal::{Denial, Principal};
pub(crate) use self::problems::Cause;
pub(crate) use self::protocol::{Protocol, Rejection};
pub(crate) use self::record::{Answered, Failure, Sender, Subject};
pub(crate) use self::slow_log::{SlowCommand, SlowLog};
pub(crate) use self::state::Edge;
pub use self::state::ReloadResult;
pub(crate) use self::stream::{CONNECTION_BYTES, TimeoutStream};
pub(crate) use self::tenant::Tenant;
pub(crate) use self::timeouts::ConnectionState;
