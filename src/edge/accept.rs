//! The accept loop. A connection that exceeds a connection limit receives an error that names the
//! limit.
//!
//! Invariant: handling rejected connections never delays the other connections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use super::connection::{self, Admission, DRAIN_TIMEOUT};
use super::protocol::Protocol;
use super::state::{Edge, LogKind};
use crate::runtime::{TcpListener, TcpStream, task};

/// Maximum number of connections accepted beyond the connection limits. The node keeps them open
/// just long enough to send an error or answer a health probe. Further connections are closed
/// without a response.
const REJECTED_MAX: usize = 256;
/// How long to wait after `accept` fails. The delay lets other connections close and release their
/// file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// The state shared by all connections accepted from one listener.
struct Connections<P> {
    edge: Edge,
    protocol: Arc<P>,
    tasks: TaskTracker,
    rejected_permits: Arc<Semaphore>,
}

impl Edge {
    /// Accepts connections and serves them with `protocol` until the node shuts down, then briefly
    /// drains in-flight requests.
    pub(crate) async fn serve<P: Protocol>(self, listener: TcpListener, protocol: P) {
        let connections = Connections {
            edge: self,
            protocol: Arc::new(protocol),
            tasks: TaskTracker::new(),
            rejected_permits: Arc::new(Semaphore::new(REJECTED_MAX)),
        };

        let edge = &connections.edge;
        loop {
            let accepted = tokio::select! {
                biased;
                () = edge.stopping.cancelled() => break,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, address)) => connections.add(stream, address),
                Err(error) => {
                    // `accept` most likely failed because the process has run out of file
                    // descriptors.
                    if edge.log_limiter.should_log(LogKind::Accept) {
                        warn!(%error, log_rate_limited = true, "failed to accept a connection");
                    }
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }

        drop(listener);
        connections.tasks.close();
        if timeout(DRAIN_TIMEOUT, connections.tasks.wait())
            .await
            .is_err()
        {
            debug!("drain timed out; closing connections with requests in flight");
        }
    }
}

impl<P: Protocol> Connections<P> {
    fn add(&self, stream: TcpStream, address: SocketAddr) {
        let (edge, metrics) = (&self.edge, &self.edge.node.metrics);
        metrics.http_connections.inc();
        let is_member = edge.node.membership.is_member(address.ip().to_canonical());
        let admission = match edge.connections.admit(address.ip(), is_member) {
            Ok(permit) => Admission::Admitted(permit),
            Err(rejection) => {
                metrics.refuse(rejection.limit());
                let Ok(permit) = self.rejected_permits.clone().try_acquire_owned() else {
                    return;
                };
                Admission::Rejected(rejection, permit)
            }
        };
        self.tasks.spawn(task(connection::serve(
            edge.clone(),
            self.protocol.clone(),
            stream,
            address,
            admission,
        )));
    }
}
