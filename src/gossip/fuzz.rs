//! Fuzz targets for datagrams and member lists; see `src/fuzzing.rs`.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use shoal_security::{Keyring, Secret};
use shoal_types::{NodeId, UnixMs, UptimeMs};
use tokio::sync::watch;
use tokio::time::Instant;

use super::envelope::Envelope;
use super::machine::{ClockReading, Machine};
use super::{Detection, GossipConfig, Identity, LivenessCheck, codec, live_identities, path};

const NOW: UnixMs = UnixMs(1_000_000_000);

fn envelope(encrypted: bool) -> Envelope {
    let secret = Secret::generate(&mut StdRng::seed_from_u64(1)).to_text();
    let keyring = Keyring::parse(&secret).map(|keyring| watch::channel(Arc::new(keyring)).1);
    Envelope::new("fuzz", keyring.ok().filter(|_| encrypted), [7; 32])
}

fn identity(number: u16) -> Identity {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 9000 + number));
    let node_id = NodeId::parse(&format!("n{number}")).expect("node ID should be valid");
    Identity {
        zone: "east".parse().ok().filter(|_| number > 1),
        ..Identity::new(node_id, address, NOW, number)
    }
}

fn machine(number: u16, now: ClockReading) -> Machine {
    let config = GossipConfig {
        cluster: "fuzz".into(),
        detection: Detection::Lan,
        seed: number.into(),
    };
    Machine::new(
        &config,
        envelope(false),
        identity(number),
        LivenessCheck::new(|_| true),
        now,
    )
}

/// Fuzzes datagram decoding and the gossip state machine.
///
/// First decodes `bytes` as a datagram from an untrusted sender. Then splits `bytes` into payloads
/// and feeds them to a state machine, as if a faulty member had sent them. After each payload, the
/// state machine must still run its timers and produce a view. At the end, its member list must
/// still decode.
pub fn gossip(bytes: &[u8]) {
    let (mut plain, mut encrypted, mut out) = (envelope(false), envelope(true), Vec::new());
    // Ignore the results. These calls only check that decoding does not panic.
    let _ = plain.decode(bytes, NOW, &mut out);
    let _ = encrypted.decode(bytes, NOW, &mut out);
    let _ = live_identities(bytes);

    let start = Instant::now();
    let at = |ms: u64| ClockReading {
        instant: start + Duration::from_millis(ms),
        uptime: UptimeMs(ms),
        wall: NOW + ms,
    };
    let mut machine = machine(1, at(0));
    machine.announce(&[identity(2).address], at(0));

    for (index, payload) in bytes
        .chunks(usize::from(bytes.first().copied().unwrap_or(0)).max(16))
        .enumerate()
    {
        plain.encode(payload, NOW, &mut out);
        let now = at(index as u64 * 100);
        // `plain` uses the same cluster name as the state machine, so the datagram passes the
        // envelope check.
        machine
            .receive(&out, now)
            .expect("datagram from this cluster should be accepted");
        machine.apply(payload, now);
        machine.run_timers(now);
        machine.refresh(now);
        machine.outbox.clear();
    }

    live_identities(&machine.list()).expect("an encoded member list should decode");
    for (_, datagram) in &machine.outbox {
        plain
            .decode(datagram, NOW, &mut out)
            .expect("an encoded datagram should decode");
    }
}

/// Decodes a datagram of the fuzzer's cluster, or else a member list, for the test of the wire
/// format.
pub fn describe(bytes: &[u8]) -> String {
    let mut payload = Vec::new();
    if ![false, true]
        .into_iter()
        .any(|encrypted| envelope(encrypted).decode(bytes, NOW, &mut payload).is_ok())
    {
        return format!("{:?}", codec::decode_list(bytes));
    }
    match path::Message::decode(&payload) {
        Some(message) => format!("{message:?}"),
        None => format!(
            "{:?}",
            codec::decode_item::<foca::Header<Identity>>(&payload)
        ),
    }
}

/// Returns the seed corpus for the fuzzer: valid datagrams, their payloads, and a member list.
pub fn corpus() -> Vec<Vec<u8>> {
    let start = Instant::now();
    let now = ClockReading {
        instant: start,
        uptime: UptimeMs(0),
        wall: NOW,
    };
    let (mut first, mut second) = (machine(1, now), machine(2, now));
    second.announce(&[identity(1).address], now);

    let mut corpus = Vec::new();
    for _ in 0..4 {
        let (to_first, to_second) = (
            std::mem::take(&mut second.outbox),
            std::mem::take(&mut first.outbox),
        );
        for (_, datagram) in to_first {
            first
                .receive(&datagram, now)
                .expect("datagram from this cluster should be accepted");
            corpus.push(datagram);
        }
        for (_, datagram) in to_second {
            second
                .receive(&datagram, now)
                .expect("datagram from this cluster should be accepted");
            corpus.push(datagram);
        }
    }

    let (mut plain, mut encrypted, mut payload, mut datagram) =
        (envelope(false), envelope(true), Vec::new(), Vec::new());
    for index in 0..corpus.len() {
        plain
            .decode(&corpus[index], NOW, &mut payload)
            .expect("datagram from this cluster should be accepted");
        encrypted.encode(&payload, NOW, &mut datagram);
        corpus.push(payload.clone());
        corpus.push(datagram.clone());
    }

    corpus.push(first.list());
    corpus
}
