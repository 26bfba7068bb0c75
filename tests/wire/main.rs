//! Fails if the wire format changes by accident.
//!
//! Each line of a sample file has a message in base64, and the names of the enum variants in it.
//! Never change a released message. `docs/release.md` says how to change the protocol. The ring,
//! the keys and the handshake have such tests in their own crates.

use std::collections::BTreeSet;
use std::fmt::Debug;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use bincode::error::DecodeError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal::node::message::{Reply, Request};
use shoal::replication_driver::{ControlMessage, DataMessage};
use shoal::types::UptimeMs;
use shoal_link::Packet;
use shoal_link::fuzz::{frame, frames};

const FRAME_HEADER_BYTES: usize = 20;

/// Checks that each sample has its variants, in order, and returns their bytes.
fn check(samples: &str, describe: impl Fn(&[u8]) -> String) -> Vec<Vec<u8>> {
    let check = |line: &str| {
        let (encoded, variants) = line
            .split_once(' ')
            .expect("sample should name its variants");
        let bytes = BASE64.decode(encoded).expect("sample should be base64");

        let decoded = describe(&bytes);
        let mut words = decoded.split(|letter: char| !letter.is_alphanumeric());
        let has_variants = variants
            .split(' ')
            .all(|variant| words.any(|word| word == variant));
        assert!(
            has_variants,
            "the sample\n{line}\nnow decodes as\n{decoded}"
        );
        bytes
    };
    samples.lines().map(check).collect()
}

fn check_frames<T: Serialize + DeserializeOwned + PartialEq + Debug>(samples: &str) {
    let samples = check(samples, |bytes| {
        let Some(message) = frames::<T>(bytes).next() else {
            return "an invalid frame".into();
        };
        assert_eq!(frame(&message), bytes, "{message:?} is encoded differently");
        format!("{message:?}")
    });
    let sampled: BTreeSet<u8> = samples
        .iter()
        .map(|bytes| bytes[FRAME_HEADER_BYTES])
        .collect();
    let is_variant = |tag: &u8| {
        let decoded =
            bincode::serde::decode_from_slice::<T, _>(&[*tag], bincode::config::standard());
        matches!(decoded, Ok(_) | Err(DecodeError::UnexpectedEnd { .. }))
    };
    assert_eq!(
        sampled,
        (0..).take_while(is_variant).collect(),
        "each variant needs a sample"
    );
}

/// Checks samples that are each a frame with a packet of one replication message.
fn check_packets<T: Serialize + DeserializeOwned + Debug>(samples: &str) {
    check(samples, |bytes| {
        let messages = frames::<Packet>(bytes)
            .next()
            .and_then(|packet| packet.decode::<T>().ok());
        let Some([message]) = messages.as_deref() else {
            return "an invalid packet".into();
        };
        let mut packet = Packet::new(UptimeMs::default());
        packet.push(message);
        assert_eq!(frame(&packet), bytes, "{message:?} is encoded differently");
        format!("{message:?}")
    });
}

/// Asserts that the samples name each variant of an enum within `T`. `path` is a `T` in JSON with
/// `"?"` in the place of that enum, which makes serde list the variants that it expects.
fn assert_variants_are_sampled<T: DeserializeOwned + Debug>(samples: &str, path: &str) {
    let error = serde_json::from_str::<T>(path)
        .expect_err("path should be invalid")
        .to_string();
    let expected = error.strip_prefix("unknown variant `?`").expect(&error);
    let words = BTreeSet::from_iter(samples.split(|letter: char| !letter.is_alphanumeric()));
    for variant in expected.split('`').skip(1).step_by(2) {
        assert!(words.contains(variant), "{variant} needs a sample");
    }
}

#[test]
fn requests_keep_their_encoding() {
    let samples = include_str!("requests.txt");
    check_frames::<Request>(samples);
    for path in [r#"{"Membership": "?"}"#, r#"{"PubSub": "?"}"#] {
        assert_variants_are_sampled::<Request>(samples, path);
    }
}

#[test]
fn replies_keep_their_encoding() {
    let samples = include_str!("replies.txt");
    check_frames::<Reply>(samples);
    for path in [r#"{"Membership": "?"}"#, r#"{"PubSub": "?"}"#] {
        assert_variants_are_sampled::<Reply>(samples, path);
    }
}

#[test]
fn control_messages_keep_their_encoding() {
    let samples = include_str!("control.txt");
    check_packets::<ControlMessage>(samples);
    for path in [r#""?""#, r#"{"Protocol": "?"}"#] {
        assert_variants_are_sampled::<ControlMessage>(samples, path);
    }
}

#[test]
fn data_messages_keep_their_encoding() {
    let samples = include_str!("data.txt");
    check_packets::<DataMessage>(samples);
    for path in [
        r#""?""#,
        r#"{"Protocol": {"body": "?"}}"#,
        r#"{"Protocol": {"body": {"Append": [{"change": "?"}]}}}"#,
        r#"{"Protocol": {"body": {"Append": [{"change": {"Effects": "?"}}]}}}"#,
    ] {
        assert_variants_are_sampled::<DataMessage>(samples, path);
    }
}

#[test]
fn datagrams_keep_their_encoding() {
    check(include_str!("datagrams.txt"), shoal_gossip::fuzz::describe);
}
