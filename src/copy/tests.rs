//! Files, and races with a Redis server. `tests/system/copy.rs` runs the command against shoal.

use std::cell::RefCell;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;

use shoal_kit::baseline;
use shoal_kit::files::TempDir;
use shoal_kit::needs::{Need, skip_if_missing};
use shoal_kit::resp::Client;

use super::*;
use crate::record::{Entry, Kind, now_ms};

#[derive(Default)]
struct Outcomes {
    all: RefCell<Vec<Outcome>>,
    warnings: RefCell<String>,
}

impl Outcomes {
    #[track_caller]
    fn expect_failure(&self, text: &str) {
        let all = self.all.take();
        assert!(
            matches!(&all[..], [Outcome::Failed(reason)] if reason.contains(text)),
            "{all:?}"
        );
    }
}

impl Progress for Outcomes {
    fn start(&self, _: u64) {}

    fn report(&self, _: &Key, outcome: Outcome) {
        self.all.borrow_mut().push(outcome);
    }

    fn warn(&self, message: &str) {
        self.warnings.borrow_mut().push_str(message);
    }
}

fn entry(kind: Kind, items: &[&str]) -> Entry {
    let items = items.iter().map(|item| item.as_bytes().into()).collect();
    Entry {
        key: Key {
            database: 0,
            name: "k".into(),
        },
        kind,
        expires_at_ms: None,
        items,
    }
}

fn redis() -> Option<(Server, Client, baseline::Server)> {
    let redis = (!skip_if_missing(&[Need::Tool("redis-server")])).then(baseline::Server::start)?;
    let Ok(Endpoint::Server(server)) = format!("redis://{}", redis.address).parse() else {
        unreachable!()
    };
    Some((server, redis.client(), redis))
}

async fn write_file(path: &Path, expires_at_ms: u64) -> Vec<u8> {
    let outcomes = Outcomes::default();
    let mut writer = file::Writer::create(path, &Options::default(), &outcomes)
        .await
        .unwrap();
    let entry = Entry {
        expires_at_ms: Some(expires_at_ms),
        ..entry(Kind::Set, &["m"])
    };
    writer.write(Record::Batch(vec![entry])).await.unwrap();
    writer.finish().await.unwrap();
    fs::read(path).unwrap()
}

/// A file carries keys from one release to the next.
#[tokio::test]
async fn file_keeps_its_format() {
    let expected =
        b"shoal keys 1\n\0\0\0\0\0\0\0\x26B\0\0\0\0\0\0\0\0\0\x01k\x02\0\0\0\0\0\0\0\x09\
        \0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01m\0\0\0\0\0\0\0\x01";
    let checksum = crc::Crc::<u64>::new(&crc::CRC_64_XZ)
        .checksum(expected)
        .to_be_bytes();
    assert_eq!(
        write_file(&TempDir::new().path("keys"), 9).await,
        [&expected[..], &checksum].concat()
    );
}

#[tokio::test]
async fn damaged_file_is_refused_before_any_key_is_written() {
    let dir = TempDir::new();
    let intact = write_file(&dir.path("source"), 9).await;
    let [source, target] = ["source", "target"].map(|name| Endpoint::File(dir.path(name)));
    let outcomes = Outcomes::default();

    for index in 0..intact.len() {
        let mut flipped = intact.clone();
        flipped[index] ^= 1;
        for damaged in [
            flipped,
            intact[..index].into(),
            [&intact, &intact[index..]].concat(),
        ] {
            fs::write(dir.path("source"), damaged).unwrap();
            let result = copy(&source, &target, &Options::default(), &outcomes).await;
            assert!(
                matches!(result, Err(Error::File(..))),
                "{index}: {result:?}"
            );
        }
    }

    assert_eq!(outcomes.all.take(), []);
    assert_eq!(fs::read_dir(dir.path("")).unwrap().count(), 1);
}

#[tokio::test]
async fn file_cannot_smuggle_options_or_mix_values() {
    let other = |entry: Entry| {
        Entry::new(
            &Key {
                database: 1,
                ..entry.key
            },
            entry.kind,
            entry.items,
        )
    };
    let member = || entry(Kind::Set, &["m"]);
    for records in [
        vec![Record::Batch(vec![entry(Kind::String, &[])])],
        vec![Record::Batch(vec![entry(Kind::String, &["v", "KEEPTTL"])])],
        vec![Record::Batch(vec![entry(
            Kind::SortedSet,
            &["XX", "CH", "1", "m"],
        )])],
        vec![Record::Batch(vec![member(), other(member())])],
        vec![Record::Page(member()), Record::Commit(other(member()))],
        vec![Record::Page(member())],
    ] {
        let (dir, outcomes, options) = (TempDir::new(), Outcomes::default(), Options::default());
        let path = dir.path("source");
        let mut writer = file::Writer::create(&path, &options, &outcomes)
            .await
            .unwrap();
        for record in records {
            writer.write(record).await.unwrap();
        }
        writer.finish().await.unwrap();

        let [source, target] = ["source", "target"].map(|name| Endpoint::File(dir.path(name)));
        let result = copy(&source, &target, &options, &outcomes).await;
        assert!(matches!(result, Err(Error::File(..))), "{result:?}");
    }
}

/// Starts a server that answers each command with what `reply` returns, and returns its URL.
fn serve(mut reply: impl FnMut(&[String]) -> String + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("redis://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let mut stream = listener.accept().unwrap().0;
        let mut lines = BufReader::new(stream.try_clone().unwrap())
            .lines()
            .map_while(Result::ok);
        while let Some(header) = lines.next() {
            let count: usize = header[1..].parse().unwrap();
            let words = Vec::from_iter(lines.by_ref().take(2 * count).skip(1).step_by(2));
            let _ = stream.write_all((reply(&words) + "\r\n").as_bytes());
        }
    });
    url
}

/// Starts a server that answers each command with what `reply` returns for its name.
fn fake_server(reply: fn(&str) -> &'static str) -> Server {
    let url = serve(move |words| reply(&words[0]).replace(' ', "\r\n")) + "/0";
    let Ok(Endpoint::Server(server)) = url.parse() else {
        unreachable!()
    };
    server
}

#[tokio::test]
async fn server_cannot_add_keys_or_fields_with_ttls() {
    let source = fake_server(|command| match command {
        "SCAN" => "*2 $1 0 *2 $6 page:1 $13 session:admin",
        "TYPE" => "+hash",
        "HGETALL" => "*2 $1 f $1 v",
        "HPTTL" => "*1 :5000",
        "DBSIZE" | "MEMORY" | "PTTL" => ":100",
        _ => "+OK",
    });
    let options = Options {
        pattern: Some("page:*".into()),
        ..Options::default()
    };
    let (dir, outcomes) = (TempDir::new(), Outcomes::default());
    let target = Endpoint::File(dir.path("keys"));
    copy(&Endpoint::Server(source), &target, &options, &outcomes)
        .await
        .unwrap();
    outcomes.expect_failure("fields have TTLs");
}

#[tokio::test]
async fn key_of_a_module_fails_with_its_type() {
    let source = fake_server(|command| match command {
        "SCAN" => "*2 $1 0 *1 $6 page:1",
        "TYPE" => "+ReJSON-RL",
        "DBSIZE" | "MEMORY" | "PTTL" => ":100",
        _ => "+OK",
    });
    let (dir, outcomes) = (TempDir::new(), Outcomes::default());
    let target = Endpoint::File(dir.path("keys"));
    copy(
        &Endpoint::Server(source),
        &target,
        &Options::default(),
        &outcomes,
    )
    .await
    .unwrap();
    outcomes.expect_failure("unsupported type ReJSON-RL");
}

#[tokio::test]
async fn value_that_a_killed_copy_has_left_incomplete_is_replaced() {
    let Some((server, mut client, _redis)) = redis() else {
        return;
    };
    let (outcomes, options) = (Outcomes::default(), Options::default());
    let item = "v".repeat(5 << 20);
    for pages in [2, 3] {
        let mut target = Restorer::open(&server, &options, &outcomes).await.unwrap();
        for _ in 0..pages {
            target
                .write(Record::Page(entry(Kind::List, &[&item])))
                .await
                .unwrap();
        }
        assert_eq!(client.query("LLEN k").integer(), pages);
        if pages == 3 {
            target
                .write(Record::Commit(entry(Kind::List, &[])))
                .await
                .unwrap();
        }
    }
    assert_eq!(outcomes.all.take(), [Outcome::Copied]);
    assert_eq!(client.scan("MATCH *"), ["k"]);
}

#[tokio::test]
async fn key_expires_in_a_file() {
    let Some((server, mut client, _redis)) = redis() else {
        return;
    };
    let dir = TempDir::new();
    write_file(&dir.path("keys"), now_ms()).await;
    let outcomes = Outcomes::default();
    let source = Endpoint::File(dir.path("keys"));
    copy(
        &source,
        &Endpoint::Server(server),
        &Options::default(),
        &outcomes,
    )
    .await
    .unwrap();
    assert_eq!(outcomes.all.take(), [Outcome::Expired]);
    assert_eq!(client.query("DBSIZE").integer(), 0);
}

#[tokio::test]
async fn value_that_is_evicted_between_pages_is_not_committed() {
    let Some((server, mut client, _redis)) = redis() else {
        return;
    };
    let outcomes = Outcomes::default();
    let options = Options::default();
    let mut target = Restorer::open(&server, &options, &outcomes).await.unwrap();

    for kind in [Kind::String, Kind::List, Kind::Set] {
        target
            .write(Record::Page(entry(kind, &["a"])))
            .await
            .unwrap();
        client.query("FLUSHALL");
        target
            .write(Record::Page(entry(kind, &["b"])))
            .await
            .unwrap();
        target
            .write(Record::Commit(entry(kind, &[])))
            .await
            .unwrap();

        outcomes.expect_failure("evicted");
        assert_eq!(client.query("DBSIZE").integer(), 0);
    }
}

#[tokio::test]
async fn key_that_is_created_between_pages_is_kept() {
    let Some((server, mut client, _redis)) = redis() else {
        return;
    };
    let outcomes = Outcomes::default();
    let options = Options::default();
    let mut target = Restorer::open(&server, &options, &outcomes).await.unwrap();

    target
        .write(Record::Page(entry(Kind::Set, &["a"])))
        .await
        .unwrap();
    client.query("SET k newer");
    target
        .write(Record::Page(entry(Kind::Set, &["a", "b"])))
        .await
        .unwrap();
    target
        .write(Record::Commit(entry(Kind::Set, &[])))
        .await
        .unwrap();

    assert_eq!(outcomes.all.take(), [Outcome::Exists]);
    assert_eq!(client.query("GET k").text(), "newer");
    assert_eq!(client.query("DBSIZE").integer(), 1);
}

/// Scans a server, and calls `change` with the number of each record. Returns the records.
async fn scan_during(
    server: &Server,
    outcomes: &Outcomes,
    mut change: impl FnMut(usize),
) -> Vec<Record> {
    let (sender, mut receiver) = mpsc::channel(1);
    let options = Options::default();
    let scanner = Scanner::open(server, &options, outcomes, Queue(sender))
        .await
        .unwrap();
    let mut records = Vec::new();
    let receive = async {
        while receiver.recv_many(&mut records, 1).await > 0 {
            change(records.len());
        }
    };
    tokio::join!(scanner.run(), receive).0.unwrap();
    records
}

#[tokio::test]
async fn source_that_shrinks_is_reported() {
    let Some((server, mut client, _redis)) = redis() else {
        return;
    };
    let outcomes = Outcomes::default();
    client.set_up(&["SETRANGE k 9000000 a", "SET other a"]);
    scan_during(&server, &outcomes, |_| {
        client.query("FLUSHALL");
    })
    .await;
    assert!(outcomes.warnings.take().contains("from 2 to 0 keys"));
}

#[tokio::test]
async fn value_that_changes_between_pages_is_not_committed() {
    let Some((server, mut client, _redis)) = redis() else {
        return;
    };
    let outcomes = Outcomes::default();
    client.query("SETRANGE k 9000000 a");
    let mut is_committed = async |command: &dyn Fn(usize) -> String| {
        let records = scan_during(&server, &outcomes, |number| {
            client.query(&command(number));
        })
        .await;
        records
            .iter()
            .any(|record| matches!(record, Record::Commit(_)))
    };

    assert!(!is_committed(&|number| format!("SETRANGE k 0 {number}")).await);
    outcomes.expect_failure("changed");
    // An application that only reads may still renew the TTL. One change costs one more attempt.
    assert!(is_committed(&|number| format!("EXPIRE k {}", 1000 + number)).await);
    assert!(is_committed(&|_| "SETRANGE k 0 once".into()).await);
    assert!(!is_committed(&|_| "DEL k".into()).await);
    assert_eq!(outcomes.all.take(), [Outcome::Expired]);
}

#[tokio::test]
async fn key_that_changes_its_type_is_read_again() {
    let Some((server, mut client, _redis)) = redis() else {
        return;
    };
    let outcomes = Outcomes::default();
    // Each key fills a batch.
    client.retrying((0..9).map(|key| format!("SETRANGE {key} 150000 a")));
    let mut changes = (0..9).flat_map(|key| [format!("DEL {key}"), format!("SADD {key} a")]);
    let records = scan_during(&server, &outcomes, |_| drop(client.retrying(&mut changes))).await;
    assert!(records.iter().any(|record| matches!(
        record,
        Record::Commit(Entry {
            kind: Kind::Set,
            ..
        })
    )));
    assert_eq!(outcomes.all.take(), []);
}

/// Starts a server that has the string `k` in a single database, and that `answer`s some commands in
/// its own way.
fn fake_source(
    mut answer: impl FnMut(&[String]) -> Option<&'static str> + Send + 'static,
) -> Endpoint {
    let url = serve(move |words| {
        let usual = match &*words[0] {
            "PING" => "+PONG",
            "DBSIZE" => ":1",
            "SCAN" => "*2\r\n$1\r\n0\r\n*1\r\n$1\r\nk",
            "TYPE" => "+string",
            "MEMORY" => ":50",
            "GET" => "$1\r\nv",
            "PTTL" => ":-1",
            _ => "-ERR unknown command",
        };
        answer(words).unwrap_or(usual).into()
    });
    url.parse().unwrap()
}

async fn copy_to_file(source: &Endpoint, options: &Options) -> Result<Vec<Outcome>, String> {
    let (dir, outcomes) = (TempDir::new(), Outcomes::default());
    let copied = copy(
        source,
        &Endpoint::File(dir.path("keys")),
        options,
        &outcomes,
    )
    .await;
    copied
        .map(|()| outcomes.all.take())
        .map_err(|error| error.to_string())
}

/// As Kvrocks does.
#[tokio::test]
async fn source_that_counts_no_keys_and_ignores_select_is_copied_once() {
    let source = fake_source(|words| match &*words[0] {
        "DBSIZE" => Some(":0"),
        "SELECT" => Some("+OK"),
        _ => None,
    });
    let copied = copy_to_file(&source, &Options::default()).await;
    assert_eq!(copied, Ok(vec![Outcome::Copied]));
}

#[tokio::test]
async fn database_that_cannot_be_selected_fails_the_copy_with_a_hint() {
    for refusal in ["-NOPERM no", "-ERR unknown command"] {
        let source = fake_source(move |words| match &*words.join(" ") {
            "INFO keyspace" => Some("$20\r\ndb3:keys=1,expires=0"),
            command => command.starts_with("SELECT").then_some(refusal),
        });
        let error = copy_to_file(&source, &Options::default())
            .await
            .unwrap_err();
        assert!(error.contains("end the source URL in /0"), "{error}");
    }
}

#[tokio::test]
async fn busy_source_is_awaited_and_one_that_has_loaded_is_scanned_again() {
    for (refusal, copies) in [("-BUSY script", 1), ("-LOADING dataset", 2)] {
        // Longer than a failover.
        let mut refusals = std::iter::repeat_n(refusal, 12);
        let source = fake_source(move |words| (words[0] == "GET").then(|| refusals.next())?);
        let copied = copy_to_file(&source, &Options::default()).await;
        assert_eq!(copied, Ok(vec![Outcome::Copied; copies]));
    }
}

#[tokio::test]
async fn slow_copy_outlasts_the_idle_timeout_of_its_source() {
    let Some((server, mut client, _redis)) = redis() else {
        return;
    };
    // One batch keeps the target busy for 3 s, while the source has more to send.
    client.set_up(&Vec::from_iter((0..3).flat_map(|database| {
        let pairs = String::from_iter((0..3 - database).map(|key| format!(" {key} v")));
        [format!("SELECT {database}"), format!("MSET{pairs}")]
    })));
    client.set_up(&["CONFIG SET timeout 1"]);

    let options = Options {
        keys_per_second: NonZeroU32::new(1),
        ..Options::default()
    };
    let copied = copy_to_file(&Endpoint::Server(server), &options).await;
    assert_eq!(copied, Ok(vec![Outcome::Copied; 6]));
}

#[tokio::test]
async fn pipe_and_later_format_are_named() {
    let dir = TempDir::new();
    for (path, cause) in [
        (dir.write("later", "shoal keys 2\n"), "a later format"),
        ("/dev/zero".into(), "output of a pipe"),
    ] {
        let source = Endpoint::File(path.into());
        let error = copy_to_file(&source, &Options::default())
            .await
            .unwrap_err();
        assert!(error.contains(cause), "{error}");
    }
}
