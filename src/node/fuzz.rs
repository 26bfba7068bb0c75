//! Fuzz targets for the messages that a node receives from its peers; see [`crate::fuzzing`].

use super::Operation;
use super::message::{JoinResult, Reply, Request, RequestContext};
use crate::commands::{Call, Program};
use crate::gossip::live_identities;
use crate::link::fuzz::{frame, frames};
use crate::types::{Condition, ContentType, Key, NewValue, UnixMs, UptimeMs, Version};

/// Decodes the input as requests, as replies, and as a member list.
pub(crate) fn messages(bytes: &[u8]) {
    frames::<Request>(bytes).for_each(drop);
    frames::<Reply>(bytes).for_each(drop);
    // Decoding errors are expected; the fuzzer only looks for panics.
    let _ = live_identities(bytes);
}

/// Valid inputs that seed the fuzzer.
pub(crate) fn corpus() -> Vec<Vec<u8>> {
    let context = RequestContext {
        failover: Some(UptimeMs(7)),
        ..RequestContext::new(
            "00000000000000ff".parse().expect("fingerprint should be valid"),
            Version::new(9, 11),
            UptimeMs(0),
        )
    };
    let key = |text: &str| Key::parse(text).expect("key should be valid");
    let new = NewValue::string("value".into(), Some(std::time::Duration::from_secs(1)));
    let new = NewValue { content_type: Some(ContentType::octets()), ..new };
    let append = Program::new(Call::new("append", key("key"), ["more".into()]), UnixMs(1));
    let get = Operation::Get(key("key"));
    let put = Operation::Put(key("{tag}key"), new, Condition::Always);
    let requests = [
        Request::Execute { first: get.clone(), more: Vec::new(), context },
        Request::Execute {
            first: get,
            more: vec![put, append.expect("program should have one slot").into()],
            context,
        },
        Request::Members,
        Request::Ping,
    ];
    let mut corpus: Vec<Vec<u8>> = requests.iter().map(frame).collect();
    corpus.push(corpus.concat());
    let replies = [
        Reply::Members("list".into()),
        Reply::JoinChecked(JoinResult::Isolated("why".into())),
        Reply::Leaving,
    ];
    corpus.extend(replies.iter().map(frame));
    corpus
}
