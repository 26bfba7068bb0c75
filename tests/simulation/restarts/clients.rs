//! The clients of a cluster that restarts. Each pair of keys has one writer, which sets or deletes
//! both in a transaction, and so knows what a read may return.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;

use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Duration, sleep};

use crate::client::{Client, Failure, NIL, redis, redis_pipeline};
use crate::world::Access;

const WRITERS: usize = 4;
const PAIRS_PER_WRITER: usize = 12;
const FILLER_BYTES: usize = 8_000;
const POLL_PERIOD: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// Requests can fail.
    Restarting { may_lose: bool },
    /// Each writer reads all of its keys, and then works on.
    Checking,
}

pub(super) struct Clients {
    seed: u64,
    nodes: Vec<SocketAddr>,
    /// The size of the other entries, which are not checked.
    filler_bytes: usize,
    phase: Cell<Phase>,
    /// The number of phases so far, and of those that may have lost keys.
    phases: Cell<usize>,
    losses: Cell<usize>,
    /// Whether the run waits for all nodes to be ready.
    is_probing: Cell<bool>,
    /// The number of writers that have read all keys in this phase.
    checked: Cell<usize>,
    failures: RefCell<Vec<String>>,
}

/// What a read of two keys may return.
struct Pair {
    keys: [String; 2],
    /// The value of the last write that was acknowledged. [`NIL`] stands for a delete.
    value: String,
    /// The writes that have failed, and may take effect at any time.
    in_doubt: Vec<String>,
    /// [`Clients::losses`] before that write began, unless a loss was going on.
    safe_after: Option<usize>,
    /// Whether a read has found each key lost since that write.
    is_lost: [bool; 2],
}

impl Clients {
    pub(super) fn new(seed: u64, nodes: Vec<SocketAddr>, filler_bytes: usize) -> Rc<Clients> {
        Rc::new(Clients {
            seed,
            nodes,
            filler_bytes,
            phase: Phase::Restarting { may_lose: false }.into(),
            phases: 0.into(),
            losses: 0.into(),
            is_probing: false.into(),
            checked: 0.into(),
            failures: RefCell::default(),
        })
    }

    pub(super) fn enter(&self, phase: Phase) {
        self.phase.set(phase);
        self.phases.update(|phases| phases + 1);
        self.checked.set(0);
        if phase == (Phase::Restarting { may_lose: true }) {
            self.losses.update(|losses| losses + 1);
        }
    }

    /// Has the clients begin [`Phase::Checking`] once all nodes are ready.
    pub(super) fn check_when_ready(&self) {
        self.is_probing.set(true);
    }

    pub(super) fn have_checked(&self) -> bool {
        self.checked.get() == WRITERS
    }

    pub(super) fn take_failures(&self) -> Vec<String> {
        self.failures.take()
    }

    pub(super) async fn run(self: Rc<Clients>) -> turmoil::Result {
        let writers = join_all((0..WRITERS).map(|writer| self.write(writer)));
        tokio::join!(writers, self.probe());
        Ok(())
    }

    async fn probe(&self) {
        loop {
            sleep(POLL_PERIOD).await;
            if !self.is_probing.get() {
                continue;
            }
            let is_ready = async |node: &SocketAddr| {
                let mut client = Client::new(Access::new(self.seed, false));
                let response = client
                    .get(*node, "/admin/diagnosis?probe=false")
                    .await
                    .ok()?;
                let report: serde_json::Value = serde_json::from_slice(&response.body).ok()?;
                let has_all = report["ring_members"] == self.nodes.len();
                (has_all && report["not_ready"].as_array()?.is_empty()).then_some(())
            };
            if !join_all(self.nodes.iter().map(is_ready))
                .await
                .contains(&None)
            {
                self.fill().await;
                self.is_probing.set(false);
                self.enter(Phase::Checking);
            }
        }
    }

    async fn fill(&self) {
        let value = "f".repeat(FILLER_BYTES);
        for number in 0..self.filler_bytes / FILLER_BYTES {
            let _ = redis(self.nodes[0], &format!("SET filler{number} {value}")).await;
        }
    }

    async fn write(&self, writer: usize) {
        let mut random = StdRng::seed_from_u64(self.seed ^ ((writer as u64 + 1) << 40));
        let pair = |number| Pair::new(["a", "b"].map(|side| format!("{side}{writer}.{number}")));
        let mut pairs = Vec::from_iter((0..PAIRS_PER_WRITER).map(pair));
        let mut checked_in = 0;

        for number in 0..=u32::MAX {
            let node = self.nodes[random.random_range(0..self.nodes.len())];
            if self.phase.get() == Phase::Checking && checked_in != self.phases.get() {
                checked_in = self.phases.get();
                for pair in &mut pairs {
                    self.read(node, pair).await;
                }
                self.checked.update(|checked| checked + 1);
            }

            let pair = &mut pairs[random.random_range(0..PAIRS_PER_WRITER)];
            match random.random_range(0..4) {
                0 => self.read(node, pair).await,
                1 => self.set(node, pair, NIL.into()).await,
                _ => self.set(node, pair, number.to_string()).await,
            }
            sleep(Duration::from_millis(random.random_range(1..40))).await;
        }
    }

    async fn set(&self, node: SocketAddr, pair: &mut Pair, value: String) {
        let [a, b] = &pair.keys;
        let command = if value == NIL {
            format!("DEL {a} {b}")
        } else {
            format!("MSET {a} {value} {b} {value}")
        };

        let safe_after = self.losses_so_far();
        match self.call(node, command).await {
            Ok(_) => {
                *pair = Pair {
                    value,
                    safe_after,
                    in_doubt: std::mem::take(&mut pair.in_doubt),
                    ..Pair::new(pair.keys.clone())
                };
            }
            Err(true) => pair.in_doubt.push(value),
            Err(false) => {}
        }
    }

    async fn read(&self, node: SocketAddr, pair: &mut Pair) {
        let Ok(found) = self
            .call(node, format!("MGET {}", pair.keys.join(" ")))
            .await
        else {
            return;
        };
        let may_be_lost = pair.safe_after != Some(self.losses.get());
        if let Err(kind) = pair.check([&found[0], &found[1]], may_be_lost) {
            let Pair {
                keys,
                value,
                in_doubt,
                ..
            } = pair;
            self.fail(&format!(
                "{kind}: {keys:?} are {found:?}, not {value} or one of {in_doubt:?}"
            ));
        }
    }

    /// Returns the reply, or whether the command may have run.
    async fn call(&self, node: SocketAddr, command: String) -> Result<Vec<String>, bool> {
        let began_in = self.phases.get();
        let reply = redis_pipeline(node, std::slice::from_ref(&command)).await;
        match reply.map(|replies| replies.concat()) {
            Ok(reply) if !reply[0].starts_with('-') => Ok(reply),
            failure => {
                if self.phase.get() == Phase::Checking && began_in == self.phases.get() {
                    self.fail(&format!("error in a ready cluster: {command}: {failure:?}"));
                }
                Err(match failure {
                    Ok(reply) => {
                        !reply[0].starts_with("-TRYAGAIN") && !reply[0].starts_with("-LOADING")
                    }
                    Err(failure) => !matches!(failure, Failure::NotSent),
                })
            }
        }
    }

    /// Returns `None` in the middle of a loss.
    fn losses_so_far(&self) -> Option<usize> {
        let is_losing = self.phase.get() == Phase::Restarting { may_lose: true };
        (!is_losing).then_some(self.losses.get())
    }

    fn fail(&self, message: &str) {
        let at_ms = turmoil::sim_elapsed().unwrap_or_default().as_millis();
        let failure = format!("{message}, at {at_ms} ms");
        self.failures.borrow_mut().push(failure);
    }
}

impl Pair {
    fn new(keys: [String; 2]) -> Pair {
        Pair {
            keys,
            value: NIL.into(),
            in_doubt: Vec::new(),
            safe_after: None,
            is_lost: [false; 2],
        }
    }

    fn check(&mut self, found: [&String; 2], may_be_lost: bool) -> Result<(), &'static str> {
        let has_both = found.iter().all(|value| *value != NIL);
        if found[0] != found[1] && (has_both || !may_be_lost) {
            return Err("half a transaction");
        }

        for (value, is_lost) in found.into_iter().zip(&mut self.is_lost) {
            if self.in_doubt.contains(value) || (*value == self.value && !*is_lost) {
                continue;
            }
            if value != NIL {
                return Err("old value");
            }
            if !may_be_lost {
                return Err("lost key");
            }
            *is_lost = true;
        }
        Ok(())
    }
}
