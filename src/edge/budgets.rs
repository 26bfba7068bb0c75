//! Memory budgets for client traffic: request heads, request bodies, responses and key listings.
//!
//! Requests and responses have separate budgets, so that slow uploads cannot block responses. Invariant: a
//! buffer counts against its budget until it is freed.

use std::sync::Arc;

use crate::runtime::MemoryBudget;
use crate::telemetry::Metrics;

/// The memory budgets for requests and responses.
pub(crate) struct MemoryBudgets {
    /// The budget for request heads (request line and headers). A head is read before authentication, so any
    /// client can exhaust this budget. It is therefore small and separate from the others.
    pub(super) heads: MemoryBudget,
    /// The budget for partially received small bodies. It is separate so that small requests still succeed
    /// when large uploads have used up `bodies`.
    pub(crate) small_bodies: MemoryBudget,
    /// The budget for large bodies.
    pub(crate) bodies: MemoryBudget,
    /// The budget for values and key listings in responses.
    pub(crate) responses: Arc<MemoryBudget>,
}

impl MemoryBudgets {
    /// Creates the budgets. `bytes_max` is the size of the `bodies` budget and of the `responses` budget.
    /// `partial_bytes_max` is the size of the `heads` budget and of the `small_bodies` budget.
    pub(crate) fn new(bytes_max: usize, partial_bytes_max: usize, metrics: &Arc<Metrics>) -> MemoryBudgets {
        let memory = |bytes_max| MemoryBudget::new(bytes_max, metrics.clone());
        let [heads, small_bodies] = [(); 2].map(|()| memory(partial_bytes_max));
        MemoryBudgets {
            heads,
            small_bodies,
            bodies: memory(bytes_max),
            responses: Arc::new(memory(bytes_max)),
        }
    }
}
