//! Limits the stored data that flows load into memory for verification.
//!
//! A small transaction can name thousands of large stored transactions and attachments, and a peer
//! can offer it in many sessions at once. A request therefore reads the sizes first, and reserves
//! them here before it loads anything.

use quorate_ledger::limits::MAX_LOAD_BYTES;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The maximum encoded size, in bytes, of what all flows have loaded at one time. Decoding takes a
/// few times as much memory.
const BUDGET_BYTES: u32 = 128 * 1024 * 1024;

/// The size, in bytes, up to which a load needs no reservation, so that ordinary payments never
/// queue behind large loads. The limits on concurrent requests bound the total of such loads.
const SMALL_LOAD_BYTES: u64 = 256 * 1024;

const _: () = assert!(2 * MAX_LOAD_BYTES <= BUDGET_BYTES as u64);

/// A memory budget shared by all flows, with one permit per byte.
pub(crate) struct LoadBudget(Semaphore);

impl LoadBudget {
    pub(crate) fn new() -> Self {
        Self(Semaphore::new(BUDGET_BYTES as usize))
    }

    /// Waits, in order of arrival, until `bytes` may be loaded. The caller must keep the result for
    /// as long as it keeps the data, and must not reserve again meanwhile. Cancellation-safe.
    pub(crate) async fn reserve(&self, bytes: u64) -> Option<SemaphorePermit<'_>> {
        if bytes <= SMALL_LOAD_BYTES {
            return None;
        }
        let bytes = u32::try_from(bytes).map_or(BUDGET_BYTES, |bytes| bytes.min(BUDGET_BYTES));
        // The semaphore is never closed.
        self.0.acquire_many(bytes).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn large_loads_wait_for_each_other_but_small_loads_do_not() {
        let budget = LoadBudget::new();
        let first = budget.reserve(MAX_LOAD_BYTES).await;
        let _second = budget.reserve(MAX_LOAD_BYTES).await;
        let mut third = Box::pin(budget.reserve(SMALL_LOAD_BYTES + 1));
        assert!(third.as_mut().now_or_never().is_none());
        assert!(budget.reserve(SMALL_LOAD_BYTES).now_or_never().is_some());
        drop(first);
        assert!(third.await.is_some());
    }
}
