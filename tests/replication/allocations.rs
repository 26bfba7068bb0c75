//! In the steady state, a write allocates only its record, on the primary and the replicas
//! together.

use std::collections::VecDeque;
use std::num::NonZeroU8;

use shoal_replication::logs::{Request, RequestId, Write};
use shoal_replication::timing::HEARTBEAT_MS;
use shoal_replication::transaction::Verdict;
use shoal_replication::views::{self, Contact, Health, Member, Settings};
use shoal_replication::{Config, Control, Instance, Logs, Payload, Routes, logs};
use shoal_types::{NodeId, Slot, UptimeMs};

const SLOTS: u16 = 4;
/// The number of writes in flight at a time.
const PIPELINE: u64 = 32;
const ROUNDS: u64 = 1000;

#[test]
fn write_allocates_only_its_record() {
    for copies in (1..=3).filter_map(NonZeroU8::new) {
        let mut cluster = Cluster::new(copies);
        cluster.found();
        // The queues grow to their working size.
        for _ in 0..2 {
            cluster.write_pipeline();
        }

        let allocations = allocation_counter::measure(|| {
            for _ in 0..ROUNDS {
                cluster.write_pipeline();
            }
        });
        assert_eq!(
            allocations.count_total,
            ROUNDS * PIPELINE,
            "with {copies} copies"
        );
        assert_eq!(allocations.bytes_current, 0, "with {copies} copies");
    }
}

/// Nodes that all hold every slot, with node 0 as the primary. Messages take no time.
struct Cluster {
    now: UptimeMs,
    nodes: Vec<Node>,
    inputs: VecDeque<(Instance, Input)>,
    control_outputs: Vec<views::Output>,
    shard_outputs: Vec<logs::Output<Empty>>,
    replies: u64,
}

struct Node {
    control: Control,
    routes: Routes,
    shard: Logs<Empty>,
}

enum Input {
    Control(views::Input),
    Shard(logs::Input<Empty>),
}

impl Cluster {
    fn new(copies: NonZeroU8) -> Cluster {
        let members = Vec::from_iter((0..copies.get().into()).map(member));

        let mut cluster = Cluster {
            now: UptimeMs(0),
            nodes: Vec::new(),
            inputs: VecDeque::new(),
            control_outputs: Vec::new(),
            shard_outputs: Vec::new(),
            replies: 0,
        };

        for own in &members {
            let me = own.instance;
            let config = Config {
                slots: SLOTS.into(),
                ..Config::new(me, copies)
            };
            let settings = Settings {
                placement: in_order,
                ..Settings::new(config, own.clone(), 0)
            };
            let control = Control::new(settings, cluster.now, &mut cluster.control_outputs);
            let shard = Logs::new(config, 0..config.slots);
            cluster.nodes.push(Node {
                control,
                routes: Routes::new(config),
                shard,
            });
            cluster.flush_control(me);

            let others = members.iter().filter(|other| *other != own);
            let contacts = others.map(|other| Contact {
                instance: other.instance,
                id: other.id.clone(),
                health: Health::Alive,
            });
            let gossip = views::Input::Gossip(contacts.collect());
            for input in [gossip, views::Input::Seeds(Some(Vec::new()))] {
                cluster.inputs.push_back((me, Input::Control(input)));
            }
        }
        cluster
    }

    /// Runs until every node is in every ISR.
    fn found(&mut self) {
        while !self.nodes.iter().all(|node| node.control.is_idle()) {
            assert!(self.now < UptimeMs(5000), "deadline exceeded");
            self.now = self.now + HEARTBEAT_MS;
            for node in (0..self.nodes.len() as u64).map(Instance) {
                self.inputs
                    .push_back((node, Input::Control(views::Input::Tick)));
                self.inputs
                    .push_back((node, Input::Shard(logs::Input::Tick)));
            }
            self.deliver();
        }
    }

    fn write_pipeline(&mut self) {
        let watermark = self.replies;
        let Node { routes, shard, .. } = &mut self.nodes[0];
        for number in watermark..watermark + PIPELINE {
            let slot = Slot::new(number as u16 % SLOTS).expect("a slot");
            let epoch = routes.row(slot).expect("a row").epoch;
            let id = RequestId {
                coordinator: Instance(0),
                number,
            };
            let permit = shard
                .admit(
                    self.now,
                    routes,
                    Request {
                        slot,
                        epoch,
                        id,
                        watermark,
                    },
                )
                .expect("a permit");

            let write = Write {
                effects: Some(()),
                demand: shoal_types::Demand {
                    bytes: 1,
                    removes: false,
                },
                reply: (),
            };
            shard
                .write(self.now, routes, permit, write, &mut self.shard_outputs)
                .expect("no refusal");
        }

        self.flush_shard(Instance(0));
        self.inputs
            .push_back((Instance(0), Input::Shard(logs::Input::Tick)));
        self.deliver();
        assert_eq!(self.replies, watermark + PIPELINE);
    }

    fn deliver(&mut self) {
        while let Some((me, input)) = self.inputs.pop_front() {
            let node = &mut self.nodes[me.0 as usize];
            match input {
                Input::Control(input) => {
                    node.control
                        .step(self.now, input, &mut self.control_outputs);
                }
                Input::Shard(input) => node.shard.step(input, &mut self.shard_outputs),
            }
            self.flush_control(me);
            self.flush_shard(me);
        }
    }

    fn flush_control(&mut self, me: Instance) {
        use views::Output;
        let mut send = |to, input| self.inputs.push_back((to, input));
        for output in self.control_outputs.drain(..) {
            match output {
                Output::Send(to, message) => {
                    send(to, Input::Control(views::Input::Message(me, message)));
                }
                Output::Command(slot, command) => {
                    send(me, Input::Shard(logs::Input::Command(slot, command)));
                }
                Output::Notify(notice) => send(me, Input::Shard(logs::Input::Notice(notice))),
                Output::Publish(update) => self.nodes[me.0 as usize].routes.apply(update),
                Output::Vote(_) | Output::Install(..) | Output::StartOver(_) => {}
            }
        }
    }

    fn flush_shard(&mut self, me: Instance) {
        use logs::Output;
        let mut send = |to, input| self.inputs.push_back((to, input));
        for output in self.shard_outputs.drain(..) {
            match output {
                Output::Send(to, _, message) => {
                    send(to, Input::Shard(logs::Input::Message(me, message)));
                }
                Output::Event(slot, event) => {
                    send(me, Input::Control(views::Input::Event(slot, event)));
                }
                Output::Digest(slot, cursor) => {
                    send(me, Input::Shard(logs::Input::Digest(slot, cursor, ())));
                }
                Output::ReadChunk(slot, learner, cursor, ()) => {
                    let chunk = logs::Chunk {
                        cursor,
                        next: None,
                        entries: (),
                    };
                    send(me, Input::Shard(logs::Input::Chunk(slot, learner, chunk)));
                }
                Output::Reply(..) => self.replies += 1,
                _ => {}
            }
        }
    }
}

fn member(number: u64) -> Member {
    Member {
        instance: Instance(number),
        id: NodeId::parse(&format!("n{number}")).expect("a node ID"),
        address: ([127, 0, 0, 1], number as u16).into(),
        zone: "zone".parse().expect("a zone"),
        policy: <_>::default(),
    }
}

fn in_order(members: &[Member], config: &Config) -> Vec<Vec<Instance>> {
    vec![members.iter().map(|member| member.instance).collect(); config.slots]
}

/// A payload that allocates nothing itself.
#[derive(Clone, Debug, Hash)]
struct Empty;

impl Payload for Empty {
    type Name = ();
    type Key = ();
    type Effects = ();
    type Reply = ();
    type Digest = ();
    type Entries = ();

    fn replaced_keys((): &()) -> impl Iterator<Item = ()> {
        std::iter::empty()
    }

    fn is_flush((): &()) -> bool {
        false
    }

    fn trim((): &mut (), (): &()) {}

    fn reply_of(_: Verdict) {}

    fn key_bytes((): &()) -> usize {
        0
    }

    fn effects_bytes((): &()) -> usize {
        0
    }

    fn reply_bytes((): &()) -> usize {
        0
    }
}
