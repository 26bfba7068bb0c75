//! The transactions that this node coordinates, so that signals and polls find them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use shoal_replication::Instance;
use shoal_replication::transaction::{Open, Signal, TransactionId};
use shoal_types::Slot;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

#[derive(Clone, Default)]
pub(crate) struct OpenTransactions(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    last_number: u64,
    open: BTreeMap<TransactionId, Entry>,
}

struct Entry {
    signals: UnboundedSender<(Slot, Signal)>,
    is_renewed: bool,
    is_bulk: bool,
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
    pub(crate) fn open(
        &self,
        coordinator: Instance,
        began_us: u64,
        is_renewed: bool,
    ) -> OpenTransaction {
        let (sender, signals) = unbounded_channel();
        let mut state = self.0.lock();
        state.last_number += 1;
        let id = TransactionId {
            began_us,
            coordinator,
            number: state.last_number,
        };
        state.open.insert(
            id,
            Entry {
                signals: sender,
                is_renewed,
                is_bulk: false,
            },
        );
        OpenTransaction {
            id,
            signals,
            all: self.clone(),
        }
    }

    pub(crate) fn signal(&self, slot: Slot, id: TransactionId, signal: Signal) {
        if let Some(entry) = self.0.lock().open.get(&id) {
            // The receiver outlives its entry.
            let _ = entry.signals.send((slot, signal));
        }
    }

    pub(crate) fn has_bulk(&self) -> bool {
        self.0.lock().open.values().any(|entry| entry.is_bulk)
    }

    /// Returns the answer to a poll. It omits the transactions that are not renewed, which write
    /// nothing.
    pub(crate) fn answer(&self, coordinator: Instance) -> Arc<Open> {
        let state = self.0.lock();
        let renewed = state.open.iter().filter(|(_, entry)| entry.is_renewed);
        Arc::new(Open {
            coordinator,
            last_number: state.last_number,
            ids: renewed.map(|(id, _)| *id).collect(),
        })
    }
}

impl OpenTransaction {
    /// Announces that this is a bulk transaction; see
    /// [`Replicas::has_bulk_transaction`](crate::Replicas::has_bulk_transaction).
    pub fn set_bulk(&self) {
        self.all
            .0
            .lock()
            .open
            .entry(self.id)
            .and_modify(|entry| entry.is_bulk = entry.is_renewed);
    }
}

impl Drop for OpenTransaction {
    fn drop(&mut self) {
        self.all.0.lock().open.remove(&self.id);
    }
}
