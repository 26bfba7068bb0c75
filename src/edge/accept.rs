//! The accept loop: serves connections within the limits, and refuses the others with a reason.
//!
//! Invariant: refused clients never hold up those that are served.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

use super::connection::{self, Place, STOP_TIMEOUT};
use super::protocol::Protocol;
use super::state::{Complaint, Edge};
use crate::runtime::{TcpListener, TcpStream, task};

/// How many clients beyond the limits are answered at a time: probes as always, others with the reason. More are closed without a word.
const REFUSALS_MAX: usize = 256;
/// How long to wait for other connections to be closed when the system gives no more.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The connections of one listener.
struct Connections<P> {
    edge: Edge,
    protocol: Arc<P>,
    tasks: TaskTracker,
    refusals: Arc<Semaphore>,
}

impl Edge {
    /// Accepts connections and has `protocol` serve them until the node stops, then lets open requests finish for a moment.
    pub(crate) async fn serve<P: Protocol>(self, listener: TcpListener, protocol: P) {
        let connections = Connections {
            edge: self,
            protocol: Arc::new(protocol),
            tasks: TaskTracker::new(),
            refusals: Arc::new(Semaphore::new(REFUSALS_MAX)),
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
                    // Out of file descriptors, most likely.
                    if edge.complaints.is_due(Complaint::Accept) {
                        warn!(%error, "could not accept a connection; more of these are not logged for a minute");
                    }
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop(listener);
        connections.tasks.close();
        if timeout(STOP_TIMEOUT, connections.tasks.wait()).await.is_err() {
            debug!("closed connections with requests under way");
        }
    }
}

impl<P: Protocol> Connections<P> {
    fn add(&self, stream: TcpStream, address: SocketAddr) {
        let (edge, metrics) = (&self.edge, self.edge.node.metrics());
        metrics.http_connections.inc();
        let is_member = edge.node.is_member(address.ip().to_canonical());
        let place = match edge.connections.admit(address.ip(), is_member) {
            Ok(permit) => Place::Taken(permit),
            Err(rejection) => {
                metrics.refuse(rejection.limit());
                let Ok(permit) = self.refusals.clone().try_acquire_owned() else { return };
                Place::Refused(rejection, permit)
            }
        };
        self.tasks.spawn(task(connection::serve(
            edge.clone(),
            self.protocol.clone(),
            stream,
            address,
            place,
        )));
    }
}
