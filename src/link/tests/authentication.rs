//! Tests of mutual authentication in the handshake.

use bytes::BytesMut;
use rand::SeedableRng;
use rand::rngs::StdRng;
use shoal_security::{Hash, Keyring, Secret};

use super::*;
use crate::handshake::{Established, Initiator};

pub(super) fn keyring(seed: u64) -> (tokio::sync::watch::Sender<Arc<Keyring>>, LinkConfig) {
    let secret = Secret::generate(&mut StdRng::seed_from_u64(seed)).to_text();
    let (sender, keyring) = tokio::sync::watch::channel(Arc::new(Keyring::parse(&secret).unwrap()));
    (
        sender,
        LinkConfig {
            keyring: Some(keyring),
            ..config()
        },
    )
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
        LinkConfig {
            me,
            nonces: Arc::default(),
            ..config.clone()
        }
    })
}

fn initiate<'a>(config: &'a LinkConfig, target: impl Into<Target<'a>>) -> (Initiator<'a>, String) {
    Initiator::new(config, target.into(), Lane::Requests.as_str(), None)
}

/// Returns the responder's state and its response.
pub(super) fn reply(
    config: &LinkConfig,
    request: &str,
) -> Result<(Responder, String), LinkRejection> {
    let responder = respond(config, None, true, |name| upgrade::header(request, name))
        .map_err(|rejected| rejected.reason)?;
    let fields: String = responder
        .headers
        .iter()
        .map(|(name, value)| format!("{name}: {value}\r\n"))
        .collect();
    Ok((
        responder,
        format!("HTTP/1.1 101 Switching Protocols\r\n{fields}\r\n"),
    ))
}

fn finish(initiator: Initiator<'_>, response: &str) -> Result<Established, String> {
    initiator
        .finish(|name| upgrade::header(response, name))
        .map_err(|error| error.to_string())
}

fn with_header(head: &str, name: &str, value: &str) -> String {
    head.replace(
        &format!("{name}: {}", upgrade::header(head, name).unwrap()),
        &format!("{name}: {value}"),
    )
}

#[tokio::test]
async fn impostor_never_receives_a_request() {
    let [ours, theirs] = pair();
    for impostor in ["omits", "replays", "reflects"] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer = listener.local_addr().unwrap();
        let (_, recorded) = reply(&theirs, &initiate(&ours, peer).1).unwrap();

        let impostor = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let request = read_upgrade_request(&mut stream).await;
            let response = match impostor {
                "omits" => recorded.replace("shoal-noise", "other"),
                "replays" => recorded,
                _ => with_header(
                    &recorded,
                    "shoal-noise",
                    upgrade::header(&request, "shoal-noise").unwrap(),
                ),
            };

            stream.write_all(response.as_bytes()).await.unwrap();
            let mut more = Vec::new();
            // The initiator must close the connection without sending anything else.
            let _ = stream.read_to_end(&mut more).await;
            more
        });

        let error = Pool::new(ours.clone(), metrics())
            .call(peer, &get("a"), test_deadline())
            .await
            .unwrap_err();
        assert!(error.to_string().contains("handshake failed"), "{error}");
        assert!(impostor.await.unwrap().is_empty());
    }
}

#[tokio::test]
async fn replayed_request_opens_no_link() {
    let [ours, theirs] = pair();
    let (initiator, request) = initiate(&ours, theirs.me.address);
    let [(first, response), (second, _), (third, _)] =
        [(); 3].map(|()| reply(&theirs, &request).unwrap());
    let sent = [
        &finish(initiator, &response).unwrap().confirmation[..],
        b"frame",
    ]
    .concat();

    let mut buffered = BytesMut::new();
    assert!(
        first
            .authenticate(&mut &sent[..], &mut buffered)
            .await
            .is_ok()
    );
    assert_eq!(&buffered[..], b"frame");

    let replayed = second
        .authenticate(&mut &sent[..], &mut BytesMut::new())
        .await;
    assert!(matches!(replayed, Err(InitiatorAuthError::Unconfirmed(_))));

    let (_silent, mut stream) = tokio::io::duplex(1);
    let late = third.authenticate(&mut stream, &mut BytesMut::new()).await;
    assert!(matches!(late, Err(InitiatorAuthError::Timeout)));
}

#[test]
fn target_node_responds_with_its_verified_identity() {
    let [ours, theirs] = pair();
    let elsewhere: SocketAddr = "127.0.0.9:9".parse().unwrap();
    for target in [
        Target::from((&theirs.me.node_id, theirs.me.address)),
        theirs.me.address.into(),
        elsewhere.into(),
    ] {
        let (initiator, request) = initiate(&ours, target);
        let established = finish(initiator, &reply(&theirs, &request).unwrap().1).unwrap();
        assert_eq!(established.authenticated.unwrap().1, theirs.me);
    }
}

#[test]
fn wrong_target_rejects_the_link() {
    let ([ours, theirs], dead) = (pair(), identity("n3", 3));
    for target in [
        (&theirs.me.node_id, dead.address),
        (&dead.node_id, theirs.me.address),
    ] {
        let rejection = reply(&theirs, &initiate(&ours, target).1).err();
        assert!(
            matches!(rejection, Some(LinkRejection::WrongTarget { .. })),
            "{rejection:?}"
        );
    }
}

#[test]
fn modified_request_is_rejected() {
    let [ours, theirs] = pair();
    let (_initiator, request) = initiate(&ours, theirs.me.address);
    for (name, value, rejection) in [
        ("shoal-to", "127.0.0.9:9", LinkRejection::Unauthenticated),
        (
            "shoal-from",
            "127.0.0.9:9 n9 9",
            LinkRejection::Unauthenticated,
        ),
        ("shoal-protocols", "1-9", LinkRejection::Unauthenticated),
        ("shoal-lane", "bulk", LinkRejection::Unauthenticated),
        ("shoal-frame", "1", LinkRejection::Unauthenticated),
        ("shoal-noise", "", LinkRejection::Unauthenticated),
        (
            "shoal-noise",
            &"A".repeat(400),
            LinkRejection::Unauthenticated,
        ),
        ("shoal-to", "n2", LinkRejection::MissingIdentity),
        ("shoal-from", "", LinkRejection::MissingIdentity),
    ] {
        assert_eq!(
            reply(&theirs, &with_header(&request, name, value)).err(),
            Some(rejection),
            "{name}"
        );
    }
}

#[test]
fn node_rejects_a_link_to_itself() {
    let [ours, theirs] = pair();
    let (initiator, request) = initiate(&ours, theirs.me.address);
    // Either the nonce or the identity is enough.
    for (name, value) in [("shoal-from", &*theirs.me.to_string()), ("shoal-nonce", "")] {
        assert_eq!(
            reply(&ours, &with_header(&request, name, value)).err(),
            Some(LinkRejection::SelfConnection)
        );
    }
    assert!(initiator.looped_back());
    // A process with the same node ID but a different boot ID is a different peer.
    let same_id = LinkConfig {
        me: PeerIdentity {
            boot_id: 99,
            ..ours.me.clone()
        },
        ..theirs
    };
    assert!(finish(initiator, &reply(&same_id, &request).unwrap().1).is_ok());
}

#[test]
fn handshake_is_bound_to_its_tls_channel() {
    let [ours, theirs] = pair();
    let [first, second]: [Option<&Hash>; 2] = [Some(&[1; 32]), Some(&[2; 32])];
    for (responder, initiator) in [
        (first, first),
        (first, second),
        (first, None),
        (None, first),
    ] {
        let (_, request) = Initiator::new(
            &ours,
            theirs.me.address.into(),
            Lane::Bulk.as_str(),
            initiator,
        );
        let responded = respond(&theirs, responder, true, |name| {
            upgrade::header(&request, name)
        });
        assert_eq!(responded.is_ok(), responder == initiator);
    }
}

#[test]
fn both_ends_negotiate_a_version_and_detect_a_downgrade() {
    let negotiate = |offered: &str, supported: &str, forged: Option<&str>| {
        let [mut ours, mut theirs] = pair();
        (ours.protocols, theirs.protocols) = (offered.parse().unwrap(), supported.parse().unwrap());
        let (initiator, request) = initiate(&ours, theirs.me.address);
        let (_, response) = reply(&theirs, &request).map_err(|error| error.to_string())?;
        let forged = forged.map(|version| with_header(&response, "shoal-protocols", version));
        finish(initiator, &forged.unwrap_or(response)).map(|established| established.protocol)
    };

    assert_eq!(
        [negotiate("6-8", "6-7", None), negotiate("7", "6-9", None)],
        [Ok(7), Ok(7)]
    );
    assert!(
        negotiate("6-8", "9", None)
            .unwrap_err()
            .contains("no common protocol version")
    );
    assert!(
        negotiate("6-8", "6-8", Some("6"))
            .unwrap_err()
            .contains("handshake failed")
    );
}

#[test]
fn modified_frame_limit_is_detected() {
    let [ours, theirs] = pair();
    let (initiator, request) = initiate(&ours, theirs.me.address);
    let forged =
        reply(&theirs, &request)
            .unwrap()
            .1
            .replacen("\r\n", "\r\nshoal-frame: 99999999999\r\n", 1);
    assert!(finish(initiator, &forged).is_err_and(|error| error.contains("handshake failed")));
}

/// Fails if the headers, the prologue or the Noise protocol change.
#[test]
fn recorded_request_is_accepted_only_with_its_protocol() {
    let recorded = "GET /internal/link HTTP/1.1
shoal-cluster: test
shoal-ring: --copies 2
shoal-frame: 35651584
shoal-protocols: 1
shoal-lane: requests
shoal-from: 127.0.0.1:49 n1 0000000000000031
shoal-to: 127.0.0.1:50
shoal-nonce: QjoHiIFFB_duEddstx82Q2VL9-23QI-SeCLgIVqHAmA
shoal-key: 5dfbe0eb
shoal-noise: Oo7Kx_NKW9YgQuezeBFK9zLcVmBytYSgkov-5w7a_H3xi90lPcSAr2daEE3dOQ9y";
    let [_, mut config] = pair();
    assert!(reply(&config, recorded).is_err());
    config.protocols = "1".parse().unwrap();
    assert_eq!(reply(&config, recorded).err(), None);
}
