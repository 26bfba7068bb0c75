//! Path validation, which checks that datagrams get through to an address and back.
//!
//! The design follows QUIC (RFC 9000, section 8.2). A challenge carries a nonce, and the response
//! echoes it. The response is the same size as the challenge, which prevents amplification attacks.
//! This module performs no I/O. Invariant: an address counts as validated only after echoing a
//! nonce, and only until that nonce is [`VALID_FOR`] old.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::time::Duration;

use lru::LruCache;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::codec::{decode_item, encode_item};

/// First byte of a path validation message. It distinguishes these messages from foca messages,
/// which start with 0 or 1 (the address family tag).
const MARKER: u8 = 0xFF;
/// How long an address can stay validated, counted from when its nonce was first sent.
///
/// The time is short, so that validation normally expires before a member is declared dead. To
/// rejoin, the member then has to echo a new nonce, which proves that it can receive datagrams.
const VALID_FOR: Duration = Duration::from_secs(1);
/// How long `largest_challenge_from` remembers a received challenge (echo request).
const CHALLENGE_RETENTION: Duration = Duration::from_secs(3);
/// After a new nonce is sent to an address, datagrams from that address trigger no further
/// challenge (echo request) for this long.
const CHALLENGE_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of tracked addresses. The limit is needed because an attacker can spoof any
/// number of addresses. The least recently used address is evicted first.
const PATHS_MAX: NonZeroUsize = NonZeroUsize::new(256).expect("capacity should be nonzero");
/// Maximum number of datagrams buffered per address while its validation is pending.
const BUFFERED_MAX: usize = 4;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    Challenge,
    Response,
}

/// A challenge, which carries a nonce, or the response that echoes the nonce.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Message {
    kind: Kind,
    nonce: u64,
    from: SocketAddr,
}

impl Message {
    /// Decodes a payload. Returns `None` if it is not a path message.
    pub(super) fn decode(payload: &[u8]) -> Option<Message> {
        let (marker, message) = payload.split_first()?;
        // The bytes after the message are padding.
        (*marker == MARKER).then(|| decode_item(message).ok())?
    }

    /// Encodes the message and pads it to a length of `bytes`. Returns `None` if the message is
    /// longer than that.
    fn encode(&self, bytes: usize) -> Option<Vec<u8>> {
        let mut payload = vec![MARKER];
        payload.extend(encode_item(self).ok()?);
        if payload.len() > bytes {
            return None;
        }
        payload.resize(bytes, 0);
        Some(payload)
    }
}

/// The result of handling a path validation challenge or response.
#[derive(Debug, Default)]
pub(super) struct PathOutcome {
    /// The response to send, with its destination.
    pub(super) response: Option<(SocketAddr, Vec<u8>)>,
    /// The address that has just been validated.
    pub(super) valid: Option<SocketAddr>,
    /// The datagrams that were buffered until the sender's address was validated. They can now be
    /// processed.
    pub(super) released: Vec<Vec<u8>>,
}

#[derive(Debug, Default)]
struct Path {
    challenged: Option<(Instant, u64)>,
    is_valid: bool,
    buffered: Vec<Vec<u8>>,
    /// Recent challenges (echo requests) from this address: when the last one arrived, and the size
    /// of the largest one in bytes.
    received: Option<(Instant, usize)>,
}

impl Path {
    fn challenged_within(&self, time: Duration, now: Instant) -> Option<u64> {
        self.challenged
            .filter(|(at, _)| now.duration_since(*at) <= time)
            .map(|(_, nonce)| nonce)
    }

    fn is_valid(&self, now: Instant) -> bool {
        self.is_valid && self.challenged_within(VALID_FOR, now).is_some()
    }
}

/// The path validation state of each recently seen address. An address is added when this node
/// sends a challenge to it, receives a challenge from it, or buffers a datagram from it.
#[derive(Debug)]
pub(super) struct Paths {
    paths: LruCache<SocketAddr, Path>,
    rng: StdRng,
}

impl Paths {
    pub(super) fn new(seed: u64) -> Paths {
        Paths {
            paths: LruCache::new(PATHS_MAX),
            rng: StdRng::seed_from_u64(seed),
        }
    }

    /// Builds a challenge, which asks the node at `to` to echo a nonce back to `me`. If `bytes` is
    /// set, the challenge is padded to that size.
    pub(super) fn challenge(
        &mut self,
        to: SocketAddr,
        me: SocketAddr,
        bytes: Option<usize>,
        now: Instant,
    ) -> Option<Vec<u8>> {
        let path = self.paths.get_or_insert_mut(to, Path::default);
        let nonce = path.challenged_within(VALID_FOR, now).unwrap_or_else(|| {
            let nonce = self.rng.random();
            (path.challenged, path.is_valid) = (Some((now, nonce)), false);
            nonce
        });
        let message = Message {
            kind: Kind::Challenge,
            nonce,
            from: me,
        };
        // Add one byte for the marker, and two bytes of padding so that the response fits. The
        // response must not be larger than the challenge, but the peer's port can take two more
        // bytes to encode than ours.
        let shortest = || 3 + encode_item(&message).map_or(0, |bytes| bytes.len());
        message.encode(bytes.unwrap_or_else(shortest))
    }

    /// Buffers a datagram until its source address is validated, and returns a challenge to send
    /// there.
    ///
    /// Returns `None` if the address was just challenged, or if the challenge would be larger than
    /// the datagram. A larger reply would let an attacker amplify traffic by spoofing the source
    /// address.
    pub(super) fn buffer(
        &mut self,
        datagram: &[u8],
        from: SocketAddr,
        me: SocketAddr,
        now: Instant,
    ) -> Option<Vec<u8>> {
        let path = self.paths.get_or_insert_mut(from, Path::default);
        let was_challenged = path.challenged_within(CHALLENGE_INTERVAL, now).is_some();
        if path.challenged_within(VALID_FOR, now).is_none() {
            path.buffered.clear();
        }
        if path.buffered.len() < BUFFERED_MAX {
            path.buffered.push(datagram.to_vec());
        }
        if was_challenged {
            return None;
        }
        self.challenge(from, me, None, now)
            .filter(|challenge| challenge.len() <= datagram.len())
    }

    /// Returns whether the node at `address` has recently echoed a nonce.
    pub(super) fn is_valid(&self, address: SocketAddr, now: Instant) -> bool {
        self.paths
            .peek(&address)
            .is_some_and(|path| path.is_valid(now))
    }

    /// Returns the size in bytes of the largest challenge (echo request) recently received from
    /// `address`, or zero if there was none.
    pub(super) fn largest_challenge_from(&self, address: SocketAddr, now: Instant) -> usize {
        let received = self.paths.peek(&address).and_then(|path| path.received);
        received
            .filter(|(at, _)| now.duration_since(*at) <= CHALLENGE_RETENTION)
            .map_or(0, |(_, bytes)| bytes)
    }

    /// Handles a path validation challenge or response. `bytes` is the size of `message` as
    /// received, including padding.
    pub(super) fn handle(
        &mut self,
        message: &Message,
        bytes: usize,
        me: SocketAddr,
        now: Instant,
    ) -> PathOutcome {
        let from = message.from;
        match message.kind {
            Kind::Challenge => {
                let largest = self.largest_challenge_from(from, now).max(bytes);
                self.paths.get_or_insert_mut(from, Path::default).received = Some((now, largest));
                let response = Message {
                    kind: Kind::Response,
                    nonce: message.nonce,
                    from: me,
                };
                PathOutcome {
                    response: response.encode(bytes).map(|payload| (from, payload)),
                    ..PathOutcome::default()
                }
            }
            Kind::Response => match self.paths.get_mut(&from) {
                Some(path) if path.challenged_within(VALID_FOR, now) == Some(message.nonce) => {
                    path.is_valid = true;
                    let released = std::mem::take(&mut path.buffered);
                    PathOutcome {
                        valid: Some(from),
                        released,
                        ..PathOutcome::default()
                    }
                }
                _ => PathOutcome::default(),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> SocketAddr {
        ([10, 0, 0, last], 8001).into()
    }

    fn handle(paths: &mut Paths, me: u8, payload: &[u8], now: Instant) -> PathOutcome {
        paths.handle(
            &Message::decode(payload).expect("payload should be a path message"),
            payload.len(),
            address(me),
            now,
        )
    }

    #[test]
    fn address_is_valid_for_one_second_after_echo() {
        let (now, mut local, mut remote) = (Instant::now(), Paths::new(1), Paths::new(2));
        let challenge = local
            .buffer(&[7; 100], address(2), address(1), now)
            .unwrap();
        assert!(!local.is_valid(address(2), now));
        let (to, response) = handle(&mut remote, 2, &challenge, now).response.unwrap();
        assert_eq!((to, response.len()), (address(1), challenge.len()));
        let outcome = handle(&mut local, 1, &response, now + VALID_FOR);
        assert_eq!(
            (outcome.valid, outcome.released),
            (Some(address(2)), vec![vec![7; 100]])
        );
        assert!(local.is_valid(address(2), now + VALID_FOR));
        let later = now + VALID_FOR + Duration::from_millis(1);
        assert!(!local.is_valid(address(2), later));
        assert_eq!(
            handle(&mut local, 1, &response, later).valid,
            None,
            "an expired response should be ignored"
        );
    }

    #[test]
    fn validation_works_across_port_encoding_lengths() {
        let (now, mut local, mut remote) = (Instant::now(), Paths::new(1), Paths::new(2));
        let [low, high] = [80, 8001].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let challenge = local.buffer(&[7; 100], high, low, now).unwrap();
        let outcome = remote.handle(
            &Message::decode(&challenge).unwrap(),
            challenge.len(),
            high,
            now,
        );
        assert!(outcome.response.is_some());
    }

    #[test]
    fn unsolicited_or_mismatched_response_is_ignored() {
        let (now, mut local) = (Instant::now(), Paths::new(1));
        let forged = Message {
            kind: Kind::Response,
            nonce: 7,
            from: address(2),
        }
        .encode(100)
        .unwrap();
        assert_eq!(handle(&mut local, 1, &forged, now).valid, None);
        local.challenge(address(2), address(1), None, now).unwrap();
        assert_eq!(handle(&mut local, 1, &forged, now).valid, None);
    }

    #[test]
    fn spoofing_causes_no_amplification_or_unbounded_state() {
        let (now, mut paths) = (Instant::now(), Paths::new(1));
        assert!(
            paths.buffer(&[7; 8], address(2), address(1), now).is_none(),
            "a challenge should never be larger than the datagram"
        );

        let challenges = (0..100).filter(|_| {
            paths
                .buffer(&[7; 100], address(3), address(1), now)
                .is_some()
        });
        assert_eq!(
            challenges.count(),
            1,
            "only one challenge should be sent per interval"
        );
        assert_eq!(
            paths.paths.peek(&address(3)).unwrap().buffered.len(),
            BUFFERED_MAX
        );

        for number in 0..10_000_u32 {
            let from = (std::net::Ipv4Addr::from(number), 1).into();
            paths.buffer(&[7; 100], from, address(1), now);
        }
        assert_eq!(paths.paths.len(), PATHS_MAX.get());

        let v6 = SocketAddr::from((std::net::Ipv6Addr::LOCALHOST, 8001));
        let challenge = paths.challenge(address(2), address(1), None, now).unwrap();
        let message = Message::decode(&challenge).unwrap();
        assert!(
            paths
                .handle(&message, challenge.len(), v6, now)
                .response
                .is_none(),
            "a response should never be larger than the challenge"
        );
    }

    #[test]
    fn largest_challenge_is_remembered_until_it_expires() {
        let (now, mut local, mut remote) = (Instant::now(), Paths::new(1), Paths::new(2));
        for bytes in [1350, 100] {
            let challenge = local
                .challenge(address(2), address(1), Some(bytes), now)
                .unwrap();
            assert_eq!(challenge.len(), bytes);
            assert_eq!(
                handle(&mut remote, 2, &challenge, now)
                    .response
                    .unwrap()
                    .1
                    .len(),
                bytes
            );
        }

        assert_eq!(
            remote.largest_challenge_from(address(1), now + CHALLENGE_RETENTION),
            1350
        );
        assert_eq!(
            remote.largest_challenge_from(
                address(1),
                now + CHALLENGE_RETENTION + Duration::from_millis(1)
            ),
            0
        );
        assert_eq!(remote.largest_challenge_from(address(3), now), 0);
    }
}
