//! The rights and limits of publishing and subscribing, which are the same in every protocol.
//!
//! Invariant: a client receives messages only from channels whose names it could read as keys, and
//! keyspace notifications only of keys that it may read.

use bytes::Bytes;

use super::{Denial, Edge, Principal};
use crate::node::NodeError;
use crate::pubsub::{
    Broker, Message, NAME_BYTES_MAX, Namespace, Subscriber, is_keyspace, payload_bytes_max,
};
use crate::security::Right;
use crate::types::glob;

impl Edge {
    /// The maximum length of a payload.
    pub(crate) fn payload_bytes_max(&self) -> usize {
        payload_bytes_max(self.tenants.connection_bytes_max())
    }

    /// Checks that `principal` may publish `message`.
    ///
    /// # Errors
    /// A [`Denial`], or [`NodeError::TooLarge`].
    pub(crate) fn check_message<E: From<Denial> + From<NodeError>>(
        &self,
        principal: &Principal,
        message: Message,
    ) -> Result<Message, E> {
        principal.check_name(Right::Write, &message.channel)?;
        check_length(&message.channel)?;
        if !message.is_sharded && is_keyspace(&message.channel) {
            return Err(Denial::ReservedChannel.into());
        }
        match self.payload_bytes_max() {
            bytes_max if message.payload.len() <= bytes_max => Ok(message),
            bytes_max => Err(NodeError::TooLarge(format!(
                "message exceeds {bytes_max} bytes (a twelfth of --max-body-memory, and at most 4 MiB)"
            ))
            .into()),
        }
    }

    /// Checks that `principal` may subscribe to `names` now. A pattern must start with one of its
    /// prefixes, unless it is for keyspace notifications.
    ///
    /// # Errors
    /// A [`Denial`], [`NodeError::TooLarge`] or [`NodeError::Joining`].
    pub(crate) fn check_subscriptions<E: From<Denial> + From<NodeError>>(
        &self,
        principal: &Principal,
        namespace: Namespace,
        names: &[Bytes],
    ) -> Result<(), E> {
        for name in names {
            match namespace {
                _ if namespace.has_notifications(name) => principal.check_any(Right::Read)?,
                Namespace::Pattern => principal.check_name(Right::Read, glob::prefix(name))?,
                Namespace::Channel | Namespace::Sharded => {
                    principal.check_name(Right::Read, name)?;
                }
            }
            check_length(name)?;
        }
        Ok(self
            .node
            .lifecycle()
            .check_serving()
            .map_err(NodeError::from)?)
    }

    /// Adds a subscriber to `broker`, at the expense of `principal`.
    pub(crate) fn subscriber(&self, broker: &Broker, principal: &Principal) -> Subscriber {
        broker.connect(
            principal.key_name().unwrap_or_default(),
            principal.prefixes(),
            &self.tenants.of(principal).subscribers,
        )
    }
}

fn check_length(name: &[u8]) -> Result<(), NodeError> {
    match name.len() {
        ..=NAME_BYTES_MAX => Ok(()),
        bytes => Err(NodeError::TooLarge(format!(
            "channel name too long: {bytes} bytes (limit {NAME_BYTES_MAX})"
        ))),
    }
}
