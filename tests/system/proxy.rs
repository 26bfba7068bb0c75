//! A TCP and UDP proxy in front of a node, used to inject network faults.
//!
//! The node advertises the proxy's address, so all inbound peer traffic passes through the proxy.
//! UDP replies bypass the proxy: each gossip message contains its sender's address, and the node
//! replies there directly.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_kit::ports::bind_unused;

/// A proxy that forwards traffic to one address, except while a fault is injected.
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    shared: Arc<Shared>,
}

struct Shared {
    to: SocketAddr,
    partitioned: AtomicBool,
    tcp_blackholed: AtomicBool,
    streams: Mutex<Vec<TcpStream>>,
    captured: Mutex<Vec<Vec<u8>>>,
    tcp_bytes: Mutex<Vec<u8>>,
}

impl Proxy {
    /// Binds TCP and UDP on one free port and forwards both to `to`.
    pub(crate) fn start(to: SocketAddr) -> Proxy {
        let (tcp, udp, address) = bind_unused();
        let shared = Arc::new(Shared {
            to,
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
    pub(crate) fn captured(&self) -> Vec<Vec<u8>> {
        self.shared.captured.lock().clone()
    }

    /// Returns the TCP bytes forwarded so far, in both directions.
    pub(crate) fn tcp_bytes(&self) -> Vec<u8> {
        self.shared.tcp_bytes.lock().clone()
    }

    /// Drops all traffic and closes the open connections.
    pub(crate) fn partition(&self) {
        self.shared.partitioned.store(true, Ordering::SeqCst);
        for stream in self.shared.streams.lock().drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Accepts TCP connections but forwards no data, like a firewall that drops TCP. Datagrams
    /// still pass.
    pub(crate) fn blackhole_tcp(&self) {
        self.shared.tcp_blackholed.store(true, Ordering::SeqCst);
    }

    /// Removes all injected faults.
    pub(crate) fn heal(&self) {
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
        let mut buffer = [0; 16 << 10];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            while self.tcp_blackholed.load(Ordering::SeqCst) {
                thread::sleep(Duration::from_millis(10));
            }
            self.tcp_bytes.lock().extend_from_slice(&buffer[..length]);
            if into.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        let _ = into.shutdown(Shutdown::Both);
    }
}
