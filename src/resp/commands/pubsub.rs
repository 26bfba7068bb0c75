//! `PUBLISH`, `SUBSCRIBE`, `PUBSUB` and their relatives.
//! [`Subscriptions`](crate::resp::subscriptions) has the state of a connection.

use super::{Call, Plan, Planned, first};
use crate::commands::{Error, Layout, Reply};
use crate::node::{Action, NodeError};
use crate::pubsub::{Census, Message, NAME_BYTES_MAX, Namespace};
use crate::resp::Port;
use crate::resp::subscriptions::Change;
use crate::resp::tracking::INVALIDATE_CHANNEL;
use crate::security::Right;
use crate::types::packed;

/// The maximum number of channels in `PUBSUB NUMSUB`.
const NAMES_MAX: usize = 4096;

pub(super) fn publish(call: &mut Call<'_, '_>) -> Planned {
    let requester = call.session.requester()?;
    let message = Message {
        is_sharded: call.spec.name == "spublish",
        channel: call.value(1),
        payload: call.value(2),
    };
    requester
        .edge
        .check_message(&requester.principal, message)
        .map(|message| Plan::Run(Action::Publish(Box::new(message)), Box::new(first)))
}

/// `SUBSCRIBE` and `UNSUBSCRIBE` in each namespace.
pub(super) fn change(call: &mut Call<'_, '_>) -> Planned {
    let (requester, command) = (call.session.requester()?, call.spec.name);
    let namespace = match command {
        "subscribe" | "unsubscribe" => Namespace::Channel,
        "psubscribe" | "punsubscribe" => Namespace::Pattern,
        _ => Namespace::Sharded,
    };
    let (names, is_removal) = (
        Vec::from_iter((1..call.len()).map(|index| call.value(index))),
        command.ends_with("unsubscribe"),
    );

    // The Sentinel port has no data, and only its own channel.
    if !is_removal && call.session.port != Port::Sentinel {
        // Every API key may listen for its own invalidations.
        let mut names = names.clone();
        names.retain(|name| namespace != Namespace::Channel || name != INVALIDATE_CHANNEL);
        requester
            .edge
            .check_subscriptions::<Error>(&requester.principal, namespace, &names)?;
    }

    Ok(Plan::Subscribe(Box::new(Change {
        command,
        namespace,
        names,
        is_removal,
    })))
}

/// `PUBSUB`. It covers the cluster, because that is one server to most clients. Cluster clients add
/// up the nodes.
pub(super) fn pubsub(call: &mut Call<'_, '_>) -> Planned {
    let (requester, subcommand, is_local) = (
        call.requester()?,
        call.keyword(1),
        call.session.port == Port::Cluster,
    );
    requester
        .principal
        .check_any(Right::Read)
        .map_err(|denial| requester.deny(&denial))?;

    let (namespace, is_glob) = match (&*subcommand, call.len()) {
        (_, length) if length > 2 + NAMES_MAX => {
            return Err(Error::too_large(format!(
                "too many channels: limit is {NAMES_MAX}"
            )));
        }
        ("channels", ..=3) => (Namespace::Channel, true),
        ("shardchannels", ..=3) => (Namespace::Sharded, true),
        ("numpat", 2) => (Namespace::Pattern, true),
        ("numsub", _) => (Namespace::Channel, false),
        ("shardnumsub", _) => (Namespace::Sharded, false),
        _ => return Err(call.unknown_subcommand()),
    };

    if is_glob && call.get(2).len() > NAME_BYTES_MAX {
        return Err(Error::too_large(format!(
            "pattern too long: limit is {NAME_BYTES_MAX} bytes"
        )));
    }

    let names = packed::from_iter(
        call.command
            .from(2)
            .chain((is_glob && call.len() == 2).then_some(&b"*"[..])),
    );
    let census = Census {
        namespace,
        names: names.into(),
        is_glob,
        prefixes: requester.principal.prefixes().to_vec(),
    };

    Plan::sequential(async move {
        let (_scanning, names) = (requester.tenant.begin_scan().await?, census.names.clone());
        let counts = requester
            .edge
            .node
            .pubsub
            .count_subscribers(census, is_local)
            .await;
        let counts = counts.map_err(NodeError::from)?;

        let with_count = |name| {
            [
                Reply::Bulk(names.slice_ref(name)),
                Reply::count(counts.get(name).copied().unwrap_or_default()),
            ]
        };
        Ok(match (namespace, is_glob) {
            (Namespace::Pattern, _) => Reply::count(counts.len()),
            (_, false) => Reply::Array(packed::iter(&names).flat_map(with_count).collect()),
            (_, true) => {
                let listed = packed::from_iter(counts.into_keys());
                let memory = requester
                    .tenant
                    .responses
                    .reserve(listed.capacity())
                    .await
                    .map_err(NodeError::from)?;
                Reply::Packed(Layout::Array, memory.attach_to(listed.into()))
            }
        })
    })
}
