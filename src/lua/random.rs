//! `math.random` and `math.randomseed`. Like Redis, they use the generator of POSIX's
//! [`lrand48`](https://pubs.opengroup.org/onlinepubs/9799919799/functions/drand48.html), so a seed
//! gives the same numbers.

use mlua::{Error, Lua, Result};

use crate::budget::Budget;

const MULTIPLIER: u64 = 0x5_DEEC_E66D;
const INCREMENT: u64 = 0xB;
/// The low 16 bits of a seeded state.
const SEED_SUFFIX: u64 = 0x330E;

/// The generator's state, of which the low 48 bits count.
struct State(u64);

pub(crate) fn seed(lua: &Lua, _: &Budget, (seed,): (f64,)) -> Result<()> {
    lua.set_app_data(State(u64::from(to_int(seed) as u32) << 16 | SEED_SUFFIX));
    Ok(())
}

pub(crate) fn random(lua: &Lua, _: &Budget, (first, second, third): Arguments) -> Result<f64> {
    let mut state = lua
        .app_data_mut::<State>()
        .expect("each run should seed the generator");
    state.0 = state.0.wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT);
    let number = (state.0 >> 17) as i32 & i32::MAX;
    let fraction = f64::from(number % i32::MAX) / f64::from(i32::MAX);
    let [low, high] = match (first, second, third) {
        (None, None, None) => return Ok(fraction),
        (Some(high), None, None) => [1.0, high],
        (Some(low), Some(high), None) => [low, high],
        _ => return Err(Error::runtime("wrong number of arguments")),
    }
    .map(|end| f64::from(to_int(end)));
    if low > high {
        return Err(Error::runtime(
            "bad argument to 'random' (interval is empty)",
        ));
    }
    Ok((fraction * (high - low + 1.0)).floor() + low)
}

type Arguments = (Option<f64>, Option<f64>, Option<f64>);

/// Converts an argument as Lua 5.1 does for C's `int`, which keeps the low 32 bits.
fn to_int(number: f64) -> i32 {
    number as i64 as i32
}
