//! The order of a connection's commands, and the reads that take no locks, on real nodes. The
//! simulation covers failures, and counts round trips.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use shoal_kit::resp::{Client, Reply};
use shoal_kit::round_trips::SCRIPT;
use shoal_kit::{full, proxy};

use crate::cluster::Cluster;
use crate::process::{WAIT_TIMEOUT, poll};
use crate::shared;

/// The commands of each class. Each changes whether the key `@` exists.
const LOCK: &[&str] = &["SET @ v NX", "SETNX @ v", "HSETNX @ f v"];
const VALUE: &[&str] = &["SET @ v", "HSET @ f v", "DEL @,INCR @,EXPIRE @ 600"];
const LIST: &[&str] = &["RPUSH @ v", "SADD @ v", "MULTI,ZADD @ 1 v,EXEC"];
const SCRIPTS: &[&str] = &["EVAL # 1 @"];
const DELETE: &[&str] = &["DEL @", "GETDEL @"];
const READ: &[&str] = &["GET @"];
const MESSAGE: &[&str] = &["PUBLISH @ v"];
const ACROSS_SLOTS: &[&str] = &["MSET @ v other v"];

/// Each class, with those that it waits for.
const TABLE: [(&[&str], &[&[&str]]); 7] = [
    (READ, &[LOCK, ACROSS_SLOTS]),
    (VALUE, &[LOCK, ACROSS_SLOTS]),
    (LIST, &[LOCK, VALUE]),
    (SCRIPTS, &[LOCK, VALUE, LIST, DELETE]),
    (DELETE, &[LOCK, VALUE, LIST, SCRIPTS]),
    (MESSAGE, &[LOCK, VALUE, LIST, SCRIPTS, DELETE]),
    (LOCK, &[ACROSS_SLOTS]),
];

/// Two nodes, of which each key has one. The client is at the first, so a command for that node is
/// seen before one for the second, unless it waits.
struct Pair {
    cluster: Cluster,
    /// The hash tags of the first and the second node.
    tags: [String; 2],
    rounds: usize,
}

#[test]
fn command_of_a_long_pipeline_waits_for_the_classes_that_its_row_names() {
    let mut pair = Pair::start(&[]);
    for (later, waits_for) in TABLE {
        for first in waits_for.concat() {
            for second in later {
                assert!(pair.keeps_order(first, second, 4), "{first}, {second}");
            }
        }
    }

    let is_reordered = || !pair.keeps_order(VALUE[0], VALUE[0], 3);
    assert!(poll(WAIT_TIMEOUT, is_reordered), "the test should fail");
}

#[test]
fn commands_run_in_turn_up_to_the_flag() {
    for (flags, others) in [(&[][..], 2), (&["--ordered-commands=256"], 20)] {
        let mut pair = Pair::start(flags);
        for class in [LOCK, VALUE, LIST, SCRIPTS, DELETE] {
            for second in [class[0], LOCK[0], READ[0]] {
                assert!(pair.keeps_order(class[0], second, others), "{second}");
            }
        }
    }
}

#[test]
fn lock_that_is_pipelined_with_its_read_loses_no_update() {
    const UPDATES: usize = 100;
    let cluster = shared::cluster(3);
    // The longer pipelines are ordered by class.
    let update = |address, others| {
        let mut client = Client::connect(address);
        let padded = |commands: [&str; 2]| {
            let others = (0..others).map(|number| format!("GET other{number}"));
            Vec::from_iter(commands.map(String::from).into_iter().chain(others))
        };
        for _ in 0..UPDATES {
            let count = loop {
                match &client.pipeline(&padded(["SET lock v NX", "GET count"]))[..2] {
                    [Reply::Nil, _] => {}
                    [_, count] => break count.text().parse::<usize>().unwrap(),
                    _ => unreachable!(),
                }
            };
            client.set_up(&padded([&format!("SET count {}", count + 1), "DEL lock"]));
        }
    };

    let mut client = Client::connect(cluster[1].address);
    client.set_up(&["SET count 0"]);
    thread::scope(|scope| {
        for address in cluster.addresses() {
            for others in [0, 4] {
                scope.spawn(move || update(address, others));
            }
        }
    });
    assert_eq!(client.query("GET count").text(), (6 * UPDATES).to_string());
}

#[test]
fn mget_and_exists_see_a_transaction_whole_in_a_full_cache() {
    let _heavy = crate::run_as_heavy();
    let cluster = Cluster::start_with(3, &["--max-memory=16MiB"]);
    full::fill_with(&cluster, 10_000);
    let mut writer = Client::connect(cluster[1].address);
    writer.set_up(&["MSET body 0 etag 0 a v"]);

    let is_done = AtomicBool::new(false);
    let read = |address| {
        let mut client = Client::connect(address);
        while !is_done.load(Ordering::Relaxed) {
            let replies = client.pipeline(&["MGET body etag", "EXISTS a b"]);
            assert_eq!(replies[0].array()[0], replies[0].array()[1]);
            assert_eq!(replies[1], Reply::Integer(1));
        }
    };
    thread::scope(|scope| {
        for address in cluster.addresses() {
            scope.spawn(move || read(address));
        }
        for round in 1..150 {
            let mset = format!("MSET body {round} etag {round}");
            let filler = format!("SET new{round} {}", "v".repeat(10_000));
            for command in [&mset, "RENAME a b", "RENAME b a", &filler] {
                writer.query(command);
            }
        }
        is_done.store(true, Ordering::Relaxed);
    });
}

#[test]
fn watch_of_an_absent_key_notices_its_own_writes_but_not_evictions() {
    let _heavy = crate::run_as_heavy();
    let cluster = Cluster::start_with(3, &["--max-memory=16MiB"]);
    full::fill_with(&cluster, 10_000);
    let [mut reader, mut writer] = [1, 2].map(|node| Client::connect(cluster[node].address));
    let mut fill_row = |meanwhile: &mut dyn FnMut()| {
        reader.set_up(&["DEL row", "WATCH row"]);
        meanwhile();
        reader.pipeline(&["MULTI", "SET row old", "EXEC"]).remove(2) != Reply::Nil
    };

    assert!(!fill_row(&mut || writer.set_up(&["SET row new", "DEL row"])));
    assert!(!fill_row(&mut || {
        writer.set_up(&["SET row new PX 1"]);
        assert!(poll(WAIT_TIMEOUT, || writer.query("GET row") == Reply::Nil));
    }));

    let neighbors = full::keys("{row}", 0..2500);
    assert!(fill_row(
        &mut || writer.set_all(&neighbors, &"v".repeat(10_000))
    ));
    assert!(writer.existing(&neighbors).len() < neighbors.len());
}

/// `MULTI` always runs the general form. In a long pipeline, a fast form joins a program.
#[test]
fn fast_form_has_the_replies_and_effects_of_the_general_one() {
    let cluster = Cluster::start_with(2, &["--max-value-size=1KiB"]);
    let mut client = Client::connect(cluster[1].address);
    // The parser leaves out the largest value.
    let values = [1, 2_000, 100_000].map(|length| "v".repeat(length));
    let commands = "GET @,GETEX @,SET @ #,SET @ # EX 600,SET @ # PX 600000 NX,SET @ # NX,SET @ # XX,\
        SET @ # KEEPTTL,SET @ # EXAT 9999999999,SET @ # EX 0,SET @ # GET,SET @ # NX XX,GETSET @ #,\
        SETEX @ 600 #,SETEX @ x #,PSETEX @ 600000 #,SETNX @ v,MSET @ #,MSET @ # other v,MSET @ # odd,\
        MGET @,MGET @ none @,MGET @ {@}none,EXISTS @,EXISTS @ none @,TOUCH @ none,DEL @,UNLINK @";

    let mut run = |given: &str, command: &str, before: &[&str], after: &[&str]| {
        let command = command.replace('@', "key");
        client.set_up(&["DEL key", given]);
        let mut replies = client.pipeline(&[before, &[&command], after].concat());
        let reply = match before {
            ["MULTI"] => replies[2].array()[0].clone(),
            _ => replies.remove(before.len()),
        };
        let state = client.pipeline(&["TYPE key", "STRLEN key", "PERSIST key"]);
        (reply, state)
    };

    let padding = ["GET a", "GET b", "GET c", "GET d", "TTL key"];
    for (command, value) in commands
        .split(',')
        .flat_map(|command| values.iter().map(move |value| (command, value)))
    {
        for given in ["PING", "SET key old EX 600", "SADD key member"] {
            let full = command.replace('#', value);
            let general = run(given, &full, &["MULTI"], &["EXEC"]);
            let context = format!("{command} with {} bytes after {given}", value.len());
            assert_eq!(run(given, &full, &[], &[]), general, "{context}");
            assert_eq!(run(given, &full, &padding, &[]), general, "{context}");
        }
    }
}

#[test]
fn value_over_the_limit_removes_the_one_that_it_was_to_replace() {
    let cluster = Cluster::start_with(2, &["--max-value-size=1KiB"]);
    let mut client = Client::connect(cluster[1].address);
    let cases = [
        ("SET key #", true),
        ("SET key # KEEPTTL", true),
        ("SET key # EXAT 9999999999", true),
        ("GETSET key #", true),
        ("MSET other # key v", true),
        (
            "EVAL return(redis.call('set','key',('v'):rep(2000))) 0",
            true,
        ),
        ("MULTI;SET key #;EXEC", true),
        ("MULTI;SET far v;SET key #;EXEC", true),
        ("SET key # XX", false),
        ("SET key # IFEQ old", false),
        ("APPEND key #", false),
    ];

    for (command, is_removed) in cases {
        for length in [2_000, 100_000] {
            client.set_up(&["SET key old"]);
            let commands = command.replace('#', &"v".repeat(length));
            let replies = client.pipeline(&Vec::from_iter(commands.split(';')));
            let reply = match replies.last() {
                Some(Reply::Array(replies)) => replies.last(),
                other => other,
            };
            let is_refused =
                matches!(reply, Some(Reply::Error(text)) if text.starts_with("TOOLARGE"));
            assert!(is_refused, "{command}: {reply:?}");
            assert_eq!(
                client.query("GET key") == Reply::Nil,
                is_removed,
                "{command}"
            );
        }
    }
}

/// Together, the commands on the key exceed a limit or leave their slot. Alone, only one does.
#[test]
fn commands_that_share_a_program_do_not_share_its_refusal() {
    let cluster = Cluster::start_with(2, &["--max-memory=32MiB"]);
    let mut client = Client::connect(cluster[1].address);
    let script = "if(ARGV[1]=='far')then\tredis.call('incr','far')end\t\
        while(ARGV[1]=='loop')do\tend\treturn(redis.call('incr',KEYS[1]))";
    let eval = |argument| format!("EVAL {script} 1 count {argument}");
    let large = format!("SET large {}", "v".repeat(1_000_000));
    client.set_up(&[eval("near"), eval("near"), large]);

    for stray in ["loop", "far"] {
        let others = ["GETEX large PERSIST", "GET a", "GET b", "GET c"].map(String::from);
        let mut commands = vec![
            "SET count 0".into(),
            eval("near"),
            eval(stray),
            eval("near"),
        ];
        commands.extend(others.iter().cycle().take(40).cloned());
        let replies = client.pipeline(&commands);

        assert_eq!(replies[1], Reply::Integer(1));
        assert_eq!(matches!(replies[2], Reply::Error(_)), stray == "loop");
        assert_eq!(
            replies[3],
            Reply::Integer(if stray == "loop" { 2 } else { 3 })
        );
        assert!(
            replies[4..]
                .iter()
                .step_by(4)
                .all(|value| value.text().len() == 1_000_000)
        );
    }
    assert_eq!(client.query("GET far").text(), "1");
}

#[test]
fn script_without_keys_counts_its_receivers_beside_a_transaction() {
    let cluster = Cluster::start(1);
    let mut client = Client::connect(cluster[1].address);
    for _ in 0..3 {
        let replies = client.pipeline(&["EVAL return(redis.call('publish','c','m')) 0", "DEL a b"]);
        assert_eq!(replies[0], Reply::Integer(0));
    }
}

impl Pair {
    fn start(flags: &[&str]) -> Pair {
        let flags = [&["--copies=1"], flags].concat();
        let cluster = proxy::distant_cluster(2, Duration::from_millis(20), &flags);
        let tags = [1, 2].map(|node| format!("{{{}}}", cluster.key_owned_by(node)));

        // A script is a barrier until it is known to stay in its slot.
        let eval = format!("EVAL {SCRIPT} 1 counter");
        Client::connect(cluster[1].address).set_up(&[&eval, &eval]);
        Pair {
            cluster,
            tags,
            rounds: 0,
        }
    }

    /// Sends `first` for the distant node, `second` for the near one, and that many `others`.
    /// Returns `false` if the second was seen to take effect before the first.
    fn keeps_order(&mut self, first: &str, second: &str, others: usize) -> bool {
        self.rounds += 1;
        let [near, far] = self
            .tags
            .each_ref()
            .map(|tag| format!("{tag}{}", self.rounds));
        let [mut client, mut at_near, mut at_far] =
            [1, 1, 2].map(|node| Client::connect(self.cluster[node].address));
        let mut commands = Vec::new();
        for (command, key) in [(first, &far), (second, &near)] {
            if DELETE.contains(&command) || READ.contains(&command) {
                client.set_up(&[format!("SET {key} 0")]);
            }
            let expand = |command: &str| command.replace('#', SCRIPT).replace('@', key);
            commands.extend(command.split(',').map(expand));
        }
        let place = commands.len() - 1;
        commands.extend((0..others).map(|number| format!("GET other{number}")));

        let has_run = |client: &mut Client, command, key: &str| {
            (client.query(&format!("EXISTS {key}")).integer() == 1) != DELETE.contains(&command)
        };
        if MESSAGE.contains(&second) {
            at_near.query(&format!("SUBSCRIBE {near}"));
        }
        thread::scope(|scope| {
            let replies = scope.spawn(|| client.pipeline(&commands));
            let is_pending = |client: &mut Client, command, key| {
                let is_answered = replies.is_finished();
                let has_run = has_run(client, command, key);
                assert!(has_run || !is_answered, "{command} has no effect");
                !has_run
            };
            if MESSAGE.contains(&second) {
                at_near.reply();
            } else if READ.contains(&second) {
                // The read must see each increment that has come before the first command.
                let mut earlier = -1;
                while is_pending(&mut at_far, first, &far) {
                    earlier = at_near.query(&format!("INCR {near}")).integer() - 1;
                }
                let replies = replies.join().expect("client should not panic");
                return replies[place]
                    .text()
                    .parse()
                    .is_ok_and(|read: i64| read >= earlier);
            } else {
                while is_pending(&mut at_near, second, &near) {}
            }
            has_run(&mut at_far, first, &far)
        })
    }
}
