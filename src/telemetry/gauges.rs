//! Gauges that are sampled at scrape time instead of being updated continuously.

use std::time::Duration;

use prometheus::{Gauge, GaugeVec, Opts, Registry};
use shoal_ring::Fingerprint;
use shoal_types::NodeId;

use super::register;

macro_rules! gauges {
    ($($field:ident: $name:literal, $help:literal;)*) => {
        /// A point-in-time snapshot of a node's state.
        #[derive(Clone, Debug, Default)]
        pub struct NodeSnapshot {
            $(#[doc = $help] pub $field: usize,)*
            /// The fingerprint of the current ring.
            pub ring: Option<Fingerprint>,
            /// Measurements for each peer: its clock offset, the round-trip time, and the time
            /// since its last response.
            pub peers: Vec<PeerSnapshot>,
        }

        /// The Prometheus gauges for the fields of a [`NodeSnapshot`].
        pub(super) struct Gauges {
            $($field: Gauge,)*
            ring: GaugeVec,
            clock_offset: GaugeVec,
            round_trip: GaugeVec,
            silence: GaugeVec,
        }

        impl Gauges {
            pub(super) fn register(registry: &Registry) -> Gauges {
                let family = |name: &str, help: &str, label: &str| {
                    register(registry, GaugeVec::new(Opts::new(name, help), &[label]))
                };
                Gauges {
                    $($field: register(registry, Gauge::new($name, $help)),)*
                    ring: family("shoal_ring_info", "Always 1. The label is the fingerprint of the current ring, so nodes that use the same ring have the same label.", "ring"),
                    clock_offset: family(
                        "shoal_clock_offset_seconds",
                        "Clock offset between a member and this node, in seconds. Positive if the member's clock is ahead.",
                        "member",
                    ),
                    round_trip: family("shoal_peer_round_trip_seconds", "Most recent round-trip time to a member, in seconds.", "member"),
                    silence: family("shoal_peer_silence_seconds", "Seconds since the last response from a member.", "member"),
                }
            }

            pub(super) fn set(&self, snapshot: &NodeSnapshot) {
                $(self.$field.set(snapshot.$field as f64);)*
                self.set_families(snapshot);
            }
        }
    };
}

gauges! {
    joined: "shoal_joined", "1 if the node has joined a cluster, 0 otherwise.";
    ready: "shoal_ready", "1 if the node is ready according to /readyz, 0 otherwise.";
    lifelines: "shoal_lifelines", "Members that would notice the end of this process at once, by its connection to them. At most 8.";
    excluded_members: "shoal_excluded_members", "Members that are alive, but excluded from the ring because they are slow or unreachable.";
    reload_failed: "shoal_reload_failed", "1 if the last reload of the configuration failed, 0 otherwise.";
    entries: "shoal_store_entries", "Number of entries in the store.";
    bytes: "shoal_store_bytes", "Memory used by the entries in the store, in bytes.";
    bytes_max: "shoal_store_max_bytes", "Memory limit of the store, in bytes.";
    copies: "shoal_copies", "Replication factor (--copies). Must be the same on all nodes.";
    quorum: "shoal_quorum", "Minimum number of members (--quorum).";
    below_quorum: "shoal_below_quorum", "1 if the node sees fewer nodes than the quorum and refuses its clients, 0 otherwise.";
    zones: "shoal_zones", "Number of zones (--zone) that have a member of the ring.";
    single_zone_slots: "shoal_single_zone_slots", "Slots whose replicas are all in one zone, and would be lost with it.";
    under_replicated_slots: "shoal_under_replicated_slots", "Slots that this node holds, and whose in-sync replicas differ from their owners in the ring.";
    out_of_sync_slots: "shoal_out_of_sync_slots", "Slots that this node owns in the ring, but does not serve.";
    repair_waiting_slots: "shoal_repair_waiting_slots", "Slots that this node owns, but does not copy yet for lack of free memory (--repair-delay).";
    blocked_clients: "shoal_blocked_clients", "Clients that wait for a key, in a blocking command or an HTTP request.";
    tracking_clients: "shoal_tracking_clients", "Redis clients that have turned on CLIENT TRACKING.";
    watched_keys: "shoal_watched_keys", "Keys that this node watches for its clients, counted once for each client.";
    request_bytes: "shoal_request_memory_bytes", "Bytes reserved for request bodies, pipelines, transactions and operations in flight.";
    response_bytes: "shoal_response_memory_bytes", "Bytes reserved for large values being sent to clients.";
    certificate_expiry: "shoal_tls_certificate_expiry_timestamp_seconds", "Expiry time of the node's TLS certificate or CA certificate in Unix seconds, or 0 if TLS is disabled.";
}

/// This node's measurements of another member.
#[derive(Clone, Debug)]
pub struct PeerSnapshot {
    /// The member's node ID.
    pub member: NodeId,
    /// The offset of the member's clock from this node's clock, in milliseconds. Positive if the
    /// member is ahead, and `None` until the member has responded.
    pub clock_offset_ms: Option<i64>,
    /// The most recent round-trip time.
    pub round_trip: Option<Duration>,
    /// The time since the member's last response.
    pub silence: Option<Duration>,
}

impl Gauges {
    /// Rebuilds the labeled gauges from `snapshot`. This removes stale time series, such as those
    /// of members that have left.
    fn set_families(&self, snapshot: &NodeSnapshot) {
        for family in [
            &self.ring,
            &self.clock_offset,
            &self.round_trip,
            &self.silence,
        ] {
            family.reset();
        }

        if let Some(ring) = &snapshot.ring {
            self.ring.with_label_values(&[&ring.to_string()]).set(1.0);
        }

        for peer in &snapshot.peers {
            let set = |family: &GaugeVec, value: Option<f64>| {
                if let Some(value) = value {
                    family.with_label_values(&[peer.member.as_str()]).set(value);
                }
            };
            set(
                &self.clock_offset,
                peer.clock_offset_ms.map(|ms| ms as f64 / 1000.0),
            );
            set(
                &self.round_trip,
                peer.round_trip.map(|time| time.as_secs_f64()),
            );
            set(&self.silence, peer.silence.map(|time| time.as_secs_f64()));
        }
    }
}
