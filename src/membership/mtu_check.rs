//! Detects an MTU black hole: a path that drops full-size TCP packets without sending an ICMP error
//! (RFC 2923).
//!
//! With an MTU black hole, one large frame blocks the whole link, so the member appears
//! unreachable. The check sends a large request and a small request, each on a new connection. The
//! path is a black hole if only the small request gets a response. Any response, even an error or a
//! connection reset, proves that a request was delivered, so the check needs neither TLS nor the
//! cluster secret.
//!
//! Invariant: a slow or unreachable member is never mistaken for a black hole.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::runtime::TcpStream;

/// The number of padding bytes in the large request. This is enough to fill a jumbo frame.
const PADDING_BYTES: usize = 9000;
/// The timeout for each step of the check.
const STEP_TIMEOUT: Duration = Duration::from_millis(400);
/// The usual cause of an MTU black hole. Shown in logs and by `shoal doctor`.
pub(crate) const CAUSE: &str =
    "the path MTU is smaller than the interface MTU, and ICMP is blocked";

/// Returns `true` if small TCP packets reach the node at `address` but full-size packets do not.
/// Takes up to 1.2 s.
pub(crate) async fn is_black_hole(address: SocketAddr) -> bool {
    let mut large = pin!(request(address, PADDING_BYTES));
    if timeout(STEP_TIMEOUT, &mut large).await.is_ok() {
        return false;
    }
    // The large request timed out, but the member may just be slow. To rule that out, check that a
    // small request succeeds, and that the large request still gets no response afterward.
    matches!(timeout(STEP_TIMEOUT, request(address, 0)).await, Ok(Ok(())))
        && timeout(STEP_TIMEOUT, large).await.is_err()
}

/// Sends a padded request, and waits until the node responds or closes the connection.
async fn request(address: SocketAddr, padding_bytes: usize) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    let padding = "x".repeat(padding_bytes);
    let request =
        format!("GET /livez HTTP/1.1\r\nhost: localhost\r\nshoal-padding: {padding}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    // Ignore read errors. A TLS port may reset the connection instead of responding, and a reset
    // also proves that the request arrived.
    let _ = stream.read_u8().await;
    Ok(())
}
