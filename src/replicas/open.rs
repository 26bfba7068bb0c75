//! The transactions that this node coordinates, so that signals find them and heartbeats can list them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_replication::Instance;
use shoal_replication::transaction::{Signal, TransactionId};
use shoal_types::Slot;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

#[derive(Clone, Default)]
pub(crate) struct OpenTransactions(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    last_number: u64,
    /// The `last_number` of the previous heartbeat.
    old_number: u64,
    open: BTreeMap<TransactionId, Entry>,
}

struct Entry {
    signals: UnboundedSender<(Slot, Signal)>,
    is_renewed: bool,
}

/// One attempt of a transaction, which is open until this is dropped.
pub struct OpenTransaction {
    /// Its ID.
    pub id: TransactionId,
    /// The signals of the primaries. Each slot sends at most a few in a heartbeat.
    pub signals: UnboundedReceiver<(Slot, Signal)>,
    all: OpenTransactions,
}

impl OpenTransactions {
    pub(crate) fn open(&self, coordinator: Instance, began_us: u64, is_renewed: bool) -> OpenTransaction {
        let (sender, signals) = unbounded_channel();
        let mut state = self.0.lock();
        state.last_number += 1;
        let id = TransactionId { began_us, coordinator, number: state.last_number };
        state.open.insert(id, Entry { signals: sender, is_renewed });
        OpenTransaction { id, signals, all: self.clone() }
    }

    pub(crate) fn signal(&self, slot: Slot, id: TransactionId, signal: Signal) {
        if let Some(entry) = self.0.lock().open.get(&id) {
            // The receiver outlives its entry.
            let _ = entry.signals.send((slot, signal));
        }
    }

    /// Returns the transactions to renew, sorted. Most end before their second heartbeat, and cost no message.
    pub(crate) fn heartbeat(&self) -> Arc<[TransactionId]> {
        let state = &mut *self.0.lock();
        let old_number = std::mem::replace(&mut state.old_number, state.last_number);
        state
            .open
            .iter()
            .filter(|(id, entry)| entry.is_renewed && id.number <= old_number)
            .map(|(id, _)| *id)
            .collect()
    }
}

impl Drop for OpenTransaction {
    fn drop(&mut self) {
        self.all.0.lock().open.remove(&self.id);
    }
}
