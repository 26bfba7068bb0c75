//! Tests of encrypted links and secret rotation.

use bytes::BytesMut;
use rand::SeedableRng;
use rand::rngs::StdRng;
use shoal_security::{KeyId, Keyring, Secret};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use super::authentication::{identity, keyring};
use super::*;

#[tokio::test]
async fn link_closes_when_its_secret_is_removed() {
    let (sender, ours) = keyring(1);
    let key = ours.keyring.as_ref().unwrap().borrow().first().id;
    let revoked = until_revoked(&ours, Some(key));
    tokio::pin!(revoked);
    assert!(
        tokio::time::timeout(Duration::from_millis(50), &mut revoked)
            .await
            .is_err()
    );
    sender.send_replace(keyring(2).1.keyring.unwrap().borrow().clone());
    revoked.await;
}

/// Starts a member that serves `Echo` on `listener`. The returned channel yields the secret ID of
/// each new link.
fn encrypted_peer(
    listener: TcpListener,
    config: &LinkConfig,
    name: &str,
) -> UnboundedReceiver<KeyId> {
    let (opened, keys) = tokio::sync::mpsc::unbounded_channel();
    let config = member(&listener, config, name);
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let head = read_upgrade_request(&mut stream).await;
            serve_encrypted(stream, &head, &config, &opened).await;
        }
    });
    keys
}

fn member(listener: &TcpListener, config: &LinkConfig, name: &str) -> LinkConfig {
    let me = PeerIdentity {
        address: listener.local_addr().unwrap(),
        ..identity(name, 2)
    };
    LinkConfig {
        me,
        nonces: Arc::default(),
        ..config.clone()
    }
}

/// Responds to the upgrade request `head`, and serves the link in the background.
async fn serve_encrypted(
    mut stream: TcpStream,
    head: &str,
    config: &LinkConfig,
    opened: &UnboundedSender<KeyId>,
) {
    let bulk = head.contains("shoal-lane: bulk");
    let responder = match respond(config, None, true, |name| upgrade::header(head, name)) {
        Ok(responder) => responder,
        Err(error) => {
            let body = serde_json::json!({"message": error.message}).to_string();
            let fields: String = error
                .headers
                .iter()
                .map(|(name, value)| format!("{name}: {value}\r\n"))
                .collect();
            let head = format!(
                "HTTP/1.1 403 Forbidden\r\n{fields}content-length: {}\r\n\r\n{body}",
                body.len()
            );
            return stream.write_all(head.as_bytes()).await.unwrap();
        }
    };

    let fields: String = responder
        .headers
        .iter()
        .map(|(name, value)| format!("{name}: {value}\r\n"))
        .collect();
    let head = format!("HTTP/1.1 101 Switching Protocols\r\n{fields}\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();

    let (config, opened) = (config.clone(), opened.clone());
    tokio::spawn(async move {
        let mut buffered = BytesMut::new();
        let Accepted { key, ciphers, .. } = responder
            .authenticate(&mut stream, &mut buffered)
            .await
            .unwrap();
        let _ = opened.send(key.unwrap());
        assert!(ciphers.is_some());
        serve(
            stream,
            &buffered,
            lane(bulk),
            Arc::new(Echo),
            ciphers,
            &config,
            &metrics(),
        )
        .await
    });
}

#[tokio::test]
async fn encrypted_links_carry_concurrent_requests_and_large_values() {
    let (_sender, ours) = keyring(1);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap();
    let _keys = encrypted_peer(listener, &ours, "n2");
    let pool = Arc::new(Pool::new(ours, metrics()));
    call_out_of_order(&pool, peer).await;
    let value = pool
        .call(peer, &get("long"), test_deadline())
        .await
        .unwrap()
        .value();
    assert_eq!(value.len(), BULK_BYTES + 1);
    assert!(
        pool.call(
            peer,
            &TestRequest::Replicate(Bytes::from(vec![7; 1 << 20])),
            test_deadline()
        )
        .await
        .is_ok()
    );
}

#[tokio::test]
async fn request_never_uses_a_link_to_a_different_member() {
    let (_sender, ours) = keyring(1);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let mut keys = encrypted_peer(listener, &ours, "n2");
    let pool = Pool::new(ours, metrics());
    let [present, absent] = ["n2", "n3"].map(|name| NodeId::parse(name).unwrap());

    // If the call specifies no node ID, the pool accepts whichever node is at the address.
    pool.call(address, &get("a"), test_deadline())
        .await
        .unwrap();
    pool.call((&present, address), &get("a"), test_deadline())
        .await
        .unwrap();

    let error = pool
        .call((&absent, address), &get("a"), test_deadline())
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("n2") && error.to_string().contains("n3"),
        "{error}"
    );

    // The existing link is unaffected.
    pool.call((&present, address), &get("a"), test_deadline())
        .await
        .unwrap();
    assert!(keys.recv().await.is_some() && keys.try_recv().is_err());
}

/// Returns a keyring that is partway through a rotation, and the IDs of its old and new secrets.
/// The new secret is first in the keyring. The old secret is the one from `keyring(1)`.
fn rotated() -> (Arc<Keyring>, [KeyId; 2]) {
    let [old, new] =
        [1, 2].map(|seed| Secret::generate(&mut StdRng::seed_from_u64(seed)).to_text());
    let both = Keyring::parse(&format!("{new}\n{old}")).unwrap();
    let ids = [Keyring::parse(&old).unwrap().first().id, both.first().id];
    (Arc::new(both), ids)
}

#[tokio::test]
async fn links_rotate_to_the_first_secret_without_failing_calls() {
    let (both, [first, second]) = rotated();
    let (sender, ours) = keyring(1);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap();
    let mut keys = encrypted_peer(listener, &ours, "n2");
    let pool = Arc::new(Pool::new(ours, metrics()));
    let watcher = tokio::spawn({
        let pool = pool.clone();
        async move { pool.watch_credentials().await }
    });

    pool.call(peer, &get("a"), test_deadline()).await.unwrap();
    assert_eq!(keys.recv().await, Some(first));

    sender.send_replace(both);
    let moved = async {
        loop {
            pool.call(peer, &get("a"), test_deadline()).await.unwrap();
            if let Ok(key) = keys.try_recv() {
                return key;
            }
        }
    };
    assert_eq!(
        tokio::time::timeout(Duration::from_secs(5), moved).await,
        Ok(second)
    );

    watcher.abort();
}

#[tokio::test]
async fn link_opened_during_secret_rotation_serves_one_call() {
    let (both, [first, second]) = rotated();
    let (sender, ours) = keyring(1);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (peer, config) = (
        listener.local_addr().unwrap(),
        member(&listener, &ours, "n2"),
    );
    let (opened, mut keys) = tokio::sync::mpsc::unbounded_channel();
    let pool = Arc::new(Pool::new(ours, metrics()));
    let calling = tokio::spawn({
        let pool = pool.clone();
        async move { pool.call(peer, &get("a"), test_deadline()).await }
    });
    let (mut stream, _) = listener.accept().await.unwrap();
    let head = read_upgrade_request(&mut stream).await;
    sender.send_replace(both);
    serve_encrypted(stream, &head, &config, &opened).await;
    calling.await.unwrap().unwrap();
    let mut more = encrypted_peer(listener, &config, "n2");
    pool.call(peer, &get("a"), test_deadline()).await.unwrap();
    assert_eq!((keys.try_recv(), more.try_recv()), (Ok(first), Ok(second)));
}
