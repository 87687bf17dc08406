//! Limits the WebAssembly memory that all loaded flows of one package use together.
//!
//! The machine's memory budget covers only suspended flows. This limit also covers running ones. A
//! flow that exceeds it is dropped from memory and replayed later, so its result does not change.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_identity::SecureHash;

use crate::quota::Quota;

/// How long a flow waits before it checks again whether its package has memory left.
pub(super) const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The bytes that each kind of [`Demand`] may use beyond the previous kind.
const HEADROOM_BYTES: usize = 128 * 1024 * 1024;

/// Why a flow needs memory, in ascending priority. New flows must leave memory for the flows whose
/// soft locks or replies they wait for.
#[derive(Clone, Copy)]
pub(super) enum Demand {
    Start = 1,
    Resume = 2,
    Grow = 3,
}

pub(super) struct GuestMemory {
    /// The most bytes that suspended flows can hold. They may never release them.
    suspended_bytes: usize,
    packages: BTreeMap<SecureHash, Quota>,
}

impl GuestMemory {
    pub(super) fn new(suspended_bytes: usize) -> Self {
        Self { suspended_bytes, packages: BTreeMap::new() }
    }

    /// Returns the unlimited quota that measures the memory of `package`.
    pub(super) fn usage(&mut self, package: SecureHash) -> &Quota {
        let usage = self.packages.entry(package);
        usage.or_insert_with(|| Quota::new(usize::MAX))
    }

    pub(super) fn allows(&self, package: SecureHash, demand: Demand) -> bool {
        let used = self.packages.get(&package).map_or(0, Quota::used);
        used.saturating_sub(self.suspended_bytes) < HEADROOM_BYTES * demand as usize
    }
}
