//! What a stranger can send over HTTP that is big, slow, or far too much.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;

use crate::cluster::Cluster;
use crate::http::{self, Answer, exchange};
use crate::needs::Need::{OpenFiles, Tool};
use crate::needs::lacks;
use crate::node::{Node, key_path};
use crate::process::{PATIENCE, Signal};
use crate::strangers::refused;

const JSON: (&str, &str) = ("content-type", "application/json");

#[test]
fn headers_and_paths_have_an_end() {
    let cluster = Cluster::start_with(1, &["--max-header-size", "16KiB", "--max-headers", "20"]);
    let long = format!("GET / HTTP/1.1\r\nhost: localhost\r\nx: {}\r\n\r\n", "y".repeat(20 << 10));
    exchange(cluster[1].address, long.as_bytes()).expect("an answer").expect_error(431, "too_large");
    let many = format!("GET / HTTP/1.1\r\nhost: localhost\r\n{}\r\n", "x: y\r\n".repeat(21));
    exchange(cluster[1].address, many.as_bytes()).expect("an answer").expect_error(431, "too_large");
    // What never ends is refused as soon as it is too long, or cut off.
    for (endless, answers) in [
        (format!("GET /{}", "a".repeat(100 << 10)).into_bytes(), &["HTTP/1.1 431 ", "HTTP/1.1 414 "][..]),
        (vec![0xff; 100 << 10], &["-ERR Protocol error: too big inline request"]),
    ] {
        let mut stream = http::connect(cluster[1].address).expect("a connection");
        let _ = stream.write_all(&endless);
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer);
        let answer = String::from_utf8_lossy(&answer);
        assert!(answer.is_empty() || answers.iter().any(|begin| answer.starts_with(begin)), "{answer}");
    }
    assert!(refused(&cluster[1], "head_size") >= 2);
    let fits = format!(
        "GET /api/v1/stats HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\nx: {}\r\n\r\n",
        "y".repeat(8 << 10)
    );
    assert_eq!(exchange(cluster[1].address, fits.as_bytes()).expect("an answer").status, 200);
    let ended = crate::process::run(&["node", "--max-header-size", "1KiB"]);
    assert!(ended.code == 2 && ended.errors.contains("from 8KiB to 1MiB"), "{}", ended.errors);
}

#[test]
fn who_is_slow_is_told_that_the_time_is_up() {
    let flags = ["--header-timeout", "1s", "--body-timeout", "1s", "--idle-timeout", "2s"];
    let cluster = Cluster::start_with(1, &flags);
    let started = Instant::now();
    let slow = |bytes: &[u8]| {
        let mut stream = http::connect(cluster[1].address).expect("a connection");
        stream.write_all(bytes).expect("it is sent");
        stream
    };
    let whole = |mut stream: TcpStream| {
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).expect("the node closes it");
        String::from_utf8_lossy(&answer).into_owned()
    };
    let is_timeout =
        |answer: &str| answer.starts_with("HTTP/1.1 408 ") && answer.contains(r#""error":"timeout""#);
    // Asks for more than the socket's buffers hold, and takes nothing.
    let value = vec![b'x'; 7 << 20];
    assert_eq!(cluster[1].request("PUT", &key_path("long"), &[], &value).status, 204);
    let taking = slow(&b"GET /api/v1/cache/long HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(4));
    let mut events = slow(b"GET /admin/events HTTP/1.1\r\nhost: localhost\r\n\r\n");
    let head = slow(b"GET /api/v1/health HTTP/1.1\r\nhost:");
    let body = slow(b"PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: 10\r\n\r\nhalf");
    let idle = slow(b"");
    let kept = slow(b"GET /api/v1/stats HTTP/1.1\r\nhost: localhost\r\n\r\n");
    for answer in [whole(head), whole(body)] {
        assert!(is_timeout(&answer), "{answer}");
    }
    assert_eq!(whole(idle), "");
    assert!(whole(kept).starts_with("HTTP/1.1 200 "));
    assert!(started.elapsed() < Duration::from_secs(5), "{:?}", started.elapsed());
    cluster.wait_until("who takes nothing is let go", PATIENCE, || refused(&cluster[1], "answer_time") == 1);
    drop(taking);
    // A silent stream of events is not idle.
    assert!(events.read(&mut [0; 1 << 16]).is_ok_and(|bytes| bytes > 0), "it is open");
    for (reason, times) in [("head_time", 1), ("body_time", 1), ("answer_time", 1), ("idle", 2)] {
        assert_eq!(refused(&cluster[1], reason), times, "{reason}");
    }
    assert_eq!(cluster[1].value("a"), None);
}

/// Bytes of memory that the node has in use.
fn resident_bytes(node: &mut Node) -> u64 {
    shoal_kit::process::status_bytes(node.pid(), "VmRSS:")
}

/// The most that it ever had.
fn peak_bytes(node: &mut Node) -> u64 {
    shoal_kit::process::status_bytes(node.pid(), "VmHWM:")
}

#[test]
fn what_is_too_big_is_refused_before_it_is_kept() {
    let mut cluster = Cluster::start(1);
    let before = resident_bytes(cluster.node(1));
    let announced = "PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1073741824\r\n\r\nx";
    let mut stream = http::connect(cluster[1].address).expect("a connection");
    let started = Instant::now();
    stream.write_all(announced.as_bytes()).expect("it is sent");
    let mut answer = [0; 12];
    stream.read_exact(&mut answer).expect("an answer");
    assert_eq!(&answer, b"HTTP/1.1 413");
    assert!(started.elapsed() < Duration::from_secs(1));

    // The same in pieces, without saying how much it will be.
    let mut stream = http::connect(cluster[1].address).expect("a connection");
    stream
        .write_all(b"PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n")
        .expect("it is sent");
    let chunk = [b"100000\r\n", &vec![b'x'; 1 << 20][..], b"\r\n"].concat();
    let sent = (0..1024).take_while(|_| stream.write_all(&chunk).is_ok()).count();
    assert!(sent < 100, "{sent} MiB were taken");

    let bomb = |count: usize| {
        format!(
            r#"{{"operations":[{}{{"op":"get","key":"a"}}]}}"#,
            r#"{"op":"get","key":"a"},"#.repeat(count)
        )
    };
    for (body, status, code) in [
        (bomb(800_000), 413, "too_large"),
        (format!(r#"{{"operations":{}"#, "[".repeat(1 << 20)), 400, "invalid_request"),
        (format!(r#"{{"operations":[{}]}}"#, r#"{"a":"#.repeat(100_000)), 400, "invalid_request"),
        (
            format!(r#"{{"operations":[{{"op":"get","key":"a","more":[{}0]}}]}}"#, "0,".repeat(5_000_000)),
            200,
            "",
        ),
        (
            format!(
                r#"{{"operations":[{{"op":"put","key":"a","value":"v","ttl":[{}0]}}]}}"#,
                "0,".repeat(5_000_000)
            ),
            200,
            "",
        ),
    ] {
        let answer: Answer = cluster[1].request("POST", "/api/v1/batch", &[JSON], body.as_bytes());
        if status == 200 {
            answer.expect(200);
        } else {
            answer.expect_error(status, code);
        }
    }
    assert_eq!(refused(&cluster[1], "batch_size"), 1);
    // A short request for a long value, many times.
    let value = vec![b'x'; 8 << 20];
    assert_eq!(cluster[1].request("PUT", &key_path("long"), &[], &value).status, 204);
    let gets = json!({"operations": vec![json!({"op": "get", "key": "long"}); 500]});
    let answer = cluster[1].post("/api/v1/batch", &gets);
    assert!(answer.body.len() < 40 << 20, "{} MiB", answer.body.len() >> 20);
    let statuses: Vec<_> = answer.expect(200)["results"]
        .as_array()
        .expect("results")
        .iter()
        .map(|one| one["status"].clone())
        .collect();
    assert!(statuses[0] == 200 && statuses[499] == 413, "{statuses:?}");
    drop(answer);
    let deep = format!(r#"{{"value":{}"#, "[".repeat(100_000));
    cluster[1].request("PUT", &key_path("a"), &[JSON], deep.as_bytes()).expect_error(400, "invalid_request");
    assert_eq!(cluster[1].value("a"), None);
    let after = resident_bytes(cluster.node(1));
    assert!(after < before + (128 << 20), "{} MiB more", (after - before) >> 20);
}

#[test]
fn a_batch_gathers_no_more_of_another_nodes_values_than_it_may_answer() {
    let mut cluster = Cluster::start_with(2, &["--copies", "1", "--request-timeout", "30s"]);
    let key = cluster.key_owned_by(2);
    assert_eq!(cluster[2].request("PUT", &key_path(&key), &[], &vec![b'x'; 8 << 20]).status, 204);
    let before = resident_bytes(cluster.node(1));
    let gets = json!({"operations": vec![json!({"op": "get", "key": key}); 200]});
    let answer = cluster[1].post("/api/v1/batch", &gets).expect(200);
    let statuses: Vec<_> =
        answer["results"].as_array().expect("results").iter().map(|one| &one["status"]).collect();
    assert!(statuses[..3].iter().all(|status| **status == 200), "{statuses:?}");
    assert!(statuses[4..].iter().all(|status| **status == 413), "{statuses:?}");
    let most = peak_bytes(cluster.node(1));
    assert!(most < before + (160 << 20), "{} MiB more", (most - before) >> 20);
}

#[test]
fn slow_bodies_and_slow_readers_are_bounded_and_keep_nothing_short_back() {
    let flags = ["--max-body-memory", "96MiB", "--max-requests", "3", "--body-timeout", "5s"];
    let mut cluster = Cluster::start_with(1, &flags);
    let value = vec![b'x'; 8 << 20];
    assert_eq!(cluster[1].request("PUT", &key_path("long"), &[], &value).status, 204);
    let address = cluster[1].address;
    let begin = |bytes: &[u8]| {
        let mut stream = http::connect(address).expect("a connection");
        // Fails when the node has closed it.
        let _ = stream.write_all(bytes);
        stream
    };
    let before = resident_bytes(cluster.node(1));
    // All but the last bytes: 160 MB.
    let body = [
        &b"PUT /api/v1/cache/a HTTP/1.1\r\nhost: localhost\r\ncontent-length: 8388608\r\n\r\n"[..],
        &value[..8_000_000],
    ]
    .concat();
    let slow: Vec<TcpStream> = (0..20).map(|_| begin(&body)).collect();
    cluster.wait_until("they are too many", PATIENCE, || refused(&cluster[1], "body_memory") >= 1);
    let during = resident_bytes(cluster.node(1));
    assert!(during < before + (160 << 20), "{} MiB more", (during - before) >> 20);
    // What is short goes on, and their number takes no place from anybody; answers have memory of their own.
    cluster[1].put("short", "value");
    assert_eq!(cluster[1].value("short").as_deref(), Some("value"));
    assert_eq!(cluster[1].read("long").status, 200);
    cluster.wait_until("they are told", PATIENCE, || refused(&cluster[1], "body_time") >= 10);
    drop(slow);

    // The same with answers that nobody takes.
    let told = refused(&cluster[1], "body_memory");
    let _taking: Vec<TcpStream> =
        (0..20).map(|_| begin(b"GET /api/v1/cache/long HTTP/1.1\r\nhost: localhost\r\naccept: application/octet-stream\r\n\r\n")).collect();
    cluster.wait_until("they are too many", PATIENCE, || refused(&cluster[1], "body_memory") > told);
    assert_eq!(cluster[1].value("short").as_deref(), Some("value"));
    cluster.wait_until("they are let go", PATIENCE, || refused(&cluster[1], "answer_time") >= 5);
    let answer = http::request(address, "GET", &key_path("long"), &[], b"").expect("an answer");
    assert_eq!(answer.status, 200, "all is given back");
    drop(answer);
    let after = resident_bytes(cluster.node(1));
    assert!(after < before + (64 << 20), "{} MiB more", (after - before) >> 20);
}

#[test]
fn a_thousand_unfinished_heads_or_bodies_take_little_memory_and_keep_nothing_short_back() {
    if lacks(&[OpenFiles(4096)]) {
        return;
    }
    let head = [&b"GET /api/v1/health HTTP/1.1\r\nhost: localhost\r\nx: "[..], &vec![b'y'; 58_000]].concat();
    let body = [
        &b"PUT /api/v1/cache/slow HTTP/1.1\r\nhost: localhost\r\ncontent-length: 16001\r\n\r\n"[..],
        &vec![b'y'; 16_000],
    ]
    .concat();
    // What arrives together with a head counts as one.
    let too_many = |node: &Node| refused(node, "head_memory") + refused(node, "body_memory");
    for (bytes, what, memory, kept_at_least) in
        [(&head, "heads", "160MiB", 100), (&body, "bodies", "8MiB", 500)]
    {
        let mut cluster = Cluster::start_with(1, &["--max-body-memory", memory]);
        cluster[1].put("key", "value");
        let (to, before) = (cluster[1].address, resident_bytes(cluster.node(1)));
        let mut streams = Vec::new();
        for _ in 0..1000 {
            let mut stream = http::connect(to).expect("a connection");
            // Fails when the node has closed it.
            let _ = stream.write_all(bytes);
            streams.push(stream);
        }
        cluster.wait_until("some are too many", PATIENCE, || too_many(&cluster[1]) >= 1);
        let most = peak_bytes(cluster.node(1)) - before;
        let times = too_many(&cluster[1]);
        println!("{} MiB more at most, {times} {what} refused", most >> 20);
        assert!(most < 44 << 20, "{} MiB more by {what}", most >> 20);
        assert!(times <= 1000 - kept_at_least, "{times} {what} refused");
        // What is short goes on, as long as it likes, and so does what is whole.
        cluster[1].put("short", "value");
        assert_eq!(cluster[1].value("key").as_deref(), Some("value"));
        let long_key = "%61".repeat(1024);
        assert_eq!(cluster[1].get(&format!("/api/v1/cache/{long_key}")).status, 404);
        drop(streams);
        let all_of_it = |cluster: &Cluster| {
            let long = [("x", &*"y".repeat(40_000))];
            http::request(to, "GET", &key_path("key"), &long, b"").is_ok_and(|answer| answer.status == 200)
                && cluster[1].request("PUT", &key_path("key"), &[], &vec![b'v'; 15_000]).status == 204
        };
        cluster.wait_until("all is given back", PATIENCE, || all_of_it(&cluster));
    }
}

#[test]
fn requests_that_wait_for_an_owner_do_not_count_as_heads_that_arrive() {
    const CLIENTS: usize = 300;
    // Heads that are not whole may take 1 MiB together, 128 times what is read at first of a long request.
    let mut cluster = Cluster::start_with(2, &["--max-body-memory", "16MiB"]);
    cluster.stop(2);
    let (node, value) = (&cluster[1], vec![b'x'; 20 << 10]);
    std::thread::scope(|scope| {
        let put = |client: usize| node.request("PUT", &key_path(&format!("key{client}")), &[], &value);
        let puts: Vec<_> = (0..CLIENTS).map(|client| scope.spawn(move || put(client))).collect();
        for put in puts {
            let answer = put.join().expect("an answer");
            assert_eq!(answer.status, 204, "{answer:?}");
        }
    });
    assert_eq!(refused(node, "head_memory"), 0);
}

#[test]
fn requests_streams_and_batches_have_a_number_that_is_enough() {
    let flags = ["--max-requests", "2", "--max-event-streams", "1", "--max-batch-size", "5"];
    let mut cluster = Cluster::start_with(2, &flags);
    let is_well = |cluster: &Cluster| cluster[1].get("/api/v1/health").status == 200;
    cluster.wait_until("it is ready", PATIENCE, || is_well(&cluster));
    // Writes wait for an owner that is silent.
    cluster.stop(2);
    let to = cluster[1].address;
    let writing: Vec<_> = (0..8)
        .map(|number| {
            std::thread::spawn(move || {
                http::request(to, "PUT", &key_path(&format!("key-{number}")), &[], b"v").expect("an answer")
            })
        })
        .collect();
    while !writing.iter().all(JoinHandle::is_finished) {
        assert!(is_well(&cluster), "who watches gets an answer");
        sleep(Duration::from_millis(5));
    }
    let answers: Vec<_> = writing.into_iter().map(|thread| thread.join().expect("no panic")).collect();
    let (stored, others): (Vec<_>, Vec<_>) = answers.iter().partition(|answer| answer.status == 204);
    assert!(stored.len() >= 2 && !others.is_empty(), "{answers:?}");
    for answer in others {
        answer.expect_error(503, "overloaded");
        assert_eq!(answer.header("retry-after"), Some("1"));
    }
    assert!(refused(&cluster[1], "requests") >= 1);
    cluster.resume(2);

    let stream = || {
        let mut stream = http::connect(cluster[1].address).expect("a connection");
        stream.write_all(b"GET /admin/events HTTP/1.1\r\nhost: localhost\r\n\r\n").expect("it is sent");
        let mut status = [0; 12];
        stream.read_exact(&mut status).expect("an answer");
        (stream, String::from_utf8_lossy(&status).into_owned())
    };
    let (first, status) = stream();
    assert_eq!(status, "HTTP/1.1 200");
    assert_eq!(stream().1, "HTTP/1.1 503");
    drop(first);
    cluster.wait_until("there is room again", PATIENCE, || stream().1 == "HTTP/1.1 200");

    let gets = |count: usize| json!({"operations": vec![json!({"op": "get", "key": "a"}); count]});
    assert_eq!(cluster[1].post("/api/v1/batch", &gets(5)).status, 200);
    cluster[1].post("/api/v1/batch", &gets(6)).expect_error(413, "too_large");
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime")
}

/// A connection from another address of this machine.
async fn connect_from(source: [u8; 4], to: std::net::SocketAddr) -> std::io::Result<tokio::net::TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((source, 0).into())?;
    socket.connect(to).await
}

#[test]
#[ignore = "the bound is that of a release, whose allocator returns what is freed: make test-release"]
fn no_call_makes_a_node_hold_more_than_it_says_for_clients_that_read_nothing() {
    const CONNECTIONS: usize = 30;
    let flags =
        ["--max-memory", "64MiB", "--max-value-size", "1MiB", "--max-connections-per-address", "8000"];
    let mut cluster = Cluster::start_with(1, &flags);
    let _alone = crate::measured();
    let node = &cluster[1];
    for number in 0..40 {
        let stored = node.request("PUT", &key_path(&format!("long-{number}")), &[], &vec![b'v'; 1 << 20]);
        assert_eq!(stored.status, 204);
    }
    let long_names = json!({"operations": (0..1000).map(|number| {
        json!({"op": "put", "key": format!("{number}{}", "k".repeat(1000)), "value": "v"})
    }).collect::<Vec<_>>()});
    assert_eq!(node.post("/api/v1/batch", &long_names).status, 200);
    let wanted = node.get("/admin/diagnosis").json()["memory"]["wanted"].as_u64().expect("a number");
    let interface: serde_json::Value =
        serde_json::from_str(include_str!("../../src/http/openapi.json")).expect("JSON");
    let gets = json!({"operations": vec![json!({"op": "get", "key": "long-1"}); 60]}).to_string();
    let mut connections = Vec::new();
    for (path, methods) in interface["paths"].as_object().expect("paths") {
        // These end the node, or another one.
        if path.ends_with("/leave") {
            continue;
        }
        let methods = methods.as_object().expect("methods").keys().filter(|name| *name != "parameters");
        for method in methods {
            let body = if path.ends_with("/batch") { &gets } else { "" };
            let (method, path) = (method.to_uppercase(), path.replace("{key}", "long-1"));
            let request = |more: &str| {
                let length = if method == "GET" {
                    String::new()
                } else {
                    format!("content-length: {}\r\n", body.len())
                };
                format!(
                    "{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\naccept: */*\r\n\
                     {length}{more}\r\n{body}"
                )
            };
            // As many requests as a connection takes, and the longest head of all.
            let (many, long) = (request("").repeat(20), request(&format!("x: {}\r\n", "y".repeat(60_000))));
            for _ in 0..CONNECTIONS {
                for bytes in [&many, &long] {
                    let mut stream = http::connect(node.address).expect("a connection");
                    stream.set_nonblocking(true).expect("it is open");
                    let _ = stream.write(bytes.as_bytes());
                    connections.push(stream);
                }
            }
        }
    }
    sleep(Duration::from_secs(1));
    assert_eq!(node.get("/livez").status, 200);
    let most = peak_bytes(cluster.node(1));
    println!("{} connections: {} MiB of {} MiB at most", connections.len(), most >> 20, wanted >> 20);
    assert!(most < wanted, "{} MiB, and it may take {}", most >> 20, wanted >> 20);
}

/// Sends a request on a new connection from this address, and gives what comes back.
async fn ask_from(source: [u8; 4], to: std::net::SocketAddr, path: &str) -> String {
    let mut stream = connect_from(source, to).await.expect("a connection");
    let mut answer = Vec::new();
    // Beyond the limits, the connection may be closed without a word.
    let _ = stream
        .write_all(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").as_bytes())
        .await;
    let _ = tokio::time::timeout(PATIENCE, stream.read_to_end(&mut answer)).await;
    String::from_utf8_lossy(&answer).into_owned()
}

#[test]
fn idle_connections_keep_out_neither_other_clients_nor_probes() {
    if lacks(&[OpenFiles(4096)]) {
        return;
    }
    let flags = ["--max-connections", "500", "--max-connections-per-address", "400"];
    let cluster = Cluster::start_with(2, &flags);
    let _alone = crate::measured();
    let (to, greedy, modest) = (cluster[1].address, [127, 0, 0, 2], [127, 0, 0, 3]);
    runtime().block_on(async {
        let mut idle = Vec::new();
        for _ in 0..400 {
            idle.push(connect_from(greedy, to).await.expect("a connection"));
        }
        let mut told = 0;
        for _ in 0..1000 {
            let answer = ask_from(greedy, to, "/api/v1/stats").await;
            told += usize::from(answer.starts_with("HTTP/1.1 503 ") && answer.contains("from this address"));
        }
        assert!(told > 990, "{told} of 1000 were told why");
        let mut others = Vec::new();
        for _ in 0..200 {
            others.push(connect_from(modest, to).await.expect("a connection"));
        }
        // All are taken. Who has most gives some up, and gets none back.
        let mut another = connect_from([127, 0, 0, 4], to).await.expect("a connection");
        another
            .write_all(b"GET /api/v1/stats HTTP/1.1\r\nhost: localhost\r\n\r\n")
            .await
            .expect("it is open");
        let mut status = [0; 12];
        another.read_exact(&mut status).await.expect("an answer");
        assert_eq!(&status, b"HTTP/1.1 200");
        // It stays open, because anybody may take a place that becomes free.
        others.push(another);
        others.push(connect_from(modest, to).await.expect("a connection"));
        let refused = ask_from(greedy, to, "/api/v1/stats").await;
        assert!(refused.starts_with("HTTP/1.1 503 ") && refused.contains("overloaded"), "{refused}");
        for path in ["/livez", "/api/v1/health"] {
            let probe = ask_from(greedy, to, path).await;
            assert!(probe.starts_with("HTTP/1.1 200 "), "{probe}");
        }
        let mut closed = 0;
        for stream in &mut idle {
            let read = tokio::time::timeout(Duration::from_millis(1), stream.read_u8()).await;
            closed += usize::from(read.is_ok());
        }
        assert!((100..=110).contains(&closed), "{closed} were given up");
        for mut stream in others {
            // One has the rest of an answer.
            let mut rest = [0; 10_000];
            let read = tokio::time::timeout(Duration::from_millis(1), stream.read(&mut rest)).await;
            assert!(!matches!(read, Ok(Ok(0) | Err(_))), "those of others stay");
        }
    });
    assert!(refused(&cluster[1], "connections_per_address") >= 1000);
    assert!(cluster.is_whole());
}

/// `ss` shows what the system does about a connection on which nothing comes: the test of it takes as long as it lasts.
#[test]
fn a_client_whose_machine_is_gone_is_noticed_within_a_minute() {
    if lacks(&[Tool("ss")]) {
        return;
    }
    let node = Node::start("n1", &[]);
    let _idle = http::connect(node.address).expect("a connection");
    let port = format!("sport = :{}", node.address.port());
    let shown = || {
        let listed = std::process::Command::new("ss").args(["-Htno", "state", "established", &port]).output();
        String::from_utf8_lossy(&listed.expect("ss runs").stdout).into_owned()
    };
    let is_watched = || {
        let text = shown();
        let (_, timer) = text.split_once("timer:(keepalive,")?;
        timer.split_once("sec,")?.0.parse::<u32>().ok().filter(|seconds| *seconds <= 45)
    };
    assert!(crate::process::poll(PATIENCE, || is_watched().is_some()), "{}", shown());
}

#[test]
fn a_node_that_is_told_to_stop_serves_until_balancers_have_noticed() {
    let mut cluster = Cluster::start_with(2, &["--stop-delay", "2s"]);
    cluster[1].put("key", "value");
    let told = Instant::now();
    cluster[2].signal(Signal::TERM);
    cluster.wait_until("its health says so", PATIENCE, || cluster[2].get("/api/v1/health").status == 503);
    while told.elapsed() < Duration::from_millis(1500) {
        let answer = cluster[2].request("GET", &key_path("key"), &[("connection", "keep-alive")], b"");
        assert_eq!((answer.status, answer.header("connection")), (200, Some("close")));
        assert_eq!(cluster[1].view().expect("a view").members["n2"].0, "healthy", "it is still a member");
        sleep(Duration::from_millis(100));
    }
    assert!(cluster.node(2).process().wait(PATIENCE).success());
    assert!(told.elapsed() > Duration::from_secs(2));
}

#[test]
fn five_hundred_connections_that_dawdle_disturb_nobody() {
    if lacks(&[OpenFiles(4096)]) {
        return;
    }
    let cluster = Cluster::start_with(2, &["--header-timeout", "1s"]);
    let to = cluster[1].address;
    let _alone = crate::measured();
    let dawdling = std::thread::spawn(move || {
        runtime().block_on(async move {
            let mut streams = Vec::new();
            for _ in 0..500 {
                let mut stream = connect_from([127, 0, 0, 2], to).await.expect("a connection");
                stream.write_all(b"GET /api/v1/health HTTP/1.1\r\nx: ").await.expect("it is sent");
                streams.push(stream);
            }
            let started = Instant::now();
            while started.elapsed() < Duration::from_secs(2) {
                for stream in &mut streams {
                    // Fails once the node has had enough.
                    let _ = stream.write_all(b"y").await;
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            let mut told = 0;
            for stream in &mut streams {
                let mut answer = Vec::new();
                let _ = stream.read_to_end(&mut answer).await;
                told += usize::from(answer.starts_with(b"HTTP/1.1 408 "));
            }
            told
        })
    });
    let mut took = Vec::new();
    for number in 0.. {
        let asked = Instant::now();
        let key = format!("key-{number}");
        cluster[1].put(&key, "value");
        assert_eq!(cluster[1].value(&key).as_deref(), Some("value"));
        took.push(asked.elapsed());
        if dawdling.is_finished() {
            break;
        }
        sleep(Duration::from_millis(2));
    }
    // A client that goes on sending after it was told may lose the answer to a reset.
    let told: usize = dawdling.join().expect("no panic");
    took.sort_unstable();
    // The figure is for the benchmark; here other tests run beside it.
    let p99 = took[took.len() * 99 / 100];
    println!("{} rounds, p99 {p99:?}, {told} of 500 told", took.len());
    assert!(p99 < Duration::from_millis(500), "{p99:?}");
    assert_eq!(refused(&cluster[1], "head_time"), 500);
}
