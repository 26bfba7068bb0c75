//! What has happened to a key, under the names of Redis' keyspace notifications.
//!
//! Invariant: the order of the variants defines the wire format.

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

macro_rules! events {
    ($($variant:ident $name:literal)*) => {
        /// One kind of change to a key.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        pub enum Event {
            $(#[doc = concat!("`", $name, "`.")] $variant,)*
        }

        impl Event {
            /// The name that subscribers get.
            pub fn name(self) -> &'static str {
                match self {
                    $(Event::$variant => $name,)*
                }
            }
        }
    };
}

events! {
    Del "del" Expire "expire" Persist "persist" Expired "expired" Evicted "evicted"
    RenameFrom "rename_from" RenameTo "rename_to" CopyTo "copy_to"
    Set "set" SetRange "setrange" IncrBy "incrby" IncrByFloat "incrbyfloat" Append "append"
    SetBit "setbit" PfAdd "pfadd"
    LPush "lpush" RPush "rpush" LPop "lpop" RPop "rpop" LInsert "linsert" LSet "lset" LRem "lrem"
    LTrim "ltrim"
    HSet "hset" HIncrBy "hincrby" HIncrByFloat "hincrbyfloat" HDel "hdel"
    SAdd "sadd" SRem "srem" SPop "spop" SInterStore "sinterstore" SUnionStore "sunionstore"
    SDiffStore "sdiffstore"
    ZAdd "zadd" ZIncr "zincr" ZRem "zrem" ZRemRangeByRank "zremrangebyrank"
    ZRemRangeByScore "zremrangebyscore" ZRemRangeByLex "zremrangebylex" ZPopMin "zpopmin"
    ZPopMax "zpopmax" ZInterStore "zinterstore" ZUnionStore "zunionstore" ZDiffStore "zdiffstore"
    ZRangeStore "zrangestore"
    XAdd "xadd" XTrim "xtrim" XDel "xdel" XSetId "xsetid"
}

impl Event {
    /// Whether the change has removed the key, or one of its elements.
    pub fn is_removal(self) -> bool {
        use Event::*;
        matches!(
            self,
            Del | RenameFrom
                | LPop
                | RPop
                | LRem
                | LTrim
                | HDel
                | SRem
                | SPop
                | ZRem
                | ZRemRangeByRank
                | ZRemRangeByScore
                | ZRemRangeByLex
                | ZPopMin
                | ZPopMax
                | XTrim
                | XDel
        )
    }
}

/// The events of one key in one request, which can be a whole pipeline.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Events(SmallVec<Event, 8>);

impl Events {
    /// More than the longest pipeline that runs as one request can have.
    const LEN_MAX: usize = 2048;

    /// Adds a later event. Beyond a limit, it replaces the earlier ones of its kind.
    pub fn push(&mut self, event: Event) {
        if self.0.len() >= Events::LEN_MAX {
            self.0.retain(|earlier| *earlier != event);
        }
        self.0.push(event);
    }

    /// The size in memory or encoded, apart from a fixed part.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Whether any event [is a removal](Event::is_removal).
    pub fn has_removal(&self) -> bool {
        self.iter().any(Event::is_removal)
    }

    /// Iterates over the events, oldest first.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Event> {
        self.0.iter().copied()
    }
}

impl Extend<Event> for Events {
    fn extend<I: IntoIterator<Item = Event>>(&mut self, events: I) {
        for event in events {
            self.push(event);
        }
    }
}

impl From<&[Event]> for Events {
    fn from(events: &[Event]) -> Events {
        Events(SmallVec::from(events))
    }
}
