//! Stops and starts a whole cluster several times, on faulty disks, while clients write.
//!
//! Invariant: no read is stale, and no transaction is half there. A key is missing only after a
//! [`Round`] that may lose keys. A node that misses the start keeps its file.

mod clients;
mod plan;

use std::rc::Rc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use shoal::runtime::{DiskFaults, SimulatedDisk};
use tokio::time::Duration;

use self::clients::{Clients, Phase};
use self::plan::{DiskFault, Plan, REPAIR_DELAY_MS, Round, Start, Stop};
use crate::logs;
use crate::run::FORM_MS;
use crate::world::{Access, World};

/// How long the clients work in a cluster that is ready.
const WORK_MS: u64 = 1_000;
/// Maximum time until a node has exited, unless its disk stalls.
const EXIT_MS: u64 = 10_000;
/// Maximum time until all nodes are ready: the waits for a stalled disk and for a missing node, and
/// the repair.
const READY_MS: u64 = 10_000 + REPAIR_DELAY_MS + 10_000;
/// The files of the workload are larger, so a fault at an offset below this hits one.
const FILE_BYTES_MIN: usize = 6_000;

/// Runs one seed, and returns its plan and its failures.
pub(crate) fn run(seed: u64) -> (String, Vec<String>) {
    let mut random = StdRng::seed_from_u64(seed);
    let plan = Plan::generate(&mut random);
    (format!("{plan:#?}"), run_plan(seed, &plan, random))
}

#[test]
fn late_node_costs_no_key_even_if_its_file_is_empty_or_opens_slowly() {
    for (stop, fault) in [
        (Stop::InTurn, None),
        (Stop::Together, Some(DiskFault::Slow)),
    ] {
        let plan = Plan {
            nodes: 3,
            copies: 2,
            quorum: 0,
            stop_delay_ms: 2_000,
            has_secret: false,
            is_full: false,
            rounds: vec![Round {
                order: vec![2, 1, 0],
                stop,
                start: Start::OneLate,
                fault,
            }],
        };
        let failures = run_plan(1, &plan, StdRng::seed_from_u64(1));
        assert_eq!(failures, [""; 0], "{plan:?}");
    }
}

fn run_plan(seed: u64, plan: &Plan, random: StdRng) -> Vec<String> {
    logs::init();
    let mut world = World::new(seed, plan.nodes, plan.copies);
    world.set_quorum(plan.quorum);
    world.set_secret(&Access::new(seed, plan.has_secret));
    world.set_delays(plan.stop_delay_ms, REPAIR_DELAY_MS);
    world.add_disks();
    if plan.is_full {
        world.shrink_memory();
    }

    let clients = Clients::new(seed, world.addresses(), plan.filler_bytes());
    world.run_clients(clients.clone().run());
    let mut run = Run {
        older_disks: Vec::from_iter((0..plan.nodes).map(|_| SimulatedDisk::default())),
        world,
        clients,
        random,
        plan,
    };

    let error = run.perform().err();
    Vec::from_iter(error.into_iter().chain(run.clients.take_failures()))
}

struct Run<'a> {
    plan: &'a Plan,
    world: World,
    clients: Rc<Clients>,
    random: StdRng,
    /// Each node's disk as it was before the last start.
    older_disks: Vec<SimulatedDisk>,
}

impl Run<'_> {
    fn perform(&mut self) -> Result<(), String> {
        for node in 0..self.plan.nodes {
            self.start(node);
        }
        self.wait(FORM_MS)?;
        self.work()?;

        for round in &self.plan.rounds {
            self.clients.enter(Phase::Restarting {
                may_lose: self.plan.may_lose(round),
            });
            self.restart(round)?;
            self.work()?;
        }
        Ok(())
    }

    /// Waits until all nodes are ready, and then allows no error.
    fn work(&mut self) -> Result<(), String> {
        self.clients.check_when_ready();
        self.wait_until(
            "all nodes are ready, and all keys are read",
            READY_MS,
            |run| run.clients.have_checked(),
        )?;
        self.wait(WORK_MS)
    }

    fn restart(&mut self, round: &Round) -> Result<(), String> {
        for node in 0..self.plan.nodes {
            self.world.disk(node).set_faults(DiskFaults::default());
        }
        let victim = round.order[0];
        let offset = self.random.random_range(0..FILE_BYTES_MIN);
        self.world.disk(victim).set_faults(DiskFaults {
            full_at: (round.fault == Some(DiskFault::Full)).then_some(offset),
            stalls_at: (round.fault == Some(DiskFault::SaveStalls)).then_some(offset),
            ..DiskFaults::default()
        });

        self.stop(round)?;
        if round.start == Start::AtExit {
            return Ok(());
        }

        let disks = Vec::from_iter((0..self.plan.nodes).map(|node| self.world.disk(node).copy()));
        self.damage(round, offset);
        self.older_disks = disks;
        self.start_all(round)
    }

    fn stop(&mut self, round: &Round) -> Result<(), String> {
        let mut stopping = Vec::new();
        for &node in &round.order {
            let gap_ms = match round.stop {
                Stop::Blackout => {
                    self.cut_power(node);
                    continue;
                }
                Stop::Together => self.plan.stop_delay_ms / self.plan.nodes as u64 / 2,
                Stop::Staggered => 1_500,
                Stop::InTurn => 0,
            };

            self.world.leave(node);
            stopping.push(node);
            if round.stop == Stop::InTurn {
                self.await_exits(round, &mut stopping)?;
                self.wait(WORK_MS / 2)?;
            } else {
                let until_ms = self.world.now_ms() + self.random.random_range(0..=gap_ms);
                while self.world.now_ms() < until_ms {
                    self.step_stopping(round, &mut stopping)?;
                }
            }
        }
        self.await_exits(round, &mut stopping)
    }

    fn await_exits(&mut self, round: &Round, stopping: &mut Vec<usize>) -> Result<(), String> {
        for _ in 0..EXIT_MS {
            if stopping.is_empty() {
                return Ok(());
            }
            self.step_stopping(round, stopping)?;
        }
        if round.fault != Some(DiskFault::SaveStalls) || stopping[..] != round.order[..1] {
            return Err(format!("stuck: nodes {stopping:?} do not exit"));
        }
        self.cut_power(stopping.remove(0));
        Ok(())
    }

    fn step_stopping(&mut self, round: &Round, stopping: &mut Vec<usize>) -> Result<(), String> {
        self.world.step()?;
        let exited = stopping.extract_if(.., |node| self.world.has_exited(*node));
        for node in Vec::from_iter(exited) {
            if round.start == Start::AtExit {
                self.start(node);
            }
        }
        Ok(())
    }

    fn cut_power(&mut self, node: usize) {
        self.world.kill(node);
        self.world.disk(node).lose_power();
    }

    /// Applies the faults that happen to a file while its node is down, or when it starts.
    fn damage(&mut self, round: &Round, offset: usize) {
        let victim = round.order[0];
        let disk = self.world.disk(victim).clone();
        let mut faults = DiskFaults::default();
        match round.fault {
            None | Some(DiskFault::Full | DiskFault::SaveStalls) => {}
            Some(DiskFault::Truncated) => disk.damage(|file| file.truncate(offset)),
            Some(DiskFault::Corrupt) => disk.damage(|file| {
                if let Some(byte) = file.get_mut(offset) {
                    *byte ^= 1;
                }
            }),
            Some(DiskFault::LoadStalls) => faults.stalls_at = Some(offset),
            Some(DiskFault::Slow) => faults.read_time = Duration::from_millis(1_500),
            Some(DiskFault::Lost) => self.world.set_disk(victim, SimulatedDisk::default()),
            Some(DiskFault::Older) => self.world.set_disk(victim, self.older_disks[victim].copy()),
            Some(DiskFault::Cloned) => {
                let other = self.world.disk(round.order[1]).copy();
                self.world.set_disk(victim, other);
            }
        }
        self.world.disk(victim).set_faults(faults);
    }

    fn start_all(&mut self, round: &Round) -> Result<(), String> {
        let mut order = round.order.clone();
        order.rotate_left(self.random.random_range(0..self.plan.nodes));
        let downtime_ms = self.random.random_range(1..2_000);
        self.wait(downtime_ms)?;

        if round.start == Start::OneAloneFirst {
            self.start(order[0]);
            self.wait(500)?;
            self.world.leave(order[0]);
            self.wait_until("a waiting node exits", EXIT_MS, |run| {
                run.world.has_exited(order[0])
            })?;
        }

        let late_ms = match round.start {
            Start::OneJustInTime => Some(REPAIR_DELAY_MS - 2_000),
            Start::OneLate => Some(READY_MS - 10_000),
            _ => None,
        };
        let absent = late_ms.map(|_| round.order[0]);
        for node in order.into_iter().filter(|node| Some(*node) != absent) {
            self.start(node);
            let gap_ms = self
                .random
                .random_range(0..=round.start.gap_ms(self.plan.nodes));
            self.wait(gap_ms)?;
        }
        if let Some(ms) = late_ms {
            self.wait(ms)?;
            self.start(round.order[0]);
        }
        Ok(())
    }

    fn start(&mut self, node: usize) {
        self.world.kill(node);
        self.world.start(node, self.plan.nodes);
    }

    fn wait(&mut self, ms: u64) -> Result<(), String> {
        for _ in 0..ms {
            self.world.step()?;
        }
        Ok(())
    }

    fn wait_until(
        &mut self,
        what: &str,
        ms: u64,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<(), String> {
        let until_ms = self.world.now_ms() + ms;
        while !is_done(self) {
            if self.world.now_ms() >= until_ms {
                return Err(format!("stuck: waiting until {what}, at {until_ms} ms"));
            }
            self.world.step()?;
        }
        Ok(())
    }
}
