//! Hashes. [`crate::collection`] describes how they are stored.

use shoal_types::Kind::Hash;
use shoal_types::integer;

use crate::collection::{self, Collection, bulk};
use crate::string::{NOT_FLOAT, float, float_sum, integer_sum};
use crate::table::commands;
use crate::{Call, Draft, Error, Layout, Reply};

commands! {
    "hget"          3 [READ DATA]       FIRST |draft, call| open(draft, call).and_then(|hash| bulk(draft, hash.get(call.get(2))));
    "hmget"        -3 [READ DATA]       FIRST hmget;
    "hgetall"       2 [READ DATA]       FIRST |draft, call| open(draft, call).and_then(|hash| hash.reply(draft, Layout::Map, hash.all()));
    "hkeys"         2 [READ DATA]       FIRST |draft, call| open(draft, call).and_then(|hash| hash.reply(draft, Layout::Array, hash.all()));
    "hvals"         2 [READ DATA]       FIRST hvals;
    "hexists"       3 [READ]            FIRST |draft, call| Ok(open(draft, call)?.get(call.get(2)).is_some().into());
    "hlen"          2 [READ]            FIRST |draft, call| collection::len(draft, call, Hash);
    "hstrlen"       3 [READ]            FIRST |draft, call| Ok(Reply::count(open(draft, call)?.get(call.get(2)).map_or(0, <[u8]>::len)));
    "hscan"        -3 [READ DATA]       FIRST |draft, call| collection::scan(draft, call, Hash);
    "hrandfield"   -2 [READ DATA]       FIRST |draft, call| collection::sample(draft, call, Hash);
    "hset"         -4 [READ WRITE]      FIRST |draft, call| hset(draft, call).map(Reply::count);
    "hmset"        -4 [READ WRITE]      FIRST |draft, call| hset(draft, call).map(|_| Reply::OK);
    "hsetnx"        4 [READ WRITE LOCK] FIRST hsetnx;
    "hdel"         -3 [READ WRITE]      FIRST |draft, call| collection::change_each(draft, call, Hash, Collection::remove);
    "hincrby"       4 [READ WRITE]      FIRST hincrby;
    "hincrbyfloat"  4 [READ WRITE]      FIRST hincrbyfloat;
}

fn open(draft: &mut Draft, call: &Call) -> Result<Collection, Error> {
    Collection::open(draft, call, Hash)
}

fn hmget(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let hash = open(draft, call)?;
    let values = hash.get_each(draft, call)?;
    draft.check_reply(values.iter().flatten().map(|value| value.len()).sum())?;
    values
        .into_iter()
        .map(|value| bulk(draft, value))
        .collect::<Result<_, _>>()
        .map(Reply::Array)
}

fn hvals(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let hash = open(draft, call)?;
    collection::strings(draft, Layout::Array, hash.all().map(|(_, value)| value))
}

/// Returns the number of new fields.
fn hset(draft: &mut Draft, call: &Call) -> Result<usize, Error> {
    if !call.len().is_multiple_of(2) {
        return Err(call.wrong_arity());
    }
    let mut hash = open(draft, call)?;
    hash.hold_changes(draft, call.from(2).len() / 2)?;
    let mut added = 0;
    for index in (2..call.len()).step_by(2) {
        draft.check_time()?;
        if hash.insert(call.get(index), call.get(index + 1)) {
            added += 1;
        }
    }
    hash.save(draft, call.key()).map(|()| added)
}

fn hsetnx(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let exists = open(draft, call)?.get(call.get(2)).is_some();
    if exists {
        Ok(false.into())
    } else {
        hset(draft, call).map(Reply::count)
    }
}

fn hincrby(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let (step, mut hash) = (call.integer(3)?, open(draft, call)?);
    let old = hash.get(call.get(2)).map_or(Some(0), integer);
    let (sum, digits) = integer_sum(old.ok_or(Error::new("hash value is not an integer"))?, step)?;
    hash.insert(call.get(2), &digits);
    hash.save(draft, call.key()).map(|()| Reply::Integer(sum))
}

fn hincrbyfloat(draft: &mut Draft, call: &Call) -> Result<Reply, Error> {
    let step = float(call.get(3)).ok_or(NOT_FLOAT)?;
    if step.is_infinite() {
        return Err(Error::new("value is NaN or Infinity"));
    }
    let mut hash = open(draft, call)?;
    let old = hash.get(call.get(2)).map_or(Some(0.0), float);
    let sum = float_sum(old.ok_or(Error::new("hash value is not a float"))?, step)?;
    hash.insert(call.get(2), &sum);
    hash.save(draft, call.key()).map(|()| Reply::Bulk(sum))
}

#[cfg(test)]
mod tests {
    use crate::testing::expect;

    #[test]
    fn hash_keeps_field_order_and_is_deleted_when_empty() {
        expect(
            r#"HSET h b 1 c 1 => 2
            HSET h a 2 c long b '' a 4 => 1
            HGETALL h => ["b" "" "c" "long" "a" "4"]
            HSETNX h a 5 => 0
            HSETNX h d 5 => 1
            HDEL h b a b x => 2
            HKEYS h => ["c" "d"]
            HVALS h => ["long" "5"]
            HMGET h d x => ["5" nil]
            HEXISTS h c => 1
            HLEN h => 2
            HSTRLEN h c => 4
            HSTRLEN h x => 0
            HMSET h odd => ERR wrong number of arguments…
            HDEL h c d => 2
            EXISTS h => 0"#,
        );
    }

    #[test]
    fn types_do_not_mix() {
        expect(
            "SET s v => OK
            HSET s f v => WRONGTYPE…
            HGET s f => WRONGTYPE…
            HSET h f v => 1
            APPEND h v => WRONGTYPE…
            SET h v => OK",
        );
    }

    #[test]
    fn fields_count_like_strings() {
        expect(
            r#"HINCRBY h n 9 => 9
            HINCRBY h n 1 => 10
            HINCRBYFLOAT h n 0.25 => "10.25"
            HINCRBY h n 1 => ERR hash value is not an integer
            HINCRBYFLOAT h n inf => ERR value is NaN or Infinity"#,
        );
    }

    #[test]
    fn scans_and_samples_return_fields() {
        expect(
            r#"HSCAN h 0 => ["0" []]
            HRANDFIELD h => nil
            HSET h ab 1 => 1
            HRANDFIELD h => "ab"
            HRANDFIELD h 2 WITHVALUES => ["ab" "1"]
            HRANDFIELD h -2 => ["ab" "ab"]
            HRANDFIELD h -50001 => TOOLARGE…
            HSET h b 2 => 1
            HSCAN h 0 MATCH a* COUNT 1 => ["0" ["ab" "1"]]
            HSCAN h 0 NOVALUES => ["0" ["ab" "b"]]
            HSCAN h x => ERR invalid cursor"#,
        );
    }
}
