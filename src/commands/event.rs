//! The events of the commands, as Redis names them in its keyspace notifications.
//!
//! Invariant: a command has events only for the keys that it has changed.

use shoal_types::Event::{self, *};
use shoal_types::{Entry, Events, Key};

use crate::collection::pop_options;
use crate::string::{float, sets_ttl};
use crate::{Call, Flags, list, zset};

/// Adds what `call` has done to a key, which now has this `entry`.
pub(crate) fn record(call: &Call, key: &Key, entry: Option<&Entry>, events: &mut Events) {
    let (name, flags) = (call.spec.name, call.spec.flags);
    let is_source = key == call.key();
    let Some(entry) = entry else {
        if matches!(name, "rename" | "renamenx") {
            return events.push(RenameFrom);
        }
        if flags.contains(Flags::COMBINES) || !flags.contains(Flags::LIST) && name != "hdel" {
            return events.push(Del);
        }
        // The command has taken the last member.
        events.extend(taken(call).or(own(call)));
        return events.push(Del);
    };

    if flags.contains(Flags::TTL) {
        return events.push(entry.expiry.map_or(Persist, |_| Expire));
    }
    if call.keys().get(1) == Some(key) {
        events.extend(put(call));
    }
    events.extend(own(call));
    if is_source || put(call).is_none() {
        events.extend(taken(call));
    }
    if sets_ttl(call) {
        events.push(Expire);
    }
}

/// The event of a command that does the same to each key that it changes. `XADD` has its own.
fn own(call: &Call) -> Option<Event> {
    Some(match call.spec.name {
        "set" | "setex" | "psetex" | "setnx" | "mset" | "msetnx" | "getset" => Set,
        "incr" | "decr" | "incrby" | "decrby" => IncrBy,
        "incrbyfloat" => IncrByFloat,
        "append" => Append,
        "setrange" => SetRange,
        "setbit" | "bitfield" => SetBit,
        "pfadd" | "pfmerge" => PfAdd,
        "lpush" | "lpushx" => LPush,
        "rpush" | "rpushx" => RPush,
        "linsert" => LInsert,
        "lset" => LSet,
        "lrem" => LRem,
        "ltrim" => LTrim,
        "hset" | "hmset" | "hsetnx" => HSet,
        "hincrby" => HIncrBy,
        "hincrbyfloat" => HIncrByFloat,
        "hdel" => HDel,
        "sadd" => SAdd,
        "spop" => SPop,
        "sinterstore" => SInterStore,
        "sunionstore" => SUnionStore,
        "sdiffstore" => SDiffStore,
        "zadd" if !has_increment(call) => ZAdd,
        "zadd" | "zincrby" => ZIncr,
        "zrem" => ZRem,
        "zremrangebyrank" => ZRemRangeByRank,
        "zremrangebyscore" => ZRemRangeByScore,
        "zremrangebylex" => ZRemRangeByLex,
        "zinterstore" => ZInterStore,
        "zunionstore" => ZUnionStore,
        "zdiffstore" => ZDiffStore,
        "zrangestore" => ZRangeStore,
        "xtrim" => XTrim,
        "xdel" => XDel,
        "xsetid" => XSetId,
        _ => return None,
    })
}

/// The event of the key from which a pop or a move takes.
fn taken(call: &Call) -> Option<Event> {
    let by_end = |ends, events: [Event; 2]| {
        let (is_last, _) = pop_options(call, ends).ok()?;
        Some(events[usize::from(is_last)])
    };
    match call.spec.name {
        "lpop" | "blpop" => Some(LPop),
        "rpop" | "brpop" | "rpoplpush" | "brpoplpush" => Some(RPop),
        "lmove" | "blmove" => Some([LPop, RPop][usize::from(call.choice(3, list::ENDS).ok()?)]),
        "lmpop" | "blmpop" => by_end(list::ENDS, [LPop, RPop]),
        "zpopmin" | "bzpopmin" => Some(ZPopMin),
        "zpopmax" | "bzpopmax" => Some(ZPopMax),
        "zmpop" | "bzmpop" => by_end(zset::ENDS, [ZPopMin, ZPopMax]),
        "srem" | "smove" => Some(SRem),
        _ => None,
    }
}

/// The event of a destination.
fn put(call: &Call) -> Option<Event> {
    match call.spec.name {
        "rpoplpush" | "brpoplpush" => Some(LPush),
        "lmove" | "blmove" => Some([LPush, RPush][usize::from(call.choice(4, list::ENDS).ok()?)]),
        "smove" => Some(SAdd),
        "rename" | "renamenx" => Some(RenameTo),
        "copy" => Some(CopyTo),
        _ => None,
    }
}

/// Whether a `ZADD` has the option `INCR`.
fn has_increment(call: &Call) -> bool {
    let mut options = call.from(2).take_while(|word| float(word).is_none());
    options.any(|option| option.eq_ignore_ascii_case(b"incr"))
}

#[cfg(test)]
mod tests {
    use crate::testing::Keyspace;

    /// The differential test compares every command with Redis.
    #[test]
    fn commands_have_the_events_of_redis() {
        let mut keyspace = Keyspace::default();
        for (line, expected) in [
            ("SET a 1 EX 9", "set expire"),
            ("SET a 1 KEEPTTL", "set"),
            ("GETEX a PERSIST", "persist"),
            ("RENAME a b", "rename_from; rename_to"),
            ("EXPIRE b 0", "del"),
            ("DEL b", ""),
            ("RPUSH a x", "rpush"),
            ("RPOPLPUSH a a", "lpush rpop"),
            ("LMOVE a b LEFT RIGHT", "lpop del; rpush"),
            ("BLPOP a b 0", "lpop del"),
            ("ZADD z INCR 1 m", "zincr"),
            ("ZADD z 1 incr", "zadd"),
            ("ZINTERSTORE z 1 none", "del"),
            ("XADD x MAXLEN 0 * f v", "xadd xtrim"),
        ] {
            let names = keyspace.writes(line).into_iter().map(|write| {
                Vec::from_iter(write.events.iter().map(shoal_types::Event::name)).join(" ")
            });
            assert_eq!(Vec::from_iter(names).join("; "), expected, "{line}");
        }
    }
}
