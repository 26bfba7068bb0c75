//! What the sandbox needs from Luau, but `mlua` does not offer. This is the crate's only unsafe
//! code.

#![allow(
    unsafe_code,
    reason = "calls Luau's C API, and replaces one of its functions"
)]

use std::hash::{BuildHasher, RandomState};
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicPtr, Ordering};
use std::time::Duration;
use std::{io, ptr, thread};

use mlua::{Lua, ffi};
use parking_lot::Mutex;

use crate::budget::exceeded_time;
use crate::convert::format_number;

/// How often a running script is made to check its time.
const TICK: Duration = Duration::from_millis(5);
/// The timer's thread ends after this many ticks without a script.
const IDLE_TICKS_MAX: usize = 200;
/// The significant digits with which Lua 5.1 writes a number (`LUA_NUMBER_FMT`).
const DIGITS: usize = 14;
/// The size of the buffer for a number's text (`LUAI_MAXNUM2STR`).
const NUMBER_BYTES_MAX: usize = 48;

static TIMER: Mutex<Timer> = Mutex::new(Timer {
    running: Vec::new(),
    ticks_left: 0,
});

/// A state's hook for the next instruction, which is unset between two ticks.
///
/// By itself, Luau checks the time only at calls and loops, although one operator on a long string
/// takes milliseconds. A hook that is always set would make scripts three times slower, so a timer
/// sets it.
#[derive(Clone, Copy)]
struct StepHook(*mut ffi::lua_Callbacks);

// SAFETY: other threads use the pointer only in `StepHook::set`, which is atomic.
unsafe impl Send for StepHook {}

struct Timer {
    running: Vec<StepHook>,
    /// Zero if the timer has no thread.
    ticks_left: usize,
}

/// Keeps a state on the timer, and alive.
pub(crate) struct Timed {
    hook: StepHook,
    _lua: Lua,
}

/// Makes the coroutines that are created from now on look at their [`StepHook`] before each
/// instruction.
pub(crate) fn enable_step_hook(lua: &Lua) -> mlua::Result<()> {
    // SAFETY: `state` is valid and locked during the closure, which leaves its stack unchanged.
    unsafe { lua.exec_raw((), |state| ffi::lua_singlestep(state, 1)) }
}

impl StepHook {
    /// # Safety
    /// The state must be alive. Only the thread that runs it may unset the hook.
    unsafe fn set(self, hook: *mut ()) {
        // SAFETY: the field is an aligned, nullable function pointer. Luau reads it while another
        // thread may write it, as it does with the interrupt, for which its documentation allows
        // that.
        unsafe { AtomicPtr::from_ptr((&raw mut (*self.0).debugstep).cast()) }
            .store(hook, Ordering::Relaxed);
    }
}

impl Timed {
    /// Makes the script that runs in `lua` check its time after each tick, whatever it executes.
    ///
    /// # Errors
    /// Fails if the timer's thread cannot be started.
    pub(crate) fn start(lua: &Lua) -> io::Result<Timed> {
        // SAFETY: the state is valid and locked during the closure. Its callbacks never move.
        let hook = StepHook(lua.exec_raw_lua(|raw| unsafe { ffi::lua_callbacks(raw.state()) }));
        let mut timer = TIMER.lock();
        if timer.ticks_left == 0 {
            thread::Builder::new()
                .name("script timer".into())
                .spawn(tick)?;
        }
        timer.ticks_left = IDLE_TICKS_MAX;
        timer.running.push(hook);
        Ok(Timed {
            hook,
            _lua: lua.clone(),
        })
    }
}

impl Drop for Timed {
    fn drop(&mut self) {
        TIMER.lock().running.retain(|hook| hook.0 != self.hook.0);
    }
}

fn tick() {
    loop {
        thread::sleep(TICK);
        let mut timer = TIMER.lock();
        for hook in &timer.running {
            // SAFETY: a state is in the list only while its `Timed` keeps it alive.
            unsafe { hook.set(before_instruction as *mut ()) };
        }
        if timer.running.is_empty() {
            timer.ticks_left -= 1;
        }
        if timer.ticks_left == 0 {
            return;
        }
    }
}

/// Raises the error of the time limit if the script is overdue. Otherwise, it does not touch the
/// coroutine.
unsafe extern "C-unwind" fn before_instruction(state: *mut ffi::lua_State, _: *mut ffi::lua_Debug) {
    // SAFETY: Luau passes the running coroutine, and lets this hook raise an error as the interrupt
    // does. A negative argument tells the interrupt that the garbage collector is not the caller.
    unsafe {
        let callbacks = ffi::lua_callbacks(state);
        StepHook(callbacks).set(ptr::null_mut());
        if let Some(interrupt) = (*callbacks).interrupt.filter(|_| exceeded_time().is_some()) {
            interrupt(state, -1);
        }
    }
}

/// Makes `tostring` show a random permutation of a table's address.
pub(crate) fn hide_addresses(lua: &Lua) -> mlua::Result<()> {
    let random = RandomState::new();
    let [a, b, c, d] = [0, 1, 2, 3].map(|index| random.hash_one(index));
    // SAFETY: `state` is valid and locked during the closure, which leaves its stack unchanged.
    unsafe { lua.exec_raw((), |state| ffi::lua_setpointerencodekey(state, a, b, c, d)) }
}

/// Writes `number` as Lua 5.1 does, and returns the end of the text.
///
/// This replaces `char* luai_num2str(char*, double)`, through which Luau converts every number to a
/// string. That function is alone in its object file, so the linker takes this definition and never
/// loads Luau's. If a version of Luau changes that, linking or the test
/// `number_has_the_same_text_everywhere` fails.
#[unsafe(export_name = "_Z12luai_num2strPcd")]
extern "C" fn write_number(
    buffer: &mut [MaybeUninit<u8>; NUMBER_BYTES_MAX],
    number: f64,
) -> *mut u8 {
    let text = format_number(number, DIGITS);
    for (place, byte) in buffer.iter_mut().zip(text.bytes()) {
        place.write(byte);
    }
    buffer[text.len()..].as_mut_ptr().cast()
}
