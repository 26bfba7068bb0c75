//! Further clients: one flushes a prefix, and others append to one value, as Redis clients do.
//!
//! A flush enters the history as a delete of each key that it covers, so the checker of all other writes judges it. Each appended word
//! is unique, so the last value shows what became of every edit.

use std::rc::Rc;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Duration, sleep};

use super::{CLIENTS, LOAD_MS, Load, now_ms};
use crate::client::{Client, Failure, redis};
use crate::floors::Kind;
use crate::operation::Action;
use crate::schedule::Schedule;

/// It covers one hot key and a quarter of the others.
const FLUSHED: &str = "k1";
const FLUSH_PAUSE_MS: std::ops::Range<u64> = 500..3_000;
const APPEND_PAUSE_MS: std::ops::Range<u64> = 5..40;

/// Whether a seed has these clients. The seeds in `seeds.rs` up to this one failed without them, and would run differently.
pub(super) fn are_in(seed: u64, schedule: &Schedule) -> bool {
    seed > 29_970_400_000 && seed.is_multiple_of(3) || schedule.quorum > 0
}

/// A word, when it was sent, and whether it was appended. `None` if the answer does not tell.
pub(super) type Appended = (String, u64, Option<bool>);

impl Load {
    /// A node that may be asked now.
    fn any_node(&self, random: &mut StdRng) -> Option<usize> {
        Some(random.random_range(0..self.schedule.nodes_ever())).filter(|node| self.is_started(*node))
    }

    pub(super) async fn flush_now_and_then(self: Rc<Load>, mut random: StdRng) {
        let mut client = Client::new(self.access.clone());
        let covered: Vec<usize> =
            (0..self.keys()).filter(|key| format!("k{key}").starts_with(FLUSHED)).collect();
        loop {
            sleep(Duration::from_millis(random.random_range(FLUSH_PAUSE_MS))).await;
            if now_ms() >= LOAD_MS {
                return;
            }
            let Some(node) = self.any_node(&mut random) else { continue };
            let begin = |key: &usize| {
                self.history.borrow_mut().begin(now_ms(), CLIENTS + 1, node, *key, Action::Delete)
            };
            let deletes: Vec<usize> = covered.iter().map(begin).collect();
            let outcome = client.flush(self.address(node), FLUSHED).await;
            deletes
                .into_iter()
                .for_each(|delete| self.history.borrow_mut().end(delete, now_ms(), outcome.clone()));
        }
    }

    pub(super) async fn append(self: Rc<Load>, number: usize, mut random: StdRng) -> Vec<Appended> {
        let mut words = Vec::new();
        while now_ms() < LOAD_MS {
            if let Some(node) = self.any_node(&mut random) {
                let (word, start_ms) = (format!("{number}-{}", words.len()), now_ms());
                let is_done = match redis(self.address(node), &format!("APPEND log {word},")).await {
                    Ok(reply) if reply.starts_with(':') => Some(true),
                    Ok(reply) if reply.starts_with("-TRYAGAIN") => Some(false),
                    Err(Failure::NotSent) => Some(false),
                    Ok(_) | Err(Failure::Unknown(_)) => None,
                };
                words.push((word, start_ms, is_done));
            }
            sleep(Duration::from_millis(random.random_range(APPEND_PAUSE_MS))).await;
        }
        words
    }

    /// No edit is done twice, none that a client may repeat is done at all, and none is lost while an owner runs.
    pub(super) async fn check_appended(&self, words: &[Appended]) {
        let value = redis(self.address(0), "GET log").await.unwrap_or_default();
        let loses_nothing = (Kind::of(&self.schedule) >= Kind::Pair
            || self.schedule.is_protected_by_quorum())
            && !self.schedule.is_small
            && !self.schedule.excuses().may_begin_anew();
        for (word, start_ms, is_done) in words {
            let what = match (value.split(',').filter(|one| one == word).count(), is_done) {
                (2.., _) => "an edit done twice",
                (1, Some(false)) => "an edit done that was refused",
                (0, Some(true)) if loses_nothing => "an acknowledged edit is lost",
                _ => continue,
            };
            self.fail(format!("{what}: {word}, sent at {start_ms} ms"));
        }
    }
}
