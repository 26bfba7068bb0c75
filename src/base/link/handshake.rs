//! The handshake: both ends of a link prove that they hold the cluster's secret, and who they are.
//!
//! The upgrade request names the secret, the asking node and the called node, and carries a nonce. The answer names the
//! answering node, and carries its nonce and its proof. The asking node's proof is the first thing on the upgraded
//! connection, so the handshake costs no round trip. Frames are sealed from then on, unless TLS does that. Invariant: no
//! frame of a peer is decoded before the peer has proved who it is.

use std::io;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

use super::config::{CLUSTER_HEADER, LinkConfig, PROTOCOL, RING_HEADER};
use super::message::Line;
use super::party::{self, Called, OwnNonce, Party};
use super::protocols::{NoneShared, Protocols};
use crate::runtime::random_bytes;
use crate::security::{End, Handshake, Hash, KeyId, Opener, Sealer, Terms, bytes, text};

/// The header of the request that names the secret.
const KEY_HEADER: &str = "shoal-key";
/// The header of the request and of the answer that names their sender.
pub(super) const FROM_HEADER: &str = "shoal-from";
/// The header of the request that names the called node.
const TO_HEADER: &str = "shoal-to";
/// The header of the request and of the answer with the nonce of their sender.
const NONCE_HEADER: &str = "shoal-nonce";
/// The header of the answer with the proof.
const PROOF_HEADER: &str = "shoal-proof";
const PROOF_BYTES: usize = size_of::<Hash>();
/// How long the asking end may take to send its proof after the answer.
const PROOF_TIMEOUT: Duration = Duration::from_secs(2);

/// The keys that seal and open a link's frames; none if TLS does that, or if the cluster has no secret.
pub type Seals = Option<(Sealer, Opener)>;

/// Why a node refuses a link.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The request is meant for another cluster.
    #[error("this node belongs to another cluster than {0:?}")]
    Cluster(String),
    /// The two nodes would build different rings.
    #[error(
        "the node that asked for the link has {theirs}, and the node at {here} has {ours}; all nodes need the same"
    )]
    Ring {
        /// The answering node.
        here: std::net::SocketAddr,
        /// Its settings.
        ours: shoal_model::RingSettings,
        /// The settings of the asking node, as it wrote them.
        theirs: String,
    },
    /// The two nodes share no protocol.
    #[error("{0}")]
    Protocols(#[from] NoneShared),
    /// The asking node has no secret.
    #[error("this cluster has a secret, and the node that asked for the link has none")]
    NoSecret,
    /// The asking node has a secret that this one has not.
    #[error("this node does not have the secret {0}, by which the link was asked for")]
    UnknownSecret(KeyId),
    /// The asking node has a secret, and this one none.
    #[error("the node that asked for the link has a cluster secret, and this node has none")]
    SecretNotWanted,
    /// The request does not name the asking and the called node.
    #[error("the request for a link must say who asks and who is called, in {FROM_HEADER} and {TO_HEADER}")]
    Unnamed,
    /// The request is meant for another member, or for another address.
    #[error("the link was asked for with the member {called}, and this node is {me}")]
    NotCalled {
        /// The answering node.
        me: String,
        /// The called node.
        called: String,
    },
    /// The request is this node's own.
    #[error("this node asked for the link itself")]
    Itself,
}

/// The asking end's part, from request to answer.
pub(super) struct Asked<'a> {
    key: KeyId,
    nonce: OwnNonce,
    called: Called<'a>,
}

/// The asking end's part in a cluster without a secret. It proves nothing, and only lets a node recognise its own request.
pub(super) struct Introduction(OwnNonce);

impl Introduction {
    pub(super) fn new(config: &LinkConfig) -> Introduction {
        Introduction(OwnNonce::new(&config.nonces))
    }

    /// The request's headers.
    pub(super) fn headers(&self, config: &LinkConfig) -> String {
        format!("{FROM_HEADER}: {}\r\n{NONCE_HEADER}: {}\r\n", config.me, text(self.0.as_hash()))
    }

    /// Whether the request has reached this node itself.
    pub(super) fn came_back(&self) -> bool {
        self.0.came_back()
    }
}

/// A link on which the other end has proved itself.
pub(super) struct Proved {
    /// The secret that the link rests on.
    pub(super) key: KeyId,
    /// The node at the other end.
    pub(super) peer: Party,
    /// See [`Seals`].
    pub(super) seals: Seals,
    /// The proof that this end has to send.
    pub(super) shown: Hash,
}

impl<'a> Asked<'a> {
    /// Begins a handshake; none if the cluster has no secret.
    pub(super) fn new(config: &LinkConfig, called: Called<'a>) -> Option<Asked<'a>> {
        let key = config.keyring.as_ref()?.borrow().first().id;
        Some(Asked { key, nonce: OwnNonce::new(&config.nonces), called })
    }

    /// The request's headers.
    pub(super) fn headers(&self, config: &LinkConfig) -> String {
        let Asked { key, nonce, called } = self;
        format!(
            "{KEY_HEADER}: {key}\r\n{FROM_HEADER}: {}\r\n{TO_HEADER}: {called}\r\n{NONCE_HEADER}: {}\r\n",
            config.me,
            text(nonce.as_hash())
        )
    }

    /// Whether the request has reached this node itself.
    pub(super) fn came_back(&self) -> bool {
        self.nonce.came_back()
    }

    /// Checks that the answer proves the other end to be the called node. `channel` identifies the TLS connection below, if
    /// there is one.
    ///
    /// # Errors
    /// See [`NotProved`].
    pub(super) fn check<'h>(
        &self,
        config: &LinkConfig,
        line: impl Into<Line>,
        channel: Option<&Hash>,
        header: impl Fn(&str) -> Option<&'h str>,
    ) -> Result<Proved, NotProved> {
        let field = |name| header(name).and_then(bytes);
        let (theirs, proof) = field(NONCE_HEADER).zip(field(PROOF_HEADER)).ok_or(NotProved::Missing)?;
        let answering = header(FROM_HEADER).unwrap_or_default();
        let keyring = config.keyring.as_ref().map(|keyring| keyring.borrow().clone());
        let keys = keyring.as_deref().and_then(|keyring| keyring.get(self.key));
        let keys = keys.ok_or(NotProved::SecretRemoved)?;
        let terms = Terms {
            cluster: &config.cluster,
            purpose: &purpose(line.into(), &config.protocols.to_string(), header(Protocols::HEADER)),
            asking: &config.me.to_string(),
            called: &self.called.to_string(),
            answering,
            nonces: [self.nonce.as_hash(), &theirs],
            channel,
        };
        let handshake = Handshake::new(keys, terms);
        if !handshake.is_proved(End::Answering, &proof) {
            return Err(NotProved::Wrong);
        }
        let peer = Party::parse(answering).ok_or(NotProved::Nameless)?;
        if peer == config.me || theirs == *self.nonce.as_hash() {
            return Err(NotProved::Itself);
        }
        if !peer.is_called(self.called) {
            return Err(NotProved::Another { peer, called: self.called.to_string() });
        }
        let seals = channel.is_none().then(|| handshake.seals(End::Asking));
        Ok(Proved { key: self.key, peer, seals, shown: handshake.proof(End::Asking) })
    }
}

/// Why the answering end did not prove that it is the called node.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotProved {
    #[error("it did not prove that it holds the cluster secret")]
    Missing,
    #[error("the secret was removed meanwhile")]
    SecretRemoved,
    #[error("its proof of the cluster secret is wrong")]
    Wrong,
    #[error("it did not say who it is")]
    Nameless,
    #[error("it is this node itself")]
    Itself,
    #[error("the node that answers is {peer}, and not the one that is called: {called}")]
    Another { peer: Party, called: String },
}

/// The answering end's part: the answer, and the check of the proof that follows it.
pub struct Answered {
    /// The answer's headers.
    pub headers: Vec<(&'static str, String)>,
    /// The secret that the link rests on, if there is one.
    pub key: Option<KeyId>,
    /// The asking node. It has not proved this before [`Answered::admit`], and never does if the cluster has no secret.
    pub(super) asking: Option<Party>,
    /// The number of the protocol that both ends use; see [`Protocols`].
    pub(super) protocol: u16,
    handshake: Option<Handshake>,
    is_sealed: bool,
}

/// Answers a request for a link with these headers. `channel` identifies the TLS connection below, if there is one.
///
/// # Errors
/// See [`Refused`].
pub fn answer<'a>(
    config: &LinkConfig,
    line: impl Into<Line>,
    channel: Option<&Hash>,
    header: impl Fn(&str) -> Option<&'a str>,
) -> Result<Answered, Refused> {
    let theirs = header(CLUSTER_HEADER).unwrap_or_default();
    if theirs != config.cluster {
        return Err(Refused::Cluster(theirs.into()));
    }
    // This guards against a mistake, not against an attacker, so a request without the header passes.
    if let Some(theirs) = header(RING_HEADER).filter(|theirs| *theirs != config.ring.to_string()) {
        let theirs = theirs.chars().take(100).collect();
        return Err(Refused::Ring { here: config.me.address, ours: config.ring, theirs });
    }
    let offered = header(Protocols::HEADER);
    // A node that names no protocols leaves them out of its proof, too.
    let protocol = config.protocols.share(offered)?;
    let shared = offered.map(|_| protocol.to_string());
    let mut headers: Vec<_> = shared.iter().map(|shared| (Protocols::HEADER, shared.clone())).collect();
    let nonce = header(NONCE_HEADER).and_then(bytes);
    let asked = header(KEY_HEADER).and_then(KeyId::parse).zip(nonce);
    let keyring = config.keyring.as_ref().map(|keyring| keyring.borrow().clone());
    let (keyring, key, asking_nonce) = match (keyring, asked) {
        (None, None) if nonce.is_some_and(|nonce| config.nonces.meet(&nonce)) => return Err(Refused::Itself),
        (None, None) => {
            let asking = header(FROM_HEADER).and_then(Party::parse);
            return Ok(Answered { headers, key: None, asking, protocol, handshake: None, is_sealed: false });
        }
        (None, Some(_)) => return Err(Refused::SecretNotWanted),
        (Some(_), None) => return Err(Refused::NoSecret),
        (Some(keyring), Some((key, nonce))) => (keyring, key, nonce),
    };
    let keys = keyring.get(key).ok_or(Refused::UnknownSecret(key))?;
    let (from, to) = header(FROM_HEADER).zip(header(TO_HEADER)).ok_or(Refused::Unnamed)?;
    let asking = Party::parse(from).ok_or(Refused::Unnamed)?;
    let calls_me = party::calls(to, &config.me).ok_or(Refused::Unnamed)?;
    if config.nonces.meet(&asking_nonce) || asking == config.me {
        return Err(Refused::Itself);
    }
    if !calls_me {
        return Err(Refused::NotCalled { me: config.me.to_string(), called: to.into() });
    }
    let nonces = [&asking_nonce, &random_bytes()];
    let terms = Terms {
        cluster: &config.cluster,
        purpose: &purpose(line.into(), offered.unwrap_or_default(), shared.as_deref()),
        asking: from,
        called: to,
        answering: &config.me.to_string(),
        nonces,
        channel,
    };
    let handshake = Handshake::new(keys, terms);
    headers.extend([
        (FROM_HEADER, terms.answering.to_string()),
        (NONCE_HEADER, text(terms.nonces[1])),
        (PROOF_HEADER, text(&handshake.proof(End::Answering))),
    ]);
    let (key, is_sealed) = (Some(keys.id), terms.channel.is_none());
    Ok(Answered { headers, key, asking: Some(asking), protocol, handshake: Some(handshake), is_sealed })
}

/// A proof for one protocol or line is worth nothing for another. Where the answering end names no protocol, nobody has shared
/// one: it does not know the header, or somebody in between has removed that, and both speak the oldest.
fn purpose(line: Line, offered: &str, shared: Option<&str>) -> String {
    match shared {
        Some(shared) => format!("{PROTOCOL} {offered} {shared} {}", line.as_str()),
        None => format!("{PROTOCOL} {}", line.as_str()),
    }
}

impl Answered {
    /// Reads and checks the asking end's proof, the first thing on the connection. `early` are the bytes that have arrived
    /// already; those behind the proof stay there.
    ///
    /// # Errors
    /// See [`Unproved`]. The link must not be served then.
    pub async fn admit(
        &self,
        stream: &mut (impl AsyncRead + Unpin),
        early: &mut BytesMut,
    ) -> Result<Seals, Unproved> {
        let Some(handshake) = &self.handshake else { return Ok(None) };
        let arrives = async {
            while early.len() < PROOF_BYTES {
                if stream.read_buf(early).await.map_err(Unproved::Broken)? == 0 {
                    return Err(Unproved::Closed);
                }
            }
            Ok(())
        };
        timeout(PROOF_TIMEOUT, arrives).await.unwrap_or(Err(Unproved::Late))?;
        if !handshake.is_proved(End::Asking, &early[..PROOF_BYTES]) {
            return Err(Unproved::Wrong);
        }
        early.advance(PROOF_BYTES);
        Ok(self.is_sealed.then(|| handshake.seals(End::Answering)))
    }
}

/// Why the asking end of a link was not admitted after the answer.
#[derive(Debug, thiserror::Error)]
pub enum Unproved {
    /// It closed the connection.
    #[error("it closed the connection before it proved itself")]
    Closed,
    /// The connection failed.
    #[error("the connection failed before it proved itself: {0}")]
    Broken(io::Error),
    /// Its proof did not come in time.
    #[error("it did not prove in time that it holds the cluster secret")]
    Late,
    /// Its proof is wrong.
    #[error("its proof of the cluster secret is wrong")]
    Wrong,
}

/// Returns once the secret `key`, on which a link rests, is no longer one of the cluster's.
pub async fn until_revoked(config: &LinkConfig, key: Option<KeyId>) {
    let (Some(mut keyring), Some(key)) = (config.keyring.clone(), key) else {
        return std::future::pending().await;
    };
    // An error means that the node stops, which ends the link as well.
    let revoked = keyring.wait_for(|keyring| keyring.get(key).is_none()).await.is_ok();
    if !revoked {
        std::future::pending::<()>().await;
    }
}
