//! What peers send a node over links, as functions of bytes; see [`crate::fuzzing`].

use super::message::{Greeting, Reply, Request, RequestContext};
use super::{NewValue, Operation};
use crate::gossip::live_identities;
use crate::link::fuzz::{frame, frames};
use crate::model::{Condition, ContentType, Key, UptimeMs, Version};

/// Requests, replies, and the lists that travel as values.
pub(crate) fn messages(bytes: &[u8]) {
    frames::<Request>(bytes).for_each(drop);
    frames::<Reply>(bytes).for_each(drop);
    // Whether it can be read does not matter here.
    let _ = live_identities(bytes);
}

/// Inputs that are worth changing a little.
pub(crate) fn corpus() -> Vec<Vec<u8>> {
    let context = RequestContext {
        failover: Some(UptimeMs(7)),
        ..RequestContext::new("00000000000000ff".parse().expect("a fingerprint"), Version::new(9, 11))
    };
    let key = |text: &str| Key::parse(text).expect("a key");
    let new = NewValue {
        value: "value".into(),
        content_type: Some(ContentType::octets()),
        ttl: Some(std::time::Duration::from_secs(1)),
    };
    let get = Operation::Get(key("key"));
    let put = Operation::Put(key("{tag}key"), new, Condition::Always);
    let requests = [
        Request::Do { first: get.clone(), more: Vec::new(), context },
        Request::Do { first: get, more: vec![put], context },
        Request::Members,
        Request::Ping,
    ];
    let mut corpus: Vec<Vec<u8>> = requests.iter().map(frame).collect();
    corpus.push(corpus.concat());
    let replies =
        [Reply::Members("list".into()), Reply::Greeted(Greeting::Apart("why".into())), Reply::Leaving];
    corpus.extend(replies.iter().map(frame));
    corpus
}
