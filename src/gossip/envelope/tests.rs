use std::assert_matches;

use shoal_security::Secret;
use tokio::sync::watch;

use super::*;

const NOW: u64 = 1_000_000;

fn plain(cluster: &str) -> Envelope {
    Envelope::new(cluster, None, [0; 32])
}

fn secret(seed: u64) -> String {
    Secret::generate(&mut StdRng::seed_from_u64(seed)).to_text()
}

/// Creates an envelope that encrypts with the given secrets. Also returns a `watch::Sender` that
/// updates the envelope's keyring.
fn encrypted(cluster: &str, secrets: &[u64], seed: u8) -> (Envelope, watch::Sender<Arc<Keyring>>) {
    let text: Vec<String> = secrets.iter().map(|seed| secret(*seed)).collect();
    let (sender, keyring) = watch::channel(Arc::new(Keyring::parse(&text.join("\n")).unwrap()));
    (Envelope::new(cluster, Some(keyring), [seed; 32]), sender)
}

fn encode(envelope: &mut Envelope, payload: &[u8]) -> Vec<u8> {
    let mut datagram = Vec::new();
    envelope.encode(payload, UnixMs(NOW), &mut datagram);
    datagram
}

fn decode(envelope: &mut Envelope, datagram: &[u8]) -> Result<Vec<u8>, Rejected> {
    decode_at(envelope, datagram, UnixMs(NOW))
}

fn decode_at(envelope: &mut Envelope, datagram: &[u8], now: UnixMs) -> Result<Vec<u8>, Rejected> {
    let mut payload = Vec::new();
    envelope
        .decode(datagram, now, &mut payload)
        .map(|()| payload)
}

#[test]
fn datagram_requires_matching_cluster_and_version() {
    let (mut ours, mut theirs) = (plain("shoal"), plain("herring"));
    let mut datagram = encode(&mut ours, b"hello");
    assert_eq!(decode(&mut ours, &datagram), Ok(b"hello".to_vec()));
    assert_eq!(decode(&mut theirs, &datagram), Err(Rejected::Cluster));

    for byte in HEADER_BYTES..datagram.len() {
        let mut corrupted = datagram.clone();
        corrupted[byte] ^= 1;
        assert_eq!(
            decode(&mut ours, &corrupted),
            Err(Rejected::Corrupted),
            "byte {byte}"
        );
    }
    assert_eq!(
        decode(&mut ours, &datagram[..datagram.len() - 1]),
        Err(Rejected::Corrupted)
    );

    datagram[2] = 200;
    assert!(decode(&mut ours, &datagram).is_ok(), "the ranges overlap");
    datagram[1] = 200;
    assert_matches!(decode(&mut ours, &datagram), Err(Rejected::Version(_)));

    assert_eq!(decode(&mut ours, b"GET / HTTP/1.1"), Err(Rejected::Foreign));
    assert_eq!(decode(&mut ours, b""), Err(Rejected::Foreign));
}

#[test]
fn encrypted_datagram_rejects_tampering_and_replay() {
    let ((mut sender, _a), (mut receiver, _b)) =
        (encrypted("shoal", &[1], 1), encrypted("shoal", &[1], 2));
    let datagram = encode(&mut sender, b"hello");
    assert_eq!(datagram.len(), b"hello".len() + OVERHEAD_BYTES);
    assert!(!datagram.windows(5).any(|five| five == b"hello"));

    for byte in 0..datagram.len() {
        let mut changed = datagram.clone();
        changed[byte] ^= 1;
        assert!(decode(&mut receiver, &changed).is_err(), "byte {byte}");
        assert!(
            decode(&mut receiver, &datagram[..byte]).is_err(),
            "{byte} bytes"
        );
    }

    assert_eq!(decode(&mut receiver, &datagram), Ok(b"hello".to_vec()));
    assert_eq!(
        decode(&mut receiver, &datagram),
        Err(ReplayError::Replayed.into())
    );

    let late = encode(&mut sender, b"hello");
    assert_eq!(
        decode_at(&mut receiver, &late, UnixMs(NOW + 30_001)),
        Err(ReplayError::OutsideWindow(30_001).into())
    );
}

#[test]
fn decryption_requires_matching_cluster_and_secret() {
    let (mut sender, _a) = encrypted("shoal", &[1], 1);
    let (mut other_cluster, _b) = encrypted("herring", &[1], 2);
    let (mut other_secret, _c) = encrypted("shoal", &[2], 3);
    let datagram = encode(&mut sender, b"hello");
    assert_eq!(decode(&mut other_cluster, &datagram), Err(Rejected::Forged));
    assert_matches!(
        decode(&mut other_secret, &datagram),
        Err(Rejected::UnknownKey(_))
    );
    assert_eq!(
        decode(&mut plain("shoal"), &datagram),
        Err(Rejected::Encrypted)
    );
    assert_eq!(
        decode(&mut sender, &encode(&mut plain("shoal"), b"hello")),
        Err(Rejected::Unencrypted)
    );
}

#[test]
fn secret_rotation_does_not_drop_datagrams() {
    let ((mut first, first_keys), (mut second, second_keys)) =
        (encrypted("shoal", &[1], 1), encrypted("shoal", &[1], 2));
    let ring = |secrets: &[u64]| {
        let text: Vec<String> = secrets.iter().map(|seed| secret(*seed)).collect();
        Arc::new(Keyring::parse(&text.join("\n")).unwrap())
    };
    let mut check = |step: &str| {
        let (request, response) = (encode(&mut first, b"there"), encode(&mut second, b"back"));
        assert!(decode(&mut second, &request).is_ok(), "{step}");
        assert!(decode(&mut first, &response).is_ok(), "{step}");
    };
    for secrets in [[1, 2], [2, 1]] {
        first_keys.send_replace(ring(&secrets));
        check("one node has the new keyring");
        second_keys.send_replace(ring(&secrets));
        check("both nodes have the new keyring");
    }
    first_keys.send_replace(ring(&[2]));
    check("one node has removed the old secret");
    second_keys.send_replace(ring(&[2]));
    check("both nodes have removed the old secret");
}
