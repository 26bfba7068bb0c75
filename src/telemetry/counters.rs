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
    restored_entries: "shoal_restored_entries_total", "Entries sent to a co-owner that lacked them although they are being read.";
    expirations: "shoal_expirations_total", "Entries removed because their TTL expired.";
    overloaded: "shoal_overloaded_total", "Requests rejected because a bounded queue was full.";
    gossip_sent: "shoal_gossip_sent_total", "Gossip datagrams sent.";
    gossip_sent_bytes: "shoal_gossip_sent_bytes_total", "Gossip bytes sent.";
    gossip_received: "shoal_gossip_received_total", "Gossip datagrams received.";
    gossip_received_bytes: "shoal_gossip_received_bytes_total", "Gossip bytes received.";
    client_sent_bytes: "shoal_client_sent_bytes_total", "Bytes sent to HTTP and Redis clients.";
    client_received_bytes: "shoal_client_received_bytes_total", "Bytes received from HTTP and Redis clients.";
    link_sent_bytes: "shoal_link_sent_bytes_total", "Bytes sent to peers over RPC links.";
    link_received_bytes: "shoal_link_received_bytes_total", "Bytes received from peers over RPC links.";
    link_connects: "shoal_link_connects_total", "RPC connections opened to peers.";
    link_rejected: "shoal_link_rejected_total", "RPC connections rejected during the handshake or closed because of a protocol violation.";
    http_connections: "shoal_http_connections_total", "Connections accepted.";
    degraded_writes: "shoal_degraded_writes_total", "Writes acknowledged while their slot had fewer in-sync replicas than owners.";
    failovers: "shoal_failovers_total", "Writes that needed a second attempt, and reads that needed a third.";
    elections: "shoal_elections_total", "Slots for which this node has installed another primary or other replicas.";
    sync_keys: "shoal_sync_keys_total", "Entries sent to other members in slot transfers.";
    sync_bytes: "shoal_sync_bytes_total", "Total size of the entries sent in slot transfers, in bytes.";
    transactions: "shoal_transactions_total", "Scripts, MULTI blocks and commands that this node has coordinated as transactions across slots.";
    transaction_restarts: "shoal_transaction_restarts_total", "Attempts of transactions that were repeated, after a conflict or a failover, or to obtain more memory or CPU time.";
    lock_waits: "shoal_lock_waits_total", "Times that a request has waited for a key that a transaction had locked.";
    blocking_pops: "shoal_blocking_pops_total", "Blocking commands that clients have sent outside of transactions and scripts.";
    feed_polls: "shoal_feed_polls_total", "Polls for changed keys that this node has sent, for its blocked, waiting and tracking clients.";
    subscriber_gaps: "shoal_subscriber_gaps_total", "Subscribers disconnected because this node missed a message from another node.";
    slow_subscribers: "shoal_slow_subscribers_total", "Subscribers disconnected because their unread messages or their patterns exceeded a limit.";
    link_relayed: "shoal_link_relayed_total", "Requests relayed through another member.";
}
