//! A Lua state with its libraries and its compiled scripts.
//!
//! Invariant: only source text is accepted, because the engine does not verify bytecode.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::thread;

use bytes::Bytes;
use mlua::chunk::{ChunkMode, Compiler};
use mlua::{
    FromLuaMulti, Function, IntoLuaMulti, Lua, LuaOptions, LuaString, StdLib, Table, Thread,
};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use shoal_commands::{Error, excerpt};

use crate::budget::{Budget, Limit, charge, cpu_time};
use crate::{cjson, cmsgpack, ffi, random, structs};

/// The maximum length of a script, in bytes.
pub const SOURCE_BYTES_MAX: usize = 64 << 10;
/// The total length of the scripts that stay compiled.
const COMPILED_BYTES_MAX: usize = 2 * SOURCE_BYTES_MAX;
/// A state whose heap is larger than this after a collection is not worth keeping.
const IDLE_BYTES_MAX: usize = 1 << 20;
/// The compiler recurses over the syntax tree, whose depth only the length of the script bounds.
const STACK_BYTES_PER_BYTE: usize = 2 << 10;

static PRELUDE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    Compiler::new()
        .compile(include_str!("prelude.lua"))
        .expect("prelude should compile")
});

/// A sandboxed Lua state. It runs one script at a time, and must not be shared between API keys.
pub struct Vm {
    pub(crate) budget: Budget,
    pub(crate) globals: Table,
    /// The function `run` of the prelude.
    pub(crate) run: Function,
    /// The coroutine of the last script that has ended, because a new one costs more than a short
    /// script.
    pub(crate) spare: Option<Thread>,
    compiled: HashMap<Box<[u8]>, Script>,
    compiled_bytes: usize,
    /// See [`Vm::restrict`].
    pub(crate) is_restricted: bool,
    pub(crate) lua: Lua,
}

#[derive(Clone)]
pub(crate) struct Script {
    pub(crate) function: Function,
    /// Whether the script has the flag `no-writes`.
    pub(crate) is_read_only: bool,
}

/// The last message of `redis.log`.
struct Logged(String);

impl Vm {
    /// Creates a state whose heap may grow to `bytes_max`. It starts with about 400 KiB.
    #[must_use]
    pub fn new(bytes_max: usize) -> Vm {
        Vm::build(bytes_max).expect("prelude should run")
    }

    fn build(bytes_max: usize) -> mlua::Result<Vm> {
        // The prelude passes only a part of these on to scripts.
        let libraries = StdLib::STRING
            | StdLib::TABLE
            | StdLib::MATH
            | StdLib::BIT
            | StdLib::COROUTINE
            | StdLib::DEBUG;
        let (lua, budget) = (
            Lua::new_with(libraries, LuaOptions::new())?,
            Budget::new(bytes_max),
        );

        let prelude = lua
            .load(&PRELUDE[..])
            .set_mode(ChunkMode::Binary)
            .set_name("=prelude");
        let (globals, run) = prelude.call(native_functions(&lua, &budget)?)?;

        let checked = budget.clone();
        ffi::check_after_ticks(&lua, move || checked.check())?;
        ffi::hide_addresses(&lua)?;
        lua.set_memory_limit(bytes_max)?;

        Ok(Vm {
            budget,
            globals,
            run,
            compiled: HashMap::new(),
            compiled_bytes: 0,
            spare: None,
            is_restricted: false,
            lua,
        })
    }

    /// Checks that `source` is a valid script.
    ///
    /// # Errors
    /// Fails if it is too long, or has a syntax error or an invalid shebang line.
    pub fn check(&mut self, source: &Bytes) -> Result<(), Error> {
        self.compile(source).map(drop)
    }

    pub(crate) fn compile(&mut self, source: &[u8]) -> Result<Script, Error> {
        if source.len() > SOURCE_BYTES_MAX {
            return Err(Error::too_large(format!(
                "script too long: limit is {SOURCE_BYTES_MAX} bytes"
            )));
        }
        if let Some(script) = self.compiled.get(source) {
            return Ok(script.clone());
        }

        let (is_read_only, body) = shebang(source)?;
        let loaded = to_bytecode(body, &self.budget).and_then(|bytecode| {
            let chunk = self
                .lua
                .load(bytecode)
                .set_mode(ChunkMode::Binary)
                .set_name("=user_script");
            chunk.set_environment(self.globals.clone()).into_function()
        });
        let function = loaded.map_err(|error| {
            let reason = self.budget.describe(&error);
            Error::new(format!(
                "Error compiling script (new function): user_script:{reason:.1000}"
            ))
        })?;

        self.compiled_bytes += source.len();
        if self.compiled_bytes > COMPILED_BYTES_MAX {
            (self.compiled, self.compiled_bytes) = (HashMap::new(), source.len());
        }
        Ok(self
            .compiled
            .entry(source.into())
            .or_insert(Script {
                function,
                is_read_only,
            })
            .clone())
    }

    /// Returns whether `source` can run without being compiled.
    #[must_use]
    pub fn has_compiled(&self, source: &[u8]) -> bool {
        self.compiled.contains_key(source)
    }

    /// Lowers the limits on the heap and on patterns for the next script, so that no step that
    /// cannot be interrupted takes more than a few milliseconds.
    pub fn restrict(&mut self) {
        self.set_restricted(true);
    }

    /// Takes the last message that a script has logged at the level `LOG_NOTICE` or above.
    pub fn take_log(&mut self) -> Option<String> {
        self.lua.remove_app_data().map(|Logged(message)| message)
    }

    /// Prepares for another script, and frees garbage if necessary. Returns `false` if the state
    /// takes more than 1 MiB.
    #[must_use]
    pub fn reset(&mut self) -> bool {
        self.budget.reset();
        self.set_restricted(false);
        let is_small = || self.lua.used_memory() <= IDLE_BYTES_MAX;
        is_small() || self.lua.gc_collect().is_ok() && is_small()
    }

    fn set_restricted(&mut self, is_restricted: bool) {
        let bytes_max = if is_restricted {
            2 * IDLE_BYTES_MAX
        } else {
            self.budget.bytes_max
        };
        self.lua
            .set_memory_limit(bytes_max)
            .expect("state should have its own allocator");
        self.is_restricted = is_restricted;
    }
}

/// Returns the SHA-1 of `bytes` in hex, by which `EVALSHA` names a script.
#[must_use]
pub fn sha1(bytes: &[u8]) -> String {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, bytes);
    let digits = hash.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits
        .map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)]))
        .collect()
}

/// Compiles `source` on a thread whose stack is large enough for it, and charges the time to this
/// one.
fn to_bytecode(source: &[u8], budget: &Budget) -> mlua::Result<Vec<u8>> {
    let compile = || {
        (
            compile_unoptimized(source).map_err(|error| budget.describe(&error)),
            cpu_time(),
        )
    };
    thread::scope(|scope| {
        let builder =
            thread::Builder::new().stack_size(STACK_BYTES_PER_BYTE * source.len().max(256));
        let (compiled, time) = builder
            .spawn_scoped(scope, compile)?
            .join()
            .expect("compiler should not panic");
        charge(time);
        compiled.map_err(mlua::Error::runtime)
    })
}

/// Compiles without the optimizer, so that the length of `source` bounds the time and the memory.
/// The compiler cannot be interrupted, and inlining or constant folding can multiply a script's
/// size.
///
/// A script could turn the optimizer on again in two ways, neither of which Lua 5.1 has.
fn compile_unoptimized(source: &[u8]) -> mlua::Result<Vec<u8>> {
    // A directive such as `--!optimize 2` counts only before the first statement.
    let compile = |source: &[u8]| {
        Compiler::new()
            .set_optimization_level(0)
            .compile([b"do end ", source].concat())
    };

    // An attribute such as `@native` is the only use of `@` outside of strings and comments, and
    // `$` has none.
    if source.contains(&b'@') {
        let replaced = Vec::from_iter(
            source
                .iter()
                .map(|byte| if *byte == b'@' { b'$' } else { *byte }),
        );
        compile(&replaced).map_err(|error| match error {
            mlua::Error::SyntaxError { message, .. } => {
                mlua::Error::runtime(message.replace("'$'", "'@'"))
            }
            other => other,
        })?;
    }
    compile(source)
}

/// Parses an optional first line `#!lua flags=…`. Returns whether it has `no-writes`, and the rest
/// of the script.
fn shebang(source: &[u8]) -> Result<(bool, &[u8]), Error> {
    if !source.starts_with(b"#!") {
        return Ok((false, source));
    }

    let end = source
        .iter()
        .position(|byte| *byte == b'\n')
        .ok_or(Error::new("Invalid script shebang"))?;
    let (line, mut is_read_only) = (excerpt(&source[..end]), false);
    let mut words = line.split_ascii_whitespace();
    if let Some(engine) = words.next().filter(|engine| *engine != "#!lua") {
        return Err(Error::new(format!(
            "Unexpected engine in script shebang: {engine}"
        )));
    }

    for option in words {
        let unknown = || Error::new(format!("Unknown lua shebang option: {option}"));
        for flag in option
            .strip_prefix("flags=")
            .ok_or_else(unknown)?
            .split_terminator(',')
        {
            match flag {
                "no-writes" => is_read_only = true,
                "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => {
                    return Err(Error::new(format!(
                        "Unexpected flag in script shebang: {flag}"
                    )));
                }
            }
        }
    }
    Ok((is_read_only, &source[end..]))
}

/// Builds the table `native` of the prelude.
fn native_functions(lua: &Lua, budget: &Budget) -> mlua::Result<Table> {
    let log = |lua: &Lua, _: &Budget, message: LuaString| {
        lua.set_app_data(Logged(message.to_string_lossy()));
        Ok(())
    };
    let exceed = |_: &Lua, budget: &Budget, limit: LuaString| {
        if limit == "pattern" {
            budget.exceed(Limit::Pattern);
        } else {
            budget.exceed_memory();
        }
        budget.check()
    };

    lua.create_table_from([
        ("log", function(lua, budget, log)?),
        ("exceed", function(lua, budget, exceed)?),
        (
            "describe",
            function(lua, budget, |_, budget, error: mlua::Error| {
                Ok(budget.describe(&error))
            })?,
        ),
        (
            "sha1",
            function(lua, budget, |_, _, text: LuaString| {
                Ok(sha1(&text.as_bytes()))
            })?,
        ),
        ("random", function(lua, budget, random::random)?),
        ("random_seed", function(lua, budget, random::seed)?),
        (
            "json_null",
            function(lua, budget, |_, _, ()| Ok(mlua::Value::NULL))?,
        ),
        ("json_encode", function(lua, budget, cjson::encode)?),
        ("json_decode", function(lua, budget, cjson::decode)?),
        ("msgpack_pack", function(lua, budget, cmsgpack::pack)?),
        ("msgpack_unpack", function(lua, budget, cmsgpack::unpack)?),
        ("struct_pack", function(lua, budget, structs::pack)?),
        ("struct_unpack", function(lua, budget, structs::unpack)?),
        ("struct_size", function(lua, budget, structs::size)?),
    ])
}

fn function<A: FromLuaMulti + 'static, R: IntoLuaMulti + 'static>(
    lua: &Lua,
    budget: &Budget,
    run: fn(&Lua, &Budget, A) -> mlua::Result<R>,
) -> mlua::Result<Function> {
    let budget = budget.clone();
    lua.create_function(move |lua, arguments| {
        let result = run(lua, &budget, arguments);
        if let Err(error) = &result {
            budget.describe(error);
        }
        result
    })
}
