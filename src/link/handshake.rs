//! The link handshake. It travels in the HTTP upgrade, so it adds no round trip.
//!
//! 1. The connecting node (the initiator) sends its identity, its protocol versions, and which node
//!    it expects to reach. With a cluster secret, it adds the secret's ID and the first Noise
//!    message; see [`Handshake`].
//! 2. The other node (the responder) replies with the chosen version and the second Noise message,
//!    which carries its identity.
//! 3. The initiator sends an empty transport message, which proves that its request was not a
//!    replay.
//!
//! Frames are then encrypted, unless the link already uses TLS. A rejection that describes the
//! responder travels in the second Noise message too, so that it can be neither forged nor read by
//! replaying a request.
//!
//! Invariant: no frame from a peer is decoded before the peer has authenticated.

use std::io;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use bytes::BytesMut;
use shoal_security::{
    Decryptor, Encryptor, Handshake, Hash, KeyId, NoiseError, decode_hash, encode_hash,
};
use shoal_types::ProtocolError;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

use super::config::{
    CLUSTER_HEADER, FRAME_HEADER, LinkConfig, PATH, PROTOCOL, RING_HEADER, RING_MEMBER,
};
use super::identity::{self, OwnNonce, PeerIdentity, Target};
use super::message::Lane;

/// The header with the initiator's protocol versions in the request, and the chosen version in the
/// response.
const PROTOCOLS_HEADER: &str = "shoal-protocols";
/// The request header that carries the secret's ID.
const KEY_HEADER: &str = "shoal-key";
/// The request header that carries the initiator's identity.
const FROM_HEADER: &str = "shoal-from";
/// The request header that identifies the target node.
const TO_HEADER: &str = "shoal-to";
/// The request header by which a node recognizes its own request.
const NONCE_HEADER: &str = "shoal-nonce";
/// The header that carries a Noise handshake message, in both the request and the response.
const NOISE_HEADER: &str = "shoal-noise";
/// The request headers that the handshake authenticates.
const PROLOGUE_HEADERS: [&str; 8] = [
    CLUSTER_HEADER,
    RING_HEADER,
    FRAME_HEADER,
    PROTOCOLS_HEADER,
    Lane::HEADER,
    FROM_HEADER,
    TO_HEADER,
    NONCE_HEADER,
];
/// The start of the second Noise message's payload if the link is rejected.
const REJECTED: &str = "rejected\n";
/// How long the responder waits for the initiator's first transport message.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The encryptor and decryptor for a link's frames. `None` if the link uses TLS or the cluster has
/// no secret.
pub type Ciphers = Option<(Encryptor, Decryptor)>;

/// The reason a node rejects an upgrade request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkRejection {
    /// The request is for a different cluster.
    #[error(
        "cluster mismatch: the connecting node is in cluster {0:?}, but the receiving node is not"
    )]
    ClusterMismatch(String),
    /// The two nodes would build different rings.
    #[error(
        "the connecting node has {theirs}, but the node at {here} has {ours}; these ring settings must match on all nodes"
    )]
    RingMismatch {
        /// The responder's address.
        here: std::net::SocketAddr,
        /// The responder's settings.
        ours: shoal_ring::RingSettings,
        /// The initiator's settings, as received.
        theirs: String,
    },
    /// The two nodes have no protocol version in common.
    #[error("{0}")]
    Protocols(#[from] ProtocolError),
    /// The initiator has no secret.
    #[error("cluster secret required, but the connecting node has none")]
    NoSecret,
    /// The initiator uses a secret that this node does not have.
    #[error("the connecting node uses an unknown cluster secret (key ID {0})")]
    UnknownSecret(KeyId),
    /// The Noise message is invalid.
    #[error(
        "link handshake failed: the request was not made with the cluster secret, or was modified or relayed"
    )]
    Unauthenticated,
    /// The initiator has a secret, but this node has none.
    #[error("the connecting node has a cluster secret, but this node has none")]
    UnexpectedSecret,
    /// The `shoal-from` or `shoal-to` header of the request is missing or invalid.
    #[error("missing or invalid {FROM_HEADER} or {TO_HEADER} header in link request")]
    MissingIdentity,
    /// The request is for a different member or address.
    #[error("link request is for {target}, but this node is {me}")]
    WrongTarget {
        /// The identity of the node that received the request.
        me: String,
        /// The node that the initiator expected to reach.
        target: String,
    },
    /// This node has connected to itself.
    #[error("link request rejected: this node connected to itself")]
    SelfConnection,
}

/// The response to a request that a node rejects.
#[derive(Debug)]
pub struct Rejected {
    /// The reason, for the node's own log.
    pub reason: LinkRejection,
    /// What anyone may learn of the reason.
    pub message: String,
    /// The response headers.
    pub headers: Vec<(&'static str, String)>,
}

impl From<LinkRejection> for Box<Rejected> {
    fn from(reason: LinkRejection) -> Box<Rejected> {
        Box::new(Rejected {
            message: reason.to_string(),
            reason,
            headers: Vec::new(),
        })
    }
}

/// The initiator's handshake state, kept from the request until the response.
pub(super) struct Initiator<'a> {
    config: &'a LinkConfig,
    target: Target<'a>,
    nonce: OwnNonce,
    /// `None` if the cluster has no secret.
    handshake: Option<(KeyId, Handshake)>,
    has_tls: bool,
}

/// The initiator's result of a handshake.
#[derive(Default)]
pub(super) struct Established {
    pub(super) protocol: u8,
    /// The ID of the secret and the responder's identity, if the cluster has a secret.
    pub(super) authenticated: Option<(KeyId, PeerIdentity)>,
    pub(super) ciphers: Ciphers,
    /// The bytes that the initiator must send before its first frame.
    pub(super) confirmation: Vec<u8>,
}

impl<'a> Initiator<'a> {
    /// Starts a handshake, and returns its HTTP request. `lane` is the value of [`Lane::HEADER`], and
    /// `channel` the TLS channel binding, if any.
    pub(super) fn new(
        config: &'a LinkConfig,
        target: Target<'a>,
        lane: &'static str,
        channel: Option<&Hash>,
    ) -> (Initiator<'a>, String) {
        let nonce = OwnNonce::new(&config.nonces);
        let mut headers = vec![
            ("host", target.address.to_string()),
            ("connection", "upgrade".into()),
            ("upgrade", PROTOCOL.into()),
            (CLUSTER_HEADER, config.cluster.clone()),
            (RING_HEADER, config.ring.to_string()),
            (FRAME_HEADER, config.frame_bytes_max().to_string()),
            (PROTOCOLS_HEADER, config.protocols.to_string()),
            (Lane::HEADER, lane.into()),
            (FROM_HEADER, config.me.to_string()),
            (TO_HEADER, target.to_string()),
            (NONCE_HEADER, encode_hash(nonce.as_hash())),
        ];

        let keyring = config
            .keyring
            .as_ref()
            .map(|keyring| keyring.borrow().clone());
        let handshake = keyring.as_ref().map(|keyring| keyring.first()).map(|keys| {
            let (handshake, first) =
                Handshake::initiate(keys, &prologue(|name| find(&headers, name), channel));
            headers.extend([
                (KEY_HEADER, keys.id.to_string()),
                (NOISE_HEADER, BASE64.encode(first)),
            ]);
            (keys.id, handshake)
        });

        let headers: String = headers
            .iter()
            .map(|(name, value)| format!("{name}: {value}\r\n"))
            .collect();
        let initiator = Initiator {
            config,
            target,
            nonce,
            handshake,
            has_tls: channel.is_some(),
        };
        (initiator, format!("GET {PATH} HTTP/1.1\r\n{headers}\r\n"))
    }

    /// Returns `true` if this node received its own upgrade request.
    pub(super) fn looped_back(&self) -> bool {
        self.nonce.looped_back()
    }

    /// Reads a rejection whose body has `message`. Returns the reason and, if the ring settings
    /// differ, whether the responder is a member. With a cluster secret, only a holder of the
    /// secret can claim that they differ.
    pub(super) fn rejected<'h>(
        self,
        header: impl Fn(&str) -> Option<&'h str>,
        message: &str,
    ) -> (String, Option<bool>) {
        let is_member = |state: &str| (!state.is_empty()).then_some(state == RING_MEMBER);
        let Some((_, handshake)) = self.handshake else {
            return (message.into(), header(RING_HEADER).and_then(is_member));
        };
        let payload = handshake
            .finish(&noise_message(header))
            .map(|(payload, _)| payload)
            .unwrap_or_default();
        let payload = String::from_utf8_lossy(&payload);
        let fields = payload
            .strip_prefix(REJECTED)
            .and_then(|fields| fields.split_once('\n'));
        let (state, reason) = fields.unwrap_or(("", message));
        (reason.into(), is_member(state))
    }

    /// Reads the headers of the response. With a cluster secret, checks that the responder is the
    /// target node.
    ///
    /// # Errors
    /// See [`ResponderError`].
    pub(super) fn finish<'h>(
        self,
        header: impl Fn(&str) -> Option<&'h str>,
    ) -> Result<Established, ResponderError> {
        let Initiator {
            config,
            target,
            handshake,
            has_tls,
            ..
        } = self;

        let protocol = config
            .protocols
            .negotiate(header(PROTOCOLS_HEADER).unwrap_or_default().parse()?)?;
        let Some((key, handshake)) = handshake else {
            return Ok(Established {
                protocol,
                ..Established::default()
            });
        };

        if config
            .keyring
            .as_ref()
            .is_none_or(|keyring| keyring.borrow().get(key).is_none())
        {
            return Err(ResponderError::SecretRemoved);
        }

        let (payload, (mut encryptor, decryptor)) = handshake.finish(&noise_message(&header))?;
        let identity = payload
            .strip_prefix(repeated_headers(header).as_bytes())
            .and_then(|text| str::from_utf8(text).ok());
        let peer = identity.and_then(PeerIdentity::parse).ok_or(NoiseError)?;
        if peer == config.me || !peer.matches_target(target) {
            return Err(ResponderError::WrongPeer {
                peer,
                target: target.to_string(),
            });
        }

        let confirmation = encryptor.encrypt(&[])?.to_vec();
        let ciphers = (!has_tls).then_some((encryptor, decryptor));
        Ok(Established {
            protocol,
            authenticated: Some((key, peer)),
            ciphers,
            confirmation,
        })
    }
}

/// The reason the initiator rejects a response.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResponderError {
    #[error("{0}")]
    Protocols(#[from] ProtocolError),
    #[error("cluster secret was removed during the handshake")]
    SecretRemoved,
    #[error(
        "link handshake failed: the response was not made with the cluster secret, or was modified"
    )]
    Unauthenticated(#[from] NoiseError),
    #[error("connected to the wrong node: expected {target}, but reached {peer}")]
    WrongPeer { peer: PeerIdentity, target: String },
}

/// The responder's handshake state, kept from the request until [`Responder::authenticate`].
pub struct Responder {
    /// The response headers.
    pub headers: Vec<(&'static str, String)>,
    unconfirmed: Accepted,
    has_tls: bool,
}

/// The responder's result of a handshake.
pub struct Accepted {
    /// The ID of the secret used for authentication, if any.
    pub key: Option<KeyId>,
    /// See [`Ciphers`].
    pub ciphers: Ciphers,
}

/// Validates the headers of an upgrade request and prepares the response. `channel` is the TLS
/// channel binding, if the link uses TLS. `is_member` is whether this node has joined a cluster.
///
/// # Errors
/// See [`LinkRejection`].
pub fn respond<'a>(
    config: &LinkConfig,
    channel: Option<&Hash>,
    is_member: bool,
    header: impl Fn(&str) -> Option<&'a str>,
) -> Result<Responder, Box<Rejected>> {
    let protocol = check_cluster(config, &header)?;
    let initiator = header(FROM_HEADER).and_then(PeerIdentity::parse);
    let nonce = header(NONCE_HEADER).and_then(decode_hash);
    if nonce.is_some_and(|nonce| config.nonces.mark_if_own(&nonce)) {
        return Err(LinkRejection::SelfConnection.into());
    }

    let mut headers = vec![
        (PROTOCOLS_HEADER, protocol.to_string()),
        (FRAME_HEADER, config.frame_bytes_max().to_string()),
    ];
    let key = header(KEY_HEADER).and_then(KeyId::parse);
    let mismatch = ring_mismatch(config, &header);
    let state = mismatch
        .as_ref()
        .map(|_| if is_member { RING_MEMBER } else { "joining" });

    let ciphers = match (
        config
            .keyring
            .as_ref()
            .map(|keyring| keyring.borrow().clone()),
        key,
    ) {
        (None, None) => match mismatch {
            None => None,
            Some(reason) => {
                let headers = Vec::from_iter(state.map(|state| (RING_HEADER, state.into())));
                return Err(Box::new(Rejected {
                    message: reason.to_string(),
                    reason,
                    headers,
                }));
            }
        },
        (None, Some(_)) => return Err(LinkRejection::UnexpectedSecret.into()),
        (Some(_), None) => return Err(LinkRejection::NoSecret.into()),
        (Some(keyring), Some(key)) => {
            let keys = keyring.get(key).ok_or(LinkRejection::UnknownSecret(key))?;
            let to = header(TO_HEADER).unwrap_or_default();
            let rejection = mismatch.or(wrong_target(&config.me, initiator.as_ref(), to)?);
            let payload = match &rejection {
                None => format!(
                    "{}{}",
                    repeated_headers(|name| find(&headers, name)),
                    config.me
                ),
                Some(reason) => format!("{REJECTED}{}\n{reason}", state.unwrap_or_default()),
            };

            let responded = Handshake::respond(
                keys,
                &prologue(&header, channel),
                &noise_message(&header),
                payload.as_bytes(),
            );
            let (second, ciphers) =
                responded.map_err(|NoiseError| LinkRejection::Unauthenticated)?;
            let second = (NOISE_HEADER, BASE64.encode(second));

            if let Some(reason) = rejection {
                let message = "the reason is encrypted with the cluster secret".into();
                return Err(Box::new(Rejected {
                    reason,
                    message,
                    headers: vec![second],
                }));
            }
            headers.push(second);
            Some(ciphers)
        }
    };

    Ok(Responder {
        headers,
        unconfirmed: Accepted { key, ciphers },
        has_tls: channel.is_some(),
    })
}

/// Checks what the two nodes need for a handshake, and returns their protocol version.
fn check_cluster<'a>(
    config: &LinkConfig,
    header: impl Fn(&str) -> Option<&'a str>,
) -> Result<u8, LinkRejection> {
    let theirs = header(CLUSTER_HEADER).unwrap_or_default();
    if theirs != config.cluster {
        return Err(LinkRejection::ClusterMismatch(theirs.into()));
    }
    Ok(config
        .protocols
        .negotiate(header(PROTOCOLS_HEADER).unwrap_or_default().parse()?)?)
}

fn ring_mismatch<'a>(
    config: &LinkConfig,
    header: impl Fn(&str) -> Option<&'a str>,
) -> Option<LinkRejection> {
    let theirs = header(RING_HEADER).filter(|theirs| *theirs != config.ring.to_string())?;
    let theirs = theirs.chars().take(100).collect();
    Some(LinkRejection::RingMismatch {
        here: config.me.address,
        ours: config.ring,
        theirs,
    })
}

/// Returns the rejection of a request for another node. Fails unless the request names both ends,
/// and is from another node.
fn wrong_target(
    me: &PeerIdentity,
    from: Option<&PeerIdentity>,
    to: &str,
) -> Result<Option<LinkRejection>, LinkRejection> {
    match from.zip(identity::is_target(to, me)) {
        None => Err(LinkRejection::MissingIdentity),
        Some((from, _)) if from == me => Err(LinkRejection::SelfConnection),
        Some((_, true)) => Ok(None),
        // A Noise message has a limited length, and an address can have any number of leading
        // zeros.
        Some((_, false)) => Ok(Some(LinkRejection::WrongTarget {
            me: me.to_string(),
            target: to.chars().take(200).collect(),
        })),
    }
}

fn find<'a>(headers: &'a [(&str, String)], name: &str) -> Option<&'a str> {
    headers
        .iter()
        .find(|header| header.0 == name)
        .map(|header| &*header.1)
}

/// Returns the response headers that the second Noise message repeats, so that a change to them is
/// detected.
fn repeated_headers<'a>(header: impl Fn(&str) -> Option<&'a str>) -> String {
    [PROTOCOLS_HEADER, FRAME_HEADER]
        .map(|name| format!("{name}: {}\n", header(name).unwrap_or_default()))
        .concat()
}

/// Returns the data that both ends must agree on. It binds the handshake to its target and its TLS
/// connection (RFC 9266), so that it cannot be relayed. The encoding is unambiguous, because a
/// header has no line break.
fn prologue<'a>(header: impl Fn(&str) -> Option<&'a str>, channel: Option<&Hash>) -> Vec<u8> {
    let values = PROLOGUE_HEADERS
        .map(|name| header(name).unwrap_or_default())
        .join("\n");
    format!(
        "{PROTOCOL}\n{values}\n{}",
        channel.map(encode_hash).unwrap_or_default()
    )
    .into()
}

/// Returns no bytes for a missing or malformed header, which then fails like any other invalid
/// message.
fn noise_message<'a>(header: impl Fn(&str) -> Option<&'a str>) -> Vec<u8> {
    header(NOISE_HEADER)
        .and_then(|text| BASE64.decode(text).ok())
        .unwrap_or_default()
}

impl Responder {
    /// Reads the initiator's first transport message, if the cluster has a secret. `buffered` holds
    /// the bytes already received, and keeps any that follow the message.
    ///
    /// # Errors
    /// See [`InitiatorAuthError`].
    pub async fn authenticate(
        self,
        stream: &mut (impl AsyncRead + Unpin),
        buffered: &mut BytesMut,
    ) -> Result<Accepted, InitiatorAuthError> {
        let mut accepted = self.unconfirmed;
        let Some((_, decryptor)) = &mut accepted.ciphers else {
            return Ok(accepted);
        };

        let confirm = async {
            while !decryptor.decrypt(buffered, &mut BytesMut::new())? {
                if stream
                    .read_buf(buffered)
                    .await
                    .map_err(InitiatorAuthError::Broken)?
                    == 0
                {
                    return Err(InitiatorAuthError::Closed);
                }
            }
            Ok(())
        };

        timeout(CONFIRMATION_TIMEOUT, confirm)
            .await
            .unwrap_or(Err(InitiatorAuthError::Timeout))?;
        Ok(Accepted {
            ciphers: accepted.ciphers.filter(|_| !self.has_tls),
            ..accepted
        })
    }
}

/// The reason the initiator could not be authenticated after the upgrade.
#[derive(Debug, thiserror::Error)]
pub enum InitiatorAuthError {
    /// The initiator closed the connection.
    #[error("peer closed the connection before authenticating")]
    Closed,
    /// The connection failed.
    #[error("connection failed during authentication: {0}")]
    Broken(io::Error),
    /// The first transport message did not arrive in time.
    #[error("timed out waiting for the peer to authenticate with the cluster secret")]
    Timeout,
    /// The first transport message is invalid.
    #[error("link handshake failed: the request was replayed, or the data after it was modified")]
    Unconfirmed(#[from] NoiseError),
}

/// Waits until the secret with the ID `key` is removed from the keyring. Never completes if `key`
/// is `None`.
pub async fn until_revoked(config: &LinkConfig, key: Option<KeyId>) {
    let (Some(mut keyring), Some(key)) = (config.keyring.clone(), key) else {
        return std::future::pending().await;
    };
    // `wait_for` fails only when the node is shutting down. The shutdown closes the link anyway, so
    // do not report the secret as revoked.
    let revoked = keyring
        .wait_for(|keyring| keyring.get(key).is_none())
        .await
        .is_ok();
    if !revoked {
        std::future::pending::<()>().await;
    }
}
