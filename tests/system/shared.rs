//! Clusters with default settings that tests use in turn, because starting one takes seconds.
//!
//! A test may use one unless it stops a node, or reads a counter, a log or another state that
//! outlasts a flush.

use std::ops::Deref;
use std::sync::mpsc;
use std::thread;

use parking_lot::{Mutex, MutexGuard};
use shoal_kit::resp::Client;

use crate::cluster::Cluster;
use crate::node::Node;
use crate::ports::unused_address;
use crate::process::{WAIT_TIMEOUT, binary};

/// A test's turn at a cluster.
pub(crate) struct Shared(MutexGuard<'static, Option<Cluster>>);

/// Waits for the cluster of two or three `nodes`. It has no keys and no scripts.
pub(crate) fn cluster(nodes: usize) -> Shared {
    static CLUSTERS: [Mutex<Option<Cluster>>; 2] = [const { Mutex::new(None) }; 2];
    let mut turn = Shared(CLUSTERS[nodes - 2].lock());
    turn.0.get_or_insert_with(|| start(nodes));

    turn.wait_until_replicated(WAIT_TIMEOUT);
    Client::connect(turn[1].address).set_up(&["FLUSHALL", "SCRIPT FLUSH"]);
    turn
}

/// A static is never dropped, so the kernel kills the nodes when their parent thread ends. That one
/// lasts as long as the process.
fn start(nodes: usize) -> Cluster {
    let (sender, started) = mpsc::channel();
    let parent = move || {
        let command = ["setpriv", "--pdeathsig=KILL", &binary()];
        let addresses = Vec::from_iter((0..nodes).map(|_| unused_address()));
        let join = format!("--join={}", addresses[0]);
        let mut cluster = Cluster::default();
        for (number, address) in (1..).zip(addresses) {
            let flags = Vec::from_iter((number > 1).then_some(&*join));
            cluster.adopt(Node::start_with_command(
                &command,
                &format!("n{number}"),
                address,
                &flags,
            ));
        }

        sender
            .send(cluster)
            .expect("a test should wait for the cluster");
        loop {
            thread::park();
        }
    };

    // The name of the thread names the cluster.
    thread::Builder::new()
        .name(format!("shared-{nodes}"))
        .spawn(parent)
        .expect("thread should start");
    started.recv().expect("the shared cluster should start")
}

impl Deref for Shared {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        self.0.as_ref().expect("the cluster should have started")
    }
}

impl Drop for Shared {
    /// After a failure, the nodes print their logs, and the next test gets new ones.
    fn drop(&mut self) {
        if thread::panicking() {
            *self.0 = None;
        }
    }
}
