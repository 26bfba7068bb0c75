//! What the simulation needs of the control plane.

use shoal_replication::views::{Contact, Health, Member, Settings, Stage};
pub(crate) use shoal_replication::views::{Control, Input, Memory, Message, Output};
use shoal_replication::{Config, Epoch};
use shoal_types::{Slot, UptimeMs};

use crate::cluster::Setup;
use crate::gossip::{Belief, Status, node_id};
use crate::network::Frame;
use crate::node::{Node, World};
use crate::{Host, host_of};

pub(crate) const POLLS_PER_HEARTBEAT: u64 = 2;

/// Starts a node without seeds, which founds a cluster with the nodes that gossip knows.
pub(crate) fn start(config: Config, setup: Setup) -> (Control, Vec<Output>) {
    let host = host_of(config.me);
    let me = Member {
        instance: config.me,
        id: node_id(host),
        address: ([127, 0, 0, 1], host as u16).into(),
        zone: setup
            .zone(host)
            .to_string()
            .parse()
            .expect("a number is a zone"),
        policy: <_>::default(),
    };
    let mut outputs = Vec::new();
    (
        Control::new(Settings::new(config, me, 0), UptimeMs(0), &mut outputs),
        outputs,
    )
}

pub(crate) fn gossip(me: Host, beliefs: &[Belief]) -> Vec<Input> {
    let others = beliefs
        .iter()
        .flatten()
        .filter(|(node, _)| host_of(*node) != me);
    let contacts = others.map(|(node, status)| Contact {
        instance: *node,
        id: node_id(host_of(*node)),
        health: if *status == Status::Dead {
            Health::Dead
        } else {
            Health::Alive
        },
    });

    let mut inputs = vec![
        Input::Gossip(contacts.collect()),
        Input::Seeds(Some(Vec::new())),
    ];
    if let Some((_, Status::Leaving)) = beliefs[me] {
        inputs.push(Input::Stage(Stage::Leaving));
    }
    inputs
}

pub(crate) fn resign() -> Input {
    Input::Stage(Stage::Resigning)
}

pub(crate) fn is_lease(message: &Message) -> bool {
    matches!(message, Message::Heartbeat(_))
}

impl Node {
    pub(crate) fn carry_out(&mut self, world: &mut World, output: Output) {
        match output {
            Output::Send(to, message) => {
                if let Message::Prepare(_) = message {
                    world.monitor.report.last_election = world.now;
                }
                world.send(self.me, to, Frame::Control(message));
            }
            Output::Command(slot, command) => self.command(world, slot, command),
            Output::Notify(notice) => self.notify(world, notice),
            Output::Publish(update) => self.publish(world, update),
            Output::Install(..) => world.monitor.report.last_election = world.now,
            Output::Vote(_) | Output::StartOver(_) => {}
        }
    }

    /// Returns whether it is a member that serves the slots which its ring gives to it.
    pub(crate) fn has_its_slots(&self) -> bool {
        let (Some(view), Some(owners)) = (self.control.view(), self.control.owners()) else {
            return false;
        };
        let is_missing =
            |slot: Slot| !self.routes.is_serving(slot) && owners.of(slot).contains(&self.me);
        view.roster().is_member(self.me) && self.control.is_idle() && !Slot::all().any(is_missing)
    }

    pub(crate) fn view_epoch(&self) -> Option<Epoch> {
        self.control.view().map(|view| view.epoch())
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.control.has_left()
    }

    /// A learner that runs out of memory keeps following the slots of its part that are complete, so
    /// its shards need not be idle.
    pub(crate) fn has_no_backlog(&self) -> bool {
        self.shards.iter().all(|shard| shard.backlog_bytes() == 0)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.control.next_tick() == UptimeMs::NEVER
    }
}
