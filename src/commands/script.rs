//! Native versions of the Lua scripts of lock and cache libraries that no sequence of commands can replace.

use shoal_types::{Expiry, Kind};

use crate::expiry::{Deadline, PX};
use crate::table::commands;
use crate::{Call, Error, Reply, Txn, string};

commands! {
    "lock.renew"      4 [READ WRITE INTERNAL] FIRST |txn, call| update_lock(txn, call, |_, _, new| Some(Some(new)));
    "lock.reacquire"  4 [READ WRITE INTERNAL] FIRST |txn, call| update_lock(txn, call, reacquired);
    "lock.reset"      4 [READ WRITE INTERNAL] FIRST |txn, call| update_lock(txn, call, |txn, old, new| reacquired(txn, Some(old?), new));
    "lock.extend"     4 [READ WRITE INTERNAL] FIRST |txn, call| update_lock(txn, call, extended);
    "incrby.existing" 3 [READ WRITE INTERNAL] FIRST increment_existing;
}

/// Computes a lock's next expiry from its current one and the requested one. `None` refuses the request.
type Update = fn(&Txn, Option<Expiry>, Expiry) -> Option<Option<Expiry>>;

/// `… key token ms`: updates the TTL of a lock whose value is `token`, and replies with whether it did.
fn update_lock(txn: &mut Txn, call: &Call, update: Update) -> Result<Reply, Error> {
    let (key, new) = (call.key(), Deadline::parse(call, 3, PX, txn.wall())?.expiry(txn));
    let is_held = txn.value(key, Kind::String)? == Some(call.get(2));
    let expiry = txn.get(key).filter(|_| is_held).and_then(|entry| update(txn, entry.expiry, new));
    Ok(expiry.map(|expiry| txn.expire(key, expiry)).is_some().into())
}

/// A requested TTL of zero keeps the current one.
fn reacquired(txn: &Txn, old: Option<Expiry>, new: Expiry) -> Option<Option<Expiry>> {
    Some(if new.at > txn.now() { Some(new) } else { old })
}

fn extended(txn: &Txn, old: Option<Expiry>, new: Expiry) -> Option<Option<Expiry>> {
    Some(Some(Expiry { at: old?.at + new.at.since(txn.now()), unix_time: None }))
}

fn increment_existing(txn: &mut Txn, call: &Call) -> Result<Reply, Error> {
    let step = call.integer(2)?;
    if txn.get(call.key()).is_some() { string::add(txn, call.key(), step) } else { Ok(Reply::Null) }
}

#[cfg(test)]
mod tests {
    use crate::testing::expect;

    #[test]
    fn only_the_holder_updates_a_lock() {
        expect(
            "SET lock mine => OK
            LOCK.EXTEND lock mine 100 => 0
            LOCK.RESET lock mine 100 => 0
            LOCK.RENEW lock yours 100 => 0
            LOCK.RENEW lock mine 100 => 1
            LOCK.EXTEND lock mine 50 => 1
            LOCK.REACQUIRE lock mine 0 => 1
            PTTL lock => 150
            LOCK.RESET lock mine 70 => 1
            PTTL lock => 70",
        );
    }

    #[test]
    fn missing_counter_is_not_created() {
        expect(
            "INCRBY.EXISTING n 2 => nil
            SET n 1 => OK
            INCRBY.EXISTING n 2 => 3",
        );
    }
}
