//! A disk in memory, which can fill up, stall, and truncate or corrupt its files.
//!
//! Invariant: a loss of power undoes every append that was not synced.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use crate::{Disk, DiskCall};

/// How long each call takes.
const LATENCY: Duration = Duration::from_millis(2);

/// A handle to a simulated disk. Clones refer to the same one.
#[derive(Clone, Default)]
pub struct SimulatedDisk(Arc<Mutex<State>>);

#[derive(Clone, Default)]
struct State {
    files: BTreeMap<String, File>,
    faults: DiskFaults,
}

#[derive(Clone, Default)]
struct File {
    bytes: Vec<u8>,
    synced: usize,
}

/// What goes wrong in the calls to a [`SimulatedDisk`].
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskFaults {
    /// The size at which a file fills the disk.
    pub full_at: Option<usize>,
    /// The offset at which a read or an append never ends.
    pub stalls_at: Option<usize>,
    /// How much longer each read takes.
    pub read_time: Duration,
}

impl SimulatedDisk {
    /// Sets the faults of later calls.
    pub fn set_faults(&self, faults: DiskFaults) {
        self.0.lock().faults = faults;
    }

    /// Cuts each file back to what was synced.
    pub fn lose_power(&self) {
        for file in self.0.lock().files.values_mut() {
            file.bytes.truncate(file.synced);
        }
    }

    /// Passes the contents of each file to `damage`.
    pub fn damage(&self, mut damage: impl FnMut(&mut Vec<u8>)) {
        for file in self.0.lock().files.values_mut() {
            damage(&mut file.bytes);
        }
    }

    /// Returns another disk with the same files.
    #[must_use]
    pub fn copy(&self) -> SimulatedDisk {
        SimulatedDisk(Arc::new(Mutex::new(self.0.lock().clone())))
    }

    /// Runs `work` at once, as a real disk does even if its caller is killed. The call stalls if it
    /// reaches the offset `end`.
    fn call<T: Send + 'static>(
        &self,
        end: impl FnOnce(&State) -> usize,
        work: impl FnOnce(&mut State) -> io::Result<T>,
    ) -> DiskCall<T> {
        let state = &mut *self.0.lock();
        if state.faults.stalls_at.is_some_and(|at| at < end(state)) {
            return Box::pin(std::future::pending());
        }
        let result = work(state);
        Box::pin(async {
            sleep(LATENCY).await;
            result
        })
    }
}

impl Disk for SimulatedDisk {
    fn read(&self, file: &str, offset: u64, bytes: usize) -> DiskCall<Vec<u8>> {
        let start = offset as usize;
        let read = |state: &mut State| {
            let file = state.files.get(file).ok_or(ErrorKind::NotFound)?;
            let rest = file.bytes.get(start..).unwrap_or_default();
            Ok(rest[..bytes.min(rest.len())].to_vec())
        };
        let call = self.call(|state| state.len(file).min(start + bytes), read);
        let read_time = self.0.lock().faults.read_time;
        Box::pin(async move {
            sleep(read_time).await;
            call.await
        })
    }

    fn append(&self, file: &str, bytes: Vec<u8>) -> DiskCall<()> {
        let append = |state: &mut State| {
            let file = state.files.entry(file.into()).or_default();
            file.bytes.extend(&bytes);
            match state.faults.full_at {
                Some(size) if file.bytes.len() > size => {
                    file.bytes.truncate(size);
                    Err(ErrorKind::StorageFull.into())
                }
                _ => Ok(()),
            }
        };
        self.call(|state| state.len(file) + bytes.len(), append)
    }

    fn sync(&self, file: &str) -> DiskCall<()> {
        let sync = |state: &mut State| {
            let file = state.files.get_mut(file).ok_or(ErrorKind::NotFound)?;
            file.synced = file.bytes.len();
            Ok(())
        };
        self.call(|_| 0, sync)
    }

    fn remove(&self, file: &str) -> DiskCall<()> {
        let remove = |state: &mut State| {
            state.files.remove(file);
            Ok(())
        };
        self.call(|_| 0, remove)
    }

    fn rename(&self, file: &str, name: &str) -> DiskCall<()> {
        let rename = |state: &mut State| {
            let file = state.files.remove(file).ok_or(ErrorKind::NotFound)?;
            state.files.insert(name.into(), file);
            Ok(())
        };
        self.call(|_| 0, rename)
    }

    fn list(&self) -> DiskCall<Vec<String>> {
        self.call(|_| 0, |state| Ok(state.files.keys().cloned().collect()))
    }
}

impl State {
    fn len(&self, file: &str) -> usize {
        self.files.get(file).map_or(0, |file| file.bytes.len())
    }
}
