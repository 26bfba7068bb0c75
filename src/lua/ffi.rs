//! What the sandbox needs from Luau, but `mlua` does not offer. This is the crate's only unsafe
//! code.

#![allow(
    unsafe_code,
    reason = "calls Luau's C API, and replaces one of its functions"
)]

use std::ffi::c_int;
use std::hash::{BuildHasher, RandomState};
use std::mem::MaybeUninit;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering};
use std::time::Duration;
use std::{io, ptr, thread};

use mlua::{Lua, VmState, ffi};
use parking_lot::Mutex;

use crate::budget::exceeded_time;
use crate::convert::format_number;

/// How often a running script is made to check its time.
const TICK: Duration = Duration::from_millis(2);
/// The timer's thread ends after this many ticks without a script.
const IDLE_TICKS_MAX: usize = 500;
/// The significant digits with which Lua 5.1 writes a number (`LUA_NUMBER_FMT`).
const DIGITS: usize = 14;
/// The size of the buffer for a number's text (`LUAI_MAXNUM2STR`).
const NUMBER_BYTES_MAX: usize = 48;

static TIMER: Mutex<Timer> = Mutex::new(Timer {
    running: Vec::new(),
    ticks_left: 0,
});

static TICKS: AtomicU64 = AtomicU64::new(0);
/// The function through which `mlua` calls the interrupt of any state.
static INTERRUPT: OnceLock<Interrupt> = OnceLock::new();

type Interrupt = unsafe extern "C-unwind" fn(*mut ffi::lua_State, c_int);

/// A state's two hooks, which the timer sets, and which unset themselves. Always calling either
/// would make scripts several times slower.
///
/// Luau calls the *interrupt* at calls, in loops and in searches. One operator on a long string
/// takes milliseconds too, so the *step* hook runs before the next instruction.
#[derive(Clone, Copy)]
struct Hooks(*mut ffi::lua_Callbacks);

// SAFETY: other threads use the pointer only in `Hooks::set`, which is atomic.
unsafe impl Send for Hooks {}

struct Timer {
    running: Vec<Hooks>,
    /// Zero if the timer has no thread.
    ticks_left: usize,
}

/// Keeps a state on the timer, and alive.
pub(crate) struct Timed {
    hooks: Hooks,
    _lua: Lua,
}

/// Makes the timer call `check` while a script runs. Once that has failed, it is called at each
/// call, return and loop iteration.
pub(crate) fn check_after_ticks(
    lua: &Lua,
    check: impl Fn() -> mlua::Result<()> + Send + 'static,
) -> mlua::Result<()> {
    lua.set_interrupt(move |lua| {
        check()?;
        // SAFETY: this thread runs the state.
        unsafe { Hooks::of(lua).set(false) };
        Ok(VmState::Continue)
    });

    // SAFETY: no timer knows the state yet.
    let interrupt = unsafe { (*Hooks::of(lua).0).interrupt };
    INTERRUPT.get_or_init(|| interrupt.expect("the interrupt has just been set"));
    // SAFETY: `state` is valid and locked during the closure, which leaves its stack unchanged.
    unsafe { lua.exec_raw((), |state| ffi::lua_singlestep(state, 1)) }
}

/// Returns the number of ticks so far. The timer ticks while any script runs.
pub(crate) fn ticks() -> u64 {
    TICKS.load(Ordering::Relaxed)
}

impl Hooks {
    fn of(lua: &Lua) -> Hooks {
        // SAFETY: the state is valid and locked during the closure. Its callbacks never move.
        Hooks(lua.exec_raw_lua(|raw| unsafe { ffi::lua_callbacks(raw.state()) }))
    }

    /// # Safety
    /// The state must be alive. Only the thread that runs it may unset the hooks, because Luau
    /// tests a hook before it calls it.
    unsafe fn set(self, is_set: bool) {
        let (interrupt, step) = match INTERRUPT.get() {
            Some(interrupt) if is_set => (*interrupt as *mut (), before_instruction as *mut ()),
            _ => (ptr::null_mut(), ptr::null_mut()),
        };
        // SAFETY: the fields are aligned, nullable function pointers. Luau reads them while another
        // thread may write them, which its documentation allows for the interrupt.
        unsafe {
            let store = |field: *mut *mut (), hook| {
                AtomicPtr::from_ptr(field).store(hook, Ordering::Relaxed);
            };
            store((&raw mut (*self.0).interrupt).cast(), interrupt);
            store((&raw mut (*self.0).debugstep).cast(), step);
        }
    }
}

impl Timed {
    /// Makes the script that runs in `lua` check its time after each tick, whatever it executes.
    ///
    /// # Errors
    /// Fails if the timer's thread cannot be started.
    pub(crate) fn start(lua: &Lua) -> io::Result<Timed> {
        let hooks = Hooks::of(lua);
        let mut timer = TIMER.lock();
        if timer.ticks_left == 0 {
            thread::Builder::new()
                .name("script timer".into())
                .spawn(tick)?;
        }
        timer.ticks_left = IDLE_TICKS_MAX;
        timer.running.push(hooks);
        Ok(Timed {
            hooks,
            _lua: lua.clone(),
        })
    }
}

impl Drop for Timed {
    fn drop(&mut self) {
        TIMER.lock().running.retain(|hooks| hooks.0 != self.hooks.0);
    }
}

fn tick() {
    loop {
        thread::sleep(TICK);
        TICKS.fetch_add(1, Ordering::Relaxed);
        let mut timer = TIMER.lock();
        for hooks in &timer.running {
            // SAFETY: a state is in the list only while its `Timed` keeps it alive.
            unsafe { hooks.set(true) };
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
        let step = &raw mut (*ffi::lua_callbacks(state)).debugstep;
        AtomicPtr::<()>::from_ptr(step.cast()).store(ptr::null_mut(), Ordering::Relaxed);
        if let Some(interrupt) = INTERRUPT.get().filter(|_| exceeded_time().is_some()) {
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
