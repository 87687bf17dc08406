//! Quotas for memory, pending messages and storage, shared fairly between parties.
//!
//! Messages and flows are durable in the store, so anything that exceeds the memory budget can be
//! evicted and reloaded on demand. A party may use no more of a quota than remains free. A
//! single party therefore gets at most about half, and capacity is left for other parties.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_identity::X500Name;

/// A limited resource, measured in bytes or messages, whose usage is tracked per party.
pub(crate) struct Quota {
    limit: usize,
    used: Arc<Mutex<Usage>>,
}

#[derive(Default)]
struct Usage {
    total: usize,
    by_party: BTreeMap<X500Name, usize>,
}

/// A share of a [`Quota`], released on drop.
pub(crate) struct Permit {
    used: Arc<Mutex<Usage>>,
    party: X500Name,
    size: usize,
}

fn lock(usage: &Mutex<Usage>) -> MutexGuard<'_, Usage> {
    usage.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Quota {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, used: Arc::default() }
    }

    /// Reserves `size` units of the budget for `party`. Returns `None` if the party would then hold
    /// more than is free now, which limits one party to about half of the budget.
    pub(crate) fn try_acquire(&self, party: &X500Name, size: usize) -> Option<Permit> {
        let mut usage = lock(&self.used);
        let free = self.limit.saturating_sub(usage.total);
        let party_usage = usage.by_party.get(party).copied().unwrap_or_default();
        if party_usage.saturating_add(size) > free {
            return None;
        }
        usage.total += size;
        *usage.by_party.entry(party.clone()).or_default() += size;
        Some(Permit { used: Arc::clone(&self.used), party: party.clone(), size })
    }

    /// Replaces the reservation `permit` with one for `size` units of the quota, or with `None` if
    /// they do not fit. A reservation that already has this size is kept.
    pub(crate) fn resize(&self, permit: &mut Option<Permit>, party: &X500Name, size: usize) {
        if permit.as_ref().is_none_or(|permit| permit.size != size) {
            // Release the old share first, so that it does not count against the new one.
            *permit = None;
            *permit = self.try_acquire(party, size);
        }
    }

    /// Returns the amount of the quota that all parties together are using.
    pub(crate) fn used(&self) -> usize {
        lock(&self.used).total
    }

    /// Returns the amount of the quota that `party` is using.
    pub(crate) fn used_by(&self, party: &X500Name) -> usize {
        let usage = lock(&self.used);
        usage.by_party.get(party).copied().unwrap_or_default()
    }
}

impl Permit {
    pub(crate) fn size(&self) -> usize {
        self.size
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut usage = lock(&self.used);
        usage.total -= self.size;
        if let Some(party_usage) = usage.by_party.get_mut(&self.party) {
            *party_usage -= self.size;
            if *party_usage == 0 {
                usage.by_party.remove(&self.party);
            }
        }
    }
}
