//! Names and help texts of the unlabeled counters.

use prometheus::Registry;

use super::{Counter, register};

macro_rules! counters {
    ($($field:ident: $name:literal, $help:literal;)*) => {
        /// The unlabeled counters of one node.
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
    slow_commands: "shoal_slow_commands_total", "Commands that took at least --slow-log-threshold.";
    refused_commands: "shoal_refused_commands_total", "Commands that shoal does not support, or that exceeded a limit.";
    defragmented_bytes: "shoal_defragmented_bytes_total", "Bytes of records that were moved to defragment the heap.";
    evictions: "shoal_evictions_total", "Entries evicted to stay within the memory limit.";
    evicted_bytes: "shoal_evicted_bytes_total", "Total size of evicted entries, in bytes.";
    dropped_entries: "shoal_dropped_entries_total", "Replicas that this node did not store, because keys without a TTL filled its memory under volatile-lru.";
    discarded_entries: "shoal_discarded_entries_total", "Entries removed after an absence, because the other owners no longer had them and may have forgotten their deletion.";
    restored_entries: "shoal_restored_entries_total", "Entries sent to a co-owner that lacked them although they are being read.";
    unreported_reads: "shoal_unreported_reads_total", "Reads that were not reported to a co-owner, because it was too slow.";
    expirations: "shoal_expirations_total", "Entries removed because their TTL expired.";
    overloaded: "shoal_overloaded_total", "Requests rejected because a bounded queue was full.";
    clamped_versions: "shoal_clamped_versions_total", "Versions received with a timestamp more than 60 seconds in the future.";
    gossip_sent: "shoal_gossip_sent_total", "Gossip datagrams sent.";
    gossip_sent_bytes: "shoal_gossip_sent_bytes_total", "Gossip bytes sent.";
    gossip_received: "shoal_gossip_received_total", "Gossip datagrams received.";
    gossip_received_bytes: "shoal_gossip_received_bytes_total", "Gossip bytes received.";
    link_sent_bytes: "shoal_link_sent_bytes_total", "Bytes sent to peers over RPC links.";
    link_received_bytes: "shoal_link_received_bytes_total", "Bytes received from peers over RPC links.";
    link_connects: "shoal_link_connects_total", "RPC connections opened to peers.";
    link_rejected: "shoal_link_rejected_total", "RPC connections rejected during the handshake or closed because of a protocol violation.";
    http_connections: "shoal_http_connections_total", "Connections accepted.";
    degraded_writes: "shoal_degraded_writes_total", "Writes acknowledged before they were replicated to all owners.";
    failovers: "shoal_failovers_total", "Requests that used failover because the key's primary could not serve them locally.";
    sync_keys: "shoal_sync_keys_total", "Entries sent to out-of-sync members.";
    sync_bytes: "shoal_sync_bytes_total", "Total size of the entries sent to out-of-sync members, in bytes.";
    sync_failures: "shoal_sync_failures_total", "Sync attempts that the target member did not acknowledge.";
    sync_skipped: "shoal_sync_skipped_total", "Entries skipped during sync because the target member rejected them.";
    cross_slot_scripts: "shoal_redis_cross_slot_scripts_total", "Lua scripts that ran without isolation, because they used several slots.";
    subscriber_gaps: "shoal_subscriber_gaps_total", "Subscribers disconnected because this node missed a message from another node.";
    slow_subscribers: "shoal_slow_subscribers_total", "Subscribers disconnected because their unread messages or their patterns exceeded a limit.";
    link_relayed: "shoal_link_relayed_total", "Requests relayed through another member.";
}
