//! Tests the traces that a node exports to an OpenTelemetry collector.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::routing::post;
use parking_lot::Mutex;

use crate::cluster::Cluster;
use crate::node::key_path;

/// The encoded span batches received so far.
type Batches = Arc<Mutex<Vec<Bytes>>>;

/// Starts a fake collector. Returns its OTLP endpoint and the batches that it receives.
fn collector() -> (String, Batches) {
    let batches = Batches::default();
    let received = batches.clone();

    let socket = std::net::TcpListener::bind("127.0.0.1:0").expect("bind should succeed");
    let endpoint = format!(
        "http://{}",
        socket
            .local_addr()
            .expect("listener should have an address")
    );
    socket
        .set_nonblocking(true)
        .expect("socket option should be accepted");

    std::thread::spawn(move || {
        let handler = post(async move |batch: Bytes| received.lock().push(batch));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("runtime should start");
        runtime.block_on(async {
            let listener = tokio::net::TcpListener::from_std(socket)
                .expect("listener should register with the runtime");
            axum::serve(listener, Router::new().route("/v1/traces", handler)).await
        })
    });
    (endpoint, batches)
}

fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    bytes.windows(needle.len()).any(|window| window == needle)
}

#[test]
#[ignore = "requires a binary built with the traces feature; run make test SUITE=timing"]
fn request_has_one_trace_across_coordinator_and_owner() {
    let (endpoint, batches) = collector();
    let mut cluster = Cluster::start_with(2, &["--copies", "1", "--otlp-endpoint", &endpoint]);
    let key = cluster.key_owned_by(2);

    let (trace_id, span) = ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331");
    // The second request is marked as not sampled.
    for (trace_id, flags) in [(trace_id, "01"), ("11111111111111111111111111111111", "00")] {
        let parent = format!("00-{trace_id}-{span}-{flags}");
        cluster[1]
            .request("GET", &key_path(&key), &[("traceparent", &parent)], b"")
            .expect(404);
    }

    // Pending spans are flushed on shutdown.
    assert!(
        [1, 2]
            .iter()
            .all(|number| cluster.terminate(*number).success())
    );

    let id = u128::from_str_radix(trace_id, 16)
        .expect("trace ID should be hex")
        .to_be_bytes();
    let batches = batches.lock();
    for (node, texts) in [
        ("n1", &["GET /api/v1/cache/{key}", "forwarded"][..]),
        ("n2", &["get"]),
    ] {
        let node_batch = batches
            .iter()
            .find(|batch| contains(batch, &id) && contains(batch, node.as_bytes()));
        let batch =
            node_batch.unwrap_or_else(|| panic!("no span of {node} in {} batches", batches.len()));
        let missing = texts.iter().find(|text| !contains(batch, text.as_bytes()));
        assert_eq!(missing, None, "text missing from the span of {node}");
    }

    assert!(
        !batches.iter().any(|batch| contains(batch, &[0x11; 16])),
        "an unsampled trace was exported"
    );
}
