//! The links between hosts, and their faults.
//!
//! Invariant: the packets of one lane between two hosts arrive in the order in which they were
//! sent.

use std::collections::VecDeque;
use std::mem;

use shoal_replication::Instance;
use shoal_replication::logs::{self, Lane, Request};

use crate::coordinator::{Answer, Operation};
use crate::store::Store;
use crate::{Host, Ms, control, host_of};

const LATENCY_MS: Ms = 1;

#[derive(Clone, Debug)]
pub(crate) struct Packet {
    pub(crate) from: Instance,
    pub(crate) to: Instance,
    pub(crate) frame: Frame,
}

#[derive(Clone, Debug)]
pub(crate) enum Frame {
    Control(control::Message),
    Log(Lane, logs::Message<Store>),
    Execute(Request, Operation),
    /// The answer to the request with this number.
    Answer(u64, Answer),
}

/// What happens to the packets on a faulty link.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// They are lost, as when a connection is reset.
    Drop,
    /// They arrive when the fault ends, as when a connection outlasts it.
    Hold,
    /// Like `Hold`, except on the control lane.
    HoldData,
    /// Like `Hold`, but only on the bulk lane.
    HoldBulk,
    /// They take a second hop.
    Relay,
    /// They take this much longer.
    Delay(Ms),
}

#[derive(Clone)]
pub(crate) struct Network {
    /// The packets for each host, with the time at which they were sent.
    inboxes: Vec<VecDeque<(Ms, Packet)>>,
    /// The receiver of each packet that was sent in this millisecond.
    receivers: Vec<Host>,
    /// The fault, if any, of the links between two sorted groups of hosts.
    fault: Option<(Fault, [Vec<Host>; 2])>,
    /// Each with the time at which it was sent.
    held: VecDeque<(Ms, Packet)>,
    /// While present, it gets a copy of every packet, with the time at which it was sent.
    pub(crate) capture: Option<Vec<(Ms, Packet)>>,
}

impl Network {
    pub(crate) fn new(hosts: usize) -> Network {
        let inboxes = vec![VecDeque::new(); hosts];
        Network {
            inboxes,
            receivers: Vec::new(),
            fault: None,
            held: VecDeque::new(),
            capture: None,
        }
    }

    pub(crate) fn send(&mut self, now: Ms, packet: Packet) {
        if let Some(capture) = &mut self.capture {
            capture.push((now, packet.clone()));
        }
        match (
            self.fault(host_of(packet.from), host_of(packet.to)),
            &packet.frame,
        ) {
            (Some(Fault::Drop), _) => {}
            (Some(Fault::HoldData), Frame::Control(_)) => self.enqueue(now, packet),
            (Some(Fault::HoldBulk), Frame::Log(Lane::Bulk, _))
            | (Some(Fault::Hold | Fault::HoldData | Fault::Relay | Fault::Delay(_)), _) => {
                self.held.push_back((now, packet));
            }
            (Some(Fault::HoldBulk) | None, _) => self.enqueue(now, packet),
        }
    }

    /// Starts a millisecond, and returns the hosts at which packets arrive in it.
    pub(crate) fn advance(&mut self, now: Ms) -> Vec<Host> {
        let receivers = mem::take(&mut self.receivers);
        let delay = match self.fault {
            None | Some((Fault::Relay, _)) => 0,
            Some((Fault::Delay(delay), _)) => delay,
            Some(_) => return receivers,
        };
        while self
            .held
            .front()
            .is_some_and(|(sent, _)| sent + delay <= now)
            && let Some((_, packet)) = self.held.pop_front()
        {
            self.enqueue(now, packet);
        }
        receivers
    }

    pub(crate) fn receive(&mut self, now: Ms, host: Host) -> Option<Packet> {
        let inbox = &mut self.inboxes[host];
        let Some((sent, _)) = inbox.front() else {
            // Rewinds the ring buffer, so that the next packets use memory that is in the CPU's
            // cache.
            inbox.clear();
            return None;
        };
        if sent + LATENCY_MS <= now {
            inbox.pop_front().map(|(_, packet)| packet)
        } else {
            None
        }
    }

    pub(crate) fn impair(&mut self, fault: Fault, mut groups: [Vec<Host>; 2]) {
        for group in &mut groups {
            group.sort_unstable();
        }
        self.fault = Some((fault, groups));
    }

    pub(crate) fn heal(&mut self) {
        self.fault = None;
    }

    /// Returns whether a small record gets from one host to the other.
    pub(crate) fn carries_writes(&self, from: Host, to: Host) -> bool {
        matches!(
            self.fault(from, to),
            None | Some(Fault::Relay | Fault::HoldBulk)
        )
    }

    fn fault(&self, from: Host, to: Host) -> Option<Fault> {
        let (fault, groups) = self.fault.as_ref()?;
        let group_of = |host| {
            groups
                .iter()
                .position(|group| group.binary_search(&host).is_ok())
        };
        (group_of(from)? != group_of(to)?).then_some(*fault)
    }

    fn enqueue(&mut self, now: Ms, packet: Packet) {
        let host = host_of(packet.to);
        self.receivers.push(host);
        self.inboxes[host].push_back((now, packet));
    }
}
