//! Fuzz targets for the messages that a node receives from its peers; see [`crate::fuzzing`].

use super::Operation;
use super::message::{Execute, Item, Origin, Reply, Request};
use crate::commands::{Call, Program};
use crate::gossip::live_identities;
use crate::link::fuzz::{frame, frames};
use crate::link::{Lane, Packet};
use crate::membership::{self, JoinResult};
use crate::replication::{Epoch, Instance};
use crate::replication_driver::{ControlMessage, DataMessage, Envelope};
use crate::types::{Condition, ContentType, Key, NewValue, UnixMs, UptimeMs};

/// Decodes the input as requests, as replies, and as a member list.
pub(crate) fn messages(bytes: &[u8]) {
    for request in frames::<Request>(bytes) {
        if let Request::Replication(Envelope { packet, .. }) = request {
            drop((
                packet.clone().decode::<ControlMessage>(),
                packet.decode::<DataMessage>(),
            ));
        }
    }
    frames::<Reply>(bytes).for_each(drop);
    // Decoding errors are expected; the fuzzer only looks for panics.
    let _ = live_identities(bytes);
}

/// Valid inputs that seed the fuzzer.
pub(crate) fn corpus() -> Vec<Vec<u8>> {
    let execute = |operations: &[Operation]| {
        let item = |operation: &Operation| Item {
            operation: operation.clone(),
            epoch: Epoch::default(),
            number: 9,
        };
        let origin = Origin {
            coordinator: Instance(1),
            watermark: 7,
        };
        Request::Execute(Execute {
            wants_commit_age: false,
            origin,
            items: operations.iter().map(item).collect(),
        })
    };

    let mut packet = Packet::new(UptimeMs(0));
    let key = |text: &str| Key::parse(text).expect("key should be valid");
    let new = NewValue::string("value".into(), Some(std::time::Duration::from_secs(1)));
    let new = NewValue {
        content_type: Some(ContentType::octets()),
        ..new
    };
    let append = Program::new(Call::new("append", key("key"), ["more".into()]), UnixMs(1));
    let get = Operation::Get(key("key"));
    let put = Operation::Put(key("{tag}key"), new.into(), Condition::Always);
    packet.push(&DataMessage::Used(key("key")));

    let requests = [
        execute(std::slice::from_ref(&get)),
        execute(&[
            get,
            put,
            append.expect("program should have one slot").into(),
        ]),
        Request::Replication(Envelope {
            from: Instance(1),
            to: Instance(2),
            lane: Lane::Replication,
            packet,
        }),
        Request::Membership(membership::Request::Members),
        Request::Membership(membership::Request::Ping),
    ];

    let mut corpus: Vec<Vec<u8>> = requests.iter().map(frame).collect();
    corpus.push(corpus.concat());
    let replies = [
        membership::Reply::Members("list".into()),
        membership::Reply::JoinChecked(JoinResult::Isolated("why".into())),
        membership::Reply::Leaving,
    ];
    corpus.extend(replies.map(|reply| frame(&Reply::Membership(reply))));
    corpus
}
