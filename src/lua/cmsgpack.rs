//! `cmsgpack`: [MessagePack](https://msgpack.org) without extension types.

use mlua::{Error, ExternalResult, Lua, LuaString, Result, Table, Value};
use rmp::{Marker, decode, encode};

use crate::budget::{Budget, DEPTH_MAX};
use crate::convert::{Shape, number};

/// As in Redis, a table at this depth is encoded as nil, so that a cycle is not an error.
const ENCODED_DEPTH_MAX: usize = 16;

/// Encodes the values of a `table.pack` one after the other.
pub(crate) fn pack(lua: &Lua, budget: &Budget, (values,): (Table,)) -> Result<LuaString> {
    let (count, mut out): (usize, _) = (values.raw_get("n")?, Vec::new());
    if count == 0 {
        return Err(Error::runtime("MessagePack pack needs input."));
    }
    for index in 1..=count {
        write(&mut out, budget, &values.raw_get(index)?, 0)?;
    }
    lua.create_string(out)
}

/// Decodes up to `limit` values from `offset` on. Returns them, their number, and the next offset
/// or -1.
pub(crate) fn unpack(
    lua: &Lua,
    budget: &Budget,
    (data, limit, offset): (LuaString, usize, usize),
) -> Result<(Table, usize, i64)> {
    let (data, values, mut count) = (data.as_bytes(), lua.create_table()?, 0);
    let mut rest = data
        .get(offset..)
        .ok_or_else(|| Error::runtime("Start offset greater than input length."))?;
    while count < limit && !rest.is_empty() {
        count += 1;
        values.raw_set(count, read(&mut rest, lua, budget, 0)?)?;
    }
    Ok((
        values,
        count,
        if rest.is_empty() {
            -1
        } else {
            (data.len() - rest.len()) as i64
        },
    ))
}

fn write(out: &mut Vec<u8>, budget: &Budget, value: &Value, depth: usize) -> Result<()> {
    budget.check_bytes(
        out.len()
            + value
                .as_string()
                .map_or(0, |string| string.as_bytes().len()),
    )?;

    match (value, number(value)) {
        (_, Some(number))
            if number.fract() == 0.0 && (i64::MIN as f64..i64::MAX as f64).contains(&number) =>
        {
            encode::write_sint(out, number as i64)
                .map(drop)
                .into_lua_err()
        }
        (_, Some(number)) if f64::from(number as f32) == number => {
            encode::write_f32(out, number as f32).into_lua_err()
        }
        (_, Some(number)) => encode::write_f64(out, number).into_lua_err(),
        (Value::Boolean(is_true), _) => encode::write_bool(out, *is_true).into_lua_err(),
        (Value::String(string), _) => {
            let bytes = string.as_bytes();
            encode::write_str_len(out, bytes.len() as u32).into_lua_err()?;
            out.extend_from_slice(&bytes);
            Ok(())
        }
        (Value::Table(table), _) if depth < ENCODED_DEPTH_MAX => {
            let Shape { count, last_index } = Shape::of(table, budget)?;
            if last_index == Some(count) {
                encode::write_array_len(out, count as u32).into_lua_err()?;
                for index in 1..=count {
                    write(out, budget, &table.raw_get(index)?, depth + 1)?;
                }
                return Ok(());
            }

            encode::write_map_len(out, count as u32).into_lua_err()?;
            table.for_each(|key: Value, value: Value| {
                for part in &[key, value] {
                    write(out, budget, part, depth + 1)?;
                }
                Ok(())
            })
        }
        _ => encode::write_nil(out).into_lua_err(),
    }
}

fn read(rest: &mut &[u8], lua: &Lua, budget: &Budget, depth: usize) -> Result<Value> {
    budget.check()?;
    if depth > DEPTH_MAX {
        return Err(Error::runtime("Too many nested data structures in input."));
    }

    Ok(
        match decode::read_marker(&mut &**rest).map_err(truncated)? {
            Marker::Null => decode::read_nil(rest)
                .map(|()| Value::Nil)
                .map_err(truncated)?,
            Marker::True | Marker::False => {
                Value::Boolean(decode::read_bool(rest).map_err(truncated)?)
            }
            Marker::F32 => Value::Number(decode::read_f32(rest).map_err(truncated)?.into()),
            Marker::F64 => Value::Number(decode::read_f64(rest).map_err(truncated)?),
            Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => {
                let length = decode::read_str_len(rest).map_err(truncated)? as usize;
                Value::String(
                    lua.create_string(rest.split_off(..length).ok_or_else(|| truncated(()))?)?,
                )
            }
            Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
                let list = lua.create_table()?;
                for index in 1..=decode::read_array_len(rest).map_err(truncated)? {
                    list.raw_set(index, read(rest, lua, budget, depth + 1)?)?;
                }
                Value::Table(list)
            }
            Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => {
                let map = lua.create_table()?;
                for _ in 0..decode::read_map_len(rest).map_err(truncated)? {
                    map.raw_set(
                        read(rest, lua, budget, depth + 1)?,
                        read(rest, lua, budget, depth + 1)?,
                    )?;
                }
                Value::Table(map)
            }
            _ => Value::Number(
                decode::read_int(rest).map_err(|_| Error::runtime("Bad data format in input."))?,
            ),
        },
    )
}

fn truncated<E>(_: E) -> Error {
    Error::runtime("Missing bytes in input.")
}
