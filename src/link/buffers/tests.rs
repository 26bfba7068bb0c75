//! Tests the decryption of intact, fragmented and corrupted records.

use futures_util::FutureExt;
use serde::Deserialize;
use shoal_security::{Handshake, HandshakeParams, Keyring, LinkRole, Secret};

use super::*;

#[derive(Serialize, Deserialize)]
struct Message(#[serde(with = "shoal_types::wire::value")] Bytes);

const NOW: UptimeMs = UptimeMs(1);
/// Maximum frame size.
const BYTES_MAX: usize = 1 << 20;

/// Returns the ciphers of both ends of one link.
fn ciphers() -> [(Encryptor, Decryptor); 2] {
    use rand::SeedableRng;
    let secret = Secret::generate(&mut rand::rngs::StdRng::seed_from_u64(1)).to_text();
    let terms = HandshakeParams {
        cluster: "test",
        purpose: "bulk",
        initiator: "n1",
        target: "n2",
        responder: "n2",
        nonces: [&[1; 32], &[2; 32]],
        channel: None,
    };
    let handshake = Handshake::new(Keyring::parse(&secret).unwrap().first(), terms);
    [LinkRole::Initiator, LinkRole::Responder].map(|end| handshake.ciphers(end))
}

fn inbox(end: usize) -> Inbox {
    Inbox::new(Some(ciphers().into_iter().nth(end).unwrap().1), BYTES_MAX)
}

/// Encodes each value as an encrypted frame. Returns one byte buffer per element of `writes`.
fn encrypt_frames(writes: &[&[&[u8]]]) -> Vec<Vec<u8>> {
    let [(mut encryptor, _), _] = ciphers();
    let mut outbox = Outbox::new(true);
    let write = |values: &&[&[u8]]| {
        outbox.clear();
        for (id, value) in values.iter().enumerate() {
            let message = Message(Bytes::copy_from_slice(value));
            assert!(outbox.push(Tag::for_reply(id as u32), &message, NOW, BYTES_MAX));
        }
        written(&mut outbox, Some(&mut encryptor))
    };
    writes.iter().map(write).collect()
}

fn written(outbox: &mut Outbox, encryptor: Option<&mut Encryptor>) -> Vec<u8> {
    let (mut bytes, queued_bytes) = (Vec::new(), outbox.len());
    outbox
        .write_to(&mut bytes, encryptor)
        .now_or_never()
        .expect("writing to a Vec should not block")
        .unwrap();
    assert!(bytes.len() >= queued_bytes);
    bytes
}

/// Decrypts frames until the first error. Returns the values of the decrypted frames, and the error if there
/// was one.
fn decrypt_frames(inbox: &mut Inbox, bytes: &[u8]) -> (Vec<Bytes>, Option<String>) {
    let (mut buffer, mut values) = (BytesMut::from(bytes), Vec::new());
    loop {
        match inbox.next::<Message>(&mut buffer, NOW) {
            Ok(Some(frame)) => values.push(frame.message.0),
            Ok(None) => return (values, None),
            Err(error) => return (values, Some(error.to_string())),
        }
    }
}

#[test]
fn encrypted_frames_round_trip_with_any_fragmentation() {
    let large = vec![7; 3 * RECORD_BYTES];
    let sent = encrypt_frames(&[&[b"a", b"", b"b"], &[&large, b"c", &large], &[b"d"]]).concat();
    let expected: [&[u8]; 7] = [b"a", b"", b"b", &large, b"c", &large, b"d"];
    for step in [1, 3, 1000, sent.len()] {
        let (mut inbox, mut buffer, mut values) = (inbox(1), BytesMut::new(), Vec::new());
        for bytes in sent.chunks(step) {
            buffer.extend_from_slice(bytes);
            while let Some(frame) = inbox.next::<Message>(&mut buffer, NOW).unwrap() {
                values.push(frame.message.0);
            }
        }
        assert!(values == expected && buffer.is_empty(), "{step} bytes at a time");
    }
}

#[test]
fn queued_frames_share_a_record_until_it_is_full() {
    // Each frame also has a length field for its value: 1 byte for a small value, 5 bytes for a large one.
    let [small, large] =
        [&[&b""[..]; 10][..], &[&[7; RECORD_BYTES][..]; 3]].map(|values| encrypt_frames(&[values])[0].len());
    assert_eq!(small, 10 * (HEADER_BYTES + 1) + LENGTH_BYTES + TAG_BYTES);
    assert_eq!(large, 3 * (RECORD_BYTES + HEADER_BYTES + 5 + LENGTH_BYTES + TAG_BYTES));
}

#[test]
fn any_flipped_bit_in_a_record_is_detected() {
    let [record] = &encrypt_frames(&[&[b"value", b"other"]])[..] else { panic!() };
    for byte in 0..record.len() {
        for bit in 0..8 {
            let mut changed = record.clone();
            changed[byte] ^= 1 << bit;
            let (values, error) = decrypt_frames(&mut inbox(1), &changed);
            // If the flipped bit increases the length prefix, the reader may wait for more bytes instead of
            // failing. Supply those bytes as padding, to force an error.
            let (padded_values, padded_error) =
                decrypt_frames(&mut inbox(1), &[changed, vec![0; 2 << 20]].concat());
            assert!(values.is_empty() && padded_values.is_empty(), "byte {byte}");
            assert!(padded_error.is_some() && (error.is_some() || byte < LENGTH_BYTES), "byte {byte}");
        }
    }
}

#[test]
fn replayed_reordered_and_reflected_records_are_rejected() {
    let records = encrypt_frames(&[&[b"a"], &[b"b"], &[b"c"]]);
    for (order, good) in [(&[0, 1, 2][..], 3), (&[0, 0], 1), (&[1], 0), (&[0, 2], 1), (&[1, 0, 2], 0)] {
        let bytes: Vec<u8> = order.iter().flat_map(|index| records[*index].clone()).collect();
        let (values, error) = decrypt_frames(&mut inbox(1), &bytes);
        assert_eq!((values.len(), error.is_none()), (good, good == order.len()), "{order:?}");
    }
    let (values, error) = decrypt_frames(&mut inbox(0), &records[0]);
    assert!(values.is_empty() && error.is_some(), "a record reflected to its sender should be rejected");
}

#[test]
fn plaintext_frames_and_oversized_length_prefixes_are_rejected() {
    let mut plaintext = Outbox::new(false);
    assert!(plaintext.push(Tag::for_reply(1), &Message(Bytes::new()), NOW, BYTES_MAX));
    let plaintext = [written(&mut plaintext, None), vec![0; 100]].concat();
    assert!(decrypt_frames(&mut inbox(1), &plaintext).1.is_some());
    let max = RECORD_BYTES + HEADER_BYTES + (1 << 20);
    let (_, error) = decrypt_frames(&mut inbox(1), &(max as u32 + 1).to_le_bytes());
    assert!(error.unwrap().contains("exceeds the limit"));
    let mut buffer = BytesMut::from(&(max as u32).to_le_bytes()[..]);
    assert!(inbox(1).next::<Message>(&mut buffer, NOW).unwrap().is_none());
    assert!(buffer.capacity() < 2 << 20);
}

#[test]
fn failed_encoding_leaves_the_outbox_unchanged() {
    let oversized = Message(Bytes::from(vec![7; BYTES_MAX]));
    let [(mut encryptor, _), _] = ciphers();
    let mut outbox = Outbox::new(true);
    assert!(!outbox.push(Tag::for_reply(0), &oversized, NOW, BYTES_MAX) && outbox.is_empty());
    let large = Message(Bytes::from(vec![7; RECORD_BYTES]));
    assert!(outbox.push(Tag::for_reply(1), &large, NOW, BYTES_MAX));
    assert!(!outbox.push(Tag::for_reply(2), &oversized, NOW, BYTES_MAX));
    assert!(outbox.push(Tag::for_reply(3), &Message(Bytes::new()), NOW, BYTES_MAX));
    assert!(!outbox.push(Tag::for_reply(4), &oversized, NOW, BYTES_MAX));
    let (values, error) = decrypt_frames(&mut inbox(1), &written(&mut outbox, Some(&mut encryptor)));
    assert_eq!((values.len(), error), (2, None));
}
