//! Tests the console in a real browser: the cluster overview, node failures, and key operations.
//! Run with `make test SUITE=console`, which requires the Debian packages `chromium` and
//! `chromium-driver`. Screenshots of each step are saved in `target/tmp/console`.

mod browser;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::mpsc;

use browser::Browser;
use serde_json::json;
use shoal_kit::cluster::Cluster;
use shoal_kit::files::TempDir;
use shoal_kit::node::Node;
use shoal_kit::process::{WAIT_TIMEOUT, poll, run};
use shoal_kit::resp::Client;

const WINDOW: (u32, u32) = (1280, 2400);
const FITS_WINDOW: &str = "return document.documentElement.scrollWidth <= innerWidth";

fn open(cluster: &Cluster, node: usize) -> Browser {
    let browser = Browser::open(&format!("http://{}/", cluster[node].address), WINDOW);
    browser.wait_for("#health", "All 3 nodes are healthy");
    browser
}

#[test]
fn console_shows_node_failure_and_fails_over() {
    let mut cluster = Cluster::start(3);
    for number in 0..100 {
        cluster[1].put(&format!("key-{number}"), "value");
    }

    let page = open(&cluster, 1);
    page.wait_for("#members", "n3");
    page.screenshot("1-healthy");
    assert_eq!(page.accessibility_violations(), [""; 0]);
    assert_eq!(page.console_errors(), [""; 0]);

    cluster.kill(3);
    page.wait_for("#events", "n3 is not responding and is suspect");
    page.screenshot("2-suspected");
    page.wait_for("#health", "n3 is dead");
    page.wait_for("#events", "New ring of 2 nodes");
    page.wait_for("#agreement", "All nodes agree on key ownership, ");
    page.wait_for("#events", "n1 synced ");
    page.wait_for("#events", "Repaired, ");
    page.screenshot("3-dead");

    // A node that has restarted does not know of its own death, or of earlier traffic.
    cluster.restart(3);
    page.wait_for("#health", "All 3 nodes are healthy");
    let late = open(&cluster, 3);
    late.wait_for("#events", "n3 is dead");
    late.wait_for("#failures", "n3 died ");
    late.wait_for("#failures", "n3 restarted ");
    late.wait_for("#failures", "No node reports lost keys");
    let highest_rate = || late.text("#charts .axis.y span").parse().unwrap_or(0.0);
    assert!(poll(WAIT_TIMEOUT, || highest_rate() > 1.0));
    late.screenshot("3-opened-later");
    drop(late);

    cluster.kill(1);
    page.wait_for("#events", "Lost connection to n1; switched to");
    page.wait_for("#health", "n1 is dead");
    page.screenshot("4-other-node");
    assert_eq!(page.console_errors(), [""; 0]);

    let is_member = |url: &String| {
        cluster_addresses(&cluster)
            .iter()
            .any(|member| url.starts_with(member))
    };
    let external: Vec<String> = page
        .requested_urls()
        .into_iter()
        .filter(|url| !is_member(url))
        .collect();
    assert_eq!(
        external, [""; 0],
        "the page should only contact cluster members"
    );

    // The others refuse a page of n1 once it is no member.
    page.click("[aria-label='n1: Remove …']");
    page.click("#dialog .danger");
    page.wait_for("#health", "Both nodes are healthy");
}

#[test]
fn console_shows_zones_and_warns_if_they_are_uneven() {
    shoal_kit::process::use_all_slots();
    let mut cluster = Cluster::start_with(3, &["--zone=east"]);
    let page = open(&cluster, 1);
    cluster.add(&["--zone=west"]);
    page.wait_for("#members", "west");
    page.wait_for("#findings", "4096 slots have all replicas in one zone");
}

#[test]
fn console_shows_hits_writes_slow_commands_and_prefixes() {
    let cluster = Cluster::start_with(3, &["--slow-log-threshold=0s"]);
    let mut client = Client::connect(cluster[2].address);
    for (name, window) in [("wide", (1440, 1900)), ("narrow", (390, 3800))] {
        let page = Browser::open(&format!("http://{}/", cluster[1].address), window);
        page.wait_for("#members", " of ");

        let is_drawn = r"const text = document.querySelector('#charts').textContent;
            return /writes [1-9]/.test(text) && /Hit ratio2[4-6] %/.test(text) && /\d:\d\d:/.test(text)";
        assert!(poll(WAIT_TIMEOUT, || {
            client.pipeline(&[
                "INCR rate:1",
                "GET rate:1",
                "HGETALL a",
                "GETEX b EX 1",
                "HMGET c f",
            ]);
            page.run(is_drawn) == true
        }));

        page.wait_for("#slow", "n2");
        page.click("#measure");
        page.wait_for("#prefixes", "rate:");

        page.screenshot(&format!("10-statistics-{name}"));
        assert_eq!(page.run(FITS_WINDOW), true);
        assert_eq!(page.accessibility_violations(), [""; 0]);
        assert_eq!(page.console_errors(), [""; 0]);
    }
}

#[test]
fn last_node_is_described_in_the_singular_and_its_loss_not_as_repaired() {
    let mut cluster = Cluster::start(3);
    let page = open(&cluster, 1);
    page.wait_for("#agreement", "All nodes agree");
    cluster.stop(2);
    cluster.stop(3);
    cluster.kill(2);
    cluster.kill(3);
    page.wait_for("#events", "% of the keys");
    page.wait_for("#health", "keys were lost");
    page.wait_for("#health", "1 of 3 nodes is healthy; n2 and n3 are dead");
    page.wait_for("#replicas", "Each key has 1 replica instead of 2");
    page.wait_for("#events", "New ring of 1 node");
    page.wait_for("#failures", "Keys were lost");
    page.wait_for("#findings", "Critical: keys were lost");
    page.screenshot("11-last-node");
    let dead_labels = "return [...document.querySelectorAll('#ring text[data-status=unhealthy]')].map((label) => label.textContent)";
    assert_eq!(page.run(dead_labels), json!(["n2", "n3"]));
    assert_eq!(
        page.run("return /1 nodes|Repaired/.test(document.querySelector('#events').textContent)"),
        false
    );

    page.click("[aria-label='n2: Remove …']");
    page.click("#dialog .danger");
    page.wait_for("#health", "1 of 2 nodes is healthy; n3 is dead");
}

#[test]
fn console_names_a_refused_command_and_its_client() {
    let cluster = Cluster::start(3);
    let mut client = Client::connect(cluster[2].address);
    client.pipeline(&["CLIENT SETNAME worker", "SET a 1", "XACK jobs workers 1"]);

    for (name, window) in [("wide", WINDOW), ("narrow", (400, 4200))] {
        let page = Browser::open(&format!("http://{}/", cluster[1].address), window);
        page.wait_for("#findings", "Warning: XACK is refused");
        page.wait_for("#health", "All 3 nodes are healthy; 1 warning");
        assert_eq!(
            page.run("return document.querySelector('#health').dataset.status"),
            "suspect"
        );
        page.wait_for("#commands", "1 (UNSUPPORTED)");
        page.wait_for("#clients", "worker");
        page.screenshot(&format!("12-refused-{name}"));

        page.click("#language");
        page.wait_for("#findings", "警告：XACK 被拒绝");
        page.screenshot(&format!("12-refused-{name}-zh"));
        assert_eq!(page.run(FITS_WINDOW), true);
        assert_eq!(page.accessibility_violations(), [""; 0]);
        assert_eq!(page.console_errors(), [""; 0]);
    }
}

#[test]
fn keys_are_listed_by_prefix_and_the_largest_is_shown_as_a_table() {
    let cluster = Cluster::start(3);
    let mut client = Client::connect(cluster[2].address);
    client.set_all(&Vec::from_iter((0..150).map(|n| format!("user:{n}"))), "v");
    client.add_all("RPUSH queue", (0..1500).map(|n| format!("job-{n}")));
    client.set_up(&["SELECT 3", "HSET user:x name <b>Alice</b>"]);
    let page = open(&cluster, 1);

    page.tab_to("#key");
    page.press("user:");
    page.click("#list");
    page.wait_for("#listed", "100 keys; there may be more");
    page.click("#more-keys");
    page.wait_for("#listed", "50 keys");

    page.run("document.querySelector('#database').value = 3");
    page.click("#list");
    page.wait_for("#listed", "user:x (database 3)");
    page.click("#listed li button");
    page.wait_for("#collection", "name\t<b>Alice</b>");

    page.click("#measure");
    page.wait_for("#large tbody tr", "queue");
    page.click("#large tbody button");
    page.wait_for("#found", "1,500 members");
    let size = page.text("#large tbody td:last-child");
    assert!(page.text("#found dl").contains(&size), "{size}");
    page.click("#next-page");
    page.wait_for("#collection", "1499\tjob-1499");

    page.screenshot("13-collection");
    assert_eq!(page.accessibility_violations(), [""; 0]);
    assert_eq!(page.console_errors(), [""; 0]);
}

fn cluster_addresses(cluster: &Cluster) -> Vec<String> {
    (1..=3)
        .map(|number| format!("http://{}/", cluster[number].address))
        .collect()
}

#[test]
fn key_can_be_written_read_and_deleted_by_keyboard() {
    let cluster = Cluster::start(3);
    let page = open(&cluster, 2);

    page.tab_to("#key");
    page.press("user:7\u{e007}");
    page.wait_for("#found", "Key user:7 not found.");

    page.tab_to("#value");
    page.press("Alice");
    page.tab_to("#found form button");
    page.press("\u{e007}");
    page.wait_for("#found", "Stored.");
    assert_eq!(
        cluster[1].get("/api/v1/cache/user:7").expect(200)["value"],
        "Alice"
    );

    page.wait_for("#found", "5 B");
    page.screenshot("5-key");
    assert_eq!(page.accessibility_violations(), [""; 0]);

    page.tab_to("#found .danger");
    page.press("\u{e007}");
    page.wait_for("#dialog", "This deletes user:7 on all nodes.");
    page.screenshot("6-confirmation");
    assert_eq!(page.accessibility_violations(), [""; 0]);

    page.tab_to("#dialog .danger");
    page.press("\u{e007}");
    page.wait_for("#found", "user:7 was deleted.");
    assert_eq!(cluster[1].value("user:7"), None);
    assert_eq!(page.console_errors(), [""; 0]);
}

#[test]
fn edit_keeps_the_content_type_and_the_ttl_and_overwrites_no_other_write() {
    let cluster = Cluster::start(3);
    cluster[1].request(
        "PUT",
        "/api/v1/cache/a?ttl=5000",
        &[("content-type", "text/csv")],
        b"1,2",
    );
    let page = open(&cluster, 1);
    page.tab_to("#key");
    page.press("a\u{e007}");
    page.wait_for("#found", "text/csv");
    page.tab_to("#found form button");
    page.press("\u{e007}");
    page.wait_for("#found", "Stored.");
    assert_eq!(
        cluster[1].get("/api/v1/cache/a").header("content-type"),
        Some("text/csv")
    );
    let mut client = Client::connect(cluster[1].address);
    assert!(client.query("TTL a").integer() > 4000);

    client.query("SET a newer");
    page.click("#found form button");
    page.wait_for("#found", "the key has changed meanwhile");
    assert_eq!(client.query("GET a").text(), "newer");
}

#[test]
fn binary_key_is_listed_as_base64_without_a_link() {
    let cluster = Cluster::start(3);
    for _ in 0..10 {
        cluster[1].get("/api/v1/cache/%FF%FE");
    }
    let page = open(&cluster, 1);
    page.wait_for("#hot", "//4= (base64)");
    assert_eq!(
        page.run("return document.querySelectorAll('#hot button').length"),
        0
    );
    page.screenshot("9-binary-key");
}

#[test]
fn console_prompts_for_api_key_and_rejects_a_wrong_one() {
    let dir = TempDir::new();
    let access = |name: &str| dir.path(name).display().to_string();
    assert_eq!(run(&["init", &access("")]).code, 0);
    let flags = [
        "--cluster-secret-file",
        &access("cluster-secret"),
        "--api-keys-file",
        &access("api-keys"),
    ];
    let node = Node::start("n1", &flags);

    let [metrics, admin] = ["metrics-key", "admin-key"]
        .map(|name| fs::read_to_string(access(name)).expect("key file should be readable"));
    let page = Browser::open(&format!("http://{}/console", node.address), (400, 800));
    page.wait_for("#dialog", "This cluster requires an API key");

    // Enter the metrics-only API key, which the console must reject.
    page.press(&format!("{}\u{e007}", metrics.trim()));
    page.wait_for("#dialog", "The API key is invalid");
    assert!(
        page.text("#dialog").contains(&node.address.to_string()),
        "the prompt should name the recipient"
    );
    page.screenshot("7-key");

    page.press(&format!("{}\u{e007}", admin.trim()));
    page.wait_for("#health", "The node is healthy");
    assert_eq!(
        page.run("return document.querySelector('#dialog').open"),
        false,
        "the API key dialog should be closed"
    );

    page.screenshot("8-narrow");
    assert_eq!(page.accessibility_violations(), [""; 0]);
    assert_eq!(page.run("return innerWidth"), 400);
    let width = page.run("return document.documentElement.scrollWidth - innerWidth");
    assert!(
        width.as_f64().is_some_and(|width| width <= 0.0),
        "the page overflows a phone screen by {width} pixels"
    );
}

#[test]
fn console_does_not_send_the_key_to_another_process_on_the_port() {
    let dir = TempDir::new();
    let access = |name: &str| dir.path(name).display().to_string();
    assert_eq!(run(&["init", &access("")]).code, 0);
    let flags = [
        "--cluster-secret-file",
        &access("cluster-secret"),
        "--api-keys-file",
        &access("api-keys"),
    ];
    let mut node = Node::start("n1", &flags);

    let key = fs::read_to_string(access("admin-key")).expect("key file should be readable");
    let page = Browser::open(&format!("http://{}/console", node.address), (800, 800));
    page.wait_for("#dialog", "This cluster requires an API key");
    page.run(
        "const send = fetch; window.credentials = []; \
         window.fetch = (url, options) => (credentials.push(options.headers?.authorization), send(url, options))",
    );

    page.press(&format!("{}\u{e007}", key.trim()));
    page.wait_for("#health", "The node is healthy");
    // Any later request can be in flight when the node dies. The browser then repeats it on a new
    // connection.
    assert_eq!(
        page.run("return credentials")
            .to_string()
            .matches(key.trim())
            .count(),
        1
    );

    node.process().kill();
    let (impostor, (sender, requests)) = (
        TcpListener::bind(node.address).expect("port should be free"),
        mpsc::channel(),
    );
    std::thread::spawn(move || {
        for mut stream in impostor.incoming().flatten() {
            let mut request = [0; 4096];
            let bytes = stream.read(&mut request).unwrap_or_default();
            let _ = stream
                .write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{}");
            let _ = sender.send(String::from_utf8_lossy(&request[..bytes]).into_owned());
        }
    });

    page.wait_for("#dialog", "Send your API key to");
    assert_eq!(
        requests
            .try_iter()
            .find(|request| request.contains(key.trim())),
        None
    );

    page.click("#dialog button");
    let mut later = std::iter::from_fn(|| requests.recv_timeout(WAIT_TIMEOUT).ok()).take(100);
    assert!(
        later.any(|request| request.contains(key.trim())),
        "the operator has confirmed"
    );
}
