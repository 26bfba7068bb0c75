//! Figures that are read at the moment of a scrape, where the others are counted all the time.

use std::time::Duration;

use prometheus::{Gauge, GaugeVec, Opts, Registry};

use super::register;
use shoal_model::{Fingerprint, NodeId};

macro_rules! readings {
    ($($field:ident: $name:literal, $help:literal;)*) => {
        /// The state of a node at one moment.
        #[derive(Clone, Debug, Default)]
        pub struct Readings {
            $(#[doc = $help] pub $field: usize,)*
            /// The ring in force.
            pub ring: Option<Fingerprint>,
            /// The other members.
            pub peers: Vec<PeerReading>,
        }

        /// The gauges that show [`Readings`].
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
                    ring: family("shoal_ring_info", "1 for the ring in force. Nodes that agree have the same.", "ring"),
                    clock_offset: family(
                        "shoal_clock_offset_seconds",
                        "By how much the clock of a member is ahead of this node's.",
                        "member",
                    ),
                    round_trip: family("shoal_peer_round_trip_seconds", "The last round trip to a member.", "member"),
                    silence: family("shoal_peer_silence_seconds", "Time since a member last answered.", "member"),
                }
            }

            pub(super) fn set(&self, readings: &Readings) {
                $(self.$field.set(readings.$field as f64);)*
                self.set_families(readings);
            }
        }
    };
}

readings! {
    joined: "shoal_joined", "1 once the node is a member of a cluster, else 0.";
    ready: "shoal_ready", "1 if the node is ready, as /readyz says, else 0.";
    entries: "shoal_store_entries", "Entries in the store.";
    bytes: "shoal_store_bytes", "Memory of the entries in the store.";
    bytes_max: "shoal_store_max_bytes", "The bound on the memory of entries.";
    copies: "shoal_copies", "Copies of each entry, as --copies says. All nodes must have the same.";
    quorum: "shoal_quorum", "Members that the ring needs for conditional writes, as --quorum says. 0: no quorum.";
    below_quorum: "shoal_below_quorum", "1 if the ring has fewer members than the quorum, else 0.";
    under_replicated_slots: "shoal_under_replicated_slots", "Slots of which some owner may lack something that this node holds.";
    lacking_slots: "shoal_lacking_slots", "Slots of which this node may lack something that another one holds.";
    request_bytes: "shoal_request_memory_bytes", "Memory of long request bodies in hand, and of short ones while many arrive.";
    response_bytes: "shoal_response_memory_bytes", "Memory of long values that are being sent to clients.";
    certificate_expiry: "shoal_tls_certificate_expiry_timestamp_seconds", "When the node's certificate or its authority expires. 0 without TLS.";
}

/// What this node knows of another member.
#[derive(Clone, Debug)]
pub struct PeerReading {
    /// The member.
    pub member: NodeId,
    /// How many milliseconds its clock is ahead. `None` before it has answered.
    pub clock_offset_ms: Option<i64>,
    /// The duration of the last round trip to it.
    pub round_trip: Option<Duration>,
    /// The time since its last answer.
    pub silence: Option<Duration>,
}

impl Gauges {
    /// Sets the gauges with labels. Former rings and members are removed.
    fn set_families(&self, readings: &Readings) {
        for family in [&self.ring, &self.clock_offset, &self.round_trip, &self.silence] {
            family.reset();
        }
        if let Some(ring) = &readings.ring {
            self.ring.with_label_values(&[&ring.to_string()]).set(1.0);
        }
        for peer in &readings.peers {
            let set = |family: &GaugeVec, value: Option<f64>| {
                if let Some(value) = value {
                    family.with_label_values(&[peer.member.as_str()]).set(value);
                }
            };
            set(&self.clock_offset, peer.clock_offset_ms.map(|ms| ms as f64 / 1000.0));
            set(&self.round_trip, peer.round_trip.map(|time| time.as_secs_f64()));
            set(&self.silence, peer.silence.map(|time| time.as_secs_f64()));
        }
    }
}
