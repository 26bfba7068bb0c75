//! Defines the faults to inject. Each fault specifies which packets are dropped, which nodes are
//! affected, and whether those nodes can still reach a majority.

use std::net::TcpStream;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{sleep, spawn};
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, kill_process, prlimit};
use shoal_kit::http;
use shoal_kit::net::Direction::{self, Both, In, Out};
use shoal_kit::net::{INBOUND_TCP, Net, NetOptions, PORT};

/// The definition of a fault: the cluster size, the affected nodes, and the steps that inject it.
pub(crate) struct Fault {
    /// The fault's name. Put it in the `ONLY` environment variable to select this fault.
    pub(crate) name: &'static str,
    pub(crate) nodes: usize,
    /// The nodes that the fault affects directly.
    pub(crate) affected: &'static [usize],
    /// Whether each affected node can still communicate with a majority of the cluster, counting
    /// itself. That takes connections in both directions.
    pub(crate) reaches_majority: bool,
    pub(crate) steps: &'static [Step],
}

/// One step of a fault, applied to one node. The first field of each variant is the node's number,
/// and a `&[usize]` field lists the affected peers. Packets to and from clients are never filtered.
#[derive(Clone, Copy)]
pub(crate) enum Step {
    /// Drops packets of the given kind and direction between the node and these peers.
    DropPackets(usize, Direction, Packets, &'static [usize]),
    /// Rejects inbound connections from these peers with a TCP RST, including connections that are
    /// already established.
    Refuse(usize, &'static [usize]),
    /// Resets the existing connections to these peers. The nodes can reconnect afterwards.
    Reset(usize, &'static [usize]),
    /// Moves the wall clock forward by this many seconds.
    Clock(usize, i32),
    /// Pauses the process once per second. The second field is the length of each pause, in
    /// milliseconds.
    Stall(usize, u64),
    /// Exhausts file descriptors, so that no file or socket can be opened.
    ExhaustFds(usize),
    /// Fills the node's listen backlog with idle connections. The second field is the backlog
    /// length.
    FullBacklog(usize, usize),
}

#[derive(Clone, Copy)]
pub(crate) enum Packets {
    All,
    Tcp,
    /// SYN packets, which open a connection.
    Syn,
    /// TCP packets sent to a node's listening port.
    ToListener,
    /// TCP packets sent from a node's listening port.
    FromListener,
    Udp,
    /// Datagrams larger than 1200 bytes.
    LargeUdp,
}

use Packets::{All, FromListener, LargeUdp, Syn, Tcp, ToListener, Udp};
use Step::{Clock, DropPackets, ExhaustFds, FullBacklog, Refuse, Reset, Stall};

const OTHERS: &[usize] = &[2, 3, 4];

/// A fault that affects one node out of four.
const fn node_fault(name: &'static str, reaches_majority: bool, steps: &'static [Step]) -> Fault {
    Fault {
        name,
        nodes: 4,
        affected: &[1],
        reaches_majority,
        steps,
    }
}

/// A fault on the link between nodes 1 and 2 of a three-node cluster.
const fn link_fault(name: &'static str, steps: &'static [Step]) -> Fault {
    Fault {
        name,
        nodes: 3,
        affected: &[1, 2],
        reaches_majority: true,
        steps,
    }
}

/// A fault that separates two nodes out of five from the other three.
const fn partition_fault(
    name: &'static str,
    reaches_majority: bool,
    steps: &'static [Step],
) -> Fault {
    Fault {
        name,
        nodes: 5,
        affected: &[1, 2],
        reaches_majority,
        steps,
    }
}

/// All faults.
pub(crate) const FAULTS: &[Fault] = &[
    node_fault("tcp", false, &[DropPackets(1, Both, Tcp, OTHERS)]),
    node_fault("tcp-in", false, &[DropPackets(1, In, Tcp, OTHERS)]),
    node_fault("tcp-out", false, &[DropPackets(1, Out, Tcp, OTHERS)]),
    node_fault(
        "new-connections",
        true,
        &[DropPackets(1, Both, Syn, OTHERS)],
    ),
    node_fault(
        "calls-to-it",
        false,
        &[DropPackets(1, In, ToListener, OTHERS)],
    ),
    node_fault(
        "calls-from-it",
        false,
        &[DropPackets(1, Out, ToListener, OTHERS)],
    ),
    node_fault(
        "firewall",
        false,
        &[
            DropPackets(1, In, ToListener, OTHERS),
            DropPackets(1, In, Udp, OTHERS),
        ],
    ),
    node_fault("rst", false, &[Refuse(1, OTHERS)]),
    node_fault("udp", true, &[DropPackets(1, Both, Udp, OTHERS)]),
    node_fault("udp-in", true, &[DropPackets(1, In, Udp, OTHERS)]),
    node_fault("udp-out", true, &[DropPackets(1, Out, Udp, OTHERS)]),
    node_fault("mtu-1200", true, &[DropPackets(1, Both, LargeUdp, OTHERS)]),
    node_fault("clock-40s", true, &[Clock(1, 40)]),
    node_fault("stalls", false, &[Stall(1, 200)]),
    node_fault("no-files", false, &[ExhaustFds(1), Reset(1, OTHERS)]),
    node_fault(
        "full-queue",
        false,
        &[ExhaustFds(1), FullBacklog(1, 8), Reset(1, OTHERS)],
    ),
    link_fault("pair", &[DropPackets(1, Both, All, &[2])]),
    link_fault("pair-tcp", &[DropPackets(1, Both, Tcp, &[2])]),
    partition_fault(
        "halves-tcp",
        false,
        &[
            DropPackets(1, Both, Tcp, &[3, 4, 5]),
            DropPackets(2, Both, Tcp, &[3, 4, 5]),
        ],
    ),
    partition_fault(
        "halves-udp",
        true,
        &[
            DropPackets(1, Both, Udp, &[3, 4, 5]),
            DropPackets(2, Both, Udp, &[3, 4, 5]),
        ],
    ),
    Fault {
        name: "one-of-five",
        nodes: 5,
        affected: &[1],
        reaches_majority: false,
        steps: &[DropPackets(1, Both, All, &[3, 4, 5])],
    },
];

impl Fault {
    /// Returns the node startup options that this fault requires.
    pub(crate) fn options(&self) -> NetOptions {
        let mut options = NetOptions::default();
        if !self.reaches_majority && self.affected.len() > 1 {
            // Use three replicas. With two, the fault would affect both owners of some keys, and
            // the healthy nodes could not read those keys.
            options.flags = &["--copies", "3"];
        }
        for step in self.steps {
            match *step {
                Clock(node, _) => options.clock = Some(node),
                FullBacklog(node, length) => options.backlog = Some((node, length)),
                _ => {}
            }
        }
        options
    }

    /// Injects the fault. It stays active until `heal` is called on the returned handle.
    pub(crate) fn inject(&self, net: &mut Net) -> ActiveFault {
        let mut active = ActiveFault::default();
        for step in self.steps {
            step.inject(net, &mut active);
        }
        active
    }
}

/// A handle to an injected fault. Holds the state that `heal` needs to revert the fault.
#[derive(Default)]
pub(crate) struct ActiveFault {
    files: Option<(Pid, Rlimit)>,
    queued: Vec<TcpStream>,
    /// Dropping this sender stops the thread that periodically pauses the node.
    stalls: Option<mpsc::Sender<()>>,
}

impl ActiveFault {
    pub(crate) fn heal(self, net: &Net) {
        net.clear_rules();
        net.set_clock(0);
        if let Some((pid, limit)) = self.files {
            prlimit(Some(pid), Resource::Nofile, limit).expect("file limit should be restored");
        }
    }
}

impl Step {
    /// Applies this step of a fault to `net`, and records in `active` how to undo it.
    pub(crate) fn inject(self, net: &mut Net, active: &mut ActiveFault) {
        match self {
            DropPackets(node, direction, packets, peers) => {
                for peer in peers {
                    net.drop_packets(node, direction, packets.iptables_args(), *peer);
                }
            }
            Refuse(node, peers) => {
                for peer in peers {
                    net.refuse(node, *peer);
                }
            }
            Reset(node, peers) => {
                for peer in peers {
                    net.reset(node, *peer);
                }
                // An iptables rule resets a connection only when the connection sends a packet.
                // Wait for several heartbeats, so that every connection sends one.
                sleep(Duration::from_millis(500));
                net.clear_rules();
            }
            Clock(_, ahead) => net.set_clock(ahead),
            Stall(node, stalled_ms) => {
                let pid = pid(net, node);
                let (stalls, stop) = mpsc::channel::<()>();
                active.stalls = Some(stalls);
                spawn(move || {
                    let keeps_running = |ms| {
                        stop.recv_timeout(Duration::from_millis(ms))
                            == Err(RecvTimeoutError::Timeout)
                    };
                    while keeps_running(1000 - stalled_ms) {
                        kill_process(pid, Signal::STOP).expect("node should be running");
                        sleep(Duration::from_millis(stalled_ms));
                        kill_process(pid, Signal::CONT).expect("node should be running");
                    }
                });
            }
            ExhaustFds(node) => {
                let pid = pid(net, node);
                // Lower only the soft limit. The node inherited its hard limit from this process.
                let zero = Rlimit {
                    current: Some(0),
                    maximum: getrlimit(Resource::Nofile).maximum,
                };
                let previous = prlimit(Some(pid), Resource::Nofile, zero)
                    .expect("file limit should be lowered");
                active.files = Some((pid, previous));
            }
            FullBacklog(node, length) => {
                // Open `length + 1` connections. The kernel queues that many before it starts to
                // drop SYNs.
                let to = net.address(node);
                for _ in 0..=length {
                    active
                        .queued
                        .push(http::connect(to).expect("backlog should accept the connection"));
                }
            }
        }
    }
}

fn pid(net: &Net, node: usize) -> Pid {
    Pid::from_raw(net.cluster[node].pid() as i32).expect("PID should be nonzero")
}

impl Packets {
    /// Returns the iptables arguments that match these packets. The same arguments work in both the
    /// INPUT and OUTPUT chains, because all nodes listen on the same port.
    fn iptables_args(self) -> &'static [&'static str] {
        match self {
            All => &[],
            Tcp => &["-p", "tcp"],
            Syn => &["-p", "tcp", "--syn"],
            ToListener => INBOUND_TCP,
            FromListener => &["-p", "tcp", "--sport", PORT],
            Udp => &["-p", "udp"],
            // 1229 bytes is a 1201-byte payload plus the IP header (20 bytes) and the UDP header (8
            // bytes).
            LargeUdp => &["-p", "udp", "-m", "length", "--length", "1229:65535"],
        }
    }
}
