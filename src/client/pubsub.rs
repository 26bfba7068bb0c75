//! Publishing and subscribing.
//!
//! Invariant: a subscription never reconnects by itself, because its user must learn that it may
//! have missed messages.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use hyper::Method;
use percent_encoding::utf8_percent_encode;
use serde::Deserialize;
use serde_json::Value;
use shoal_types::Slot;

use super::call::{Call, ESCAPED, JSON};
use super::{Client, ClientError, EventStream, Result};

/// A published message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The channel that it was published to.
    pub channel: Bytes,
    /// Its payload.
    pub data: Bytes,
}

/// The messages of some channels; see [`Client::subscribe`].
pub struct Subscription(EventStream);

impl Client {
    /// Publishes a message at most once. Returns the number of subscriptions that it was queued
    /// for.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn publish(&self, channel: &str, data: impl Into<Bytes>) -> Result<u64> {
        #[derive(Deserialize)]
        struct Published {
            receivers: u64,
        }
        let path = format!(
            "/api/v1/publish?channel={}",
            utf8_percent_encode(channel, ESCAPED)
        );
        // Messages stay in order if they go through the same node.
        let slot = Some(Slot::of(channel.as_bytes()));
        let call = Call {
            body: data.into(),
            slot,
            is_idempotent: false,
            ..Call::new(Method::POST, path, JSON)
        };
        Ok(self.call(&call).await?.json::<Published>()?.receivers)
    }

    /// Subscribes to `channels`, and to those that match the glob `patterns`.
    ///
    /// ```
    /// # use shoal_client::{Client, ClientError};
    /// # shoal::server::example(async |address| {
    /// # let cache = Client::new([address]);
    /// let mut changes = cache.subscribe(&[], &["changed:*"]).await?;
    /// assert_eq!(cache.publish("changed:users", "7").await?, 1);
    /// assert_eq!(changes.next().await?.data, "7");
    /// # Ok::<(), ClientError>(())
    /// # });
    /// ```
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn subscribe(&self, channels: &[&str], patterns: &[&str]) -> Result<Subscription> {
        let mut query = Vec::new();
        for (parameter, names) in [("channel", channels), ("pattern", patterns)] {
            query.extend(
                names
                    .iter()
                    .map(|name| format!("{parameter}={}", utf8_percent_encode(name, ESCAPED))),
            );
        }
        self.open_stream(&format!("/api/v1/subscribe?{}", query.join("&")))
            .await
            .map(Subscription)
    }
}

impl Subscription {
    /// Waits for the next message.
    ///
    /// # Errors
    /// [`ClientError::Interrupted`] if messages may have been lost. Discard what they could have
    /// invalidated, and subscribe again.
    pub async fn next(&mut self) -> Result<Message> {
        loop {
            let event = self.0.next().await?;
            match &*event.kind {
                "message" => {
                    return Ok(Message {
                        channel: decode(&event.data, "channel", "channel_encoding")?,
                        data: decode(&event.data, "data", "encoding")?,
                    });
                }
                "closed" => {
                    let reason = event.data["message"].as_str().unwrap_or_default().into();
                    return Err(ClientError::Interrupted {
                        address: self.0.address.clone(),
                        reason,
                    });
                }
                _ => {}
            }
        }
    }
}

fn decode(object: &Value, field: &str, encoding: &str) -> Result<Bytes> {
    let decode = |text: &str| {
        if object[encoding].is_null() {
            Some(text.into())
        } else {
            BASE64.decode(text).ok()
        }
    };
    let bytes = object[field].as_str().and_then(decode);
    bytes
        .map(Bytes::from)
        .ok_or_else(|| ClientError::Protocol(format!("message has an invalid {field} field")))
}
