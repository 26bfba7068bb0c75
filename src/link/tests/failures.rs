//! Tests with peers that are down, unresponsive, overloaded or malicious.

use super::*;
use crate::config::OUTSTANDING_MAX;

#[tokio::test(start_paused = true)]
async fn recording_contact_resets_the_silence_timer() {
    let (pool, address) = (Pool::new(config(), metrics()), ([127, 0, 0, 1], 1).into());
    let second = Duration::from_secs(1);
    assert!(
        pool.call_directly(address, &get("key"), test_deadline())
            .await
            .is_err()
    );
    tokio::time::advance(5 * second).await;
    assert!(pool.silent_for(address) >= 5 * second && !pool.has_contact_within(address, second));
    pool.record_contact(address);
    assert!(pool.silent_for(address) < second && pool.has_contact_within(address, second));
    tokio::time::advance(2 * second).await;
    assert!(!pool.has_contact_within(address, second));
}

#[tokio::test]
async fn broken_connection_fails_in_flight_calls_and_reconnects() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut first, _) = listener.accept().await.unwrap();
        accept(&mut first).await;
        let _ = first.read_u8().await;
        drop(first);

        let (mut second, _) = listener.accept().await.unwrap();
        let bulk = accept(&mut second).await;
        let _ = serve(
            second,
            b"",
            lane(bulk),
            Arc::new(Echo),
            None,
            &config(),
            &metrics(),
        )
        .await;
    });

    let pool = Pool::new(config(), metrics());
    let broken = pool.call(peer, &get("a"), test_deadline()).await;
    assert!(matches!(broken, Err(LinkError::Broken(_))), "{broken:?}");
    assert!(pool.call(peer, &get("a"), test_deadline()).await.is_ok());
}

#[tokio::test]
async fn connection_to_a_dropped_peer_serves_its_caller_then_closes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let pool = Arc::new(Pool::new(config(), metrics()));
    let caller = pool.clone();
    let call = tokio::spawn(async move { caller.call(address, &get("a"), test_deadline()).await });

    let (mut stream, _) = listener.accept().await.unwrap();
    pool.retain(|_, is_in_use| !is_in_use);
    accept(&mut stream).await;

    let (ours, metrics) = (config(), metrics());
    let serving = serve(
        stream,
        b"",
        lane(false),
        Arc::new(Echo),
        None,
        &ours,
        &metrics,
    );

    assert!(
        matches!(timeout_at(test_deadline(), serving).await, Ok(Ok(()))),
        "connection should close cleanly between frames"
    );
    let value = call.await.unwrap().unwrap().value();
    assert_eq!(value, "a");
}

#[tokio::test]
#[ignore = "bounds real time; run make test SUITE=timing"]
async fn refused_connection_is_retried_only_after_backoff() {
    let unused = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = unused.local_addr().unwrap();
    drop(unused);
    let pool = Pool::new(config(), metrics());
    for _ in 0..3 {
        let refused = pool.call(peer, &get("a"), test_deadline()).await;
        assert!(matches!(refused, Err(LinkError::Refused(_))), "{refused:?}");
    }

    // Start listening on the port. The next call must still fail, because the pool does not
    // reconnect until the backoff ends.
    let listener = TcpListener::bind(peer).await.unwrap();
    assert!(pool.call(peer, &get("a"), test_deadline()).await.is_err());

    sleep(Duration::from_millis(60)).await;
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let bulk = accept(&mut stream).await;
        let _ = serve(
            stream,
            b"",
            lane(bulk),
            Arc::new(Echo),
            None,
            &config(),
            &metrics(),
        )
        .await;
    });
    assert!(pool.call(peer, &get("a"), test_deadline()).await.is_ok());
}

#[tokio::test]
#[ignore = "bounds real time; run make test SUITE=timing"]
async fn calls_to_a_silent_peer_fail_fast_until_it_responds() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap();
    let (resume, resumed) = tokio::sync::oneshot::channel::<()>();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let bulk = accept(&mut stream).await;
        resumed.await.unwrap();
        let _ = serve(
            stream,
            b"",
            lane(bulk),
            Arc::new(Echo),
            None,
            &config(),
            &metrics(),
        )
        .await;
    });

    let pool = Pool::new(config(), metrics());
    let started = Instant::now();
    let silent = pool.call(peer, &get("a"), test_deadline()).await;
    assert!(matches!(silent, Err(LinkError::Silent(_))), "{silent:?}");
    assert!(
        (SILENCE_TIMEOUT..5 * SILENCE_TIMEOUT).contains(&started.elapsed()),
        "{:?}",
        started.elapsed()
    );

    let started = Instant::now();
    let silent = pool.call(peer, &get("a"), test_deadline()).await;
    assert!(
        matches!(silent, Err(LinkError::Unreachable { .. })),
        "{silent:?}"
    );
    assert!(
        started.elapsed() < SILENCE_TIMEOUT,
        "{:?}",
        started.elapsed()
    );

    resume.send(()).unwrap();
    assert!(
        pool.call(peer, &TestRequest::Ping, test_deadline())
            .await
            .is_ok()
    );
    assert!(pool.call(peer, &get("a"), test_deadline()).await.is_ok());
}

#[tokio::test]
#[ignore = "bounds real time; run make test SUITE=timing"]
async fn full_queue_rejects_calls_immediately() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        accept(&mut stream).await;
        // Read everything and never reply.
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    });

    let pool = Arc::new(Pool::new(config(), metrics()));
    let mut calls = tokio::task::JoinSet::new();
    for _ in 0..OUTSTANDING_MAX + 100 {
        let pool = pool.clone();
        // Use pings, because they stay queued until their deadline. Other requests may fail early
        // if the peer does not respond, and then the queue would never fill up.
        calls.spawn(async move { pool.call(peer, &TestRequest::Ping, test_deadline()).await });
    }

    let started = Instant::now();
    for _ in 0..100 {
        let refused = calls.join_next().await.unwrap().unwrap();
        assert!(
            matches!(refused, Err(LinkError::Overloaded(_))),
            "{refused:?}"
        );
    }
    assert!(
        started.elapsed() < Duration::from_secs(3),
        "excess calls should fail while the others are still pending"
    );
}

#[tokio::test]
async fn rejected_upgrade_error_includes_the_status_line() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream
            .write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n")
            .await
            .unwrap();
        sleep(Duration::from_secs(1)).await;
    });
    let error = Pool::new(config(), metrics())
        .call(peer, &get("a"), test_deadline())
        .await
        .unwrap_err();
    assert!(
        error
            .to_string()
            .ends_with("link rejected: HTTP/1.1 403 Forbidden"),
        "{error}"
    );
}

#[tokio::test]
async fn garbage_closes_the_connection_with_a_reason() {
    for (garbage, reason) in [
        (&[0xff; 20][..], "frame of 4294967295 bytes"),
        (
            &[8, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0],
            "invalid frame header: message length 9 exceeds the frame length of 8",
        ),
        (
            &[
                1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 250,
            ],
            "malformed message in frame",
        ),
    ] {
        let (mut caller, server) = tokio::io::duplex(1 << 10);
        caller.write_all(garbage).await.unwrap();
        let closed = serve(
            server,
            b"",
            lane(false),
            Arc::new(Echo),
            None,
            &config(),
            &metrics(),
        )
        .await;

        assert!(
            closed
                .as_ref()
                .is_err_and(|error| error.to_string().starts_with(reason)),
            "{closed:?}"
        );
    }
}

#[tokio::test]
async fn upgrade_does_not_follow_redirects() {
    let redirect_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (peer, target) = (
        listener.local_addr().unwrap(),
        redirect_listener.local_addr().unwrap(),
    );
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        read_upgrade_request(&mut stream).await;
        let response = format!(
            "HTTP/1.1 307 Temporary Redirect\r\nlocation: http://{target}/internal/link\r\n\r\n"
        );
        stream.write_all(response.as_bytes()).await.unwrap();
    });

    let error = Pool::new(config(), metrics())
        .call(peer, &get("a"), test_deadline())
        .await
        .unwrap_err();
    assert!(error.to_string().contains("307"), "{error}");

    let followed =
        tokio::time::timeout(Duration::from_millis(200), redirect_listener.accept()).await;
    assert!(followed.is_err(), "redirect should not be followed");
}
