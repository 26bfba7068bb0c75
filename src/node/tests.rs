//! Whatever the edge admits gets from node to node: the receiver accepts each frame that the sender builds.
//!
//! The tests build frames with the functions that the node uses. They encode and decode them with the bounds that the two ends
//! of a link go by.

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;

use super::message::{Item, Refusal, Reply, Request, RequestContext};
use super::repair::transfer::{self, ask, questions};
use super::replicas::replicate;
use super::request::batch::frames;
use super::request::owner::done;
use super::{BATCH_OPERATIONS_MAX, NewValue, Operation, Outcome};
use crate::link::{BATCH_BYTES_MAX, FRAME_BYTES_LEAST, LinkConfig, Party, Protocols, Weight, carried, cut};
use crate::model::{
    Basis, Condition, ContentType, Entry, Expiry, Fingerprint, Key, NodeId, Record, Slot, Tombstone, UnixMs,
    UptimeMs, Version,
};

fn frame_bytes_max(value_bytes_max: usize) -> usize {
    let me = Party { address: ([127, 0, 0, 1], 1).into(), node_id: NodeId::parse("n1").unwrap(), boot: 1 };
    let config = LinkConfig {
        cluster: "test".into(),
        ring: crate::model::RingSettings::default(),
        me,
        keyring: None,
        nonces: Arc::default(),
        tls: None,
        protocols: Protocols::OURS,
        value_bytes_max,
        clock: crate::runtime::NodeClock::system(),
        seed: 1,
    };
    config.frame_bytes_max()
}

fn context() -> RequestContext {
    let (ring, version) = ("ffffffffffffffff".parse().unwrap(), Version::new(u64::MAX, u32::MAX));
    RequestContext { failover: Some(UptimeMs::NEVER), ..RequestContext::new(ring, version) }
}

/// A value of that many bytes. It is not copied until it is encoded.
fn value(bytes: usize) -> Bytes {
    Bytes::from(vec![7; bytes])
}

fn key(number: usize, bytes: usize) -> Key {
    let name = format!("{number}:");
    Key::parse(format!("{name}{}", "k".repeat(bytes.saturating_sub(name.len())))).unwrap()
}

fn entry(version: Version, type_bytes: Option<usize>, value: Bytes) -> Record {
    let content_type = type_bytes.map(|bytes| ContentType::parse("t".repeat(bytes)).unwrap());
    let expiry = Some(Expiry { at: UptimeMs::NEVER, remembered_ms: u32::MAX, given: Some(UnixMs::NEVER) });
    Record::Entry(Entry { value, content_type, version, expiry })
}

/// Short lengths, long ones, and the longest.
fn lengths(most: usize) -> impl Strategy<Value = usize> {
    prop_oneof![4 => 0..=most.min(40), 1 => 0..=most, 2 => Just(most)]
}

/// The length of the longest value, and records whose values are at most that long.
fn records() -> impl Strategy<Value = (usize, Vec<(Key, Record)>)> {
    let longest = prop_oneof![Just(1), Just(1000), Just(70_000), Just(3 << 20)];
    longest.prop_flat_map(|value_bytes_max| {
        let version = prop_oneof![Just(Version::new(u64::MAX, u32::MAX)), Just(Version::new(0, 0))];
        let most = if value_bytes_max > 100_000 { 40 } else { 1500 };
        let one = (
            lengths(Key::BYTES_MAX),
            prop::option::weighted(0.8, lengths(ContentType::BYTES_MAX)),
            prop_oneof![3 => Just(0), 3 => lengths(value_bytes_max)],
            version,
            prop::bool::weighted(0.1),
        );
        let source = value(value_bytes_max);
        prop::collection::vec(one, 1..most).prop_map(move |all| {
            let record = |(type_bytes, value_bytes, version, is_deleted)| match is_deleted {
                true => Record::Tombstone(Tombstone::of_delete(version, UptimeMs(0))),
                false => entry(version, type_bytes, source.slice(..value_bytes)),
            };
            let all = all.into_iter().enumerate();
            let all = all.map(|(number, (key_bytes, type_bytes, value_bytes, version, is_deleted))| {
                (key(number, key_bytes), record((type_bytes, value_bytes, version, is_deleted)))
            });
            (value_bytes_max, all.collect())
        })
    })
}

/// Sends records to a peer and returns those that arrive.
fn arrive(
    ring: Option<Fingerprint>,
    batches: impl IntoIterator<Item = Vec<Item>>,
    taken: usize,
) -> Vec<(Key, Record)> {
    let mut arrived = Vec::new();
    for batch in batches {
        let request = carried(&Request::Copy(ring, batch), taken).expect("it is sent");
        let Request::Copy(_, items) = request else { panic!("{request:?}") };
        arrived.extend(items.into_iter().map(|(key, record, _)| (key, record)));
    }
    arrived
}

fn items(records: &[(Key, Record)]) -> impl Iterator<Item = Item> {
    let basis = Some(Basis::Version(Version::new(u64::MAX, u32::MAX)));
    records.iter().map(move |(key, record)| (key.clone(), record.clone(), basis))
}

fn synced(records: &[(Key, Record)], taken: usize) -> Vec<(Key, Record)> {
    let heads: Vec<_> = records.iter().map(|(key, record)| (key.clone(), record.version())).collect();
    let mut asked = 0;
    for some in questions(&heads) {
        let request = carried(&ask(false, &some), taken).expect("it is asked");
        let Request::Versions { heads: versions, .. } = request else { panic!("{request:?}") };
        let all = Reply::Wanted((0..versions.len() as u32).collect());
        assert!(carried(&all, taken).is_some(), "it is answered");
        asked += versions.len();
    }
    assert_eq!(asked, records.len());
    arrive(None, cut(items(records), transfer::ROOM, Weight::of), taken)
}

fn copied(records: &[(Key, Record)], taken: usize) -> Vec<(Key, Record)> {
    arrive(Some(context().ring), cut(items(records), replicate::ROOM, Weight::of), taken)
}

/// Sends operations to an owner in batches, and returns those that arrive.
fn sent_in_batches(operations: &[Operation], taken: usize) -> Vec<Vec<Operation>> {
    let mut sent = Vec::new();
    for operations in operations.chunks(BATCH_OPERATIONS_MAX) {
        let indexes: Vec<usize> = (0..operations.len()).collect();
        for frame in frames(operations, &indexes) {
            let mut operations = frame.into_iter().map(|(_, operation)| operation.clone());
            let first = operations.next().expect("no frame is empty");
            let request = Request::Do { first, more: operations.collect(), context: context() };
            let request = carried(&request, taken).expect("it is asked");
            let Request::Do { first, more, .. } = request else { panic!("{request:?}") };
            sent.push([vec![first], more].concat());
        }
    }
    sent
}

/// Reads the records in batches and returns the outcome of each read.
fn read_in_batches(records: &[(Key, Record)], taken: usize) -> Vec<Result<Outcome, Refusal>> {
    let gets: Vec<_> = records.iter().map(|(key, _)| Operation::Get(key.clone())).collect();
    let (mut read, mut records) = (Vec::new(), records.iter());
    for gets in sent_in_batches(&gets, taken) {
        let outcomes: Vec<_> = records.by_ref().take(gets.len()).collect();
        let outcomes = outcomes.into_iter().map(|(_, record)| match record {
            Record::Entry(entry) => Ok(Outcome::Hit(entry.clone())),
            Record::Tombstone(_) => Ok(Outcome::Gone),
        });
        let reply = carried(&done(outcomes, BATCH_BYTES_MAX), taken).expect("it is answered");
        let Reply::Done(first, more) = reply else { panic!("{reply:?}") };
        read.extend([vec![first], more].concat());
    }
    read
}

/// Writes the records in batches and returns the operations that arrive at the owner.
fn written_in_batches(records: &[(Key, Record)], taken: usize) -> Vec<Operation> {
    let operation = |(key, record): &(Key, Record)| match record.clone() {
        Record::Entry(Entry { value, content_type, .. }) => Operation::Put(
            key.clone(),
            NewValue { value, content_type, ttl: None },
            Condition::Versions(vec![record.version()]),
        ),
        Record::Tombstone(_) => Operation::Delete(key.clone(), Condition::Always),
    };
    let operations: Vec<_> = records.iter().map(operation).collect();
    let written = sent_in_batches(&operations, taken).concat();
    assert!(written == operations);
    written
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn whatever_the_edge_admits_is_synced_copied_and_read_in_batches((value_bytes_max, records) in records()) {
        let taken = frame_bytes_max(value_bytes_max);
        prop_assert!(synced(&records, taken) == records, "sync");
        prop_assert!(copied(&records, taken) == records, "copies");
        let read = read_in_batches(&records, taken);
        prop_assert_eq!(read.len(), records.len());
        for ((_, record), outcome) in records.iter().zip(read) {
            match (record, outcome) {
                (Record::Entry(entry), Ok(Outcome::Hit(read))) => prop_assert_eq!(entry, &read),
                (Record::Tombstone(_), Ok(Outcome::Gone)) => {}
                // The values are longer than one batch may return.
                (Record::Entry(_), Err(Refusal::TooLarge(_))) => {
                    let all: usize = records.iter().map(|(_, record)| match record {
                        Record::Entry(entry) => entry.value.len(),
                        Record::Tombstone(_) => 0,
                    }).sum();
                    prop_assert!(all > BATCH_BYTES_MAX);
                }
                (_, outcome) => prop_assert!(false, "{:?}", outcome),
            }
        }
        prop_assert_eq!(written_in_batches(&records, taken).len(), records.len());
    }

    #[test]
    fn a_peer_with_shorter_values_takes_all_batches_of_those_that_it_can_keep((_, records) in records()) {
        // The sender's own bound does not matter: a batch of several records fits the frames of every node.
        let small = |record: &Record| matches!(record, Record::Entry(entry) if entry.value.len() <= 1 << 20);
        let records: Vec<_> = records.into_iter().filter(|(_, record)| small(record)).collect();
        prop_assert!(synced(&records, FRAME_BYTES_LEAST) == records, "sync");
    }
}

#[test]
fn the_most_of_the_longest_of_everything_fits() {
    let taken = frame_bytes_max(1);
    let longest = |number| {
        let version = Version::new(u64::MAX, u32::MAX);
        (key(number, Key::BYTES_MAX), entry(version, Some(ContentType::BYTES_MAX), value(1)))
    };
    let records: Vec<_> = (0..10_000).map(longest).collect();
    assert!(synced(&records, taken) == records);
    assert!(copied(&records, taken) == records);
    assert!(read_in_batches(&records, taken).iter().all(Result::is_ok));
    assert_eq!(written_in_batches(&records, taken).len(), records.len());
    let slots: Vec<Slot> = Slot::all().collect();
    let digests = slots.iter().map(|slot| (*slot, u64::MAX)).collect();
    assert!(carried(&Request::Digests(digests), taken).is_some());
    assert!(carried(&Reply::Differ(slots), taken).is_some());
    let held = Version::new(u64::MAX, u32::MAX);
    let met = (0..10_000).map(|index| (index, held)).collect();
    assert!(carried(&Reply::Copied { is_elsewhere: true, met }, taken).is_some());
    // As many tags as fit the longest headers that a node can be configured to accept.
    let tags = vec![Version::new(u64::MAX, u32::MAX); (1 << 20) / 28];
    let value = NewValue { value: value(1), content_type: None, ttl: None };
    let put = Operation::Put(key(1, Key::BYTES_MAX), value, Condition::Versions(tags));
    assert!(carried(&Request::Do { first: put, more: Vec::new(), context: context() }, taken).is_some());
    // All operations are refused, with the longest reasons.
    let refused = Refusal::PreconditionFailed("x".repeat(200));
    let refused = std::iter::repeat_n(Err(refused), BATCH_OPERATIONS_MAX).collect::<Vec<_>>();
    assert!(carried(&done(refused.into_iter(), BATCH_BYTES_MAX), taken).is_some());
}

#[test]
fn what_the_receiver_would_not_take_is_not_sent() {
    let taken = frame_bytes_max(1);
    let long = entry(Version::new(1, 1), None, value(taken));
    assert!(carried(&Request::Copy(None, vec![(key(1, 1), long, None)]), taken).is_none());
    // The receiver counts more bytes for small numbers than they take.
    assert!(carried(&Reply::Wanted(vec![0; 1 << 20]), taken).is_none());
}
