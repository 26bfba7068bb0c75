//! `GET /admin/events`: streams cluster events as Server-Sent Events.

use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::response::IntoResponse;
use axum::response::sse::{self, KeepAlive, Sse};
use futures_util::{StreamExt, future, stream};
use serde_json::json;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use crate::edge::Principal;
use crate::http::shared::error::ApiError;
use crate::http::shared::response::UNBUFFERED;
use crate::http::shared::state::HttpEdge;
use crate::membership::Event;
use crate::telemetry::Limit;

/// Maximum interval between SSE keep-alive comments. Clients time out after three intervals without
/// data.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

pub(crate) async fn serve(
    State(edge): State<HttpEdge>,
    Extension(principal): Extension<Principal>,
) -> Result<impl IntoResponse, ApiError> {
    let permit = edge
        .event_streams
        .clone()
        .try_acquire_owned()
        .map_err(|_| {
            edge.node.metrics.refuse(Limit::EventStreams);
            ApiError::overloaded("too many open event streams (--max-event-streams)")
        })?;

    let (snapshot, updates) = edge.node.membership.events();
    // Send keep-alives often enough that the server does not close the connection as idle.
    let keep_alive = KEEP_ALIVE.min(edge.limits.idle_timeout / 3);
    let stopping = edge.stopping.clone();
    let events = stream::once(async move { snapshot })
        .chain(stream::unfold(updates, next))
        .take_while(move |_| future::ready(edge.authorizer.is_still_valid(&principal)))
        .map(move |event| {
            // Hold the permit for as long as the stream is open.
            let _ = &permit;
            Ok::<_, !>(render(&event))
        })
        .take_until(async move { stopping.cancelled().await });

    Ok((
        UNBUFFERED,
        Sse::new(events).keep_alive(KeepAlive::new().interval(keep_alive).text("alive")),
    ))
}

async fn next(
    mut receiver: broadcast::Receiver<Event>,
) -> Option<(Event, broadcast::Receiver<Event>)> {
    loop {
        match receiver.recv().await {
            Ok(event) => return Some((event, receiver)),
            // Skip the events that a slow client missed. The client can detect the loss from the
            // gap in event IDs.
            Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return None,
        }
    }
}

fn render(event: &Event) -> sse::Event {
    sse::Event::default()
        .id(event.id.to_string())
        .event(event.kind)
        .data(json!(event).to_string())
}
