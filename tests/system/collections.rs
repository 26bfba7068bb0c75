//! Large collections on real nodes. `tests/compat/redis` compares the replies of their commands with Redis.

use std::thread;

use serde_json::json;
use shoal_kit::full;
use shoal_kit::resp::{Client, Reply, encode};

use crate::cluster::Cluster;
use crate::process::WAIT_TIMEOUT;

const SENT: &str = "shoal_link_sent_bytes_total";

/// Runs `command` with members of 16 bytes, each preceded by `before`.
fn fill(client: &mut Client, command: &str, before: &str, members: usize) {
    for first in (0..members).step_by(2000) {
        let arguments =
            String::from_iter((first..first + 2000).map(|number| format!("{before} {number:016}")));
        client.query(&format!("{command}{arguments}")).integer();
    }
}

#[test]
fn large_collection_is_changed_and_read_in_place_and_survives_its_primary() {
    let _exclusive = crate::run_exclusively();
    let mut cluster = Cluster::start_with(3, &["--max-memory", "32MiB"]);
    full::fill(&cluster);
    let (key, mut client) = (cluster.key_owned_by(2), Client::connect(cluster[1].address));
    fill(&mut client, &format!("ZADD {key}"), " 1", 100_000);
    let before = full::total(&cluster, SENT);
    for number in 0..20 {
        let replies = client.pipeline(&[
            format!("ZADD {key} 2 new{number}"),
            format!("ZPOPMIN {key}"),
            format!("ZSCAN {key} 0"),
        ]);
        assert_eq!(replies[1].array()[0].text(), format!("{number:016}"));
    }
    assert!(full::total(&cluster, SENT) - before < 500_000, "the 5 MB of the set should stay where they are");
    cluster.kill(2);
    for node in cluster.running() {
        assert_eq!(Client::connect(node.address).query(&format!("ZCOUNT {key} 2 2")).integer(), 20);
    }
    cluster.wait_until("the set has two replicas", WAIT_TIMEOUT, || cluster.is_replicated());
    let [one, other] = [1, 3]
        .map(|node| Client::connect(cluster[node].address).query(&format!("ZRANGE {key} 0 -1 WITHSCORES")));
    assert!(one == other && one.array().len() == 200_000);
}

#[test]
fn collections_count_against_the_memory_limit() {
    let cluster = Cluster::start_with(1, &["--max-memory", "16MiB", "--max-value-size", "1MiB"]);
    let mut client = Client::connect(cluster[1].address);
    fill(&mut client, "SADD {s}", "", 40_000);
    client.pipeline(&Vec::from_iter((0..40).map(|number| format!("COPY {{s}} {{s}}{number}"))));
    assert!((2..16).contains(&client.query("DBSIZE").integer()));
}

#[test]
fn members_move_between_slots_without_loss_or_duplicates() {
    let cluster = Cluster::start(3);
    let mut client = Client::connect(cluster[1].address);
    client.query(&format!("RPUSH from{}", String::from_iter((0..150).map(|number| format!(" {number}")))));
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
    assert_eq!(client.pipeline(&["LLEN to", "SCARD all"]), [150, 150].map(Reply::Integer));
}

#[test]
fn script_invalidates_a_tag_that_other_clients_are_adding_to() {
    const INVALIDATE: &str =
        "for _, key in ipairs(redis.call('sscan', 'tag', 0, 'match', 'old*', 'count', 1e6)[2]) do
        redis.call('del', key) redis.call('srem', 'tag', key) end return 1";
    let cluster = Cluster::start(3);
    let [mut flusher, mut writer] = [1, 2].map(|node| Client::connect(cluster[node].address));
    let keys = Vec::from_iter((0..100).map(|number| format!("old{number}")));
    flusher.set_all(&keys, "v");
    flusher.query(&format!("SADD tag {}", keys.join(" ")));
    flusher.send(&encode(&["EVAL", INVALIDATE, "0"]));
    (0..200).for_each(|number| _ = writer.query(&format!("SADD tag new{number}")));
    assert_eq!(
        [flusher.reply(), flusher.query("DBSIZE"), flusher.query("SCARD tag")],
        [1, 1, 200].map(Reply::Integer)
    );
}

#[test]
fn http_shows_a_collection_in_pages() {
    let cluster = Cluster::start(3);
    let mut client = Client::connect(cluster[1].address);
    fill(&mut client, "RPUSH list", "", 2000);
    client.query("ZADD ranks inf b 1.5 a");
    for node in cluster.running() {
        let [first, last, ranks] = ["list", "list?offset=1999", "ranks"]
            .map(|target| node.get(&format!("/api/v1/cache/{target}")).expect(200));
        assert_eq!(
            json!([first["type"], first["length"], first["next_offset"]]),
            json!(["list", 2000, 1024])
        );
        assert_eq!(json!([last["value"], last["next_offset"]]), json!([["0000000000001999"], null]));
        assert_eq!(ranks["value"], json!([["a", "1.5"], ["b", "inf"]]));
    }
}
