//! Large collections on real nodes. `tests/compat/redis` compares the replies of their commands
//! with Redis.

use std::thread;

use serde_json::{Value, json};
use shoal_kit::full;
use shoal_kit::resp::{Client, Reply, encode};

use crate::cluster::Cluster;
use crate::http::Response;
use crate::node::Node;
use crate::process::{Process, WAIT_TIMEOUT};
use crate::shared;

const SENT: &str = "shoal_link_sent_bytes_total";

/// Runs `command` with members of 16 bytes, each preceded by `before`.
fn fill(client: &mut Client, command: &str, before: &str, members: usize) {
    client.add_all(
        command,
        (0..members).map(|number| format!("{before}{number:016}")),
    );
}

#[test]
fn large_collection_is_changed_and_read_in_place_and_survives_its_primary() {
    let _heavy = crate::run_as_heavy();
    let mut cluster = Cluster::start_with(3, &["--max-memory", "32MiB", "--repair-delay", "0s"]);
    full::fill(&cluster);
    let (key, mut client) = (cluster.key_owned_by(2), Client::connect(cluster[1].address));
    fill(&mut client, &format!("ZADD {key}"), "1 ", 100_000);

    let before = full::total(&cluster, SENT);
    for number in 0..20 {
        let replies = client.pipeline(&[
            format!("ZADD {key} 2 new{number}"),
            format!("ZPOPMIN {key}"),
            format!("ZSCAN {key} 0"),
        ]);
        assert_eq!(replies[1].array()[0].text(), format!("{number:016}"));
    }
    assert!(
        full::total(&cluster, SENT) - before < 500_000,
        "the 5 MB of the set should stay where they are"
    );

    cluster.kill(2);
    for node in cluster.running() {
        assert_eq!(
            Client::connect(node.address)
                .query(&format!("ZCOUNT {key} 2 2"))
                .integer(),
            20
        );
    }

    cluster.wait_until("the set has two replicas", WAIT_TIMEOUT, || {
        cluster.is_replicated()
    });
    let [one, other] = [1, 3].map(|node| {
        Client::connect(cluster[node].address).query(&format!("ZRANGE {key} 0 -1 WITHSCORES"))
    });
    assert!(one == other && one.array().len() == 200_000);
}

#[test]
fn collections_count_against_the_memory_limit() {
    let cluster = Cluster::start_with(1, &["--max-memory", "16MiB", "--max-value-size", "1MiB"]);
    let mut client = Client::connect(cluster[1].address);
    fill(&mut client, "SADD {s}", "", 40_000);
    client.set_up(&Vec::from_iter(
        (0..40).map(|number| format!("COPY {{s}} {{s}}{number}")),
    ));
    assert!((2..16).contains(&client.query("DBSIZE").integer()));
}

#[test]
fn members_move_between_slots_without_loss_or_duplicates() {
    let cluster = shared::cluster(3);
    let mut client = Client::connect(cluster[1].address);
    client.add_all("RPUSH from", (0..150).map(|number| number.to_string()));
    thread::scope(|scope| {
        for mut client in cluster.addresses().into_iter().map(Client::connect) {
            scope.spawn(move || {
                while let Reply::Text(item) = client.query("RPOPLPUSH from to") {
                    client.pipeline(&[
                        format!("SADD own{item} {item}"),
                        format!("SUNIONSTORE all all own{item}"),
                    ]);
                }
            });
        }
    });
    assert_eq!(
        client.pipeline(&["LLEN to", "SCARD all"]),
        [150, 150].map(Reply::Integer)
    );
}

#[test]
fn script_invalidates_a_tag_that_other_clients_are_adding_to() {
    const INVALIDATE: &str =
        "for _, key in ipairs(redis.call('sscan', 'tag', 0, 'match', 'old*', 'count', 1e6)[2]) do
        redis.call('del', key) redis.call('srem', 'tag', key) end return 1";
    let cluster = shared::cluster(3);
    let [mut flusher, mut writer] = [1, 2].map(|node| Client::connect(cluster[node].address));
    let keys = Vec::from_iter((0..100).map(|number| format!("old{number}")));
    flusher.set_all(&keys, "v");
    flusher.add_all("SADD tag", keys);
    flusher.send(&encode(&["EVAL", INVALIDATE, "0"]));
    for number in 0..200 {
        writer.query(&format!("SADD tag new{number}"));
    }
    assert_eq!(
        [
            flusher.reply(),
            flusher.query("DBSIZE"),
            flusher.query("SCARD tag")
        ],
        [1, 1, 200].map(Reply::Integer)
    );
}

/// Reads the page after `page`, whose `next_cursor` may be missing.
fn page_after(node: &Node, key: &str, page: &Value) -> Response {
    node.get(&format!(
        "/api/v1/cache/{key}?cursor={}",
        page["next_cursor"].as_u64().unwrap_or(0)
    ))
}

#[test]
fn http_shows_a_collection_in_pages() {
    let cluster = shared::cluster(3);
    let mut client = Client::connect(cluster[1].address);
    fill(&mut client, "RPUSH list", "", 2000);
    client.query("ZADD ranks inf b 1.5 a");
    for node in cluster.running() {
        let [first, ranks] = ["list", "ranks"].map(|key| node.read(key).expect(200));
        assert_eq!(
            json!([first["type"], first["length"], first["value"][1023]]),
            json!(["list", 2000, "0000000000001023"])
        );
        let last = page_after(node, "list", &first).expect(200);
        assert_eq!(
            last["value"],
            Value::from_iter((1024..2000).map(|number| format!("{number:016}")))
        );
        assert_eq!(last["next_cursor"], Value::Null);
        assert_eq!(ranks["value"], json!([["a", "1.5"], ["b", "inf"]]));
        node.get("/api/v1/cache/list?offset=1024").expect(400);
    }
}

#[test]
fn http_pages_skip_no_member_while_others_are_removed() {
    let cluster = shared::cluster(2);
    let mut client = Client::connect(cluster[1].address);
    for (add, before, remove) in [("SADD", "", "SREM"), ("ZADD", "1 ", "ZREM")] {
        fill(&mut client, &format!("{add} key"), before, 6000);
        let mut page = Value::Null;
        while page.is_null() || page["next_cursor"].is_u64() {
            page = page_after(&cluster[2], "key", &page).expect(200);
            let members = page["value"].as_array().unwrap().iter();
            let names =
                Vec::from_iter(members.filter_map(|member| member.as_str().or(member[0].as_str())));
            assert!(names.len() <= 1024);
            client.query(&format!("{remove} key {}", names.join(" ")));
        }
        assert_eq!(client.query("EXISTS key").integer(), 0, "{add}");
    }
}

#[test]
fn list_cursor_survives_appends_and_fails_if_items_move() {
    let cluster = Cluster::start(1);
    let mut client = Client::connect(cluster[1].address);
    fill(&mut client, "RPUSH list", "", 2000);
    for (change, status) in [
        ("RPUSH list new", 200),
        ("LPOP list", 409),
        ("LTRIM list 0 9", 409),
    ] {
        let first = cluster[1].read("list").expect(200);
        client.query(change);
        page_after(&cluster[1], "list", &first).expect(status);
    }
}

#[test]
fn cli_reads_a_set_that_keeps_growing() {
    let cluster = Cluster::start(1);
    let mut client = Client::connect(cluster[1].address);
    fill(&mut client, "SADD set", "", 20_000);
    let mut get = Process::spawn(["get", "set", "--node", &cluster[1].address.to_string()]);
    for number in (0..)
        .take_while(|_| get.exit_status().is_none())
        .take(100_000)
    {
        client.query(&format!("SADD set new{number}"));
    }
    assert!(get.wait(WAIT_TIMEOUT).success(), "{}", get.log().text());
    let output = get.output().text();
    let members = output
        .lines()
        .flat_map(|line| serde_json::from_str::<Vec<String>>(line).unwrap());
    assert_eq!(
        members.filter(|member| !member.starts_with("new")).count(),
        20_000
    );
}

#[test]
#[ignore = "needs the optimized binary; run make test SUITE=timing"]
fn collection_larger_than_a_frame_survives_a_join_and_a_kill_while_it_changes() {
    const MEMBERS: usize = 700_000;
    let mut cluster = Cluster::start_with(1, &["--max-memory", "2GiB"]);
    let mut client = Client::connect(cluster[1].address);
    client.add_all(
        "ZADD tag",
        (0..MEMBERS).map(|number| format!("{number} {number:073}")),
    );

    let mut first = 0;
    cluster.add(&["--max-memory", "2GiB"]);
    thread::scope(|scope| {
        let joining = scope.spawn(|| cluster.wait_until_replicated(3 * WAIT_TIMEOUT));
        while !joining.is_finished() {
            client.set_up(&[
                "ZPOPMIN tag".into(),
                format!("ZADD tag {0} {0:073}", first + MEMBERS),
            ]);
            first += 1;
        }
    });

    cluster.kill(1);
    let mut client = Client::connect(cluster[2].address);
    assert_eq!(client.query("ZCARD tag").integer(), MEMBERS as i64);
    for rank in (0..MEMBERS).step_by(97) {
        assert_eq!(
            client
                .query(&format!("ZRANK tag {:073}", first + rank))
                .integer(),
            rank as i64
        );
    }
}

#[test]
fn replica_with_less_memory_keeps_and_extends_a_large_collection() {
    let mut cluster = Cluster::start_with(1, &["--max-memory=64MiB", "--max-value-size=1MiB"]);
    fill(
        &mut Client::connect(cluster[1].address),
        "RPUSH list",
        &"v".repeat(100),
        30_000,
    );
    cluster.add(&["--max-memory=16MiB", "--max-value-size=1MiB"]);
    cluster.wait_until_replicated(WAIT_TIMEOUT);
    cluster.kill(1);
    let replies = Client::connect(cluster[2].address).pipeline(&[
        "LPOP list",
        "RPUSH list more",
        "LLEN list",
    ]);
    assert_eq!(replies[1..], [30_000, 30_000].map(Reply::Integer));
}
