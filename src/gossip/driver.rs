//! The gossip task, which owns the UDP socket and drives the protocol state machine.
//!
//! The task waits for datagrams, commands and the next timer; the protocol logic is in `machine`.
//! Invariant: the task reads pending datagrams (up to `DATAGRAMS_PER_ITERATION`) before it runs
//! timers. Otherwise a probe could time out while its ack is waiting in the socket buffer.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use shoal_runtime::{NodeClock, UdpSocket, spawn_critical, stalled_for};
use shoal_telemetry::{LogLimiter, Metrics};
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Duration, Instant, sleep, sleep_until};
use tracing::{debug, warn};

use super::bucket::Buckets;
use super::envelope::{Envelope, Rejected};
use super::machine::{ClockReading, Machine, STALL_THRESHOLD};
use super::{
    Command, Gossip, GossipConfig, GossipEncryption, GossipEvent, Identity, LivenessCheck,
    PAYLOAD_BYTES_MAX,
};

/// Size of the receive buffer. Every valid datagram fits; an oversized datagram is truncated and
/// then rejected.
const DATAGRAM_BYTES_MAX: usize = 2048;
/// Maximum number of datagrams read per loop iteration, so that a flood cannot starve the timers.
const DATAGRAMS_PER_ITERATION: usize = 1024;
/// Capacity of the event channel. A subscriber that lags further behind loses the oldest events.
const EVENT_CAPACITY: usize = 1024;
const COMMANDS_MAX: usize = 64;
/// How many times a node gossips its leave notice. Once is not enough, because datagrams can be
/// lost.
const LEAVE_ROUNDS: usize = 3;
const LEAVE_INTERVAL: Duration = Duration::from_millis(20);

/// Spawns the gossip task for `identity` on an already bound socket.
pub fn start(
    socket: UdpSocket,
    config: &GossipConfig,
    identity: Identity,
    encryption: GossipEncryption,
    liveness: LivenessCheck,
    clock: NodeClock,
    metrics: Arc<Metrics>,
) -> (Gossip, JoinHandle<()>) {
    let now = ClockReading::read(&clock);
    let is_encrypted = encryption.keyring.is_some();
    let envelope = Envelope::new(&config.cluster, encryption.keyring, encryption.nonce_seed);
    let machine = Machine::new(config, envelope, identity.clone(), liveness, now);

    let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
    let (publish, view) = watch::channel(Arc::new(machine.members().clone()));
    let (events, _) = broadcast::channel(EVENT_CAPACITY);
    let buckets = Buckets::new(now.instant);
    metrics.init_rejection_counters(&Rejected::KINDS);

    let driver = Driver {
        socket,
        machine,
        clock,
        metrics,
        inbox,
        publish,
        events: events.clone(),
        buckets,
        log_limiter: LogLimiter::default(),
    };
    (
        Gossip {
            identity,
            is_encrypted,
            commands,
            view,
            events,
        },
        spawn_critical("gossip", driver.run()),
    )
}

struct Driver {
    socket: UdpSocket,
    machine: Machine,
    clock: NodeClock,
    metrics: Arc<Metrics>,
    inbox: mpsc::Receiver<Command>,
    publish: watch::Sender<Arc<crate::Members>>,
    events: broadcast::Sender<GossipEvent>,
    buckets: Buckets,
    log_limiter: LogLimiter<&'static str>,
}

impl Driver {
    async fn run(mut self) {
        let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
        loop {
            let deadline = self.machine.next_deadline();
            let mut command = None;
            tokio::select! {
                biased;
                // Ignore errors here. The call to `drain` below gets the same error and logs it.
                _ = self.socket.readable() => {}
                received = self.inbox.recv() => match received {
                    Some(received) => command = Some(received),
                    None => return,
                },
                () = sleep_until(deadline) => {}
            }

            // If the process stalled, postpone the timer deadlines. Do this before reading
            // datagrams, because a datagram may start a new timer that must not be postponed.
            if let Some(lateness) = stalled_for(deadline, Instant::now(), STALL_THRESHOLD) {
                self.machine.postpone_deadlines(lateness);
            }
            self.drain(&mut buffer);

            // Check for a command explicitly. During a datagram flood the socket is always
            // readable, so the biased `select!` above never polls the command channel.
            if command.is_none() {
                command = self.inbox.try_recv().ok();
            }

            let now = self.now();
            self.machine.run_timers(now);
            if let Some(command) = command {
                self.handle_command(command, now).await;
            }
            self.publish_output(now);
        }
    }

    fn now(&self) -> ClockReading {
        ClockReading::read(&self.clock)
    }

    fn drain(&mut self, buffer: &mut [u8]) {
        for _ in 0..DATAGRAMS_PER_ITERATION {
            match self.socket.try_recv_from(buffer) {
                Ok((bytes, from)) => self.receive(&buffer[..bytes], from),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // On Linux, a receive fails if an earlier send triggered an ICMP "port unreachable"
                // message. The error needs no handling, because the failure detector will detect
                // the dead peer.
                Err(error) => debug!(%error, "failed to receive datagram"),
            }
        }
    }

    fn receive(&mut self, datagram: &[u8], from: SocketAddr) {
        self.metrics.gossip_received.inc();
        self.metrics
            .gossip_received_bytes
            .inc_by(datagram.len() as u64);
        let now = self.now();
        let members = self.machine.members();
        let is_member = |address| {
            members
                .peers()
                .any(|member| member.address.ip().to_canonical() == address)
        };
        let received = match self.buckets.admit(from.ip(), is_member, now.instant) {
            true => self.machine.receive(datagram, now),
            false => Err(Rejected::RateLimited),
        };
        let Err(reason) = received else { return };
        self.metrics.reject_datagram(reason.kind());
        if self.log_limiter.should_log(reason.kind()) {
            warn!(%from, %reason, log_rate_limited = true, "dropped gossip datagram");
        }
    }

    async fn handle_command(&mut self, command: Command, now: ClockReading) {
        match command {
            Command::Announce(addresses) => self.machine.announce(&addresses, now),
            Command::Apply(list) => self.machine.apply(&list, now),
            // Ignore a send error, which only means that the caller has stopped waiting.
            Command::List(reply) => drop(reply.send(self.machine.list())),
            Command::Challenge(address) => {
                self.machine.challenge(address, None, now);
                self.machine
                    .challenge(address, Some(PAYLOAD_BYTES_MAX), now);
            }
            // Ignore a send error, which only means that the caller has stopped waiting.
            Command::LargestChallenge(address, reply) => {
                let _ = reply.send(self.machine.largest_challenge_from(address, now));
            }
            Command::Forget(node_id, reply) => drop(reply.send(self.machine.forget(&node_id, now))),
            Command::Withdraw => self.machine.withdraw(now),
            Command::Leave(done) => {
                self.broadcast_leave().await;
                // Ignore a send error, which only means that the caller has stopped waiting.
                let _ = done.send(());
            }
        }
    }

    async fn broadcast_leave(&mut self) {
        for _ in 0..LEAVE_ROUNDS {
            self.machine.leave(self.now());
            self.send_outbox();
            sleep(LEAVE_INTERVAL).await;
        }
    }

    fn publish_output(&mut self, now: ClockReading) {
        if self.machine.refresh(now) {
            self.publish
                .send_replace(Arc::new(self.machine.members().clone()));
        }
        self.send_outbox();
        for event in self.machine.events.drain(..) {
            // Ignore the error, which only means that there are no subscribers.
            let _ = self.events.send(event);
        }
    }

    fn send_outbox(&mut self) {
        for (to, datagram) in self.machine.outbox.drain(..) {
            // If the socket buffer is full, the datagram is dropped. The protocol tolerates packet
            // loss.
            match self.socket.try_send_to(&datagram, to) {
                Ok(bytes) => {
                    self.metrics.gossip_sent.inc();
                    self.metrics.gossip_sent_bytes.inc_by(bytes as u64);
                }
                Err(error) => debug!(%error, %to, "failed to send datagram"),
            }
        }
    }
}
