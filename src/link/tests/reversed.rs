//! Tests of reversed connections, on which the node that opened the connection serves the requests.

use bytes::BytesMut;
use shoal_security::Stream;

use super::authentication::{identity, keyring};
use super::*;

#[tokio::test]
async fn node_that_cannot_connect_calls_over_reversed_connections() {
    let (_secret, config) = keyring(1);
    let [caller_config, server_config] = [("n1", 1), ("n2", 2)].map(|(name, port)| LinkConfig {
        me: identity(name, port),
        nonces: Arc::default(),
        ..config.clone()
    });
    let target = server_config.me.clone();
    let target = Target::from((&target.node_id, target.address));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let listen_address = listener.local_addr().unwrap();
    let pool = Arc::new(Pool::<TestRequest>::new(caller_config.clone(), metrics()));
    pool.call(target, &get("a"), test_deadline()).await.expect_err("nothing should be listening on port 2");
    let silent_since = Instant::now();

    let accepting = pool.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let (pool, config) = (accepting.clone(), caller_config.clone());
            tokio::spawn(async move {
                let head = read_upgrade_request(&mut stream).await;
                let kind = ConnectionKind::parse(upgrade::header(&head, ConnectionKind::HEADER));
                assert!(kind.is_reversed);
                let responder = respond(&config, None, true, |name| upgrade::header(&head, name)).unwrap();
                let fields = responder.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n"));
                let fields: String = fields.collect();
                let head = format!("HTTP/1.1 101 Switching Protocols\r\n{fields}\r\n");
                stream.write_all(head.as_bytes()).await.unwrap();
                let mut buffered = BytesMut::new();
                let accepted = responder.authenticate(&mut stream, &mut buffered).await.unwrap();
                let lane = (kind.lane, config.frame_bytes_max());
                pool.use_reversed(Stream::Plain(stream), buffered, lane, accepted).await;
            });
        }
    });
    let server_pool = Arc::new(Pool::<TestRequest>::new(server_config, metrics()));
    let serve_peer = || server_pool.serve_reversed(listen_address.into(), Arc::new(Echo));
    let call_peer = async {
        // Wait for data from the peer before sending a request, as a real node does. (A real node uses a
        // relay in the meantime.)
        let wait_for_contact = async {
            while !pool.is_linked(target.address, silent_since.elapsed()) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout_at(test_deadline(), wait_for_contact).await.expect("peer should respond to the probe");
        for text in ["a", "long"] {
            while pool.call(target, &get(text), test_deadline()).await.is_err() {
                sleep(Duration::from_millis(10)).await;
            }
        }
    };
    tokio::select! {
        () = async { tokio::join!(serve_peer(), serve_peer()); } => panic!("serving should continue until the connection closes"),
        () = call_peer => {}
    }
    assert!(pool.is_linked(target.address, Duration::from_secs(1)));
}
