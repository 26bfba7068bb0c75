//! Pub/sub on real nodes. The simulation checks order and gaps under faults, and
//! `tests/compat/redis` the replies.

use std::assert_matches;
use std::io::{Read, Write};

use shoal::client::{self, ClientError};
use shoal_kit::files::ApiKeys;
use shoal_kit::resp::{Client, Reply, connect, encode, redis_port};

use crate::cluster::Cluster;
use crate::node::Node;
use crate::process::{Signal, WAIT_TIMEOUT, poll};
use crate::redis::Redis;

fn payload(subscriber: &mut Client) -> String {
    subscriber
        .reply()
        .array()
        .last()
        .expect("a message should have elements")
        .text()
        .into()
}

#[test]
fn messages_reach_every_node_in_order_from_pipelines_transactions_and_scripts() {
    let mut cluster = Cluster::start(4);
    let mut subscribers = [
        (1, "SUBSCRIBE news"),
        (2, "PSUBSCRIBE n*"),
        (3, "SUBSCRIBE news"),
    ]
    .map(|(node, command)| {
        let mut client = Client::connect(cluster[node].address);
        assert_eq!(client.query(command).array()[2].integer(), 1);
        client
    });

    let mut publisher = Client::connect(cluster[1].address);
    assert_eq!(
        publisher.query("PUBSUB NUMSUB news").array()[1].integer(),
        2
    );

    // The first script runs twice at its primary, and the second is abandoned there.
    let script = |other: &str, number: usize| {
        format!(
            "EVAL redis.call('incr','{{a}}')redis.call('publish','news',{number})redis.call('incr','{other}') 0"
        )
    };
    publisher.pipeline(&[
        "MULTI",
        "PUBLISH news 0",
        &script("{a}2", 1),
        "PUBLISH news 2",
        "EXEC",
        &script("b", 3),
    ]);
    publisher.pipeline(&[
        "WATCH w",
        "INCR w",
        "MULTI",
        "PUBLISH news never",
        "EXEC",
        "SPUBLISH news never",
    ]);

    cluster.kill(4);
    let padded = |number: usize| {
        format!(
            "{number}{}",
            ".".repeat(if number % 100 == 50 { 100_000 } else { 0 })
        )
    };
    let replies = publisher.pipeline(&Vec::from_iter(
        (4..500).map(|number| format!("PUBLISH news {}", padded(number))),
    ));
    assert!(replies.iter().all(|reply| reply.integer() > 0));

    for subscriber in &mut subscribers {
        for number in 0..500 {
            assert_eq!(payload(subscriber), padded(number));
        }
    }
}

#[tokio::test]
async fn subscribers_of_a_node_that_missed_a_message_are_disconnected() {
    let mut cluster = Cluster::start(2);
    let mut stream = client::Client::new([cluster[2].address.to_string()])
        .subscribe(&["news"], &[])
        .await
        .unwrap();
    let (publisher, mut redis) = (
        client::Client::new([cluster[1].address.to_string()]),
        Redis::connect(cluster[2].address),
    );
    publisher.publish("news", &b"\xff\n"[..]).await.unwrap();
    assert_eq!(stream.next().await.unwrap().data, b"\xff\n"[..]);
    redis.expect(&[("SUBSCRIBE news", "[subscribe news :1]")]);
    cluster.stop(2);
    let large = format!("PUBLISH other {}", "v".repeat(1 << 20));
    Client::connect(cluster[1].address).pipeline(&[&*large; 12]);
    cluster.resume(2);
    assert_eq!(redis.reply(), "closed");
    assert!(
        matches!(stream.next().await, Err(ClientError::Interrupted { reason, .. }) if reason.contains("lost"))
    );
}

#[test]
fn slow_subscriber_is_disconnected_and_delays_nobody() {
    let cluster = Cluster::start_with(1, &["--max-body-memory", "8MiB"]);
    let (mut slow, [mut fast, mut publisher]) = (
        connect(cluster[1].address),
        [(); 2].map(|()| Client::connect(cluster[1].address)),
    );
    slow.write_all(&encode(&["SUBSCRIBE", "news"]))
        .and_then(|()| slow.read_exact(&mut [0; 4]))
        .unwrap();
    fast.query("SUBSCRIBE news");
    for _ in 0..100 {
        publisher
            .query(&format!("PUBLISH news {}", "v".repeat(300_000)))
            .integer();
        assert_eq!(payload(&mut fast).len(), 300_000);
    }
    assert_eq!(
        publisher.query("PUBSUB NUMSUB news").array()[1].integer(),
        1
    );
    assert_eq!(cluster[1].metric("shoal_slow_subscribers_total"), 1);
}

#[test]
fn channels_follow_the_prefixes_of_an_api_key_until_it_is_revoked() {
    let keys = ApiKeys::new();
    let (narrow, all) = (
        keys.issue(&["narrow", "--prefix", "a/"]),
        keys.issue(&["all"]),
    );
    let node = Node::start("n1", &keys.flags());
    assert!(poll(WAIT_TIMEOUT, || node.is_healthy()));
    let (mut redis, mut other) = (
        Redis::connect(node.address),
        Client::login(node.address, &all),
    );
    other.query("SUBSCRIBE secret");

    assert_eq!(
        node.request(
            "GET",
            "/api/v1/subscribe?pattern=*",
            &[("x-api-key", &narrow)],
            b""
        )
        .status,
        403
    );

    redis.expect(&[
        (&format!("AUTH {narrow}"), "OK"),
        ("PUBLISH secret x", "-NOPERM…"),
        (
            "EVAL redis.call('get','a/')redis.call('publish','secret',1) 0",
            "-NOPERM…",
        ),
        ("SUBSCRIBE a/1 secret", "-NOPERM…"),
        ("PSUBSCRIBE a*", "-NOPERM…"),
        ("PUBSUB CHANNELS", "[]"),
        (
            &format!("PUBSUB CHANNELS a/[{}", "x".repeat(1024)),
            "-TOOLARGE pattern too long…",
        ),
        ("PSUBSCRIBE a/*", "[psubscribe a/* :1]"),
    ]);

    keys.revoke_all();
    node.signal(Signal::HUP);
    assert_eq!(redis.reply(), "closed");
}

#[test]
fn sentinels_name_one_successor_when_a_master_dies() {
    let mut cluster = Cluster::start_with(3, &["--redis-sentinel-listen", "127.0.0.1:0"]);
    let mut sentinels = [1, 3].map(|node| Client::connect(redis_port(&cluster[node], "sentinel")));

    for sentinel in &mut sentinels {
        assert!(poll(WAIT_TIMEOUT, || sentinel
            .query("SENTINEL SENTINELS cache")
            .array()
            .len()
            == 2));
        assert!(sentinel.info("master0").ends_with("sentinels=3"));
        assert_matches!(
            sentinel.query("PUBLISH +switch-master forged"),
            Reply::Error(_)
        );
        sentinel.query("SUBSCRIBE +switch-master");
    }
    Client::connect(cluster[1].address).query("PUBLISH +switch-master forged");

    let [one, dead, other] =
        [1, 2, 3].map(|node| cluster[node].address.to_string().replace(':', " "));
    cluster.kill(2);

    let messages = sentinels.each_mut().map(payload);
    assert!(
        [one, other].iter().any(|living| messages
            .iter()
            .all(|message| *message == format!("cache {dead} {living}"))),
        "{messages:?}"
    );
}
