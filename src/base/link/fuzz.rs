//! Frames and handshakes as functions of bytes; see `src/fuzzing.rs`.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::BytesMut;
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::buffers::Inbox;
use super::config::LinkConfig;
use super::frame::{self, Tag, carried};
use super::handshake::answer;
use super::message::Lane;
use super::party::{self, Party};
use super::protocols::Protocols;
use super::transit::Transit;
use super::upgrade::header;
use crate::runtime::NodeClock;
use crate::security::{End, Handshake, Keyring, Secret, Terms};
use shoal_model::{NodeId, UptimeMs};

const BYTES_MAX: usize = 1 << 16;

/// Frames, bare and sealed, and the header fields of an upgrade.
pub fn link(bytes: &[u8]) {
    frames::<String>(bytes).for_each(drop);
    sealed(bytes);
    handshake(&String::from_utf8_lossy(bytes));
}

/// The messages of the frames that `bytes` begin with.
pub fn frames<T>(bytes: &[u8]) -> impl Iterator<Item = T>
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    let (mut buffer, mut transit) = (BytesMut::from(bytes), Transit::default());
    std::iter::from_fn(move || {
        let read = frame::decode::<T>(&mut buffer, BYTES_MAX, &mut transit).ok().flatten()?.message;
        assert_eq!(
            carried(&read, BYTES_MAX).as_ref(),
            Some(&read),
            "what was read is written and read again"
        );
        Some(read)
    })
}

/// A frame for the corpus.
pub fn frame(message: &(impl Serialize + DeserializeOwned)) -> Vec<u8> {
    let mut frame = BytesMut::new();
    let tag = Tag { id: 1, deadline_ms: 1000, trace: None };
    let values = frame::encode(&mut frame, tag, message, UptimeMs::default(), BYTES_MAX).expect("it fits");
    values.iter().for_each(|value| frame.extend_from_slice(value));
    frame.to_vec()
}

/// Bytes instead of a sealed record: they never open.
fn sealed(bytes: &[u8]) {
    let keyring =
        Keyring::parse(&Secret::generate(&mut StdRng::seed_from_u64(4)).to_text()).expect("a secret");
    let terms = Terms {
        cluster: "fuzz",
        purpose: "",
        asking: "",
        called: "",
        answering: "",
        nonces: [&[1; 32], &[2; 32]],
        channel: None,
    };
    let (_, opener) = Handshake::new(keyring.first(), terms).seals(End::Asking);
    let mut inbox = Inbox::new(Some(opener), BYTES_MAX);
    assert!(!matches!(inbox.next::<String>(&mut BytesMut::from(bytes), UptimeMs::default()), Ok(Some(_))));
}

fn handshake(head: &str) {
    let me = Party {
        address: ([127, 0, 0, 1], 1).into(),
        node_id: NodeId::parse("fuzz").expect("a name"),
        boot: 1,
    };
    if let Some(party) = Party::parse(head) {
        // Case and zeros may differ, and a party is itself.
        assert_eq!(Party::parse(&party.to_string()).as_ref(), Some(&party));
    }
    let _ = party::calls(head, &me);
    let config = LinkConfig {
        cluster: "fuzz".into(),
        ring: shoal_model::RingSettings::default(),
        me,
        keyring: None,
        nonces: Arc::default(),
        tls: None,
        protocols: Protocols::OURS,
        value_bytes_max: 1 << 20,
        clock: NodeClock::system(),
        seed: 1,
    };
    let _ = answer(&config, Lane::Requests, None, |name| header(head, name));
}

/// Inputs that are worth changing a little.
pub fn corpus() -> Vec<Vec<u8>> {
    let upgrade = b"GET /internal/link HTTP/1.1\r\nshoal-cluster: fuzz\r\nshoal-key: 00ff00ff\r\n\r\n";
    vec![frame(&"message".to_string()), upgrade.to_vec()]
}
