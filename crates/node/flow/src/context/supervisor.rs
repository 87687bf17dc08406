//! The interface between the flow machine and the sandbox that runs a flow as WebAssembly.

use std::future;
use std::task::Poll;

use quorate_ledger::{SignedTransaction, TxId};

use super::Context;
use crate::error::FlowError;

/// Lets a [`FlowPackage`](crate::FlowPackage) report and limit the resources of one flow.
/// Applications do not use it.
pub struct Supervisor<'a>(pub &'a Context);

impl Supervisor<'_> {
    /// Reports that the flow has used `fuel` more and now holds `memory_bytes`. Lets other flows run
    /// if it has used `time_slice` fuel since it last waited. The journal is not affected.
    pub async fn charge(&self, fuel: u64, time_slice: u64, memory_bytes: usize) {
        {
            let mut state = self.0.state.lock();
            let guest = state.guest();
            guest.memory_bytes = memory_bytes;
            guest.fuel = guest.fuel.saturating_add(fuel);
            guest.is_preempted = guest.fuel >= time_slice;
        }
        future::poll_fn(|_| match self.0.state.lock().guest().is_preempted {
            true => Poll::Pending,
            false => Poll::Ready(()),
        })
        .await;
    }

    /// Returns the number of operations so far. A replay returns the same number at the same point.
    pub fn operations(&self) -> u32 {
        self.0.state.lock().operations()
    }

    /// Notes that the sandbox is about to end the flow with an error. If one of its transactions is
    /// final or in doubt, its result is then an [`UnknownOutcome`](crate::UnknownOutcome).
    pub fn abort(&self) {
        self.0.state.lock().guest().is_aborted = true;
    }

    /// Like [`Context::side_effect`], with JSON text. Parsed arguments would hold far more memory
    /// than the flow is charged for while it waits.
    pub async fn side_effect(&self, name: &str, arguments: String) -> Result<String, FlowError> {
        self.0.side_effect_json(name, arguments).await
    }

    /// Like [`Context::transactions`], but stops loading at `max_bytes`.
    pub async fn transactions_within(
        &self,
        ids: Vec<TxId>,
        max_bytes: usize,
    ) -> Result<Vec<SignedTransaction>, FlowError> {
        self.0.transactions_within(ids, max_bytes).await
    }
}
