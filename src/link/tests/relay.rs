//! Tests of requests that are relayed through a third node.

use super::*;

/// Relays requests to the member at a fixed address.
struct RelayService {
    pool: Arc<Pool<TestRequest>>,
    member: SocketAddr,
}

impl Service for RelayService {
    type Request = TestRequest;

    fn call(&self, request: TestRequest, deadline: Instant) -> ServiceReply<TestReply> {
        let TestRequest::Relay { to, head, values } = request else {
            panic!("expected a relay request, got {request:?}")
        };
        let (pool, member) = (self.pool.clone(), self.member);
        ServiceReply::Deferred(Box::pin(async move {
            pool.relay(
                (&to, member),
                &head,
                values,
                pool.config.clock.now().ms(),
                deadline,
            )
            .await
        }))
    }
}

/// Starts a peer that relays to `member`, and returns its address.
pub(super) async fn relay_to(member: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let service = Arc::new(RelayService {
        pool: Arc::new(Pool::new(config(), metrics())),
        member,
    });

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let service = service.clone();
            tokio::spawn(async move {
                let bulk = accept(&mut stream).await;
                let _ = serve(
                    stream,
                    b"",
                    lane(bulk),
                    service,
                    None,
                    &config(),
                    &metrics(),
                )
                .await;
            });
        }
    });

    address
}

#[tokio::test]
async fn relayed_request_returns_the_reply() {
    let (member, connects) = echo_peer().await;
    let [node_id, relay] = ["n1", "n2"].map(|node_id| NodeId::parse(node_id).unwrap());
    let pool = Pool::new(config(), metrics());
    // Nothing listens on this address.
    let target = ([127, 0, 0, 1], 1).into();
    pool.set_relays([(target, (relay, relay_to(member).await))].into());
    for (text, bulk_connects) in [("a", 0), ("long", 1)] {
        let value = pool
            .call((&node_id, target), &get(text), test_deadline())
            .await
            .unwrap()
            .value();
        assert!(value == text || value.len() == BULK_BYTES + 1);
        assert_eq!(connects[1].load(Ordering::SeqCst), bulk_connects);
    }
    assert!(
        pool.call_directly((&node_id, target), &get("a"), test_deadline())
            .await
            .is_err()
    );
}

#[tokio::test]
async fn member_is_unreachable_if_its_relay_cannot_reach_it() {
    let gone = ([127, 0, 0, 1], 1).into();
    let [node_id, relay] = ["n1", "n2"].map(|node_id| NodeId::parse(node_id).unwrap());
    let pool = Pool::new(config(), metrics());
    pool.set_relays([(gone, (relay, relay_to(gone).await))].into());
    let error = pool
        .call((&node_id, gone), &get("a"), test_deadline())
        .await
        .unwrap_err();
    assert!(matches!(error, LinkError::Unreachable { .. }), "{error:?}");
    assert!(
        error
            .to_string()
            .ends_with("relay n2 cannot reach it either"),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn relayed_response_does_not_mask_missed_direct_replies() {
    let (pool, second) = (
        Pool::<TestRequest>::new(config(), metrics()),
        Duration::from_secs(1),
    );
    let peer = SocketAddr::from(([127, 0, 0, 1], 2));
    let counts_as_direct_contact = async |may_be_relayed| {
        sleep(second).await;
        pool.record_response(peer, may_be_relayed);
        assert!(pool.has_contact_within(peer, second));
        pool.silent_for(peer) < second
    };
    pool.record_contact(peer);
    assert!(counts_as_direct_contact(true).await);
    pool.record_late_response(peer);
    assert_eq!(
        [
            counts_as_direct_contact(true).await,
            counts_as_direct_contact(false).await
        ],
        [false, true]
    );
}
