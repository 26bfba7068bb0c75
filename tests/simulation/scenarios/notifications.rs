//! Scenarios for keyspace notifications. Node 0 has a subscriber, and clients that write all the time.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use tokio::task::spawn_local;

use super::{Cluster, LEAVE_MS, seeds};
use crate::client::{Connection, Failure};

const WRITERS: usize = 8;

/// What the clients have seen. They end once it is dropped.
#[derive(Default)]
struct Observed {
    acknowledged: Vec<String>,
    /// How often each key was reported as set.
    reported: BTreeMap<String, usize>,
    is_closed: bool,
    is_paused: bool,
}

type Shared = Rc<RefCell<Observed>>;

#[test]
fn subscriber_misses_no_event_in_a_planned_change() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 4);
        cluster.start(0..3);
        for node in 1..4 {
            cluster.world.set_latency(node, 10);
        }
        let observed = cluster.subscribe();
        cluster.write(0, &observed);

        cluster.start(3..4);
        cluster.restart(1);
        cluster.world.leave(2);
        cluster.wait(LEAVE_MS);

        cluster.assert_reported_or_closed(&observed);
        let is_closed = observed.borrow().is_closed;
        assert!(!is_closed, "\nseed {seed}: the subscription is lost");
    }
}

#[test]
fn subscriber_that_may_miss_an_event_is_disconnected() {
    let faults: [fn(&mut Cluster); 3] = [
        |cluster| cluster.world.kill(1),
        |cluster| cluster.world.pause(1, true),
        |cluster| cluster.block_link(1, 2),
    ];
    for (seed, fault) in seeds().flat_map(|seed| faults.map(|fault| (seed, fault))) {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        cluster.world.set_latency(1, 10);
        let before = cluster.subscribe();
        cluster.write(0, &before);
        cluster.wait(200);

        fault(&mut cluster);
        cluster.wait(3_000);
        cluster.assert_reported_or_closed(&before);

        let after = cluster.subscribe();
        cluster.write(0, &after);
        cluster.wait(200);
        cluster.assert_reported_or_closed(&after);
    }
}

#[test]
fn subscriber_at_a_node_that_is_cut_off_is_disconnected() {
    for seed in seeds() {
        let mut cluster = Cluster::new(seed, 3);
        cluster.start(0..3);
        let observed = cluster.subscribe();
        cluster.cut_off(&[0]);
        cluster.wait(1_500);
        cluster.write(2, &observed);
        cluster.wait(200);
        observed.borrow_mut().is_paused = true;

        cluster.cut_off(&[]);
        cluster.wait(8_000);
        cluster.assert_reported_or_closed(&observed);
    }
}

impl Cluster {
    fn subscribe(&mut self) -> Shared {
        let (observed, address) = (Shared::default(), self.address(0));
        let shared = Rc::downgrade(&observed);
        self.run(async move |_| {
            let mut connection = Connection::open(address).await.expect("node should accept");
            let confirmed = connection.pipeline(&["SUBSCRIBE __keyevent@0__:set"]).await;
            confirmed.expect("subscription should be confirmed");
            spawn_local(async move {
                loop {
                    let message = connection.read_elements().await;
                    let Some(observed) = shared.upgrade() else {
                        return;
                    };
                    let mut observed = observed.borrow_mut();
                    let Some(key) = message.ok().and_then(|mut parts| parts.pop()) else {
                        return observed.is_closed = true;
                    };
                    *observed.reported.entry(key).or_default() += 1;
                }
            });
        });
        observed
    }

    /// Starts clients that set new keys through `node`, half of them in transactions across slots.
    fn write(&mut self, node: usize, observed: &Shared) {
        let (address, now_ms) = (self.address(node), self.world.now_ms());
        for writer in 0..WRITERS {
            let shared = Rc::downgrade(observed);
            let write = async move {
                let mut connection = Connection::open(address).await?;
                for number in 0.. {
                    let key = |side| format!("{now_ms}.{writer}.{number}.{side}");
                    let keys = Vec::from_iter((0..=writer % 2).map(key));
                    let command = format!("MSET {} v", keys.join(" v "));
                    let reply = connection.pipeline(&[command]).await?.concat();

                    let Some(observed) = shared.upgrade() else {
                        break;
                    };
                    let mut observed = observed.borrow_mut();
                    if reply == ["+OK"] {
                        observed.acknowledged.extend(keys);
                    }
                    if observed.is_paused {
                        break;
                    }
                }
                Ok::<_, Failure>(())
            };
            self.run(async move |_| drop(spawn_local(write)));
        }
    }

    fn assert_reported_or_closed(&mut self, observed: &Shared) {
        observed.borrow_mut().is_paused = true;
        self.wait(3_000);

        let (observed, seed) = (observed.borrow(), self.seed);
        assert!(!observed.acknowledged.is_empty());
        for key in &observed.acknowledged {
            match observed.reported.get(key) {
                Some(1) => {}
                Some(count) => panic!("\nseed {seed}: wrong count of events for {key}: {count}"),
                None => assert!(
                    observed.is_closed,
                    "\nseed {seed}: the event of {key} is lost"
                ),
            }
        }
    }
}
