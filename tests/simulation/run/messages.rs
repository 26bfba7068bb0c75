//! The pub/sub workload. Each node has a publisher, which numbers its messages, and a subscriber,
//! which subscribes again whenever it is disconnected.
//!
//! Invariant: a subscription receives no message twice, and the acknowledged messages of a
//! publisher in order. If it misses one that was published after it began, it receives no later
//! one, and is disconnected.

use std::collections::BTreeSet;
use std::rc::Rc;

use futures_util::future::{join, join_all};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::{Duration, sleep, timeout};
use turmoil::net::TcpStream;

use super::{Workload, now_ms};
use crate::client::redis;
use crate::schedule::Verdict;

const PAUSE_MS: std::ops::Range<u64> = 20..200;
/// A subscriber pings its node after this long without data, and gives up after as long again.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// An acknowledged message. Its number is the time at which it was sent.
#[derive(Clone, Copy)]
struct Published {
    number: u64,
    end_ms: u64,
}

#[derive(Default)]
struct Subscription {
    node: usize,
    confirmed_ms: Option<u64>,
    /// The publisher and the number of each message.
    received: Vec<(usize, u64)>,
    is_open: bool,
}

impl Workload {
    /// Runs the workload until the cluster has recovered, and checks it.
    pub(super) async fn exchange_messages(self: Rc<Workload>, mut random: StdRng) {
        let nodes = 0..self.schedule.total_nodes();
        let publishers = nodes
            .clone()
            .map(|node| self.publish(node, StdRng::seed_from_u64(random.random())));
        let (published, subscriptions) = join(
            join_all(publishers),
            join_all(nodes.map(|node| self.subscribe(node))),
        )
        .await;

        if published.concat().is_empty()
            || subscriptions
                .iter()
                .any(|own| !own.iter().any(|last| last.is_open))
        {
            self.fail("pub/sub does not work after recovery".into());
        }

        for subscription in subscriptions.iter().flatten() {
            for (publisher, published) in published.iter().enumerate() {
                if let Err(reason) = self.anomalies.borrow_mut().record(self.check_messages(
                    subscription,
                    publisher,
                    published,
                )) {
                    self.fail(format!(
                        "{reason}, from node{} to node{}",
                        publisher + 1,
                        subscription.node + 1
                    ));
                }
            }
        }
    }

    /// Stops at a random time, so that no later message reveals the loss of the last ones.
    async fn publish(&self, node: usize, mut random: StdRng) -> Vec<Published> {
        let (mut published, until_ms) = (
            Vec::new(),
            random.random_range(self.until_ms / 4..self.until_ms),
        );
        while now_ms() < until_ms {
            let number = now_ms();
            if self.is_started(node)
                && redis(self.address(node), &format!("PUBLISH news {node}/{number}"))
                    .await
                    .is_ok_and(|reply| reply.starts_with(':'))
            {
                published.push(Published {
                    number,
                    end_ms: now_ms(),
                });
            }
            sleep(Duration::from_millis(random.random_range(PAUSE_MS))).await;
        }
        published
    }

    async fn subscribe(&self, node: usize) -> Vec<Subscription> {
        let mut subscriptions = Vec::new();
        while now_ms() < self.recovered_ms {
            let mut subscription = Subscription {
                node,
                ..Subscription::default()
            };
            if self.is_started(node) {
                subscription.is_open = timeout(
                    Duration::from_millis(self.recovered_ms - now_ms()),
                    self.listen(&mut subscription),
                )
                .await
                .is_err();
            }
            if subscription.confirmed_ms.is_some() {
                subscriptions.push(subscription);
            }
            sleep(Duration::from_millis(PAUSE_MS.end)).await;
        }
        subscriptions
    }

    /// Returns when the connection has ended.
    async fn listen(&self, subscription: &mut Subscription) -> Option<()> {
        let stream = timeout(
            IDLE_TIMEOUT,
            TcpStream::connect(self.address(subscription.node)),
        )
        .await
        .ok()?
        .ok()?;
        let (mut lines, mut is_pinged) = (BufReader::new(stream).lines(), false);
        lines
            .get_mut()
            .write_all(b"*2\r\n$9\r\nSUBSCRIBE\r\n$4\r\nnews\r\n")
            .await
            .ok()?;

        loop {
            let next = timeout(IDLE_TIMEOUT, lines.next_line()).await;
            is_pinged = next.is_err() && !is_pinged;
            if is_pinged {
                lines.get_mut().write_all(b"PING\r\n").await.ok()?;
                continue;
            }

            let line = next.ok()?.ok()?.filter(|line| !line.starts_with('-'))?;
            subscription.confirmed_ms.get_or_insert_with(now_ms);
            if let Some((publisher, number)) = line.split_once('/') {
                subscription
                    .received
                    .push((publisher.parse().ok()?, number.parse().ok()?));
            }
        }
    }

    fn check_messages(
        &self,
        subscription: &Subscription,
        publisher: usize,
        published: &[Published],
    ) -> Verdict {
        let own = subscription
            .received
            .iter()
            .filter(|(node, _)| *node == publisher)
            .map(|(_, number)| *number);
        let (distinct, mut allowed) = (BTreeSet::from_iter(own.clone()), None);
        if distinct.len() < own.clone().count() {
            return Err("message delivered twice".into());
        }

        let acknowledged = Vec::from_iter(
            own.filter_map(|number| published.iter().find(|sent| sent.number == number)),
        );
        let reordered = acknowledged
            .windows(2)
            .filter(|pair| pair[0].number > pair[1].number)
            .map(|pair| pair[1]);
        let is_due = |sent: &&Published| {
            Some(sent.number) > subscription.confirmed_ms
                && (subscription.is_open || Some(&sent.number) < distinct.last())
        };

        for Published { number, end_ms } in published
            .iter()
            .filter(is_due)
            .filter(|sent| !distinct.contains(&sent.number))
            .chain(reordered)
        {
            allowed = self
                .injected
                .borrow()
                .lost_message(publisher, *number, *end_ms);
            if allowed.is_none() {
                return Err(format!(
                    "message of {number} ms lost or reordered without a disconnect"
                ));
            }
        }
        Ok(allowed)
    }
}
