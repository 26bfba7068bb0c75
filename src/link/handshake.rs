//! The link handshake, in which both ends authenticate with the cluster secret.
//!
//! 1. The connecting node (the initiator) sends an HTTP upgrade request. The request carries the secret's ID,
//!    the initiator's identity, a nonce, and which node the initiator expects to reach.
//! 2. The other node (the responder) replies with its identity, nonce and signature.
//! 3. The initiator sends its signature as the first bytes on the upgraded connection, so the handshake adds
//!    no round trip.
//!
//! Frames are then encrypted, unless the link already uses TLS. Invariant: no frame from a peer is decoded
//! before the peer has authenticated.

use std::io;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use shoal_runtime::random_bytes;
use shoal_security::{
    Decryptor, Encryptor, Handshake, HandshakeParams, Hash, KeyId, LinkRole, decode_hash, encode_hash,
};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

use super::config::{CLUSTER_HEADER, LinkConfig, PROTOCOL, RING_HEADER};
use super::identity::{self, OwnNonce, PeerIdentity, Target};
use super::message::ConnectionKind;
use super::protocols::{NoCommonProtocol, Protocols};

/// The request header that carries the secret's ID.
const KEY_HEADER: &str = "shoal-key";
/// The header that carries the sender's identity, in both the request and the response.
pub(super) const FROM_HEADER: &str = "shoal-from";
/// The request header that identifies the target node.
const TO_HEADER: &str = "shoal-to";
/// The header that carries the sender's nonce, in both the request and the response.
const NONCE_HEADER: &str = "shoal-nonce";
/// The response header that carries the signature.
const SIGNATURE_HEADER: &str = "shoal-proof";
const SIGNATURE_BYTES: usize = size_of::<Hash>();
/// How long the responder waits for the initiator's signature.
const SIGNATURE_TIMEOUT: Duration = Duration::from_secs(2);

/// The encryptor and decryptor for a link's frames. `None` if the link uses TLS or the cluster has no secret.
pub type Ciphers = Option<(Encryptor, Decryptor)>;

/// The reason a node rejects an upgrade request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkRejection {
    /// The request is for a different cluster.
    #[error("cluster mismatch: the connecting node is in cluster {0:?}, but the receiving node is not")]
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
    Protocols(#[from] NoCommonProtocol),
    /// The initiator has no secret.
    #[error("cluster secret required, but the connecting node has none")]
    NoSecret,
    /// The initiator uses a secret that this node does not have.
    #[error("the connecting node uses an unknown cluster secret (key ID {0})")]
    UnknownSecret(KeyId),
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

/// The initiator's handshake state, kept from the request until the response.
pub(super) struct Initiator<'a> {
    key: KeyId,
    nonce: OwnNonce,
    target: Target<'a>,
}

/// The initiator's handshake state in a cluster without a secret. It holds only a nonce, which lets the node
/// recognize its own request if it connects to itself.
pub(super) struct PlainInitiator(OwnNonce);

impl PlainInitiator {
    pub(super) fn new(config: &LinkConfig) -> PlainInitiator {
        PlainInitiator(OwnNonce::new(&config.nonces))
    }

    /// Returns the headers for the upgrade request.
    pub(super) fn headers(&self, config: &LinkConfig) -> String {
        format!("{FROM_HEADER}: {}\r\n{NONCE_HEADER}: {}\r\n", config.me, encode_hash(self.0.as_hash()))
    }

    /// Returns `true` if this node received its own upgrade request.
    pub(super) fn looped_back(&self) -> bool {
        self.0.looped_back()
    }
}

/// The result of successfully authenticating the responder.
pub(super) struct Authenticated {
    /// The ID of the secret used for authentication.
    pub(super) key: KeyId,
    /// The responder's identity.
    pub(super) peer: PeerIdentity,
    /// See [`Ciphers`].
    pub(super) ciphers: Ciphers,
    /// The signature that the initiator must send next.
    pub(super) signature: Hash,
}

impl<'a> Initiator<'a> {
    /// Starts a handshake. Returns `None` if the cluster has no secret.
    pub(super) fn new(config: &LinkConfig, target: Target<'a>) -> Option<Initiator<'a>> {
        let key = config.keyring.as_ref()?.borrow().first().id;
        Some(Initiator { key, nonce: OwnNonce::new(&config.nonces), target })
    }

    /// Returns the headers for the upgrade request.
    pub(super) fn headers(&self, config: &LinkConfig) -> String {
        let Initiator { key, nonce, target } = self;
        format!(
            "{KEY_HEADER}: {key}\r\n{FROM_HEADER}: {}\r\n{TO_HEADER}: {target}\r\n{NONCE_HEADER}: {}\r\n",
            config.me,
            encode_hash(nonce.as_hash())
        )
    }

    /// Returns `true` if this node received its own upgrade request.
    pub(super) fn looped_back(&self) -> bool {
        self.nonce.looped_back()
    }

    /// Verifies the response's signature and checks that the responder is the target node. `channel` is the
    /// TLS channel binding, if the link uses TLS.
    ///
    /// # Errors
    /// See [`ResponderAuthError`].
    pub(super) fn verify<'h>(
        &self,
        config: &LinkConfig,
        kind: impl Into<ConnectionKind>,
        channel: Option<&Hash>,
        header: impl Fn(&str) -> Option<&'h str>,
    ) -> Result<Authenticated, ResponderAuthError> {
        let field = |name| header(name).and_then(decode_hash);
        let (responder_nonce, signature) =
            field(NONCE_HEADER).zip(field(SIGNATURE_HEADER)).ok_or(ResponderAuthError::MissingSignature)?;
        let responder = header(FROM_HEADER).unwrap_or_default();
        let keyring = config.keyring.as_ref().map(|keyring| keyring.borrow().clone());
        let keys = keyring.as_deref().and_then(|keyring| keyring.get(self.key));
        let keys = keys.ok_or(ResponderAuthError::SecretRemoved)?;
        let terms = HandshakeParams {
            cluster: &config.cluster,
            purpose: &purpose(kind.into(), &config.protocols.to_string(), header(Protocols::HEADER)),
            initiator: &config.me.to_string(),
            target: &self.target.to_string(),
            responder,
            nonces: [self.nonce.as_hash(), &responder_nonce],
            channel,
        };
        let handshake = Handshake::new(keys, terms);
        if !handshake.verify(LinkRole::Responder, &signature) {
            return Err(ResponderAuthError::InvalidSignature);
        }
        let peer = PeerIdentity::parse(responder).ok_or(ResponderAuthError::MissingIdentity)?;
        if peer == config.me || responder_nonce == *self.nonce.as_hash() {
            return Err(ResponderAuthError::SelfConnection);
        }
        if !peer.matches_target(self.target) {
            return Err(ResponderAuthError::WrongPeer { peer, target: self.target.to_string() });
        }
        let ciphers = channel.is_none().then(|| handshake.ciphers(LinkRole::Initiator));
        Ok(Authenticated {
            key: self.key,
            peer,
            ciphers,
            signature: handshake.signature(LinkRole::Initiator),
        })
    }
}

/// The reason the responder could not be authenticated as the target node.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResponderAuthError {
    #[error("peer did not authenticate with the cluster secret: handshake signature is missing")]
    MissingSignature,
    #[error("cluster secret was removed during the handshake")]
    SecretRemoved,
    #[error("invalid handshake signature: cluster secret mismatch")]
    InvalidSignature,
    #[error("peer did not identify itself")]
    MissingIdentity,
    #[error("this node connected to itself")]
    SelfConnection,
    #[error("connected to the wrong node: expected {target}, but reached {peer}")]
    WrongPeer { peer: PeerIdentity, target: String },
}

/// The responder's handshake state: the response headers, and the data needed to verify the initiator's
/// signature.
pub struct Responder {
    /// The response headers.
    pub headers: Vec<(&'static str, String)>,
    /// The ID of the secret used for authentication, if any.
    pub key: Option<KeyId>,
    /// The initiator's claimed identity. It is unverified until [`Responder::authenticate`] succeeds, and is
    /// never verified if the cluster has no secret.
    pub(super) initiator: Option<PeerIdentity>,
    /// The negotiated protocol version; see [`Protocols`].
    pub(super) protocol: u16,
    handshake: Option<Handshake>,
    is_encrypted: bool,
}

/// Validates the headers of an upgrade request and prepares the response. `channel` is the TLS channel
/// binding, if the link uses TLS.
///
/// # Errors
/// See [`LinkRejection`].
pub fn respond<'a>(
    config: &LinkConfig,
    kind: impl Into<ConnectionKind>,
    channel: Option<&Hash>,
    header: impl Fn(&str) -> Option<&'a str>,
) -> Result<Responder, LinkRejection> {
    let theirs = header(CLUSTER_HEADER).unwrap_or_default();
    if theirs != config.cluster {
        return Err(LinkRejection::ClusterMismatch(theirs.into()));
    }
    // Skip the ring settings check if the header is missing. The check only detects misconfiguration, so
    // bypassing it is not a security risk.
    if let Some(theirs) = header(RING_HEADER).filter(|theirs| *theirs != config.ring.to_string()) {
        let theirs = theirs.chars().take(100).collect();
        return Err(LinkRejection::RingMismatch { here: config.me.address, ours: config.ring, theirs });
    }
    let offered = header(Protocols::HEADER);
    let protocol = config.protocols.negotiate(offered)?;
    // If the initiator sent no version header, leave the protocol versions out of the signature. The
    // initiator does the same, and both ends must sign the same data.
    let negotiated = offered.map(|_| protocol.to_string());
    let mut headers: Vec<_> =
        negotiated.iter().map(|negotiated| (Protocols::HEADER, negotiated.clone())).collect();
    let nonce = header(NONCE_HEADER).and_then(decode_hash);
    let credentials = header(KEY_HEADER).and_then(KeyId::parse).zip(nonce);
    let keyring = config.keyring.as_ref().map(|keyring| keyring.borrow().clone());
    let (keyring, key, initiator_nonce) = match (keyring, credentials) {
        (None, None) if nonce.is_some_and(|nonce| config.nonces.mark_if_own(&nonce)) => {
            return Err(LinkRejection::SelfConnection);
        }
        (None, None) => {
            let initiator = header(FROM_HEADER).and_then(PeerIdentity::parse);
            return Ok(Responder {
                headers,
                key: None,
                initiator,
                protocol,
                handshake: None,
                is_encrypted: false,
            });
        }
        (None, Some(_)) => return Err(LinkRejection::UnexpectedSecret),
        (Some(_), None) => return Err(LinkRejection::NoSecret),
        (Some(keyring), Some((key, nonce))) => (keyring, key, nonce),
    };
    let keys = keyring.get(key).ok_or(LinkRejection::UnknownSecret(key))?;
    let (from, to) = header(FROM_HEADER).zip(header(TO_HEADER)).ok_or(LinkRejection::MissingIdentity)?;
    let initiator = PeerIdentity::parse(from).ok_or(LinkRejection::MissingIdentity)?;
    let is_for_me = identity::is_target(to, &config.me).ok_or(LinkRejection::MissingIdentity)?;
    if config.nonces.mark_if_own(&initiator_nonce) || initiator == config.me {
        return Err(LinkRejection::SelfConnection);
    }
    if !is_for_me {
        return Err(LinkRejection::WrongTarget { me: config.me.to_string(), target: to.into() });
    }
    let nonces = [&initiator_nonce, &random_bytes()];
    let terms = HandshakeParams {
        cluster: &config.cluster,
        purpose: &purpose(kind.into(), offered.unwrap_or_default(), negotiated.as_deref()),
        initiator: from,
        target: to,
        responder: &config.me.to_string(),
        nonces,
        channel,
    };
    let handshake = Handshake::new(keys, terms);
    headers.extend([
        (FROM_HEADER, terms.responder.to_string()),
        (NONCE_HEADER, encode_hash(terms.nonces[1])),
        (SIGNATURE_HEADER, encode_hash(&handshake.signature(LinkRole::Responder))),
    ]);
    let (key, is_encrypted) = (Some(keys.id), terms.channel.is_none());
    Ok(Responder {
        headers,
        key,
        initiator: Some(initiator),
        protocol,
        handshake: Some(handshake),
        is_encrypted,
    })
}

/// Returns the string that both ends sign to authenticate the protocol versions and the connection kind.
///
/// `negotiated` is `None` if one end does not support negotiation, or if an intermediary removed the version
/// header. Both ends then use version 1, and the string omits the versions.
fn purpose(kind: ConnectionKind, offered: &str, negotiated: Option<&str>) -> String {
    match negotiated {
        Some(negotiated) => format!("{PROTOCOL} {offered} {negotiated} {}", kind.as_str()),
        None => format!("{PROTOCOL} {}", kind.as_str()),
    }
}

impl Responder {
    /// Reads and verifies the initiator's signature, which is the first data on the upgraded connection.
    /// `buffered` holds the bytes already received. Any bytes that follow the signature are left in
    /// `buffered`.
    ///
    /// # Errors
    /// See [`InitiatorAuthError`]. The link must not be served after an error.
    pub async fn authenticate(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        buffered: &mut BytesMut,
    ) -> Result<Ciphers, InitiatorAuthError> {
        let Some(handshake) = &self.handshake else { return Ok(None) };
        let read_signature = async {
            while buffered.len() < SIGNATURE_BYTES {
                if stream.read_buf(buffered).await.map_err(InitiatorAuthError::Broken)? == 0 {
                    return Err(InitiatorAuthError::Closed);
                }
            }
            Ok(())
        };
        timeout(SIGNATURE_TIMEOUT, read_signature).await.unwrap_or(Err(InitiatorAuthError::Timeout))?;
        if !handshake.verify(LinkRole::Initiator, &buffered[..SIGNATURE_BYTES]) {
            return Err(InitiatorAuthError::InvalidSignature);
        }
        buffered.advance(SIGNATURE_BYTES);
        Ok(self.is_encrypted.then(|| handshake.ciphers(LinkRole::Responder)))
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
    /// The signature did not arrive in time.
    #[error("timed out waiting for the peer to authenticate with the cluster secret")]
    Timeout,
    /// The signature is invalid.
    #[error("invalid handshake signature: cluster secret mismatch")]
    InvalidSignature,
}

/// Waits until the secret with the ID `key` is removed from the keyring. Never completes if `key` is `None`.
pub async fn until_revoked(config: &LinkConfig, key: Option<KeyId>) {
    let (Some(mut keyring), Some(key)) = (config.keyring.clone(), key) else {
        return std::future::pending().await;
    };
    // `wait_for` fails only when the node is shutting down. The shutdown closes the link anyway, so do not
    // report the secret as revoked.
    let revoked = keyring.wait_for(|keyring| keyring.get(key).is_none()).await.is_ok();
    if !revoked {
        std::future::pending::<()>().await;
    }
}
