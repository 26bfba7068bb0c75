//! A TCP and UDP proxy in front of a node, used to inject network faults.
//!
//! The node advertises the proxy's address, so all inbound peer traffic passes through the proxy.
//! UDP replies bypass the proxy: each gossip message contains its sender's address, and the node
//! replies there directly.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::node::Node;
use crate::ports::{bind_unused, unused_address};
use crate::process::WAIT_TIMEOUT;

/// A proxy that forwards traffic to one address, except while a fault is injected.
pub struct Proxy {
    pub address: SocketAddr,
    shared: Arc<Shared>,
}

struct Shared {
    to: SocketAddr,
    /// The latency of TCP in each direction.
    delay: Duration,
    partitioned: AtomicBool,
    tcp_blackholed: AtomicBool,
    streams: Mutex<Vec<TcpStream>>,
    captured: Mutex<Vec<Vec<u8>>>,
    tcp_bytes: Mutex<Vec<u8>>,
}

/// Starts `nodes` nodes whose TCP connections to each other take `round_trip`. Clients connect to
/// them directly.
pub fn distant_cluster(nodes: usize, round_trip: Duration, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::default();
    let mut seed = None;
    for number in 1..=nodes {
        let listen = unused_address();
        let proxy = Proxy::with_delay(listen, round_trip / 2);
        let advertise = format!("--advertise={}", proxy.address);

        let mut flags = [flags, &[&advertise]].concat();
        flags.extend(seed.as_deref());
        cluster.adopt(Node::start_at(&format!("n{number}"), listen, &flags));
        seed.get_or_insert(format!("--join={}", proxy.address));
    }
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    cluster
}

impl Proxy {
    /// Binds TCP and UDP on one free port and forwards both to `to`.
    pub fn start(to: SocketAddr) -> Proxy {
        Proxy::with_delay(to, Duration::ZERO)
    }

    fn with_delay(to: SocketAddr, delay: Duration) -> Proxy {
        let (tcp, udp, address) = bind_unused();
        let shared = Arc::new(Shared {
            to,
            delay,
            partitioned: AtomicBool::new(false),
            tcp_blackholed: AtomicBool::new(false),
            streams: Mutex::default(),
            captured: Mutex::default(),
            tcp_bytes: Mutex::default(),
        });
        // These threads run until the test process exits, because a thread cannot be interrupted
        // while it is blocked on a socket.
        let (for_tcp, for_udp) = (Arc::clone(&shared), Arc::clone(&shared));
        thread::spawn(move || for_tcp.forward_streams(&tcp));
        thread::spawn(move || for_udp.forward_datagrams(&udp));
        Proxy { address, shared }
    }

    /// Returns the datagrams forwarded so far.
    pub fn captured(&self) -> Vec<Vec<u8>> {
        self.shared.captured.lock().clone()
    }

    /// Returns the TCP bytes forwarded so far, in both directions.
    pub fn tcp_bytes(&self) -> Vec<u8> {
        self.shared.tcp_bytes.lock().clone()
    }

    /// Drops all traffic and closes the open connections.
    pub fn partition(&self) {
        self.shared.partitioned.store(true, Ordering::SeqCst);
        for stream in self.shared.streams.lock().drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Accepts TCP connections but forwards no data, like a firewall that drops TCP. Datagrams
    /// still pass.
    pub fn blackhole_tcp(&self) {
        self.shared.tcp_blackholed.store(true, Ordering::SeqCst);
    }

    /// Removes all injected faults.
    pub fn heal(&self) {
        self.shared.partitioned.store(false, Ordering::SeqCst);
        self.shared.tcp_blackholed.store(false, Ordering::SeqCst);
    }
}

impl Shared {
    fn is_partitioned(&self) -> bool {
        self.partitioned.load(Ordering::SeqCst)
    }

    fn forward_streams(self: &Arc<Self>, listener: &TcpListener) {
        for client in listener.incoming().map_while(Result::ok) {
            // Close the connection immediately if the node is down or partitioned.
            let Ok(upstream) = TcpStream::connect(self.to) else {
                continue;
            };
            if self.is_partitioned() {
                continue;
            }
            let mut streams = self.streams.lock();
            for (from, into) in [(&client, &upstream), (&upstream, &client)] {
                let _ = from.set_nodelay(true);
                let (Ok(from), Ok(into), Ok(handle)) =
                    (from.try_clone(), into.try_clone(), from.try_clone())
                else {
                    continue;
                };
                streams.push(handle);
                let shared = self.clone();
                thread::spawn(move || shared.copy(from, into));
            }
        }
    }

    fn forward_datagrams(&self, socket: &UdpSocket) {
        let mut datagram = [0; 2048];
        while let Ok((length, _)) = socket.recv_from(&mut datagram) {
            if !self.is_partitioned() {
                self.captured.lock().push(datagram[..length].to_vec());
                // Ignore send errors. If the node is down, the datagram is lost, which is normal
                // for UDP.
                let _ = socket.send_to(&datagram[..length], self.to);
            }
        }
    }

    fn copy(&self, mut from: TcpStream, mut into: TcpStream) {
        let (sender, parts) = mpsc::sync_channel(64);
        let delay = self.delay;
        thread::spawn(move || {
            let mut buffer = [0; 16 << 10];
            while let Ok(length @ 1..) = from.read(&mut buffer)
                && sender
                    .send((Instant::now() + delay, buffer[..length].to_vec()))
                    .is_ok()
            {}
        });

        for (due, part) in parts {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            while self.tcp_blackholed.load(Ordering::SeqCst) {
                thread::sleep(Duration::from_millis(10));
            }
            self.tcp_bytes.lock().extend_from_slice(&part);
            if into.write_all(&part).is_err() {
                break;
            }
        }
        let _ = into.shutdown(Shutdown::Both);
    }
}
