//! Joining, and staying joined: greets the join addresses until there are peers, and pulls whole member lists over the link.
//!
//! To greet a member means to have it call this node back, over TCP and UDP. SWIM alone spreads news member by member. A whole list,
//! pulled at the join and now and then later, shows a node all members at once. A join address that does not answer yet is normal.
//! [`super::admission`] decides whether this node may answer meanwhile. Invariants: a node is welcomed only if datagrams and connections
//! pass in both directions, and applies no list that has its own name at another address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, stream};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info, warn};

use super::admission::{self, Greeting, Round};
use super::udp_check;
use crate::gossip::live_identities;
use crate::link::LinkError;
use crate::model::NodeId;
use crate::node::message::{Reply, Request};
use crate::node::{Node, Stop};
use crate::runtime::resolve;

/// The pause between two rounds of greetings, and between two pulls, until this node is admitted: it may replace a node that is about
/// to be declared dead.
const UNADMITTED_PAUSE: Duration = Duration::from_millis(200);
/// The pause between two rounds while this node serves alone.
const ALONE_PAUSE: Duration = Duration::from_secs(1);
/// The pause between two rounds while this node has peers, or only an operator can help.
const RARE_PAUSE: Duration = Duration::from_secs(5);
/// The longest pause between two pulls.
const PULL_PAUSE_MAX: Duration = Duration::from_secs(30);
/// The first and the longest pause before a pull after a member was found to have another ring. Gossip mostly brings the news
/// in the first one.
const OUTDATED_PAUSE: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];
/// For how long a node without peers is no news: the others may be about to start, too.
const COMPLAINT_AFTER: Duration = Duration::from_secs(10);
/// How long a node may take to give its member list, or to call this one back.
const PULL_TIMEOUT: Duration = Duration::from_secs(2);

/// Joins, and stays joined.
pub(crate) async fn run(node: Node) {
    if node.0.config.join.is_empty() {
        info!("no address to join by: this node begins a cluster of its own, unless it was a member before");
    }
    tokio::join!(keep_greeting(&node), keep_pulling(&node), admission::run(&node));
}

/// Pulls the member list of a peer now and then, and as soon as a member is found to have another ring: writes wait until all
/// members have the same one. A node that gossip does not reach learns everything from lists.
async fn keep_pulling(node: &Node) {
    let mut random = StdRng::seed_from_u64(node.0.config.random_seed);
    let mut view = node.0.lifecycle.view.clone();
    let mut other_ring = node.0.health.other_ring.subscribe();
    let (mut pause, mut soon) = (UNADMITTED_PAUSE, OUTDATED_PAUSE[0]);
    let (mut differing, mut differed_at): (Option<NodeId>, Option<Instant>) = (None, None);
    loop {
        let mut peers: Vec<_> = view.borrow_and_update().peers().cloned().collect();
        if peers.is_empty() {
            pause = UNADMITTED_PAUSE;
            if view.changed().await.is_err() {
                return;
            }
            continue;
        }
        peers.shuffle(&mut random);
        // The member with the other ring is asked first: the other peers may lack the same news. It may have been declared dead, and
        // if datagrams do not pass, only lists tell that it is back.
        if let Some(differing) = differing.take().and_then(|member| node.members().get(&member).cloned()) {
            peers.retain(|peer| peer.node_id != differing.node_id);
            peers.insert(0, differing);
        }
        for peer in peers {
            // A peer that has just died gives no list.
            if pull(node, peer.address).await.is_ok() {
                break;
            }
        }
        pause = pause.min(if node.is_admitted() { PULL_PAUSE_MAX } else { UNADMITTED_PAUSE });
        tokio::select! {
            biased;
            () = sleep(pause) => pause *= 2,
            // This cannot fail: the sender belongs to this node. The pause grows each time: the rings may differ for as long as a
            // fault lasts.
            _ = other_ring.changed() => {
                let goes_on = differed_at.is_some_and(|at| at.elapsed() < 2 * OUTDATED_PAUSE[1]);
                soon = if goes_on { (soon * 2).min(OUTDATED_PAUSE[1]) } else { OUTDATED_PAUSE[0] };
                sleep(soon.min(pause)).await;
                differing = other_ring.borrow_and_update().clone();
                differed_at = Some(Instant::now());
            }
        }
    }
}

async fn keep_greeting(node: &Node) {
    let mut view = node.0.lifecycle.view.clone();
    let mut incompatible = node.0.lifecycle.admission.incompatible.subscribe();
    loop {
        let peers: Vec<SocketAddr> = view.borrow_and_update().peers().map(|peer| peer.address).collect();
        let is_alone = peers.is_empty();
        let found = incompatible.borrow_and_update().filter(|_| is_alone || !node.is_admitted());
        let round = greet_missing(node, found, &peers).await;
        if let Some(reason) = round.failure().filter(|_| is_alone) {
            complain(node, reason);
        }
        let pause = match (is_alone, node.is_admitted()) {
            // Each greeting costs the member half a second of trying.
            (true, _) if round.is_unheard() => RARE_PAUSE,
            (_, false) => UNADMITTED_PAUSE,
            (true, true) => ALONE_PAUSE,
            (false, true) => RARE_PAUSE,
        };
        node.0.lifecycle.admission.note_round(round);
        let first_peer = view.wait_for(|view| is_alone && view.peers().next().is_some());
        tokio::select! {
            biased;
            // It does not matter here whether a peer has come.
            _ = timeout(pause, first_peer) => {}
            // This cannot fail: the sender belongs to this node.
            _ = incompatible.changed() => {}
        }
    }
}

fn complain(node: &Node, reason: &str) {
    let seeds = node.0.config.join.join(",");
    let what = if node.is_admitted() {
        "no other node is there; serving alone and trying again"
    } else {
        "not joined yet; answering no requests and trying again"
    };
    if node.uptime() >= COMPLAINT_AFTER && node.0.complaints.is_due("alone for long") {
        warn!(seeds, reason, "{what}");
    } else if node.0.complaints.is_due("alone") {
        info!(seeds, reason, "{what}");
    }
}

/// Takes in the member list of the node at `address`, unless the list has this node's name at another address.
async fn pull(node: &Node, address: SocketAddr) -> Result<(), Greeting> {
    let missing = |reason: String| Greeting::TurnedAway(format!("{address} gave no member list: {reason}"));
    let reply = node.0.links.call(address, &Request::Members, Instant::now() + PULL_TIMEOUT).await?;
    let Reply::Members(list) = reply else {
        return Err(missing("its answer does not fit the question".into()));
    };
    let identities = live_identities(&list).map_err(|error| missing(error.to_string()))?;
    let namesake = identities.iter().find(|id| id.node_id == node.0.id && id.address != node.0.address);
    if let Some(namesake) = namesake {
        // One that leaves gives the name back soon.
        if !namesake.is_leaving {
            check_name(node, namesake.address).await;
        }
        let namesake = namesake.address;
        let reason = format!("this node's name is still taken by the member at {namesake}, says {address}");
        return Err(Greeting::TurnedAway(reason));
    }
    node.0.lifecycle.gossip.apply(list.into()).await;
    Ok(())
}

/// Stops this node if another process at `address` is alive under the same name and was there first.
pub(crate) async fn check_name(node: &Node, address: SocketAddr) {
    let reply = node.0.links.call(address, &Request::Ping, Instant::now() + PULL_TIMEOUT).await;
    let Ok(Reply::Pong { node_id, boot, .. }) = reply else { return };
    if node_id != node.0.id || boot >= node.0.boot {
        return;
    }
    let (id, here) = (&node.0.id, node.0.address);
    warn!(id = %id, other = %address, "the name of this node is taken");
    let reason = format!(
        "node id {id:?} is already in use by the member at {address}; this node, at {here}, needs another --id",
        id = id.as_str()
    );
    node.0.lifecycle.stop.send_replace(Some(Stop::Fatal(reason)));
}

/// How long one address of a name may take before the next one is tried beside it. A name may stand for machines that are gone,
/// and that swallow what is sent to them.
const NEXT_ADDRESS_AFTER: Duration = Duration::from_millis(100);
/// How many addresses of a name are tried at a time.
const ADDRESSES_AT_ONCE: usize = 8;
/// How much earlier a member gives up calling back than the joining node stops waiting for the reply.
const CALL_MARGIN: Duration = Duration::from_millis(500);

/// Greets all join addresses that are not peers, and the node that was `found` otherwise, at the same time.
async fn greet_missing(node: &Node, found: Option<SocketAddr>, peers: &[SocketAddr]) -> Round {
    let found = found.map(|address| address.to_string());
    let seeds = node.0.config.join.iter().chain(&found);
    let rounds = join_all(seeds.map(|seed| greet_one(node, seed, peers))).await;
    let mut all = Round::default();
    for round in rounds {
        all.greeted.extend(round.greeted);
        all.unresolved.extend(round.unresolved);
    }
    all
}

/// Greets the addresses that a join address resolves to, until one of them welcomes this node.
async fn greet_one(node: &Node, seed: &str, peers: &[SocketAddr]) -> Round {
    let unresolved = |reason: String| Round { greeted: Vec::new(), unresolved: vec![reason] };
    let addresses = match resolve(seed).await {
        Ok(addresses) => addresses,
        Err(error) => return unresolved(format!("{seed} cannot be resolved: {error}")),
    };
    let is_missing = |address: &SocketAddr| *address != node.0.address && !peers.contains(address);
    let missing: Vec<_> = addresses.iter().copied().filter(is_missing).collect();
    let mut greetings = first_welcome(missing, |address| greet(node, address).boxed()).await;
    let greeted = addresses.into_iter().map(|address| (address, greetings.remove(&address))).collect();
    Round { greeted, unresolved: Vec::new() }
}

/// Greets the addresses until one of them welcomes this node. Each gets a moment before the next one is greeted beside it.
async fn first_welcome<F: Future<Output = Greeting>>(
    addresses: impl IntoIterator<Item = SocketAddr>,
    greet: impl Fn(SocketAddr) -> F,
) -> BTreeMap<SocketAddr, Greeting> {
    let greeting = addresses.into_iter().enumerate().map(async |(place, address)| {
        // Each further one takes the place of one that has answered.
        if place < ADDRESSES_AT_ONCE {
            sleep(NEXT_ADDRESS_AFTER * place as u32).await;
        }
        (address, greet(address).await)
    });
    let mut under_way = stream::iter(greeting).buffer_unordered(ADDRESSES_AT_ONCE);
    let mut greetings = BTreeMap::new();
    while let Some((address, greeting)) = under_way.next().await {
        let is_welcome = matches!(greeting, Greeting::Welcomed(_));
        greetings.insert(address, greeting);
        if is_welcome {
            break;
        }
    }
    greetings
}

/// Has the node at `address` call this one back, and joins through it if it is welcome. A member that can be reached over only one of
/// TCP and UDP would disturb all others.
async fn greet(node: &Node, address: SocketAddr) -> Greeting {
    let request = Request::CallBack { node_id: node.0.id.clone(), address: node.0.address };
    let greeting = match node.0.links.call(address, &request, Instant::now() + PULL_TIMEOUT).await {
        Ok(Reply::Greeted(greeting)) => greeting,
        Ok(_) => Greeting::TurnedAway(format!("{address} gave an answer that does not fit the question")),
        Err(error) => {
            if matches!(error, LinkError::Incompatible { is_member: true, .. })
                && node.0.complaints.is_due("incompatible")
            {
                error!(%error, "join rejected");
            }
            error.into()
        }
    };
    if let Greeting::Welcomed(advertised) = greeting {
        if let Err(failed) = pull(node, address).await {
            return failed;
        }
        node.0.lifecycle.gossip.announce(vec![advertised]).await;
    }
    greeting
}

/// Checks whether the node of this name answers at `address`, over TCP and UDP. The reasons are worded for the log of that node.
pub(crate) async fn call_back(node: &Node, node_id: &NodeId, address: SocketAddr) -> Reply {
    // The reply has to arrive before the joining node stops waiting for it.
    let (here, deadline) = (node.0.address, Instant::now() + PULL_TIMEOUT - CALL_MARGIN);
    let (has_tcp, reason) = match call(node, node_id, address, deadline).await {
        Err(reason) => (false, reason),
        Ok(()) => match udp_check::check(node, node_id, address, deadline).await {
            Ok(()) => return Reply::Greeted(Greeting::Welcomed(here)),
            Err(failed) => (true, failed.to_string()),
        },
    };
    Reply::Greeted(if !node.is_admitted() {
        Greeting::Apart(format!("{here} does not reach this node, and is in no cluster yet: {reason}"))
    } else if has_tcp {
        if node.0.complaints.is_due("join refused") {
            warn!(member = %node_id, %address, reason, "refused a node; more like it are not logged for a minute");
        }
        Greeting::Unheard(format!("{here} turns this node away: {reason}"))
    } else {
        Greeting::TurnedAway(format!(
            "{here} does not reach this node: {reason}. Other nodes have to reach {address}, over TCP and UDP; if that is not this \
             node's address for them, set --advertise"
        ))
    })
}

async fn call(node: &Node, node_id: &NodeId, address: SocketAddr, deadline: Instant) -> Result<(), String> {
    // The node says that it is up, so earlier failures to reach the address no longer count.
    node.0.links.forgive(address);
    match node.0.links.call((node_id, address), &Request::Ping, deadline).await {
        Ok(Reply::Pong { node_id: other, .. }) if other == *node_id => Ok(()),
        Ok(Reply::Pong { node_id: other, .. }) => Err(format!("{other} answers at {address}")),
        Ok(_) => Err(format!("what answers at {address} is no node")),
        Err(error) => Err(error.to_string()),
    }
}

impl From<LinkError> for Greeting {
    fn from(error: LinkError) -> Greeting {
        let reason = error.to_string();
        match error {
            // The address leads back to this node, so there is no node to join.
            LinkError::Itself(_) => Greeting::Itself,
            LinkError::Incompatible { is_member, .. } => Greeting::Incompatible { reason, is_member },
            // It may go by another secret, or be no node at all.
            LinkError::Rejected { .. } => Greeting::Apart(reason),
            LinkError::Unreachable { .. }
            | LinkError::Foreign { .. }
            | LinkError::Refused(_)
            | LinkError::Broken(_)
            | LinkError::Silent(_)
            | LinkError::Late(_) => Greeting::Absent(reason),
            _ => Greeting::TurnedAway(reason),
        }
    }
}

#[cfg(test)]
mod tests;
