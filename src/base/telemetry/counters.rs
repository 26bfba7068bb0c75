//! The counters without labels, each with its name and its help text.

use prometheus::Registry;

use super::{Counter, register};

macro_rules! counters {
    ($($field:ident: $name:literal, $help:literal;)*) => {
        /// The counters of one node that have no labels.
        pub struct Counters {
            $(#[doc = $help] pub $field: Counter,)*
        }

        impl Counters {
            pub(super) fn register(registry: &Registry) -> Counters {
                Counters { $($field: register(registry, Counter::new($name, $help)),)* }
            }
        }
    };
}

counters! {
    hits: "cache_hits_total", "Reads that found their key on this node.";
    misses: "cache_misses_total", "Reads that did not find their key on this node.";
    evictions: "shoal_evictions_total", "Entries dropped to stay within the memory bound.";
    evicted_bytes: "shoal_evicted_bytes_total", "Bytes of the evicted entries.";
    expirations: "shoal_expirations_total", "Entries dropped because their TTL ran out.";
    overloaded: "shoal_overloaded_total", "Requests refused because a bounded queue was full.";
    clamped_versions: "shoal_clamped_versions_total", "Versions seen from over 60 s in the future.";
    gossip_sent: "shoal_gossip_sent_total", "Datagrams sent.";
    gossip_sent_bytes: "shoal_gossip_sent_bytes_total", "Bytes of the datagrams sent.";
    gossip_received: "shoal_gossip_received_total", "Datagrams received.";
    gossip_received_bytes: "shoal_gossip_received_bytes_total", "Bytes of the datagrams received.";
    link_sent_bytes: "shoal_link_sent_bytes_total", "Bytes sent to peers over links.";
    link_received_bytes: "shoal_link_received_bytes_total", "Bytes received from peers over links.";
    link_connects: "shoal_link_connects_total", "Link connections opened to peers.";
    link_rejected: "shoal_link_rejected_total", "Link connections closed for a violation of the protocol.";
    http_connections: "shoal_http_connections_total", "Connections accepted.";
    degraded_writes: "shoal_degraded_writes_total", "Writes acknowledged before all owners had them.";
    failovers: "shoal_failovers_total", "Requests that the primary of their key could not answer alone.";
    sync_keys: "shoal_sync_keys_total", "Entries brought to members that lacked them.";
    sync_bytes: "shoal_sync_bytes_total", "Bytes of the entries moved.";
    sync_failures: "shoal_sync_failures_total", "Attempts to bring a member up to date that it did not acknowledge.";
    sync_left_out: "shoal_sync_left_out_total", "Entries that a member cannot take, not even one by one: it goes without them.";
    unknown_scripts: "shoal_redis_unknown_scripts_total", "Lua scripts of Redis clients that were refused, because they are not known.";
    link_relayed: "shoal_link_relayed_total", "Requests that took a detour through another member.";
}
