//! Tests of successful calls, and of the choice between the request connection and the bulk
//! connection.

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot};

use super::*;

/// Replies with the number of requests that started before the current one. This service handles a
/// `Notification` asynchronously, and all other requests synchronously.
#[derive(Default)]
struct Counter(Arc<AtomicUsize>);

impl Service for Counter {
    type Request = TestRequest;

    fn call(&self, request: TestRequest, _deadline: Instant) -> ServiceReply<TestReply> {
        let counter = self.0.clone();
        let count = move || TestReply::Count(counter.fetch_add(1, Ordering::SeqCst));
        match request {
            TestRequest::Notification => ServiceReply::Deferred(Box::pin(async move { count() })),
            _ => ServiceReply::Ready(count()),
        }
    }
}

#[tokio::test]
async fn one_way_requests_start_in_order_and_never_open_a_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        accept(&mut stream).await;
        let service = Arc::new(Counter::default());
        serve(
            stream,
            b"",
            lane(false),
            service,
            None,
            &config(),
            &metrics(),
        )
        .await
    });

    let pool = Pool::new(config(), metrics());
    assert!(
        matches!(
            pool.send_one_way(peer, &TestRequest::Notification),
            Err(LinkError::Broken(_))
        ),
        "no connection is open yet"
    );

    let count = async || pool.call(peer, &get("key"), test_deadline()).await.unwrap();
    assert_eq!(count().await, TestReply::Count(0));
    pool.send_one_way(peer, &TestRequest::Notification).unwrap();
    pool.send_one_way(peer, &TestRequest::Notification).unwrap();
    assert_eq!(count().await, TestReply::Count(3));
}

#[tokio::test]
async fn concurrent_calls_share_one_connection() {
    let (peer, connects) = echo_peer().await;
    let pool = Arc::new(Pool::new(config(), metrics()));
    call_out_of_order(&pool, peer).await;
    assert_eq!(connects[0].load(Ordering::SeqCst), 1);
    assert_eq!(connects[1].load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn large_reply_uses_the_bulk_connection() {
    let (peer, connects) = echo_peer().await;
    let pool = Pool::new(config(), metrics());
    let value = pool
        .call(peer, &get("long"), test_deadline())
        .await
        .unwrap()
        .value();
    assert_eq!(value.len(), BULK_BYTES + 1);
    assert_eq!(connects[1].load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn large_head_uses_the_bulk_connection_in_both_directions() {
    let (peer, connects) = echo_peer().await;
    let pool = Pool::new(config(), metrics());
    assert!(
        pool.call(peer, &get("long head"), test_deadline())
            .await
            .is_ok()
    );
    assert_eq!(connects[1].load(Ordering::SeqCst), 1);
    let (peer, connects) = echo_peer().await;
    assert!(
        pool.call(peer, &get(&"x".repeat(BULK_BYTES)), test_deadline())
            .await
            .is_ok()
    );
    assert_eq!(connects[1].load(Ordering::SeqCst), 1);
}

/// Counts the requests other than liveness probes, and replies to each with a large value.
struct LargeReplies(AtomicUsize);

impl Service for LargeReplies {
    type Request = TestRequest;

    fn call(&self, request: TestRequest, _: Instant) -> ServiceReply<TestReply> {
        if matches!(request, TestRequest::Ping) {
            return ServiceReply::Ready(TestReply::Done(Bytes::new()));
        }
        self.0.fetch_add(1, Ordering::SeqCst);
        ServiceReply::Ready(TestReply::Done(Bytes::from(vec![7; BULK_BYTES + 1])))
    }
}

#[tokio::test]
async fn write_with_a_large_reply_is_not_retried() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap();
    let service = Arc::new(LargeReplies(AtomicUsize::new(0)));
    let served = service.clone();

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let bulk = accept(&mut stream).await;
            let service = served.clone();
            tokio::spawn(async move {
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

    let pool = Pool::new(config(), metrics());
    for (request, times) in [(get("key"), 2), (TestRequest::Write, 1)] {
        service.0.store(0, Ordering::SeqCst);
        let value = pool
            .call(peer, &request, test_deadline())
            .await
            .unwrap()
            .value();
        assert_eq!(value.len(), BULK_BYTES + 1);
        assert_eq!(service.0.load(Ordering::SeqCst), times);
    }
}

#[tokio::test]
async fn frame_over_the_peer_limit_is_not_sent() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            read_upgrade_request(&mut stream).await;
            let response = format!(
                "HTTP/1.1 101 Switching Protocols\r\nshoal-protocols: 2\r\n{FRAME_HEADER}: {FRAME_BYTES_MIN}\r\n\r\n"
            );
            stream.write_all(response.as_bytes()).await.unwrap();
            tokio::spawn(async move {
                let _ = serve(
                    stream,
                    b"",
                    lane(true),
                    Arc::new(Echo),
                    None,
                    &config(),
                    &metrics(),
                )
                .await;
            });
        }
    });

    let metrics = metrics();
    let pool = Pool::new(config(), metrics.clone());
    let large = Bytes::from(vec![7; FRAME_BYTES_MIN]);
    let result = pool
        .call(
            peer,
            &TestRequest::Replicate(large.clone()),
            test_deadline(),
        )
        .await;
    assert!(matches!(result, Err(LinkError::TooLarge)), "{result:?}");

    // The next request reuses the existing connection.
    assert!(
        pool.call(
            peer,
            &TestRequest::Replicate(large.slice(1024..)),
            test_deadline()
        )
        .await
        .is_ok()
    );
    assert_eq!(metrics.link_connects.get(), 1);
}

#[tokio::test]
#[ignore = "bounds real time; run make test SUITE=timing"]
async fn deadline_is_enforced_and_the_late_reply_is_dropped() {
    let (peer, _) = echo_peer().await;
    let pool = Pool::new(config(), metrics());
    let started = Instant::now();
    let late = pool
        .call(peer, &get("300 late"), started + Duration::from_millis(50))
        .await;
    assert!(
        matches!(late, Err(LinkError::DeadlineExceeded(_))),
        "{late:?}"
    );
    assert!(started.elapsed() < Duration::from_millis(250));
    sleep(Duration::from_millis(400)).await;
    let value = pool
        .call(peer, &get("still here"), test_deadline())
        .await
        .unwrap()
        .value();
    assert_eq!(value, "still here");
}

#[tokio::test]
async fn request_is_not_sent_after_its_deadline() {
    let ((peer, _), metrics) = (echo_peer().await, metrics());
    let pool = Pool::new(config(), metrics.clone());
    let call = async |deadline| {
        let before = metrics.link_sent_bytes.get();
        let late = pool.call(peer, &get("late"), deadline).await;
        // Send a second request to flush the first. Requests are sent in order, so after this call
        // the metric includes the first request, if it was sent at all.
        pool.call(peer, &get("next"), test_deadline())
            .await
            .unwrap();
        (late.is_ok(), metrics.link_sent_bytes.get() - before)
    };
    call(test_deadline()).await;
    let (in_time, both_bytes) = call(test_deadline()).await;
    assert!(in_time);
    assert_eq!(call(Instant::now()).await, (false, both_bytes / 2));
}

#[tokio::test]
async fn busy_peer_is_not_considered_silent() {
    let (peer, _) = echo_peer().await;
    let pool = Pool::new(config(), metrics());
    let value = pool
        .call(peer, &get("350 ms of work"), test_deadline())
        .await
        .unwrap()
        .value();
    assert_eq!(value, "350 ms of work");
}

#[tokio::test]
async fn large_frames_are_reported_until_they_are_served() {
    /// Replies later, with a value as large as the memory that is reported at that time.
    struct Gauge(Arc<AtomicUsize>);

    impl Service for Gauge {
        type Request = TestRequest;

        fn call(&self, _: TestRequest, _deadline: Instant) -> ServiceReply<TestReply> {
            let reported = self.0.clone();
            ServiceReply::Deferred(Box::pin(async move {
                tokio::task::yield_now().await;
                TestReply::Done(vec![7; reported.load(Ordering::SeqCst)].into())
            }))
        }
    }

    const BYTES: usize = 3 << 20;
    let [(server, served, _), (caller, received, peak)] = [config(), config()].map(|config| {
        let [current, peak] = <[Arc<AtomicUsize>; 2]>::default();
        let observed = (config.clone(), current.clone(), peak.clone());
        config.frame_memory.observe(move |old, new| {
            assert_eq!(current.swap(new, Ordering::SeqCst), old);
            peak.fetch_max(new, Ordering::SeqCst);
        });
        observed
    });

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (peer, service) = (
        listener.local_addr().unwrap(),
        Arc::new(Gauge(served.clone())),
    );
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        accept(&mut stream).await;
        serve(stream, b"", lane(true), service, None, &server, &metrics()).await
    });

    let (pool, request) = (
        Pool::new(caller, metrics()),
        TestRequest::Replicate(vec![7; BYTES].into()),
    );
    let while_served = pool
        .call(peer, &request, test_deadline())
        .await
        .unwrap()
        .value()
        .len();

    assert!(
        (BYTES..BYTES + 100).contains(&while_served),
        "{while_served}"
    );
    assert!(
        peak.load(Ordering::SeqCst) > BYTES,
        "the reply should be reported too"
    );
    assert_eq!(
        [served, received].map(|bytes| bytes.load(Ordering::SeqCst)),
        [0, 0]
    );
}

#[tokio::test]
async fn writes_beyond_the_memory_limit_wait_without_blocking_replication() {
    /// Reports each write, and completes it when the report is dropped.
    struct Held(mpsc::UnboundedSender<oneshot::Sender<()>>);

    impl Service for Held {
        type Request = TestRequest;

        fn call(&self, request: TestRequest, _deadline: Instant) -> ServiceReply<TestReply> {
            let (report, dropped) = oneshot::channel();
            if request == TestRequest::Write {
                self.0.send(report).unwrap();
            }
            ServiceReply::Deferred(Box::pin(dropped.map(|_| TestReply::Done(Bytes::new()))))
        }
    }

    let (listener, server) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), config());
    let (peer, (reports, mut started)) =
        (listener.local_addr().unwrap(), mpsc::unbounded_channel());
    server.frame_memory.set_limit(3);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let (service, server) = (Arc::new(Held(reports.clone())), server.clone());
            let lane = (accept_lane(&mut stream).await, server.frame_bytes_max());
            tokio::spawn(async move {
                serve(stream, b"", lane, service, None, &server, &metrics()).await
            });
        }
    });

    let pool = Pool::new(config(), metrics());
    let writes = join_all([(); 3].map(|()| pool.call(peer, &TestRequest::Write, test_deadline())));
    let (replies, ()) = tokio::join!(writes, async {
        let one_per_lane = [started.recv().await, started.recv().await];
        let replicate = TestRequest::Replicate(vec![7; 2 * BULK_BYTES].into());
        pool.call(peer, &replicate, test_deadline()).await.unwrap();
        assert!(started.is_empty(), "the third write should wait");
        drop(one_per_lane);
        started.recv().await;
    });

    assert!(
        replies
            .into_iter()
            .all(|reply| reply.unwrap().value().is_empty())
    );
    assert!(started.is_empty(), "each write should run once");
}

#[tokio::test]
async fn reply_sender_works_on_any_thread_and_frees_its_slot_on_drop() {
    /// Replies to a `Ping` from another thread, and abandons all other requests.
    struct Threaded;

    impl Service for Threaded {
        type Request = TestRequest;

        fn call(&self, request: TestRequest, _deadline: Instant) -> ServiceReply<TestReply> {
            ServiceReply::Later(Box::new(move |sender| {
                if request == TestRequest::Ping {
                    std::thread::spawn(move || sender.send(TestReply::Count(7)));
                }
            }))
        }
    }

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        accept(&mut stream).await;
        serve(
            stream,
            b"",
            lane(false),
            Arc::new(Threaded),
            None,
            &config(),
            &metrics(),
        )
        .await
    });

    let pool = Pool::new(config(), metrics());
    for _ in 0..4 {
        assert_eq!(
            pool.call(peer, &TestRequest::Ping, test_deadline())
                .await
                .unwrap(),
            TestReply::Count(7)
        );
        for _ in 0..config::OUTSTANDING_MAX / 2 {
            pool.send_one_way(peer, &TestRequest::Notification).unwrap();
        }
    }
}
