//! Checks that every batch that the client APIs accept can be sent between nodes, within the limits
//! of a real link.

use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;

use super::message::{Attempt, Attempts, Execute, Executed, Item, Origin, Refusal, Reply, Request};
use super::router::FRAME_LIMITS;
use super::service::fit_in_frame;
use super::{BATCH_OPERATIONS_MAX, Operation, Outcome};
use crate::commands::{Call, Program};
use crate::link::{BATCH_BYTES_MAX, FRAME_BYTES_MIN, into_batches, round_trip};
use crate::replication::{Epoch, Instance};
use crate::types::{Condition, ContentType, Key, NewValue, UnixMs, UptimeMs, Version};

const VERSION: Version = Version::new(u64::MAX, u32::MAX);

fn entry(key_bytes: usize, type_bytes: Option<usize>, value: Bytes) -> (Key, NewValue) {
    let content_type = type_bytes.map(|bytes| ContentType::parse("t".repeat(bytes)).unwrap());
    (
        Key::parse("k".repeat(key_bytes.max(1))).unwrap(),
        NewValue {
            content_type,
            ..NewValue::string(value, None)
        },
    )
}

/// Generates small, large and maximum lengths.
fn lengths(max: usize) -> impl Strategy<Value = usize> {
    prop_oneof![4 => 0..=max.min(40), 1 => 0..=max, 2 => Just(max)]
}

fn entries() -> impl Strategy<Value = Vec<(Key, NewValue)>> {
    prop_oneof![Just(1), Just(1000), Just(70_000), Just(3 << 20)].prop_flat_map(|value_bytes_max| {
        let source = Bytes::from(vec![7; value_bytes_max]);
        let type_bytes = prop::option::weighted(0.8, lengths(ContentType::BYTES_MAX));
        let one = (
            lengths(Key::BYTES_MAX),
            type_bytes,
            lengths(value_bytes_max),
        )
            .prop_map(move |(key, content_type, value)| {
                entry(key, content_type, source.slice(..value))
            });
        prop::collection::vec(
            one,
            1..=if value_bytes_max > 100_000 {
                40
            } else {
                BATCH_OPERATIONS_MAX
            },
        )
    })
}

fn request(operations: Vec<Operation>) -> Request {
    let items = operations.into_iter().map(|operation| Item {
        operation,
        epoch: Epoch::default(),
        number: u64::MAX,
    });
    let origin = Origin {
        coordinator: Instance(u64::MAX),
        watermark: u64::MAX,
    };
    Request::Execute(Execute {
        wants_commit_age: false,
        origin,
        items: items.collect(),
    })
}

fn executed(attempts: Attempts) -> Reply {
    Reply::Executed(Executed {
        attempts,
        commit_age: Some(Duration::MAX),
    })
}

fn assert_sent(operations: impl IntoIterator<Item = Operation>) {
    for request in into_batches(operations, FRAME_LIMITS, Operation::weight)
        .into_iter()
        .map(request)
    {
        assert!(round_trip(&request, FRAME_BYTES_MIN) == Some(request));
    }
}

fn assert_written_and_read(entries: Vec<(Key, NewValue)>) {
    assert_sent(entries.iter().map(|(key, _)| Operation::Get(key.clone())));
    let append =
        |(key, new): &(Key, NewValue)| Call::new("append", key.clone(), [new.value.clone()]);
    assert_sent(entries.iter().map(|entry| {
        Program::new(append(entry), UnixMs(u64::MAX))
            .unwrap()
            .into()
    }));

    let hit = |(_, new): &(Key, NewValue)| {
        Ok(Ok(Outcome::Hit(
            new.clone().into_entry(VERSION, UptimeMs(0)),
        )))
    };
    let hits: Vec<Attempt> = entries.iter().map(hit).collect();
    let reply = round_trip(
        &executed(fit_in_frame(hits.iter().cloned(), BATCH_BYTES_MAX)),
        FRAME_BYTES_MIN,
    );
    let Some(Reply::Executed(Executed { attempts: read, .. })) = reply else {
        panic!("the reply should fit in a frame")
    };

    let is_too_large = entries
        .iter()
        .map(|(_, new)| new.value.len())
        .sum::<usize>()
        > BATCH_BYTES_MAX;
    assert_eq!(read.len(), hits.len());
    for (read, hit) in read.iter().zip(&hits) {
        assert!(read == hit || is_too_large && matches!(read, Ok(Err(Refusal::TooLarge(_)))));
    }

    assert_sent(
        entries
            .into_iter()
            .map(|(key, new)| Operation::Put(key, new.into(), Condition::Versions(vec![VERSION]))),
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn accepted_entries_can_be_batched(entries in entries()) {
        assert_written_and_read(entries);
    }
}

#[test]
fn largest_possible_messages_fit_in_frames() {
    let (key, new) = entry(Key::BYTES_MAX, Some(ContentType::BYTES_MAX), "v".into());
    assert_written_and_read(vec![(key.clone(), new.clone()); BATCH_OPERATIONS_MAX]);
    // The longest list of ETags that fits in the largest configurable header.
    assert_sent([Operation::Put(
        key,
        new.into(),
        Condition::Versions(vec![VERSION; (1 << 20) / 28]),
    )]);
    let refused = vec![Ok(Err(Refusal::PreconditionFailed("x".repeat(200)))); BATCH_OPERATIONS_MAX];
    assert!(round_trip(&executed(refused.into()), FRAME_BYTES_MIN).is_some());
}

#[test]
fn oversized_messages_are_not_sent() {
    let (key, new) = entry(1, None, vec![0; FRAME_BYTES_MIN].into());
    assert!(
        round_trip(
            &request(vec![Operation::Put(key, new.into(), Condition::Always)]),
            FRAME_BYTES_MIN
        )
        .is_none()
    );
    // Each zero is encoded as one byte, so this message fits in a frame. It still exceeds the
    // decoder's size limit, because the decoder counts the bytes that the integers occupy in
    // memory.
    let counts = Reply::PubSub(crate::pubsub::Reply::Delivered(vec![0; 1 << 20]));
    assert!(round_trip(&counts, FRAME_BYTES_MIN).is_none());
}
