//! Files, and races with a Redis server. `tests/system/copy.rs` runs the command against shoal.

use std::cell::RefCell;
use std::fs;
use std::path::Path;

use shoal_kit::baseline;
use shoal_kit::files::TempDir;
use shoal_kit::needs::{Need, skip_if_missing};
use shoal_kit::resp::Client;

use super::*;
use crate::record::{Entry, Kind, now_ms};

#[derive(Default)]
struct Outcomes(RefCell<Vec<Outcome>>);

impl Outcomes {
    #[track_caller]
    fn expect_failure(&self, text: &str) {
        let all = self.0.take();
        assert!(
            matches!(&all[..], [Outcome::Failed(reason)] if reason.contains(text)),
            "{all:?}"
        );
    }
}

impl Progress for Outcomes {
    fn start(&self, _: u64) {}

    fn report(&self, _: &Key, outcome: Outcome) {
        self.0.borrow_mut().push(outcome);
    }

    fn warn(&self, _: &str) {}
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

    assert_eq!(outcomes.0.take(), []);
    assert_eq!(fs::read_dir(dir.path("")).unwrap().count(), 1);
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
    assert_eq!(outcomes.0.take(), [Outcome::Expired]);
    assert_eq!(client.query("DBSIZE").integer(), 0);
}

#[tokio::test]
async fn value_that_is_evicted_between_pages_is_not_committed() {
    let Some((server, mut client, _redis)) = redis() else {
        return;
    };
    let outcomes = Outcomes::default();
    let mut target = Restorer::open(&server, &Options::default(), &outcomes)
        .await
        .unwrap();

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
    let mut target = Restorer::open(&server, &Options::default(), &outcomes)
        .await
        .unwrap();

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

    assert_eq!(outcomes.0.take(), [Outcome::Exists]);
    assert_eq!(client.query("GET k").text(), "newer");
    assert_eq!(client.query("DBSIZE").integer(), 1);
}

/// Scans a server, and calls `change` after the first record. Returns the other records.
async fn scan_during(server: &Server, outcomes: &Outcomes, change: impl FnOnce()) -> Vec<Record> {
    let (sender, mut receiver) = mpsc::channel(1);
    let options = Options::default();
    let scanner = Scanner::open(server, &options, outcomes, Queue(sender))
        .await
        .unwrap();
    let mut records = Vec::new();
    let receive = async {
        receiver.recv().await;
        change();
        while receiver.recv_many(&mut records, 1).await > 0 {}
    };
    tokio::join!(scanner.run(), receive).0.unwrap();
    records
}

#[tokio::test]
async fn value_that_changes_between_pages_is_not_committed() {
    let Some((server, mut client, _redis)) = redis() else {
        return;
    };
    let outcomes = Outcomes::default();
    client.query("SETRANGE k 4000000 a");
    let mut records =
        scan_during(&server, &outcomes, || drop(client.query("SETRANGE k 0 b"))).await;
    outcomes.expect_failure("changed");
    records.extend(scan_during(&server, &outcomes, || drop(client.query("DEL k"))).await);
    assert_eq!(outcomes.0.take(), [Outcome::Expired]);
    assert!(
        !records
            .iter()
            .any(|record| matches!(record, Record::Commit(_)))
    );
}

#[tokio::test]
async fn key_that_changes_its_type_is_read_again() {
    let Some((server, mut client, _redis)) = redis() else {
        return;
    };
    let outcomes = Outcomes::default();
    // Each key fills a batch.
    client.retrying((0..9).map(|key| format!("SETRANGE {key} 150000 a")));
    let changes = (0..9).flat_map(|key| [format!("DEL {key}"), format!("SADD {key} a")]);
    let records = scan_during(&server, &outcomes, || drop(client.retrying(changes))).await;
    assert!(records.iter().any(|record| matches!(
        record,
        Record::Commit(Entry {
            kind: Kind::Set,
            ..
        })
    )));
    assert_eq!(outcomes.0.take(), []);
}
