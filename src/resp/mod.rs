//! The Redis protocol, RESP2 and RESP3: turns commands into operations on keys, and their outcomes into replies.
//!
//! Connections, limits and credentials are those of [`crate::edge`]. `parser` and `reply` are the codec, and `wire` moves their bytes.
//! `connection` takes one command after the other. A function in `commands` makes a *plan* of it, and does no I/O. `pipeline` gathers
//! the plans that have arrived together, and `actor` has their operations done at once. Invariant: replies leave in the order of their
//! commands, and commands on one key are done in that order.

mod actor;
mod commands;
mod connection;
mod error;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod glob;
mod parser;
mod pipeline;
mod reply;
mod session;
mod wire;

use std::io;
use std::sync::Arc;

use self::commands::{cluster::Tables, scripts::Scripts};
use self::connection::Connection;
use self::error::Error;
use self::session::Clients;
use crate::edge::{Caller, ConnectionState, Edge, Protocol, Rejection, TimeoutStream, part};
use crate::node::Endpoints;
use crate::telemetry::LogLimiter;

/// The kind of client that a port is for. Nothing in a connection tells it, and the kinds need different answers to the same
/// commands: a client of Redis Cluster adds up what all nodes say to `DBSIZE`, and a plain one asks one node for the whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Port {
    Plain,
    Sentinel,
    Cluster,
}

/// The Redis interface of a node, at one of its ports.
pub(crate) struct Resp {
    shared: Arc<Shared>,
    port: Port,
}

/// What all connections share.
struct Shared {
    edge: Edge,
    endpoints: Endpoints,
    sentinel_name: String,
    value_bytes_max: usize,
    clients: Clients,
    scripts: Scripts,
    tables: Tables,
    /// Limits the lines about wrong API keys.
    complaints: LogLimiter<()>,
}

impl Resp {
    /// The interface for plain clients.
    pub(crate) fn new(
        edge: Edge,
        endpoints: Endpoints,
        sentinel_name: String,
        value_bytes_max: usize,
    ) -> Resp {
        let (clients, scripts, tables, complaints) = Default::default();
        let shared =
            Shared { edge, endpoints, sentinel_name, value_bytes_max, clients, scripts, tables, complaints };
        Resp { shared: Arc::new(shared), port: Port::Plain }
    }

    /// The same node at another port.
    pub(crate) fn at(&self, port: Port) -> Resp {
        Resp { shared: self.shared.clone(), port }
    }
}

impl Protocol for Resp {
    async fn serve(
        &self,
        mut stream: TimeoutStream,
        caller: &Caller,
        state: &ConnectionState,
    ) -> io::Result<()> {
        if let Some(rejection) = caller.refused {
            let _serving = state.begin();
            part(&mut stream, &Resp::rejection(rejection, 0)).await;
            return Ok(());
        }
        Connection::new(self, stream, caller).serve(state).await
    }

    fn rejection(rejection: Rejection, _: u8) -> Vec<u8> {
        format!("-{}\r\n", Error::from(rejection)).into_bytes()
    }
}

impl Port {
    /// The word for it in `HELLO` and `INFO`.
    pub(crate) fn mode(self) -> &'static str {
        match self {
            Port::Plain => "standalone",
            Port::Sentinel => "sentinel",
            Port::Cluster => "cluster",
        }
    }
}
