//! Fuzz targets for frames and handshakes; see `src/fuzzing.rs`.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::BytesMut;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal_runtime::NodeClock;
use shoal_security::{Decryptor, Encryptor, Handshake, Keyring, Secret};
use shoal_types::{NodeId, Protocols, UptimeMs};

use super::buffers::Inbox;
use super::config::LinkConfig;
use super::frame::{self, Tag, round_trip};
use super::handshake::respond;
use super::identity::{self, PeerIdentity};
use super::packet::Packet;
use super::transit::Transit;
use super::upgrade::header;

const BYTES_MAX: usize = 1 << 16;

/// Parses `bytes` as plaintext frames and packets, as Noise messages and as the headers of an
/// upgrade request.
pub fn link(bytes: &[u8]) {
    frames::<String>(bytes).for_each(drop);
    for packet in frames::<Packet>(bytes) {
        drop(packet.decode::<String>());
    }
    noise_message(bytes);
    handshake(&String::from_utf8_lossy(bytes));
}

/// Decodes the frames at the start of `bytes`, and checks that each message survives a round trip.
pub fn frames<T>(bytes: &[u8]) -> impl Iterator<Item = T>
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    let (mut buffer, mut transit) = (BytesMut::from(bytes), Transit::default());
    std::iter::from_fn(move || {
        let message = frame::decode::<T>(&mut buffer, BYTES_MAX, &mut transit)
            .ok()
            .flatten()?
            .message;
        assert_eq!(
            round_trip(&message, BYTES_MAX).as_ref(),
            Some(&message),
            "a decoded message should survive a round trip"
        );
        Some(message)
    })
}

/// Encodes a message as a frame for the corpus.
pub fn frame(message: &(impl Serialize + DeserializeOwned)) -> Vec<u8> {
    let mut frame = BytesMut::new();
    let tag = Tag {
        id: 1,
        deadline_ms: 1000,
        trace: None,
    };
    let values = frame::encode(&mut frame, tag, message, UptimeMs::default(), BYTES_MAX)
        .expect("message should fit in a frame");
    for value in &values {
        frame.extend_from_slice(value);
    }
    frame.to_vec()
}

/// Returns the two ends of one direction of a new link.
pub(super) fn ciphers() -> (Encryptor, Decryptor) {
    let keyring = Keyring::parse(&Secret::generate(&mut StdRng::seed_from_u64(4)).to_text())
        .expect("generated secret should parse");
    let (handshake, first) = Handshake::initiate(keyring.first(), b"");
    let (second, (_, decryptor)) =
        Handshake::respond(keyring.first(), b"", &first, b"").expect("request should be valid");
    let (_, (encryptor, _)) = handshake.finish(&second).expect("response should be valid");
    (encryptor, decryptor)
}

/// Checks that arbitrary bytes are never accepted as a Noise message.
fn noise_message(bytes: &[u8]) {
    let (_, decryptor) = ciphers();
    let mut inbox = Inbox::new(
        Some(decryptor),
        BYTES_MAX,
        crate::FrameMemory::default(),
        None,
    );
    assert!(!matches!(
        inbox.next::<String>(&mut BytesMut::from(bytes), UptimeMs::default()),
        Ok(Some(_))
    ));
}

fn handshake(head: &str) {
    let me = PeerIdentity {
        address: ([127, 0, 0, 1], 1).into(),
        node_id: NodeId::parse("fuzz").expect("node ID should be valid"),
        boot_id: 1,
    };
    if let Some(parsed) = PeerIdentity::parse(head) {
        // Compare parsed identities, not strings. The formatted identity may differ from the input
        // in letter case and leading zeros.
        assert_eq!(
            PeerIdentity::parse(&parsed.to_string()).as_ref(),
            Some(&parsed)
        );
    }
    let _ = identity::is_target(head, &me);

    let config = LinkConfig {
        cluster: "fuzz".into(),
        ring: shoal_ring::RingSettings::default(),
        me,
        keyring: None,
        nonces: Arc::default(),
        tls: None,
        protocols: Protocols::supported(),
        value_bytes_max: 1 << 20,
        clock: NodeClock::system(),
        seed: 1,
        threads: shoal_runtime::Threads::default(),
        frame_memory: crate::FrameMemory::default(),
    };
    let _ = respond(&config, None, true, |name| header(head, name));
}

/// Returns seed inputs for the fuzzer to mutate.
pub fn corpus() -> Vec<Vec<u8>> {
    let upgrade = b"GET /internal/link HTTP/1.1\r\nshoal-cluster: fuzz\r\nshoal-protocols: 2\r\nshoal-key: 00ff00ff\r\n\r\n";
    let mut packet = Packet::new(UptimeMs::default());
    packet.push(&"message");
    vec![
        frame(&packet),
        frame(&"message".to_string()),
        upgrade.to_vec(),
    ]
}
