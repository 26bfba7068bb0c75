//! Finds the target of `CLIENT TRACKING … REDIRECT` at another node. Behind one address, the
//! connections of an application end at different nodes.
//!
//! Invariant: no invalidation is forwarded. The target's node watches the keys by itself.

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, mpsc, oneshot};

use super::message::Request;
use crate::membership::Peers;

/// Asks for a client to get the invalidations of all keys with some prefixes, until it closes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Redirect {
    /// The client's ID.
    pub client: u64,
    /// The name of the API key that the client must have. Empty for an anonymous one.
    pub tenant: String,
    /// The prefixes, without that of a database.
    pub prefixes: Vec<Box<[u8]>>,
}

/// A request from another node, and where to say whether it was carried out.
type Incoming = (Redirect, oneshot::Sender<bool>);

pub(crate) struct Redirects {
    peers: Peers<Request>,
    sender: mpsc::Sender<Incoming>,
    receiver: Mutex<mpsc::Receiver<Incoming>>,
}

impl Redirects {
    pub(super) fn new(peers: Peers<Request>) -> Redirects {
        let (sender, receiver) = mpsc::channel(1);
        Redirects {
            peers,
            sender,
            receiver: Mutex::new(receiver),
        }
    }

    /// Asks all other members, and returns whether one has the client.
    pub(crate) async fn send(&self, redirect: Redirect) -> bool {
        let view = self.peers.view().clone();
        let deadline = self.peers.deadline();
        let others = view.addresses.keys().filter(|id| *id != self.peers.id());
        let calls = others.map(|id| self.peers.call(id, redirect.clone(), deadline));

        let mut replies = FuturesUnordered::from_iter(calls);
        while let Some(reply) = replies.next().await {
            if reply == Some(true) {
                return true;
            }
        }
        false
    }

    /// Waits for a request, which the owner of the client connections must answer.
    pub(crate) async fn receive(&self) -> Incoming {
        let request = self.receiver.lock().await.recv().await;
        request.expect("channel should stay open while its sender is held")
    }

    pub(super) async fn serve(&self, redirect: Redirect) -> bool {
        let (respond_to, response) = oneshot::channel();
        // If sending fails, so does the response.
        let _ = self.sender.send((redirect, respond_to)).await;
        response.await.unwrap_or(false)
    }
}
