//! Port allocation for tests that restart a node, or that need an address before anything listens
//! on it.
//!
//! Binding port 0 and then releasing the port is racy: the kernel can immediately reassign it to
//! another test's socket. This module uses ports below the ephemeral range, so the kernel never
//! assigns them automatically.

use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The ports that tests may use. They are below both Kubernetes' node ports, which start at 30000,
/// and Linux's ephemeral ports, which start at 32768.
const PORTS: Range<u32> = 12_000..30_000;
/// How long to wait when probing a port. A loopback listener accepts immediately, but a connection
/// to a closed port hangs if the network namespace drops TCP resets.
const PROBE_TIMEOUT: Duration = Duration::from_millis(10);

/// Returns a loopback address on which nothing listens. Each call in a process returns a different
/// port.
pub fn unused_address() -> SocketAddr {
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    // Test processes that run concurrently start at different ports.
    let (first, count) = (
        std::process::id().wrapping_mul(7919),
        PORTS.end - PORTS.start,
    );
    let next = |_| {
        (PORTS.start + first.wrapping_add(TAKEN.fetch_add(1, Ordering::Relaxed)) % count) as u16
    };
    let mut addresses = PORTS
        .map(next)
        .map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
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
