//! Client tests against servers that send canned responses.

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD as BASE64, Engine as _};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;

use super::*;

fn client(listener: &TcpListener) -> NodeClient {
    NodeClient::new(
        listener.local_addr().unwrap().to_string(),
        &Access::default(),
    )
}

/// Starts a server that responds to one request with `response`. The task returns the request that
/// it received.
async fn canned(response: &'static str) -> (NodeClient, tokio::task::JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = client(&listener);
    let received = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = vec![0; 4096];
        let bytes = stream.read(&mut request).await.unwrap();
        stream.write_all(response.as_bytes()).await.unwrap();
        String::from_utf8_lossy(&request[..bytes]).into_owned()
    });
    (client, received)
}

#[tokio::test]
async fn hit_includes_the_value_and_its_metadata() {
    let (client, received) = canned(
        "HTTP/1.1 200 OK\r\ncontent-type: image/png\r\netag: \"7\"\r\ncache-control: max-age=60\r\n\
         content-length: 3\r\n\r\nabc",
    )
    .await;
    let hit = client.get("a/b ü").await.unwrap().unwrap();
    assert_eq!(
        (&hit.value[..], hit.content_type.as_deref()),
        (&b"abc"[..], Some("image/png"))
    );
    assert_eq!(
        (hit.version.to_string(), hit.ttl),
        ("\"7\"".into(), Some(Duration::from_secs(60)))
    );
    assert!(
        received
            .await
            .unwrap()
            .starts_with("GET /api/v1/cache/?key=a%2Fb%20%C3%BC HTTP/1.1\r\n")
    );
}

#[tokio::test]
async fn missing_key_is_a_miss_but_unknown_path_is_an_error() {
    let (client, _) = canned(
        "HTTP/1.1 404 Not Found\r\ncontent-length: 25\r\n\r\n{\"key\":\"a\",\"found\":false}",
    )
    .await;
    assert_eq!(client.get("a").await.unwrap(), None);
    let (client, _) = canned(
        "HTTP/1.1 404 Not Found\r\ncontent-length: 36\r\n\r\n{\"error\":\"not_found\",\"message\":\"no\"}  ",
    )
    .await;
    assert_matches!(
        client.get("a").await,
        Err(ClientError::Refused { status: 404, .. })
    );
}

/// Starts a server with canned responses. Each element of `connections` lists the responses to send
/// on one connection. The task returns the received request lines, each with the index of its
/// connection.
async fn canned_connections(
    connections: Vec<Vec<&'static str>>,
) -> (NodeClient, tokio::task::JoinHandle<Vec<(usize, String)>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = client(&listener);
    let received = tokio::spawn(async move {
        let mut received = Vec::new();
        for (connection, responses) in connections.into_iter().enumerate() {
            let (mut stream, _) = listener.accept().await.unwrap();
            for response in responses {
                let mut request = vec![0; 4096];
                let bytes = stream.read(&mut request).await.unwrap();
                let line = String::from_utf8_lossy(&request[..bytes])
                    .lines()
                    .next()
                    .unwrap_or("")
                    .into();
                received.push((connection, line));
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
        received
    });
    (client, received)
}

const STORED: &str = "HTTP/1.1 204 No Content\r\n\r\n";

#[tokio::test]
async fn sequential_calls_reuse_one_connection() {
    let (client, received) = canned_connections(vec![vec![STORED; 3]]).await;
    for key in ["a", "b", "c"] {
        client.put(key, "1", "text/plain", None).await.unwrap();
    }
    let line = |key| (0, format!("PUT /api/v1/cache/?key={key} HTTP/1.1"));
    assert_eq!(received.await.unwrap(), [line("a"), line("b"), line("c")]);
}

#[tokio::test]
async fn client_reconnects_when_a_pooled_connection_closes() {
    // The server reads the second request on the first connection, then closes that connection
    // without responding.
    let (client, received) = canned_connections(vec![vec![STORED, ""], vec![STORED]]).await;
    for key in ["a", "b"] {
        client.put(key, "1", "text/plain", None).await.unwrap();
    }
    let line = |connection, key| (connection, format!("PUT /api/v1/cache/?key={key} HTTP/1.1"));
    assert_eq!(
        received.await.unwrap(),
        [line(0, "a"), line(0, "b"), line(1, "b")]
    );
}

#[tokio::test]
async fn long_idle_connection_is_not_reused() {
    let (client, received) = canned_connections(vec![vec![STORED], vec![STORED]]).await;
    client.put("a", "1", "text/plain", None).await.unwrap();
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(61)).await;
    tokio::time::resume();
    client.put("b", "1", "text/plain", None).await.unwrap();
    assert_eq!(
        received
            .await
            .unwrap()
            .iter()
            .map(|(connection, _)| *connection)
            .collect::<Vec<_>>(),
        [0, 1]
    );
}

#[tokio::test]
#[ignore = "bounds real time; run make test SUITE=timing"]
async fn blackholed_address_does_not_block_other_addresses() {
    let full = TcpSocket::new_v4().unwrap();
    full.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let silent = full.listen(1).unwrap().local_addr().unwrap();
    let mut waiting = Vec::new();
    // Fill the listen backlog, so that the kernel drops further connection attempts.
    while let Ok(Ok(stream)) = timeout(Duration::from_millis(50), TcpStream::connect(silent)).await
    {
        waiting.push(stream);
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let live = listener.local_addr().unwrap();
    let connected = timeout(
        Duration::from_secs(2),
        connections::connect_to_any([silent, live].into_iter()),
    );
    assert_eq!(connected.await.unwrap().unwrap().peer_addr().unwrap(), live);
}

#[tokio::test]
async fn client_honors_retry_after_from_an_overloaded_node() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new([listener.local_addr().unwrap().to_string()]);
    let writes = Arc::new(AtomicUsize::new(0));
    let counter = writes.clone();

    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let counter = counter.clone();
            tokio::spawn(async move {
                let mut request = vec![0; 4096];
                while let Ok(1..) = stream.read(&mut request).await {
                    // Count only PUT requests, because the client also sends ring requests in the
                    // background.
                    let is_first =
                        request.starts_with(b"PUT") && counter.fetch_add(1, Ordering::Relaxed) == 0;
                    let overloaded = "HTTP/1.1 503 X\r\nretry-after: 1\r\ncontent-length: 39\r\n\r\n\
                                   {\"error\":\"overloaded\",\"message\":\"full\"}";
                    let response = if is_first { overloaded } else { STORED };
                    stream.write_all(response.as_bytes()).await.unwrap();
                }
            });
        }
    });

    let started = Instant::now();
    let _ = client.put("a", "1").await;
    assert_eq!(writes.load(Ordering::Relaxed), 2);
    assert!(
        started.elapsed() >= Duration::from_secs(1),
        "{:?}",
        started.elapsed()
    );
}

#[tokio::test]
async fn stopping_node_reports_its_health() {
    let body = r#"{"status":"stopping","node_id":"node1","timestamp":"now","uptime":7}"#;
    let response = format!(
        "HTTP/1.1 503 X\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let (client, _) = canned(response.leak()).await;
    let health = client.health().await.unwrap();
    assert_eq!((health.status.as_str(), health.uptime), ("stopping", 7));
}

#[tokio::test]
async fn events_arrive_until_the_node_closes_the_stream() {
    let (client, _) = canned(
        "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\nid: 1\nevent: member_up\ndata: {}\n\n",
    )
    .await;
    let mut events = client.events().await.unwrap();
    assert_eq!(events.next().await.unwrap().kind, "member_up");
    assert_matches!(events.next().await, Err(ClientError::Interrupted { .. }));
}

#[tokio::test]
async fn error_response_is_not_parsed_as_an_event_stream() {
    let (client, _) =
        canned("HTTP/1.1 503 X\r\ncontent-length: 39\r\n\r\n{\"error\":\"overloaded\",\"message\":\"full\"}")
            .await;
    assert_matches!(
        client.events().await.err(),
        Some(ClientError::Refused { status: 503, .. })
    );
    let (client, _) = canned("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi").await;
    assert_matches!(client.events().await.err(), Some(ClientError::Protocol(_)));
}

#[tokio::test]
async fn call_to_an_unresponsive_node_times_out() {
    // The test never calls `accept`. The kernel completes the TCP handshake, but the client never
    // gets a response.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = client(&listener).with_timeout(Duration::from_millis(100));
    assert_matches!(client.get("a").await, Err(ClientError::Timeout { .. }));
    assert_matches!(
        client.events().await.err(),
        Some(ClientError::Timeout { .. })
    );
}

#[tokio::test]
async fn closed_port_is_reported_as_unreachable() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = client(&listener);
    drop(listener);
    let error = client.get("a").await.unwrap_err();
    assert!(error.to_string().contains("is unreachable: "), "{error}");
}

/// Starts one fake node for each element of `responses`. Each node sends its canned response to
/// every cache request, or closes the connection if its response is `None`. The fake nodes do not
/// respond to ring requests.
async fn cluster<const N: usize>(
    responses: [Option<&'static str>; N],
) -> (Client, Arc<AtomicUsize>) {
    let requests = Arc::new(AtomicUsize::new(0));
    let mut addresses = Vec::new();
    for response in responses {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        addresses.push(listener.local_addr().unwrap().to_string());

        let requests = requests.clone();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = vec![0; 4096];
                let bytes = stream.read(&mut request).await.unwrap();
                let is_for_key =
                    String::from_utf8_lossy(&request[..bytes]).contains("/api/v1/cache/");
                if is_for_key {
                    requests.fetch_add(1, Ordering::Relaxed);
                    if let Some(response) = response {
                        stream.write_all(response.as_bytes()).await.unwrap();
                    }
                }
            }
        });
    }

    (Client::new(addresses), requests)
}

const WRITTEN: &str = "HTTP/1.1 204 No Content\r\netag: \"7\"\r\nconnection: close\r\n\r\n";
const JOINING: &str = "HTTP/1.1 503 X\r\nconnection: close\r\ncontent-length: 36\r\n\r\n{\"error\":\"joining\",\"message\":\"wait\"}";

#[tokio::test]
async fn write_fails_over_when_the_response_is_lost() {
    let (client, requests) = cluster([None, Some(WRITTEN)]).await;
    for _ in 0..4 {
        assert_eq!(
            client.put("key", "value").await.unwrap().to_string(),
            "\"7\""
        );
    }
    // The client stops using a node after its first failure, so the four writes need at most one
    // retry.
    assert!(requests.load(Ordering::Relaxed) <= 5);
}

#[tokio::test]
async fn conditional_write_is_retried_only_after_an_unambiguous_failure() {
    let (client, _) = cluster([Some(JOINING), Some(WRITTEN)]).await;
    client.put("key", "value").if_absent().await.unwrap();
    let (client, requests) = cluster([None, None]).await;
    let error = client.put("key", "value").if_absent().await.unwrap_err();
    assert!(error.is_ambiguous(), "{error}");
    assert_eq!(requests.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn error_page_of_a_proxy_counts_as_a_lost_connection() {
    for page in [
        "HTTP/1.1 502 X\r\ncontent-length: 0\r\n\r\n",
        "HTTP/1.1 503 X\r\ncontent-type: text/html\r\ncontent-length: 0\r\n\r\n",
        "HTTP/1.1 504 X\r\ncontent-type: text/html\r\ncontent-length: 0\r\n\r\n",
    ] {
        let error = canned(page).await.0.get("a").await.unwrap_err();
        assert!(matches!(error, ClientError::Interrupted { .. }), "{error}");
    }
}

#[tokio::test]
#[ignore = "bounds real time; run make test SUITE=timing"]
async fn ring_is_polled_slowly_if_a_proxy_strips_the_condition() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = Client::new([listener.local_addr().unwrap().to_string()]);
    let primaries = BASE64.encode([u8::MAX; shoal_types::Slot::COUNT as usize]);
    let ring = serde_json::json!({"nodes": [], "primaries": primaries}).to_string();
    let response = format!(
        "HTTP/1.1 200 OK\r\netag: \"1\"\r\ncontent-length: {}\r\n\r\n{ring}",
        ring.len()
    );
    let mut requests = 0;
    let serve = async {
        while let Ok((mut stream, _)) = listener.accept().await {
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            stream.write_all(response.as_bytes()).await.unwrap();
            requests += 1;
        }
    };
    let _ = tokio::join!(client.get("a"), timeout(Duration::from_secs(1), serve));
    assert!((3..20).contains(&requests), "{requests}");
}

#[tokio::test]
#[ignore = "bounds real time; run make test SUITE=timing"]
async fn call_times_out_when_no_node_responds() {
    let (client, _) = cluster([None, None]).await;
    let config = ClientConfig {
        call_timeout: Duration::from_millis(200),
        ..client.config().clone()
    };
    let started = Instant::now();
    let error = Client::with_config(config)
        .put("key", "value")
        .await
        .unwrap_err();
    assert!(
        error.is_ambiguous() && started.elapsed() < Duration::from_secs(1),
        "{error}"
    );
    let no_nodes = Client::new::<String>([]).get("key").await.unwrap_err();
    assert!(matches!(no_nodes, ClientError::Invalid(_)), "{no_nodes}");
}
