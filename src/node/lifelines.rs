//! Dials this node's lifelines and writes its votes to them, and turns the end of another node's
//! lifeline into a proof of its death.
//!
//! Invariant: each lifeline begins with the latest vote, and misses no later one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::message::Links;
use crate::gossip::Gossip;
use crate::link::{Ciphers, Lifeline, NoProof, watch_lifeline};
use crate::replication::Instance;
use crate::replication::views::{PackedVote, Vote, VoteStream};
use crate::replication_driver::Peer;
use crate::runtime::{critical_forever, task};
use crate::security::Stream;
use crate::telemetry::LogLimiter;
use crate::types::Slot;

/// A node dials this many of the nodes that follow it in a circle.
const LIFELINES: usize = 8;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REDIAL_DELAY: Duration = Duration::from_millis(250);
/// A FIN counts once its node has not answered over UDP for this long. A proxy that keeps addresses
/// and ports could have sent it.
const UDP_TIMEOUT: Duration = Duration::from_millis(50);

/// The sender's advertised address, and its next vote.
type Message = (SocketAddr, PackedVote);

/// Both ends of one node's lifelines.
pub(crate) struct Lifelines {
    me: Peer,
    links: Arc<Links>,
    gossip: Gossip,
    state: Mutex<State>,
    /// Why the last lifeline that another node has dialed proves nothing, if NAT is the cause.
    translation: Mutex<Option<String>>,
    log_limiter: LogLimiter<()>,
}

#[derive(Default)]
struct State {
    /// The latest vote. No lifeline is dialed without one, nor after a reset.
    vote: Option<Vote>,
    targets: Vec<Peer>,
    dialers: BTreeMap<Instance, AbortHandle>,
    tasks: JoinSet<()>,
    lines: BTreeMap<Instance, Arc<Lifeline>>,
}

impl Lifelines {
    pub(super) fn new(me: Peer, links: Arc<Links>, gossip: Gossip) -> Lifelines {
        Lifelines {
            me,
            links,
            gossip,
            state: Mutex::default(),
            translation: Mutex::default(),
            log_limiter: LogLimiter::default(),
        }
    }

    /// Returns the number of lifelines that this node has dialed, and that are connected.
    pub(super) fn count(&self) -> usize {
        self.state.lock().lines.len()
    }

    /// Returns why the latest lifeline to this node was unusable, if it was.
    pub(crate) fn why_unusable(&self) -> Option<String> {
        self.translation.lock().clone()
    }

    /// Chooses the targets among the other nodes that may run.
    pub(super) fn follow(self: &Arc<Self>, mut nodes: Vec<Peer>) {
        nodes.sort_by_key(|node| node.instance.0.wrapping_sub(self.me.instance.0));
        nodes.truncate(LIFELINES);
        let state = &mut *self.state.lock();
        state.targets = nodes;
        self.update_dialers(state);
    }

    /// Writes a vote to every lifeline, without waiting.
    pub(super) fn write(self: &Arc<Self>, vote: &Vote) {
        let state = &mut *self.state.lock();
        let message: Message = (self.me.address, vote.after(state.vote.as_ref()));
        let lines = Vec::from_iter(state.lines.values().map(Arc::as_ref));
        Lifeline::write_to_all(&lines, &message);
        if state.vote.replace(vote.clone()).is_none() {
            self.update_dialers(state);
        }
    }

    /// Resets all lifelines, so that the end of this process proves nothing. This node must cast no
    /// further vote.
    pub(super) fn reset(&self) {
        let state = std::mem::take(&mut *self.state.lock());
        for line in state.lines.values() {
            line.reset();
        }
    }

    /// Reads a lifeline that another node has dialed. Returns its last vote if that node has died.
    pub(crate) async fn watch(
        &self,
        stream: Stream,
        buffered: BytesMut,
        ciphers: Ciphers,
    ) -> Option<Vote> {
        let mut votes = VoteStream::new(Slot::used());
        let mut sender = None;
        let receive = |(address, vote): Message| {
            sender = Some(address);
            votes.push(vote);
            *self.translation.lock() = None;
        };

        let config = self.links.config();
        if let Err(error) = watch_lifeline(stream, buffered, ciphers, config, receive).await {
            if let NoProof::Translated { .. } = error {
                *self.translation.lock() = Some(error.to_string());
                if self.log_limiter.should_log(()) {
                    warn!(%error, log_rate_limited = true, "lifeline is unusable");
                }
            }
            return None;
        }

        let (address, vote) = sender.zip(votes.last())?;
        let within = UDP_TIMEOUT * self.links.timeout_multiplier();
        if self.gossip.answers(address, within).await {
            return None;
        }
        info!(%address, "peer process has ended");
        Some(vote)
    }

    fn update_dialers(self: &Arc<Self>, state: &mut State) {
        let targets = &state.targets;
        let is_wanted = |node: &Instance| targets.iter().any(|target| target.instance == *node);
        for (_, dialer) in state.dialers.extract_if(.., |node, _| !is_wanted(node)) {
            dialer.abort();
        }
        for (_, line) in state.lines.extract_if(.., |node, _| !is_wanted(node)) {
            line.reset();
        }
        while state.tasks.try_join_next().is_some() {}

        for target in targets.iter().filter(|_| state.vote.is_some()) {
            state.dialers.entry(target.instance).or_insert_with(|| {
                let dialer = critical_forever("lifelines", self.clone().dial(target.clone()));
                let threads = self.links.threads();
                threads.on_control(|| state.tasks.spawn(task(dialer)))
            });
        }
    }

    async fn dial(self: Arc<Self>, target: Peer) {
        let config = self.links.config();
        loop {
            let security_change = config.security_change();
            let connecting = Lifeline::connect((&target.id, target.address).into(), config);
            let connected = timeout(CONNECT_TIMEOUT, connecting).await;
            if let Some(line) = self.replace(target.instance, connected.ok().and_then(Result::ok)) {
                debug!(member = %target.id, "lifeline connected");
                tokio::select! {
                    biased;
                    error = line.maintain() => debug!(member = %target.id, %error, "lifeline lost"),
                    // The old one lasts until a handshake has shown whether the target is still trusted.
                    () = security_change => continue,
                }
                self.replace(target.instance, None);
            }
            sleep(REDIAL_DELAY).await;
        }
    }

    /// Begins a lifeline with the latest vote, unless it is no longer wanted, and resets the old one.
    fn replace(&self, target: Instance, line: Option<Lifeline>) -> Option<Arc<Lifeline>> {
        let state = &mut *self.state.lock();
        let old = state.lines.remove(&target);

        let line = line.filter(|_| state.dialers.contains_key(&target));
        let line = line.zip(state.vote.as_ref()).map(|(line, vote)| {
            line.write::<Message>(&(self.me.address, vote.after(None)));
            let line = Arc::new(line);
            state.lines.insert(target, line.clone());
            line
        });

        if let Some(old) = old {
            old.reset();
        }
        line
    }
}
