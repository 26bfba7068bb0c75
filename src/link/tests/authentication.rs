//! Tests of mutual authentication in the handshake.

use bytes::BytesMut;
use rand::SeedableRng;
use rand::rngs::StdRng;
use shoal_security::{Hash, Keyring, Secret, decode_hash, encode_hash};

use super::*;
use crate::handshake::Initiator;

pub(super) fn keyring(seed: u64) -> (tokio::sync::watch::Sender<Arc<Keyring>>, LinkConfig) {
    let secret = Secret::generate(&mut StdRng::seed_from_u64(seed)).to_text();
    let (sender, keyring) = tokio::sync::watch::channel(Arc::new(Keyring::parse(&secret).unwrap()));
    (sender, LinkConfig { keyring: Some(keyring), ..config() })
}

pub(super) fn identity(node_id: &str, port: u16) -> PeerIdentity {
    PeerIdentity {
        address: ([127, 0, 0, 1], port).into(),
        node_id: NodeId::parse(node_id).unwrap(),
        boot_id: port.into(),
    }
}

/// Returns the configurations of two members of one cluster.
fn pair() -> [LinkConfig; 2] {
    let (_, config) = keyring(1);
    ["n1", "n2"].map(|name| {
        let me = identity(name, u16::from(name.as_bytes()[1]));
        LinkConfig { me, nonces: Arc::default(), ..config.clone() }
    })
}

/// An in-memory handshake, without any I/O.
struct TestHandshake<'a> {
    initiator: Initiator<'a>,
    request: String,
}

impl<'a> TestHandshake<'a> {
    fn new(initiator_config: &LinkConfig, target: Target<'a>) -> TestHandshake<'a> {
        let initiator = Initiator::new(initiator_config, target).unwrap();
        let protocols = format!("{}: {}\r\n", Protocols::HEADER, initiator_config.protocols);
        let request =
            format!("GET\r\nshoal-cluster: test\r\n{protocols}{}", initiator.headers(initiator_config));
        TestHandshake { initiator, request }
    }

    fn respond(
        &self,
        config: &LinkConfig,
        channel: Option<&Hash>,
    ) -> Result<(Responder, String), LinkRejection> {
        let responder =
            respond(config, Lane::Requests, channel, |name| upgrade::header(&self.request, name))?;
        let fields = responder.headers.iter().map(|(name, value)| format!("\r\n{name}: {value}"));
        let head = format!("101{}", fields.collect::<String>());
        Ok((responder, head))
    }

    /// Verifies the response as the initiator.
    fn verify(
        &self,
        initiator_config: &LinkConfig,
        channel: Option<&Hash>,
        head: &str,
    ) -> Result<PeerIdentity, String> {
        let authenticated = self
            .initiator
            .verify(initiator_config, Lane::Requests, channel, |name| upgrade::header(head, name));
        authenticated.map(|authenticated| authenticated.peer).map_err(|error| error.to_string())
    }
}

#[tokio::test]
async fn impostor_never_receives_a_request() {
    let (_own, ours) = keyring(1);
    let (_other, theirs) = keyring(2);
    // Try three impostors: one sends no signature, one signs with the wrong secret, and one echoes the
    // initiator's nonce as its signature.
    for impostor in 0..3 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = listener.local_addr().unwrap();
        let ours_first = ours.keyring.as_ref().unwrap().borrow().first().id.to_string();
        let theirs = LinkConfig { me: identity("n2", 2), ..theirs.clone() };
        let impostor = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let head = read_upgrade_request(&mut stream).await;
            let nonce = upgrade::header(&head, "shoal-nonce").unwrap();
            let signature_headers = match impostor {
                0 => String::new(),
                1 => {
                    let own = theirs.keyring.as_ref().unwrap().borrow().first().id.to_string();
                    let head = head.replace(&ours_first, &own);
                    let field = |name: &str| upgrade::header(&head, name);
                    let responder = respond(&theirs, Lane::Requests, None, field).unwrap();
                    responder.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect()
                }
                _ => format!("shoal-nonce: {nonce}\r\nshoal-proof: {nonce}\r\n"),
            };
            stream
                .write_all(format!("HTTP/1.1 101 Switching Protocols\r\n{signature_headers}\r\n").as_bytes())
                .await
                .unwrap();
            let mut more = Vec::new();
            // The initiator must close the connection without sending anything else.
            let _ = stream.read_to_end(&mut more).await;
            more
        });
        let error =
            Pool::new(ours.clone(), metrics()).call(peer, &get("a"), test_deadline()).await.unwrap_err();
        assert!(error.to_string().contains("handshake signature"), "{error}");
        assert!(impostor.await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn both_ends_authenticate_and_invalid_signatures_are_rejected() {
    let [ours, theirs] = pair();
    let handshake = TestHandshake::new(&ours, theirs.me.address.into());
    let (responder, head) = handshake.respond(&theirs, None).unwrap();
    let right = handshake
        .initiator
        .verify(&ours, Lane::Requests, None, |name| upgrade::header(&head, name))
        .unwrap()
        .signature;
    let reflected = decode_hash(upgrade::header(&head, "shoal-proof").unwrap()).unwrap();
    for (signature, is_accepted) in [(right, true), (reflected, false), (Hash::default(), false)] {
        let (mut client, mut server) = tokio::io::duplex(1 << 10);
        client.write_all(&[&signature[..], b"frame"].concat()).await.unwrap();
        let mut buffered = BytesMut::new();
        let result = responder.authenticate(&mut server, &mut buffered).await;
        assert_eq!(result.is_ok(), is_accepted);
        assert!(!is_accepted || &buffered[..] == b"frame");
    }
    let (_silent, mut server) = tokio::io::duplex(1 << 10);
    let late = responder.authenticate(&mut server, &mut BytesMut::new()).await;
    assert!(matches!(late, Err(InitiatorAuthError::Timeout)));
}

#[test]
fn target_node_responds_with_its_verified_identity() {
    let [ours, theirs] = pair();
    let elsewhere: SocketAddr = "127.0.0.9:9".parse().unwrap();
    for target in
        [Target::from((&theirs.me.node_id, theirs.me.address)), theirs.me.address.into(), elsewhere.into()]
    {
        let handshake = TestHandshake::new(&ours, target);
        let (_, head) = handshake.respond(&theirs, None).unwrap();
        assert_eq!(handshake.verify(&ours, None, &head), Ok(theirs.me.clone()));
    }
}

#[test]
fn wrong_target_rejects_the_link_and_fails_verification() {
    let [ours, theirs] = pair();
    let dead = identity("n3", 3);
    for (node_id, address) in [
        (&dead.node_id, dead.address),
        (&theirs.me.node_id, dead.address),
        (&dead.node_id, theirs.me.address),
    ] {
        let target = Target::from((node_id, address));
        let mut handshake = TestHandshake::new(&ours, target);
        let rejection = handshake.respond(&theirs, None).err();
        assert!(matches!(rejection, Some(LinkRejection::WrongTarget { .. })), "{rejection:?}");
        // Simulate a man in the middle who rewrites the target in the request and the identity in the
        // response. The responder now accepts the request, but the initiator must reject the signature.
        let changed = Target::from((&theirs.me.node_id, theirs.me.address)).to_string();
        handshake.request = handshake.request.replace(&target.to_string(), &changed);
        let (_, head) = handshake.respond(&theirs, None).unwrap();
        let wanted = PeerIdentity { address, node_id: node_id.clone(), boot_id: 9 }.to_string();
        for head in [head.clone(), head.replace(&theirs.me.to_string(), &wanted)] {
            let error = handshake.verify(&ours, None, &head).unwrap_err();
            assert!(error.contains("invalid handshake signature"), "{error}");
        }
    }
    // Known limitation: the signature proves only that the responder has the secret. A node that has the
    // secret can therefore impersonate any other node.
    let target = Target::from((&dead.node_id, dead.address));
    let handshake = TestHandshake::new(&ours, target);
    let responder_config = LinkConfig { me: PeerIdentity { boot_id: 1, ..dead.clone() }, ..theirs.clone() };
    let (_, head) = handshake.respond(&responder_config, None).unwrap();
    assert!(handshake.verify(&ours, None, &head).is_ok());
}

#[test]
fn node_rejects_a_link_to_itself() {
    let [ours, theirs] = pair();
    let mut handshake = TestHandshake::new(&ours, theirs.me.address.into());
    assert_eq!(handshake.respond(&ours, None).err(), Some(LinkRejection::SelfConnection));
    assert!(handshake.initiator.looped_back());
    // A node recognizes a request from itself by either the nonce or the identity. Test the nonce alone by
    // replacing the identity. Then test the identity alone by replacing the nonce.
    handshake.request = handshake.request.replace(&ours.me.to_string(), &theirs.me.to_string());
    assert_eq!(handshake.respond(&ours, None).err(), Some(LinkRejection::SelfConnection));
    let mut handshake = TestHandshake::new(&ours, theirs.me.address.into());
    let nonce = upgrade::header(&handshake.request, "shoal-nonce").unwrap().to_string();
    handshake.request = handshake.request.replace(&nonce, &encode_hash(&Hash::default()));
    assert_eq!(handshake.respond(&ours, None).err(), Some(LinkRejection::SelfConnection));
    // A process with the same node ID but a different boot ID is a different peer.
    let same_id = LinkConfig { me: PeerIdentity { boot_id: 99, ..ours.me.clone() }, ..theirs };
    let handshake = TestHandshake::new(&ours, responder_address().into());
    let (_, head) = handshake.respond(&same_id, None).unwrap();
    assert_eq!(handshake.verify(&ours, None, &head), Ok(same_id.me));
}

fn responder_address() -> SocketAddr {
    identity("n2", 2).address
}

#[test]
fn handshake_is_bound_to_its_tls_channel() {
    let [ours, theirs] = pair();
    let handshake = TestHandshake::new(&ours, theirs.me.address.into());
    let (first, second) = (Some([1; 32]), Some([2; 32]));
    for (responder_channel, initiator_channel) in
        [(first, first), (first, second), (first, None), (None, first)]
    {
        let (_, head) = handshake.respond(&theirs, responder_channel.as_ref()).unwrap();
        let checked = handshake.verify(&ours, initiator_channel.as_ref(), &head);
        assert_eq!(checked.is_ok(), responder_channel == initiator_channel, "{checked:?}");
    }
}

#[test]
fn both_ends_negotiate_a_version_and_detect_a_tampered_offer() {
    let [ours, theirs] = pair();
    let with_protocols = |config: &LinkConfig, protocols: &str| {
        let protocols = protocols.parse().unwrap();
        LinkConfig { protocols, nonces: Arc::default(), ..config.clone() }
    };
    for (offered, supported, agreed) in
        [("6-8", "6-7", Some("7")), ("7", "6-9", Some("7")), ("6-8", "9", None)]
    {
        let (ours, theirs) = (with_protocols(&ours, offered), with_protocols(&theirs, supported));
        let handshake = TestHandshake::new(&ours, theirs.me.address.into());
        match handshake.respond(&theirs, None) {
            Ok((_, head)) => {
                assert_eq!(upgrade::header(&head, Protocols::HEADER), agreed);
                assert_eq!(handshake.verify(&ours, None, &head), Ok(theirs.me));
            }
            Err(rejection) => {
                assert!(agreed.is_none() && matches!(rejection, LinkRejection::Protocols(_)), "{rejection}");
            }
        }
    }
    let (ours, theirs) = (with_protocols(&ours, "6-8"), with_protocols(&theirs, "6-8"));
    let mut handshake = TestHandshake::new(&ours, theirs.me.address.into());
    handshake.request = handshake.request.replace("6-8", "6-7");
    let (_, head) = handshake.respond(&theirs, None).unwrap();
    assert_eq!(upgrade::header(&head, Protocols::HEADER), Some("7"));
    assert!(handshake.verify(&ours, None, &head).unwrap_err().contains("signature"));
}

#[test]
fn request_without_identities_is_rejected() {
    let [ours, theirs] = pair();
    let target = Target::from((&theirs.me.node_id, theirs.me.address));
    let complete = TestHandshake::new(&ours, target).request;
    for (named, unnamed) in [
        ("shoal-from:", "shoal-other:"),
        ("shoal-to:", "shoal-other:"),
        (&*ours.me.to_string(), "n1"),
        (&*target.to_string(), "n2"),
    ] {
        let mut handshake = TestHandshake::new(&ours, target);
        handshake.request = complete.replace(named, unnamed);
        assert_eq!(handshake.respond(&theirs, None).err(), Some(LinkRejection::MissingIdentity), "{named}");
    }
}
