//! The console in a real browser: what a person sees of a cluster, of a death, and of a key. Needs Debian's packages `chromium` and
//! `chromium-driver`: `make test-console`. Pictures of each step are in `target/tmp/console`.

mod browser;

use std::fs;

use browser::Browser;
use shoal_kit::cluster::Cluster;
use shoal_kit::files::Folder;
use shoal_kit::node::Node;
use shoal_kit::process::run;

const WINDOW: (u32, u32) = (1280, 1400);

fn open(cluster: &Cluster, node: usize) -> Browser {
    let browser = Browser::open(&format!("http://{}/", cluster[node].address), WINDOW);
    browser.wait_for("#health", "All 3 nodes are healthy");
    browser
}

#[test]
fn a_death_is_seen_without_reloading_and_the_page_outlives_its_node() {
    let mut cluster = Cluster::start(3);
    (0..100).for_each(|number| cluster[1].put(&format!("key-{number}"), "value"));
    let page = open(&cluster, 1);
    page.wait_for("#members", "n3");
    page.picture("1-healthy");
    assert_eq!(page.barriers(), [""; 0]);
    assert_eq!(page.complaints(), [""; 0]);

    cluster.kill(3);
    page.wait_for("#events", "n3 does not answer and is suspected");
    page.picture("2-suspected");
    page.wait_for("#health", "n3 is dead");
    page.wait_for("#events", "New ring of 2 nodes");
    page.wait_for("#agreement", "All nodes agree on who owns which key, ");
    page.wait_for("#events", "n1 sent missing copies of ");
    page.wait_for("#events", "Repaired, ");
    page.picture("3-dead");

    cluster.restart(3);
    page.wait_for("#health", "All 3 nodes are healthy");
    let late = open(&cluster, 2);
    late.wait_for("#events", "n3 is dead");
    late.picture("3-opened-later");
    drop(late);
    cluster.kill(1);
    page.wait_for("#events", "n1 is gone. This page now asks");
    page.wait_for("#health", "n1 is dead");
    page.picture("4-other-node");
    assert_eq!(page.complaints(), [""; 0]);
    let is_member = |url: &String| cluster_addresses(&cluster).iter().any(|member| url.starts_with(member));
    let elsewhere: Vec<String> = page.asked().into_iter().filter(|url| !is_member(url)).collect();
    assert_eq!(elsewhere, [""; 0], "only members are asked");
}

fn cluster_addresses(cluster: &Cluster) -> Vec<String> {
    (1..=3).map(|number| format!("http://{}/", cluster[number].address)).collect()
}

#[test]
fn a_key_is_written_found_and_deleted_by_the_keyboard_alone() {
    let cluster = Cluster::start(3);
    let page = open(&cluster, 2);
    page.tab_to("#key");
    page.press("user:7\u{e007}");
    page.wait_for("#found", "No node has user:7.");
    page.tab_to("#value");
    page.press("Alice");
    page.tab_to("#found form button");
    page.press("\u{e007}");
    page.wait_for("#found", "Stored.");
    assert_eq!(cluster[1].value("user:7").as_deref(), Some("Alice"));
    page.wait_for("#found", "5 B");
    page.picture("5-key");
    assert_eq!(page.barriers(), [""; 0]);
    page.tab_to("#found .danger");
    page.press("\u{e007}");
    page.wait_for("#ask", "This deletes user:7 on all nodes.");
    page.picture("6-question");
    assert_eq!(page.barriers(), [""; 0]);
    page.tab_to("#ask .danger");
    page.press("\u{e007}");
    page.wait_for("#found", "user:7 was deleted.");
    assert_eq!(cluster[1].value("user:7"), None);
    assert_eq!(page.complaints(), [""; 0]);
}

#[test]
fn a_binary_key_is_listed_as_base64_and_opens_no_other_key() {
    let cluster = Cluster::start(3);
    (0..10).for_each(|_| drop(cluster[1].get("/api/v1/cache/%FF%FE")));
    let page = open(&cluster, 1);
    page.wait_for("#hot", "//4= (base64)");
    assert_eq!(page.run("return document.querySelectorAll('#hot button').length"), 0);
    page.picture("9-binary-key");
}

#[test]
fn a_cluster_with_api_keys_asks_for_one_and_refuses_a_wrong_one() {
    let folder = Folder::new();
    let access = |name: &str| folder.path(name).display().to_string();
    assert_eq!(run(&["init", &access("")]).code, 0);
    let flags = ["--cluster-secret-file", &access("cluster-secret"), "--api-keys-file", &access("api-keys")];
    let node = Node::start("n1", &flags);
    let [metrics, admin] =
        ["metrics-key", "admin-key"].map(|name| fs::read_to_string(access(name)).expect("a key"));
    let page = Browser::open(&format!("http://{}/console", node.address), (400, 800));
    page.wait_for("#ask", "This cluster asks for an API key");
    // This one may only read the figures.
    page.press(&format!("{}\u{e007}", metrics.trim()));
    page.wait_for("#ask", "That key is not known");
    page.picture("7-key");
    page.press(&format!("{}\u{e007}", admin.trim()));
    page.wait_for("#health", "The node is healthy");
    assert_eq!(page.run("return document.querySelector('#ask').open"), false, "it asks again");
    page.picture("8-narrow");
    assert_eq!(page.barriers(), [""; 0]);
    assert_eq!(page.run("return innerWidth"), 400);
    let width = page.run("return document.documentElement.scrollWidth - innerWidth");
    assert!(
        width.as_f64().is_some_and(|width| width <= 0.0),
        "the page is {width} pixels wider than a phone"
    );
}
