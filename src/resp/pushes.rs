//! What a connection sends without being asked: published messages, and invalidations.
//!
//! Invariant: they are sent only while no command of the connection is running.

use std::future::pending;
use std::io;

use futures_util::future::OptionFuture;

use super::reply::RespVersion;
use super::session::Session;
use super::tracking;
use super::wire::Wire;

/// Whether the connection must look out for pushes while it is idle. In RESP3, another one can make
/// it the target of its invalidations at any time.
pub(super) fn may_get(session: &Session<'_>) -> bool {
    session.resp_version == RespVersion::Resp3 || has_source(session)
}

/// Whether there is anything that pushes come from.
pub(super) fn has_source(session: &Session<'_>) -> bool {
    session.subscriptions.is_some()
        || session.tracking.is_some()
        || session.client.redirected.initialized()
}

/// Waits until there is something for [`send`] to do.
pub(super) async fn ready(session: &Session<'_>) {
    let messages = session.subscriptions.as_ref().map(|own| own.ready());
    let messages = async {
        if OptionFuture::from(messages).await.is_none() {
            pending::<()>().await;
        }
    };
    tokio::select! {
        biased;
        () = messages => {}
        () = tracking::ready(session) => {}
    }
}

/// Sends what has arrived so far.
///
/// # Errors
/// Fails if the connection must close, because it has missed a message or its API key has changed.
pub(super) async fn send(session: &mut Session<'_>, wire: &mut Wire) -> io::Result<()> {
    wire.turn().await;
    tracking::send(session, wire).await?;
    match &session.subscriptions {
        Some(own) => own.send_messages(session.resp_version, wire).await,
        None => wire.flush().await,
    }
}
