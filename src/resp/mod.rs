//! The Redis protocol (RESP2 and RESP3): translates commands into key operations, and their
//! outcomes into replies.
//!
//! - [`crate::edge`] handles connections, limits and credentials.
//! - `parser` and `reply` are the codec, and `wire` does the socket I/O. `shed` refuses a pipeline
//!   that does not fit in memory.
//! - `connection` processes commands in order.
//! - `commands` turns each command into a *plan* that describes what to execute. This step does no
//!   I/O.
//! - `pipeline` hands the commands that arrive together to [`crate::node`], which orders and runs
//!   them, and `results` turns their results into replies.
//! - `blocking` waits for an element to pop.
//! - `subscriptions` sends published messages, and `tracking` invalidations. `pushes` waits for both.
//! - `requester` checks permissions.
//! - `record` counts and logs each command, and `clients` describes the connections.
//!
//! Invariant: replies are sent in the order in which the commands arrived.

mod blocking;
mod clients;
mod commands;
mod connection;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod parser;
mod pipeline;
mod pushes;
mod record;
mod reply;
mod requester;
mod results;
mod session;
mod shed;
mod subscriptions;
mod tracking;
mod wire;

use std::io;
use std::sync::Arc;

use self::commands::{cluster::Tables, info::Stats};
use self::connection::Connection;
use crate::commands::Error;
use crate::edge::{
    Caller, ConnectionState, Edge, Protocol, Rejection, TimeoutStream, send_and_close,
};
use crate::membership::Endpoints;
use crate::telemetry::LogLimiter;

/// The Redis mode that a port emulates: standalone, Sentinel or Cluster. Each mode needs its own
/// port, because the reply to a command can depend on the mode. For example, `DBSIZE` counts the
/// whole cluster in standalone mode, but Redis Cluster clients call it on every node and add up the
/// replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    Plain,
    Sentinel,
    Cluster,
}

/// The Redis protocol server for one of a node's ports.
pub(crate) struct Resp {
    shared: Arc<Shared>,
    port: Port,
}

/// State shared by all connections.
struct Shared {
    edge: Edge,
    endpoints: Endpoints,
    cluster_name: String,
    sentinel_name: String,
    value_bytes_max: usize,
    tables: Tables,
    stats: Stats,
    /// Rate-limits the warning about invalid API keys.
    log_limiter: LogLimiter<()>,
}

impl Resp {
    /// Creates the server for standalone clients.
    pub(crate) fn new(
        edge: Edge,
        endpoints: Endpoints,
        cluster_name: String,
        sentinel_name: String,
        value_bytes_max: usize,
    ) -> Resp {
        let (tables, stats, log_limiter) = Default::default();
        let shared = Shared {
            edge,
            endpoints,
            cluster_name,
            sentinel_name,
            value_bytes_max,
            tables,
            stats,
            log_limiter,
        };
        Resp {
            shared: Arc::new(shared),
            port: Port::Plain,
        }
    }

    /// Creates a server for another port. The new server shares its state with `self`.
    pub(crate) fn for_port(&self, port: Port) -> Resp {
        Resp {
            shared: self.shared.clone(),
            port,
        }
    }

    /// Returns the background task that the Redis Cluster port needs. It never completes.
    pub(crate) fn track_slot_table(&self) -> impl Future<Output = ()> + use<> {
        self.shared.clone().track_table()
    }
}

impl Protocol for Resp {
    async fn serve(
        &self,
        mut stream: TimeoutStream,
        caller: &Caller,
        state: &ConnectionState,
    ) -> io::Result<()> {
        if let Some(rejection) = caller.rejection {
            let _serving = state.begin();
            send_and_close(&mut stream, &Resp::rejection(rejection, 0)).await;
            return Ok(());
        }
        Connection::new(self, stream, caller, state).serve().await
    }

    fn rejection(rejection: Rejection, _: u8) -> Vec<u8> {
        format!("-{}\r\n", Error::from(rejection)).into_bytes()
    }
}

impl Port {
    /// Returns the server mode that `HELLO` and `INFO` report on this port.
    pub(crate) fn mode(self) -> &'static str {
        match self {
            Port::Plain => "standalone",
            Port::Sentinel => "sentinel",
            Port::Cluster => "cluster",
        }
    }
}
