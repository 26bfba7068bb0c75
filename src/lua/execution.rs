//! One run of a script.
//!
//! Invariant: a [`Request`] for a data command or a message has been checked against the caller's
//! rights.

use std::sync::Arc;

use bytes::Bytes;
use mlua::{IntoLuaMulti, MultiValue, Table, Thread, Value};
use shoal_commands::{
    Call, Error, Flags, Invocation, Reply, Spec, Tally, accepts_arity, excerpt, format_double,
};
use shoal_types::{Database, integer};

use crate::budget::Limit;
use crate::convert::{self, Encoder};
use crate::ffi::Timed;
use crate::random;
use crate::vm::{Vm, sha1};

/// The commands that a script may call although they need the whole node or cluster.
const KEYSPACE: [&str; 8] = [
    "scan",
    "keys",
    "dbsize",
    "randomkey",
    "info",
    "flushdb",
    "flushall",
    "pubsub",
];
const PUBLISH: [&str; 2] = ["publish", "spublish"];
/// The commands that need a connection. Redis refuses them in scripts, too.
const NOT_ALLOWED: &str = "auth client cluster config \
    discard eval eval_ro evalsha evalsha_ro exec function hello multi quit reset script unwatch wait waitaof watch \
    psubscribe punsubscribe ssubscribe subscribe sunsubscribe unsubscribe";
/// The maximum number of arguments of one command.
const ARGUMENTS_MAX: usize = 16_384;

const WRONG_ARITY: Error = Error::from_static(
    "ERR",
    "Wrong number of args calling Redis command from script",
);
const READ_ONLY: Error = Error::from_static(
    "ERR",
    "Write commands are not allowed from read-only scripts.",
);

/// A script that is running or waits for a reply.
pub struct Execution {
    /// `None` until the script has started.
    thread: Option<Thread>,
    invocation: Arc<Invocation>,
    is_read_only: bool,
    database: Database,
    /// Whether the script has called `redis.setresp(3)`.
    is_resp3: bool,
    time_us: u64,
    /// The total length of the commands since the last [`Execution::renew`], which the caller may
    /// still hold.
    command_bytes: usize,
    /// The size of the heap after the last full collection.
    live_bytes: usize,
    /// The name of the command that waits for its reply, and the number of its arguments.
    pending: Option<(String, usize)>,
    /// The commands that have got their reply.
    pub tally: Tally,
    vm: Vm,
}

/// Why a script has stopped running.
#[derive(Debug)]
pub enum Step {
    /// It has ended with this reply, which can be an error. As in Redis, an error does not undo its
    /// writes.
    Done(Reply),
    /// It waits for the reply to a command.
    Request(Request),
}

/// A command that a script has called.
#[derive(Debug)]
pub struct Request {
    /// The script's current database.
    pub database: Database,
    /// The command's name and arguments.
    pub arguments: Vec<Bytes>,
    /// The parsed command, or `None` if it has no keys.
    pub call: Option<Call>,
}

impl Request {
    /// Whether the command is `SCAN` or `KEYS`.
    #[must_use]
    pub fn is_scan(&self) -> bool {
        [b"scan", b"keys"]
            .iter()
            .any(|name| self.arguments[0].eq_ignore_ascii_case(*name))
    }

    /// Whether the command is `PUBLISH` or `SPUBLISH`, with a channel and a payload.
    #[must_use]
    pub fn is_publish(&self) -> bool {
        PUBLISH
            .iter()
            .any(|name| self.arguments[0].eq_ignore_ascii_case(name.as_bytes()))
    }
}

impl Execution {
    /// Prepares to run a script in `vm`.
    #[must_use]
    pub fn new(vm: Vm, invocation: Arc<Invocation>) -> Execution {
        Execution {
            thread: None,
            is_read_only: invocation.is_read_only,
            database: invocation.database,
            invocation,
            is_resp3: false,
            time_us: 0,
            command_bytes: 0,
            live_bytes: 0,
            pending: None,
            tally: Tally::default(),
            vm,
        }
    }

    /// Starts a new period for the limit on the memory of commands. `time_us` is the Unix time that
    /// `TIME` returns, in microseconds.
    pub fn renew(&mut self, time_us: u64) {
        self.collect_near_limit();
        self.time_us = time_us;
        self.command_bytes = 0;
    }

    /// Runs the script until its next step. `reply` answers the previous step, and is ignored at
    /// the start. The calling thread must have started a [`TimeLimit`](crate::TimeLimit).
    ///
    /// # Errors
    /// Fails if the script exceeds a limit. It cannot go on then.
    pub fn resume(&mut self, reply: Reply) -> Result<Step, Limit> {
        let step = self.advance(reply).unwrap_or_else(|error| {
            Step::Done(Reply::Error(Error::new(format!(
                "{:.1000}",
                self.vm.budget.describe(&error)
            ))))
        });
        self.vm.budget.exceeded().map_or(Ok(step), Err)
    }

    /// The memory of the script's heap and of its recent commands, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.vm.lua.used_memory() + self.command_bytes
    }

    /// Ends the script, whether or not it is done.
    #[must_use]
    pub fn into_vm(mut self) -> Vm {
        if let Some(thread) = self
            .thread
            .take()
            .filter(|thread| thread.reset(self.vm.run.clone()).is_ok())
        {
            self.vm.spare = Some(thread);
        }
        self.vm
    }

    /// Luau lets garbage grow as large as the live data, and does not collect when an allocation
    /// fails.
    fn collect_near_limit(&mut self) {
        let Vm { lua, budget, .. } = &self.vm;
        let step = budget.bytes_max / 8;
        if lua.used_memory() > (6 * step).max(self.live_bytes + step) && lua.gc_collect().is_ok() {
            self.live_bytes = lua.used_memory();
        }
    }

    fn advance(&mut self, mut reply: Reply) -> mlua::Result<Step> {
        let _timed = Timed::start(&self.vm.lua)?;
        loop {
            if let Some((command, arguments)) = self.pending.take() {
                self.tally.add_script_call(command, arguments, &reply);
            }
            if let Some(limit) = reply.exceeded_limit() {
                self.vm.budget.exceed(Limit::Command(limit.into()));
                return Ok(Step::Done(Reply::Null));
            }

            let (thread, arguments) = match self.thread.take() {
                Some(thread) => (
                    thread,
                    MultiValue::from_iter([convert::to_lua(&self.vm, &reply, self.is_resp3)?]),
                ),
                None => match self.vm.compile(&self.invocation.source) {
                    Err(error) => return Ok(Step::Done(Reply::Error(error))),
                    Ok(script) => {
                        self.is_read_only |= script.is_read_only;
                        self.set_arguments()?;
                        let lua = &self.vm.lua;
                        random::seed(lua, &self.vm.budget, (self.invocation.seed.into(),))?;
                        let thread = self
                            .vm
                            .spare
                            .take()
                            .map_or_else(|| lua.create_thread(self.vm.run.clone()), Ok)?;
                        (
                            thread,
                            (script.function, self.vm.is_restricted).into_lua_multi(lua)?,
                        )
                    }
                },
            };

            let (value, protocol, error_line): (Value, u8, Option<i64>) =
                thread.resume(arguments)?;
            self.is_resp3 = protocol == 3;
            let thread = self.thread.insert(thread);

            let Some(list) = value.as_table().filter(|_| thread.is_resumable()) else {
                return self.finish(&value, error_line).map(Step::Done);
            };
            reply = match self
                .arguments(list)?
                .and_then(|arguments| self.dispatch(arguments))
            {
                Ok(Step::Done(reply)) => reply,
                Ok(request) => return Ok(request),
                Err(error) => Reply::Error(error),
            };
        }
    }

    fn set_arguments(&self) -> mlua::Result<()> {
        let Vm {
            lua,
            globals,
            budget,
            ..
        } = &self.vm;
        for (name, strings) in [
            ("KEYS", &self.invocation.keys),
            ("ARGV", &self.invocation.arguments),
        ] {
            let list = lua.create_table_with_capacity(strings.len(), 0)?;
            for string in strings {
                budget.check()?;
                list.raw_push(lua.create_string(&string.0)?)?;
            }
            globals.set_readonly(false);
            let result = globals.raw_set(name, list);
            globals.set_readonly(true);
            result?;
        }
        Ok(())
    }

    fn finish(&self, value: &Value, error_line: Option<i64>) -> mlua::Result<Reply> {
        let (Value::String(message), Some(line)) = (value, error_line) else {
            return Encoder::new(&self.vm.budget, self.is_resp3, self.invocation.is_resp3)
                .finish(value);
        };
        let message = convert::line(&message.as_bytes()).replace(
            "attempt to modify a readonly",
            "Attempt to modify a readonly",
        );
        let name = sha1(&self.invocation.source);
        Ok(Reply::Error(convert::error(&format!(
            "{message} script: {name}, on @user_script:{line}."
        ))))
    }

    /// Converts the packed arguments of `redis.call`.
    fn arguments(&mut self, list: &Table) -> mlua::Result<Result<Vec<Bytes>, Error>> {
        let count: usize = list.raw_get("n")?;
        if count > ARGUMENTS_MAX {
            return Ok(Err(Error::too_large(format!(
                "too many arguments: limit is {ARGUMENTS_MAX} in a script"
            ))));
        }

        let mut arguments = Vec::with_capacity(count);
        for index in 1..=count {
            let value = list.raw_get(index)?;
            let argument: Bytes = match (&value, convert::number(&value)) {
                (Value::String(string), _) => string.as_bytes().to_vec().into(),
                (_, Some(number)) => format_double(number).into(),
                _ => {
                    return Ok(Err(Error::new(
                        "Lua redis lib command arguments must be strings or integers",
                    )));
                }
            };

            self.command_bytes += argument.len() + size_of::<Bytes>();
            self.vm.budget.check_bytes(self.command_bytes)?;
            arguments.push(argument);
        }
        Ok(Ok(arguments))
    }

    /// Checks a command. Returns its reply as [`Step::Done`] if it needs no keys.
    fn dispatch(&mut self, arguments: Vec<Bytes>) -> Result<Step, Error> {
        let missing = Error::new("Please specify at least one argument for this redis lib call");
        let name = excerpt(arguments.first().ok_or(missing)?).to_ascii_lowercase();
        let count = arguments.len() - 1;
        let step = self.dispatch_as(&name, arguments);
        self.pending = Some((name, count));
        step
    }

    fn dispatch_as(&mut self, name: &str, arguments: Vec<Bytes>) -> Result<Step, Error> {
        let call = match Spec::find(name).filter(|spec| !spec.flags.contains(Flags::INTERNAL)) {
            Some(spec) if !accepts_arity(spec.arity, arguments.len()) => return Err(WRONG_ARITY),
            Some(spec) if spec.asks_all_owners(&arguments[1]) => None,
            Some(spec) => Some(Call::parse(
                spec,
                self.database,
                arguments[1..].iter().cloned(),
            )?),
            None if KEYSPACE.contains(&name) => None,
            None if PUBLISH.contains(&name) => self.check_publish(&arguments).map(|()| None)?,
            None => return self.answer(name, &arguments[1..]).map(Step::Done),
        };

        let is_write = call.as_ref().map_or(name.starts_with("flush"), |call| {
            call.flags().contains(Flags::WRITE)
        });
        if is_write && self.is_read_only {
            return Err(READ_ONLY);
        }
        if let Some(call) = &call {
            self.invocation.rights.check(call)?;
        }

        Ok(Step::Request(Request {
            database: self.database,
            arguments,
            call,
        }))
    }

    fn check_publish(&self, arguments: &[Bytes]) -> Result<(), Error> {
        let rights = &self.invocation.rights;
        match arguments {
            [_, _, _] if self.is_read_only => Err(READ_ONLY),
            [_, channel, _] if rights.may_write && rights.covers_name(channel) => Ok(()),
            [_, _, _] => Err(Error::with_code(
                "NOPERM",
                format!(
                    "API key {:?} may not publish to this channel",
                    rights.tenant
                ),
            )),
            _ => Err(WRONG_ARITY),
        }
    }

    fn answer(&mut self, name: &str, arguments: &[Bytes]) -> Result<Reply, Error> {
        match (name, arguments) {
            ("ping", []) => Ok(Reply::status("PONG")),
            ("ping" | "echo", [message]) => Ok(Reply::Bulk(message.clone())),
            ("time", []) => {
                let parts = [self.time_us / 1_000_000, self.time_us % 1_000_000];
                Ok(Reply::Array(
                    parts.map(|part| Reply::bulk(part.to_string())).into(),
                ))
            }
            ("select", [number]) => {
                let database = u8::try_from(integer(number).ok_or(Error::NOT_INTEGER)?)
                    .ok()
                    .and_then(Database::new);
                self.database = database.ok_or(Error::new("DB index is out of range"))?;
                Ok(Reply::OK)
            }
            ("ping" | "echo" | "time" | "select", _) => Err(WRONG_ARITY),
            _ if NOT_ALLOWED.split(' ').any(|other| other == name) => {
                Err(Error::new("This Redis command is not allowed from script"))
            }
            _ => Err(Error::unsupported(format!(
                "Unknown Redis command called from script: '{name}'"
            ))),
        }
    }
}
