//! Ports for tests that must know an address before something listens on it, or that restart a node.
//!
//! A port that was bound as port 0 and then released can be reassigned by the kernel at once, to any socket
//! of any test. These ports come from below the ephemeral range, which the kernel never assigns.

use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// Linux's ephemeral range starts at 32768, and Kubernetes' node ports start at 30000.
const PORTS: Range<u32> = 12_000..30_000;
/// A listener on loopback accepts at once. A closed port does not respond in a namespace that drops resets.
const PROBE_TIMEOUT: Duration = Duration::from_millis(10);

/// Returns a loopback address on which nothing listens. Each call in a process returns a different port.
pub fn unused_address() -> SocketAddr {
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    // Test processes that run concurrently start at different ports.
    let (first, count) = (std::process::id().wrapping_mul(7919), PORTS.end - PORTS.start);
    let next = |_| (PORTS.start + first.wrapping_add(TAKEN.fetch_add(1, Ordering::Relaxed)) % count) as u16;
    let mut addresses = PORTS.map(next).map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    // Probe by connecting. A socket that binds the port could outlive the probe: a process that another thread
    // spawns holds a copy of it until that process calls `exec`.
    addresses
        .find(|address| TcpStream::connect_timeout(address, PROBE_TIMEOUT).is_err())
        .expect("a port should be free")
}

/// Binds TCP and UDP on an [`unused_address`].
pub fn bind_unused() -> (TcpListener, UdpSocket, SocketAddr) {
    let address = unused_address();
    let tcp = TcpListener::bind(address).expect("the TCP port should be free");
    (tcp, UdpSocket::bind(address).expect("the UDP port should be free"), address)
}
