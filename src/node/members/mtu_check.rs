//! Detects an MTU black hole: a path that drops full-size TCP packets, and sends no ICMP message about it (RFC 2923).
//!
//! On such a path one long frame blocks its whole link, so the member looks unreachable. The check therefore opens two new
//! connections, and sends a long request on one and a short one on the other. Any reaction counts as delivery, even a refusal, so the
//! check needs neither TLS nor the cluster secret. Invariant: a slow or unreachable member is never reported as a black hole.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::runtime::TcpStream;

/// The length of the long request's padding. It fills a jumbo frame, too.
const PADDING_BYTES: usize = 9000;
/// How long each step of the check waits.
const STEP: Duration = Duration::from_millis(400);
/// The usual cause, for logs and `shoal doctor`.
pub(crate) const CAUSE: &str =
    "the path's MTU is smaller than that of the network interface, and ICMP is blocked";

/// Whether short TCP packets to the node at `address` arrive, and full-size ones do not. Takes up to 1.2 s.
pub(crate) async fn is_black_hole(address: SocketAddr) -> bool {
    let mut long = pin!(request(address, PADDING_BYTES));
    if timeout(STEP, &mut long).await.is_ok() {
        return false;
    }
    // A member that was only slow responds to the earlier request, too.
    matches!(timeout(STEP, request(address, 0)).await, Ok(Ok(()))) && timeout(STEP, long).await.is_err()
}

/// Returns once the node has reacted to a request with this much padding.
async fn request(address: SocketAddr, padding_bytes: usize) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    let padding = "x".repeat(padding_bytes);
    let request = format!("GET /livez HTTP/1.1\r\nhost: localhost\r\nshoal-padding: {padding}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    // A port with TLS may reset the connection, which shows as well as a response that the request arrived.
    let _ = stream.read_u8().await;
    Ok(())
}
