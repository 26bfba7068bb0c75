//! Fails if the wire format changes by accident.
//!
//! Each line of a sample file has a message in base64, and what it means. Never change a released message. To add
//! a sample, or after renaming a field, copy the line that the failing test prints. `docs/release.md` says how
//! to change the protocol. The ring, the keys and the handshake have such tests in their own crates.

use std::collections::BTreeSet;
use std::fmt::Debug;

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use bincode::error::DecodeError;
use serde::Serialize;
use serde::de::DeserializeOwned;
use shoal::node::message::{Reply, Request};
use shoal_link::fuzz::{frame, frames};

const FRAME_HEADER_BYTES: usize = 20;

/// Checks the meaning of each sample, and returns their bytes.
fn check(samples: &str, describe: impl Fn(&[u8]) -> String) -> Vec<Vec<u8>> {
    let check = |line: &str| {
        let encoded = line.split(' ').next().unwrap_or_default();
        let bytes = BASE64.decode(encoded).expect("sample should be base64");
        let actual = format!("{encoded} {}", describe(&bytes));
        assert!(actual == line, "the sample\n{line}\nnow decodes as\n{actual}");
        bytes
    };
    samples.lines().map(check).collect()
}

fn check_frames<T: Serialize + DeserializeOwned + PartialEq + Debug>(samples: &str) {
    let samples = check(samples, |bytes| {
        let Some(message) = frames::<T>(bytes).next() else { return "an invalid frame".into() };
        assert_eq!(frame(&message), bytes, "{message:?} is encoded differently");
        format!("{message:?}")
    });
    let sampled: BTreeSet<u8> = samples.iter().map(|bytes| bytes[FRAME_HEADER_BYTES]).collect();
    let is_variant = |tag: &u8| {
        let decoded = bincode::serde::decode_from_slice::<T, _>(&[*tag], bincode::config::standard());
        matches!(decoded, Ok(_) | Err(DecodeError::UnexpectedEnd { .. }))
    };
    assert_eq!(sampled, (0..).take_while(is_variant).collect(), "each variant needs a sample");
}

#[test]
fn requests_keep_their_encoding() {
    check_frames::<Request>(include_str!("requests.txt"));
}

#[test]
fn replies_keep_their_encoding() {
    check_frames::<Reply>(include_str!("replies.txt"));
}

#[test]
fn datagrams_keep_their_encoding() {
    check(include_str!("datagrams.txt"), shoal_gossip::fuzz::describe);
}
