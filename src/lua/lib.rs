//! The sandbox for the scripts of `EVAL`. The engine is [Luau](https://luau.org/sandbox), a
//! descendant of Lua 5.1 that is built for untrusted code. `prelude.lua` gives scripts the
//! environment that Redis 7 gives them.
//!
//! This crate has no I/O. A script is a coroutine: [`Execution::resume`] runs it until it needs the
//! reply to a command, and the caller decides where that command runs.
//!
//! Invariant: a script cannot catch an exceeded [`Limit`], and leaves nothing behind for the next
//! script.

mod budget;
mod cjson;
mod cmsgpack;
mod convert;
mod execution;
mod ffi;
mod random;
mod structs;
#[cfg(test)]
mod tests;
mod vm;

pub use self::budget::{Limit, TimeLimit};
pub use self::execution::{Execution, Request, Step};
pub use self::vm::{SOURCE_BYTES_MAX, Vm, sha1};
