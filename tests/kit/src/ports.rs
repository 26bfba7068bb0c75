//! Port allocation for tests that restart a node, or that need an address before anything listens
//! on it.
//!
//! Binding port 0 and then releasing the port is racy: the kernel can immediately reassign it to
//! another test's socket. This module uses ports below the ephemeral range, so the kernel never
//! assigns them automatically.

use std::collections::VecDeque;
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

/// The ports that tests may use. They are below both Kubernetes' node ports, which start at 30000,
/// and Linux's ephemeral ports, which start at 32768.
const PORTS: Range<u16> = 12_000..30_000;
/// A process reserves this many ports at a time, by listening on the first.
const BLOCK_PORTS: u16 = 100;
/// It keeps only its latest blocks, so that a long run does not use up all ports.
const BLOCKS_KEPT: usize = 40;
/// How long to wait when probing a port. A loopback listener accepts immediately, but a connection
/// to a closed port hangs if the network namespace drops TCP resets.
const PROBE_TIMEOUT: Duration = Duration::from_millis(10);

/// The ports that this process has reserved.
struct Reserved {
    listeners: VecDeque<TcpListener>,
    unused: Range<u16>,
}

/// Returns a loopback address on which nothing listens. Each call returns a different port, also in
/// test processes that run at the same time.
pub fn unused_address() -> SocketAddr {
    static RESERVED: Mutex<Reserved> = Mutex::new(Reserved {
        listeners: VecDeque::new(),
        unused: 0..0,
    });
    let mut addresses =
        PORTS.map(|_| loopback(RESERVED.lock().expect("no test panics here").next_port()));
    // Probe by connecting instead of binding. A bound socket could keep the port busy after the
    // probe: if another thread spawns a child process, the child holds a copy of the socket until
    // it calls `exec`.
    addresses
        .find(|address| TcpStream::connect_timeout(address, PROBE_TIMEOUT).is_err())
        .expect("a port should be free")
}

/// Binds TCP and UDP on an [`unused_address`].
pub fn bind_unused() -> (TcpListener, UdpSocket, SocketAddr) {
    let address = unused_address();
    let tcp = TcpListener::bind(address).expect("the TCP port should be free");
    (
        tcp,
        UdpSocket::bind(address).expect("the UDP port should be free"),
        address,
    )
}

impl Reserved {
    fn next_port(&mut self) -> u16 {
        loop {
            if let Some(port) = self.unused.next() {
                return port;
            }
            self.reserve_block();
        }
    }

    /// Takes the next block that no other process has. Processes begin at different ones, so that a
    /// run does not meet the connections that the last one has left.
    fn reserve_block(&mut self) {
        let blocks = PORTS.step_by(BLOCK_PORTS.into());
        let skipped = match self.unused.end.checked_sub(PORTS.start) {
            Some(taken) => usize::from(taken / BLOCK_PORTS),
            None => (std::process::id() as usize).wrapping_mul(7919),
        };
        let mut candidates = blocks
            .clone()
            .cycle()
            .skip(skipped % blocks.len())
            .take(blocks.len());
        let reserved =
            candidates.find_map(|first| Some((first, TcpListener::bind(loopback(first)).ok()?)));
        let (first, listener) = reserved.expect("a block of ports should be free");

        self.unused = first + 1..first + BLOCK_PORTS;
        self.listeners.push_back(listener);
        if self.listeners.len() > BLOCKS_KEPT {
            self.listeners.pop_front();
        }
    }
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}
