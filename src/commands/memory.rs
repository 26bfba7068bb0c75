//! The *working memory* of a node: what its commands hold while they run, such as the members of a
//! union or a reply that is being built.
//!
//! Invariant: the holds exceed the limit only while there is just one.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// Holds grow in steps of this size. Less than one step is free.
const STEP_BYTES: usize = 1 << 20;

/// Adds up what the commands of one node hold.
pub struct WorkingMemory {
    held_bytes: AtomicUsize,
    bytes_max: AtomicUsize,
    make_room: Box<dyn Fn(usize) + Send + Sync>,
}

/// One program's part of a [`WorkingMemory`]. It is released on drop.
#[derive(Debug)]
pub(crate) struct Hold {
    memory: Arc<WorkingMemory>,
    bytes: usize,
}

impl WorkingMemory {
    /// Creates a working memory of `bytes_max` bytes. Before a command allocates more, it calls
    /// `make_room` with the bytes that all commands will then hold.
    pub fn new(bytes_max: usize, make_room: impl Fn(usize) + Send + Sync + 'static) -> Self {
        WorkingMemory {
            held_bytes: 0.into(),
            bytes_max: bytes_max.into(),
            make_room: Box::new(make_room),
        }
    }

    /// The limit, in bytes.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max.load(Relaxed)
    }

    /// Changes the limit. Existing holds are kept.
    pub fn set_bytes_max(&self, bytes_max: usize) {
        self.bytes_max.store(bytes_max, Relaxed);
    }
}

impl fmt::Debug for WorkingMemory {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let held_bytes = self.held_bytes.load(Relaxed);
        write!(out, "WorkingMemory({held_bytes} of {})", self.bytes_max())
    }
}

impl Hold {
    pub(crate) fn new(memory: Arc<WorkingMemory>) -> Hold {
        Hold { memory, bytes: 0 }
    }

    pub(crate) fn bytes_max(&self) -> usize {
        self.memory.bytes_max()
    }

    /// Grows the hold to `bytes`. Returns `false` if other holds leave no room.
    pub(crate) fn try_grow(&mut self, bytes: usize) -> bool {
        let more = (bytes / STEP_BYTES * STEP_BYTES).saturating_sub(self.bytes);
        if more == 0 {
            return true;
        }

        let add = |held: usize| {
            let is_alone = held == self.bytes;
            (is_alone || held + more <= self.bytes_max()).then_some(held + more)
        };
        let Ok(held) = self.memory.held_bytes.try_update(Relaxed, Relaxed, add) else {
            return false;
        };
        self.bytes += more;
        (self.memory.make_room)(held + more);
        true
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.memory.held_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Keyspace, WALL, call};
    use crate::{Abort, Allowance, Program};

    #[test]
    fn holds_share_the_limit_which_only_a_single_one_may_exceed() {
        let room = Arc::new(AtomicUsize::new(0));
        let made = room.clone();
        let memory = WorkingMemory::new(8 << 20, move |bytes| made.store(bytes, Relaxed));
        let memory = Arc::new(memory);
        let [mut first, mut second] = [memory.clone(), memory].map(Hold::new);

        assert!(first.try_grow(5 << 20) && second.try_grow(3 << 20));
        assert_eq!(room.load(Relaxed), 8 << 20);
        assert!(!second.try_grow(4 << 20));
        drop(first);
        assert!(second.try_grow(20 << 20));
    }

    #[test]
    fn command_that_holds_members_waits_for_others_and_fails_if_it_can_never_fit() {
        let mut keyspace = Keyspace::default();
        for key in 0..9 {
            let names = String::from_iter((0..1000).map(|number| format!(" {key}{number}")));
            keyspace.expect(&format!("SADD s{key}{names} => 1000"));
        }
        let keys = String::from_iter((0..9).map(|key| format!(" s{key}")));
        let union = format!("SUNIONSTORE all{keys}");

        let memory = Arc::new(WorkingMemory::new(1 << 20, drop));
        keyspace.allowance = Some(Allowance {
            memory: Some(memory.clone()),
            ..Allowance::UNLIMITED
        });
        keyspace.expect(&format!(
            "{union} => TOOLARGE the command needs more than 1048576 bytes for its members…"
        ));

        memory.set_bytes_max(2 << 20);
        let mut other = Hold::new(memory);
        assert!(other.try_grow(2 << 20));
        let program = Program::new(call(&union).unwrap(), WALL).unwrap();
        assert_eq!(keyspace.run(&program), Err(Abort::Busy));
        keyspace.expect("SINTERCARD 2 s0 s0 => 1000");
    }
}
