//! Checks that every key and value that the client APIs accept can also be sent between nodes without
//! exceeding the receiver's frame limit.
//!
//! The tests build frames with the production code, and encode and decode them with the same limits as a real
//! link.

use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;

use super::message::{Item, Origin, Refusal, ReplicaAck, Reply, Request, RequestContext};
use super::repair::transfer::{self, Purpose, chunk_summaries, versions_request};
use super::replicas::replicate;
use super::request::batch::frames;
use super::request::owner::batch_reply;
use super::{BATCH_OPERATIONS_MAX, Operation, Outcome};
use crate::link::{
    BATCH_BYTES_MAX, FRAME_BYTES_MIN, ItemSize, LinkConfig, PeerIdentity, into_batches, round_trip,
};
use crate::node::recent::BaseVersion;
use crate::ring::Fingerprint;
use crate::store::Summary;
use crate::types::{
    Condition, ContentType, Entry, Expiry, Key, Kind, Moment, NewValue, NodeId, Protocols, Record, Slot,
    Tombstone, UnixMs, UptimeMs, Version,
};

fn frame_bytes_max(value_bytes_max: usize) -> usize {
    let me = PeerIdentity {
        address: ([127, 0, 0, 1], 1).into(),
        node_id: NodeId::parse("n1").unwrap(),
        boot_id: 1,
    };
    let config = LinkConfig {
        cluster: "test".into(),
        ring: crate::ring::RingSettings::default(),
        me,
        keyring: None,
        nonces: Arc::default(),
        tls: None,
        protocols: Protocols::supported(),
        value_bytes_max,
        clock: crate::runtime::NodeClock::system(),
        seed: 1,
        threads: crate::runtime::Threads::default(),
        frame_memory: crate::link::FrameMemory::default(),
    };
    config.frame_bytes_max()
}

fn context() -> RequestContext {
    let (ring, version) = ("ffffffffffffffff".parse().unwrap(), Version::new(u64::MAX, u32::MAX));
    RequestContext { failover: Some(UptimeMs::NEVER), ..RequestContext::new(ring, version, UptimeMs(0)) }
}

/// Returns a value of the given size.
fn value(bytes: usize) -> Bytes {
    Bytes::from(vec![7; bytes])
}

fn key(number: usize, bytes: usize) -> Key {
    let name = format!("{number}:");
    Key::parse(format!("{name}{}", "k".repeat(bytes.saturating_sub(name.len())))).unwrap()
}

fn entry(version: Version, type_bytes: Option<usize>, value: Bytes) -> Record {
    let content_type = type_bytes.map(|bytes| ContentType::parse("t".repeat(bytes)).unwrap());
    let expiry = Some(Expiry { at: UptimeMs::NEVER, unix_time: Some(UnixMs::NEVER) });
    Record::Entry(Entry { value: value.into(), kind: Kind::String, content_type, version, expiry })
}

/// Generates small, large and maximum lengths.
fn lengths(max: usize) -> impl Strategy<Value = usize> {
    prop_oneof![4 => 0..=max.min(40), 1 => 0..=max, 2 => Just(max)]
}

/// Generates a value size limit and a list of records whose values are within that limit.
fn records() -> impl Strategy<Value = (usize, Vec<(Key, Record)>)> {
    let longest = prop_oneof![Just(1), Just(1000), Just(70_000), Just(3 << 20)];
    longest.prop_flat_map(|value_bytes_max| {
        let version = prop_oneof![Just(Version::new(u64::MAX, u32::MAX)), Just(Version::new(0, 0))];
        let max = if value_bytes_max > 100_000 { 40 } else { 1500 };
        let record_spec = (
            lengths(Key::BYTES_MAX),
            prop::option::weighted(0.8, lengths(ContentType::BYTES_MAX)),
            prop_oneof![3 => Just(0), 3 => lengths(value_bytes_max)],
            version,
            prop::bool::weighted(0.1),
        );
        let source = value(value_bytes_max);
        prop::collection::vec(record_spec, 1..max).prop_map(move |all| {
            let record = |(type_bytes, value_bytes, version, is_deleted)| match is_deleted {
                true => Record::Tombstone(Tombstone::for_delete(version)),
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

/// Encodes and decodes each batch as a replication request, and returns the decoded records.
fn transfer_batches(
    ring: Option<Fingerprint>,
    batches: impl IntoIterator<Item = Vec<Item>>,
    frame_limit: usize,
) -> Vec<(Key, Record)> {
    let mut arrived = Vec::new();
    for batch in batches {
        let request = round_trip(&Request::Replicate(ring, batch), frame_limit)
            .expect("replication request should fit in a frame");
        let Request::Replicate(_, items) = request else { panic!("{request:?}") };
        arrived.extend(items.into_iter().map(|item| (item.key, item.record)));
    }
    arrived
}

fn items(records: &[(Key, Record)]) -> impl Iterator<Item = Item> {
    let base = Some(BaseVersion::Version(Version::new(u64::MAX, u32::MAX)));
    let origin = Origin::Sync { idle_ms: u64::MAX, current_at: Moment::EARLIEST };
    records.iter().map(move |(key, record)| Item {
        key: key.clone(),
        record: record.clone(),
        base,
        origin,
        delta: None,
    })
}

fn synced(records: &[(Key, Record)], frame_limit: usize) -> Vec<(Key, Record)> {
    let summary = |(key, record): &(Key, Record)| Summary {
        key: key.clone(),
        version: record.version(),
        used_at: Moment::EARLIEST,
        is_live: true,
    };
    let (summaries, mut offered): (Vec<_>, _) = (records.iter().map(summary).collect(), 0);
    for chunk in chunk_summaries(&summaries) {
        let request = round_trip(&versions_request(&chunk, Purpose::Sync, UptimeMs::NEVER), frame_limit)
            .expect("versions request should fit in a frame");
        let Request::Versions { offered: versions, .. } = request else { panic!("{request:?}") };
        let all = Reply::Wanted { indexes: (0..versions.len() as u32).collect(), at: UptimeMs::NEVER };
        assert!(round_trip(&all, frame_limit).is_some(), "reply should fit in a frame");
        offered += versions.len();
    }
    assert_eq!(offered, records.len());
    transfer_batches(None, into_batches(items(records), transfer::BATCH_LIMITS, ItemSize::of), frame_limit)
}

fn replicated(records: &[(Key, Record)], frame_limit: usize) -> Vec<(Key, Record)> {
    transfer_batches(
        Some(context().ring),
        into_batches(items(records), replicate::BATCH_LIMITS, ItemSize::of),
        frame_limit,
    )
}

/// Splits the operations into batches, encodes and decodes each batch, and returns the decoded batches.
fn sent_in_batches(operations: &[Operation], frame_limit: usize) -> Vec<Vec<Operation>> {
    let mut sent = Vec::new();
    for operations in operations.chunks(BATCH_OPERATIONS_MAX) {
        let indexes: Vec<usize> = (0..operations.len()).collect();
        for frame in frames(operations, &indexes) {
            let mut operations = frame.into_iter().map(|(_, operation)| operation.clone());
            let first = operations.next().expect("frame should not be empty");
            let request = Request::Execute { first, more: operations.collect(), context: context() };
            let request = round_trip(&request, frame_limit).expect("batch request should fit in a frame");
            let Request::Execute { first, more, .. } = request else { panic!("{request:?}") };
            sent.push([vec![first], more].concat());
        }
    }
    sent
}

/// Reads the records in batches and returns the outcome of each read.
fn read_in_batches(records: &[(Key, Record)], frame_limit: usize) -> Vec<Result<Outcome, Refusal>> {
    let gets: Vec<_> = records.iter().map(|(key, _)| Operation::Get(key.clone())).collect();
    let (mut read, mut records) = (Vec::new(), records.iter());
    for gets in sent_in_batches(&gets, frame_limit) {
        let outcomes: Vec<_> = records.by_ref().take(gets.len()).collect();
        let outcomes = outcomes.into_iter().map(|(_, record)| match record {
            Record::Entry(entry) => Ok(Outcome::Hit(entry.clone())),
            Record::Tombstone(_) => Ok(Outcome::Gone),
        });
        let reply = round_trip(&batch_reply(outcomes, BATCH_BYTES_MAX), frame_limit)
            .expect("batch reply should fit in a frame");
        let Reply::Executed(first, more) = reply else { panic!("{reply:?}") };
        read.extend([vec![first], more].concat());
    }
    read
}

/// Turns the records into write operations, and round-trips them through the batch encoding. Returns the
/// decoded operations.
fn written_in_batches(records: &[(Key, Record)], frame_limit: usize) -> Vec<Operation> {
    let operation = |(key, record): &(Key, Record)| match record.clone() {
        Record::Entry(Entry { value, content_type, .. }) => Operation::Put(
            key.clone(),
            NewValue { content_type, ..NewValue::string(value.into_bytes(), None) },
            Condition::Versions(vec![record.version()]),
        ),
        Record::Tombstone(_) => Operation::Delete(key.clone(), Condition::Always),
    };
    let operations: Vec<_> = records.iter().map(operation).collect();
    let written = sent_in_batches(&operations, frame_limit).concat();
    assert!(written == operations);
    written
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn accepted_records_can_be_synced_replicated_and_batched((value_bytes_max, records) in records()) {
        let frame_limit = frame_bytes_max(value_bytes_max);
        prop_assert!(synced(&records, frame_limit) == records, "sync");
        prop_assert!(replicated(&records, frame_limit) == records, "replication");
        let read = read_in_batches(&records, frame_limit);
        prop_assert_eq!(read.len(), records.len());
        for ((_, record), outcome) in records.iter().zip(read) {
            match (record, outcome) {
                (Record::Entry(entry), Ok(Outcome::Hit(read))) => prop_assert_eq!(entry, &read),
                (Record::Tombstone(_), Ok(Outcome::Gone)) => {}
                // A read may be refused only if the total size of the values exceeds the batch limit.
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
        prop_assert_eq!(written_in_batches(&records, frame_limit).len(), records.len());
    }

    #[test]
    fn peer_with_smaller_value_limit_accepts_batches_of_small_records((_, records) in records()) {
        // A peer may have a lower frame limit than the sender. Batches of small records must fit within the
        // lowest possible limit, so that every peer accepts them.
        let small = |record: &Record| matches!(record, Record::Entry(entry) if entry.value.len() <= 1 << 20);
        let records: Vec<_> = records.into_iter().filter(|(_, record)| small(record)).collect();
        prop_assert!(synced(&records, FRAME_BYTES_MIN) == records, "sync");
    }
}

#[test]
fn largest_possible_messages_fit_in_frames() {
    let frame_limit = frame_bytes_max(1);
    let longest = |number| {
        let version = Version::new(u64::MAX, u32::MAX);
        (key(number, Key::BYTES_MAX), entry(version, Some(ContentType::BYTES_MAX), value(1)))
    };
    let records: Vec<_> = (0..10_000).map(longest).collect();
    assert!(synced(&records, frame_limit) == records);
    assert!(replicated(&records, frame_limit) == records);
    assert!(read_in_batches(&records, frame_limit).iter().all(Result::is_ok));
    assert_eq!(written_in_batches(&records, frame_limit).len(), records.len());
    let slots: Vec<Slot> = Slot::all().collect();
    let digests = slots.iter().map(|slot| (*slot, u64::MAX)).collect();
    assert!(round_trip(&Request::Digests(digests), frame_limit).is_some());
    assert!(round_trip(&Reply::Differing(slots), frame_limit).is_some());
    let held = Version::new(u64::MAX, u32::MAX);
    let conflicts = (0..10_000).map(|index| (index, held)).collect();
    assert!(
        round_trip(&Reply::Replicated(ReplicaAck { conflicts, ..ReplicaAck::default() }), frame_limit)
            .is_some()
    );
    // Build the longest ETag list that fits within the largest configurable header size limit.
    let tags = vec![Version::new(u64::MAX, u32::MAX); (1 << 20) / 28];
    let value = NewValue::string(value(1), None);
    let put = Operation::Put(key(1, Key::BYTES_MAX), value, Condition::Versions(tags));
    assert!(
        round_trip(&Request::Execute { first: put, more: Vec::new(), context: context() }, frame_limit)
            .is_some()
    );
    // Build a batch reply in which every operation is refused with a maximum-length reason.
    let refused = Refusal::PreconditionFailed("x".repeat(200));
    let refused = std::iter::repeat_n(Err(refused), BATCH_OPERATIONS_MAX).collect::<Vec<_>>();
    assert!(round_trip(&batch_reply(refused.into_iter(), BATCH_BYTES_MAX), frame_limit).is_some());
}

#[test]
fn oversized_messages_are_not_sent() {
    let frame_limit = frame_bytes_max(1);
    let large = entry(Version::new(1, 1), None, value(frame_limit));
    assert!(
        round_trip(&Request::Replicate(None, items(&[(key(1, 1), large)]).collect()), frame_limit).is_none()
    );
    // Each zero is encoded as one byte, so this message fits in a frame. It still exceeds the decoder's size
    // limit, because the decoder counts the bytes that the integers occupy in memory.
    assert!(round_trip(&Reply::Wanted { indexes: vec![0; 1 << 20], at: UptimeMs(0) }, frame_limit).is_none());
}
