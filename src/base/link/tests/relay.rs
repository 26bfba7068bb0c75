//! Requests that go through a third node.

use super::*;

/// Sends requests on to the member at its address.
struct Relaying {
    pool: Arc<Pool<Ask>>,
    member: SocketAddr,
}

impl Service for Relaying {
    type Request = Ask;

    fn call(&self, request: Ask, deadline: Instant) -> Answer<Told> {
        let Ask::Relay { to, head, values } = request else { panic!("{request:?} takes no detour") };
        let (pool, member) = (self.pool.clone(), self.member);
        Answer::Later(Box::pin(async move { pool.relay((&to, member), &head, values, deadline).await }))
    }
}

/// The address of a peer that relays to the member at this one.
async fn relay_to(member: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let service = Arc::new(Relaying { pool: Arc::new(Pool::new(config(), metrics())), member });
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let service = service.clone();
            tokio::spawn(async move {
                let bulk = accept(&mut stream).await;
                let _ = serve(stream, b"", lane(bulk), service, None, &config(), &metrics()).await;
            });
        }
    });
    address
}

#[tokio::test]
async fn a_request_for_a_member_takes_its_detour_and_comes_back_with_the_answer() {
    let (member, connects) = echo_peer().await;
    let [name, relay] = ["n1", "n2"].map(|name| NodeId::parse(name).unwrap());
    let pool = Pool::new(config(), metrics());
    // Nothing can be called at this address.
    let called = ([127, 0, 0, 1], 1).into();
    pool.set_detours([(called, (relay, relay_to(member).await))].into());
    for (text, bulk_connects) in [("a", 0), ("long", 1)] {
        let value = pool.call((&name, called), &get(text), soon()).await.unwrap().value();
        assert!(value == text || value.len() == BULK_BYTES + 1);
        assert_eq!(connects[1].load(Ordering::SeqCst), bulk_connects);
    }
    assert!(pool.call_directly((&name, called), &get("a"), soon()).await.is_err());
}

#[tokio::test]
async fn a_member_that_its_relay_does_not_reach_is_unreachable() {
    let gone = ([127, 0, 0, 1], 1).into();
    let [name, relay] = ["n1", "n2"].map(|name| NodeId::parse(name).unwrap());
    let pool = Pool::new(config(), metrics());
    pool.set_detours([(gone, (relay, relay_to(gone).await))].into());
    let error = pool.call((&name, gone), &get("a"), soon()).await.unwrap_err();
    assert!(matches!(error, LinkError::Unreachable { .. }), "{error:?}");
    assert!(error.to_string().ends_with("nor does n2 reach it"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_relayed_answer_does_not_hide_that_replies_are_missed() {
    let (pool, second) = (Pool::<Ask>::new(config(), metrics()), Duration::from_secs(1));
    let peer = SocketAddr::from(([127, 0, 0, 1], 2));
    let is_heard_directly = async |may_be_relayed| {
        sleep(second).await;
        pool.hear_answer(peer, may_be_relayed);
        assert!(pool.has_heard(peer, second));
        pool.silent_for(peer) < second
    };
    pool.hear(peer);
    assert!(is_heard_directly(true).await);
    pool.lapse(peer);
    assert_eq!([is_heard_directly(true).await, is_heard_directly(false).await], [false, true]);
}
