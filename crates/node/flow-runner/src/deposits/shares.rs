//! Divides the node's quota at one notary among its peers, so that one cannot use it up.
//!
//! The rule is a dynamic threshold (Choudhury and Hahne, 1998). Each peer's use is counted in memory,
//! and added in large steps to a database setting that all instances share. An ordinary deposit
//! therefore does not access the database.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use quorate_node_network::deposit_queries::Receipt;
use quorate_runtime::tasks::{error_chain, lock};
use quorate_storage::{Store, UnitOfWork, Writer};

use super::{DepositContext, DepositError};

/// A peer is rejected once it uses this multiple of the free space.
const FREE_SPACE_MULTIPLE: u64 = 2;

/// A peer's use is saved whenever it has grown by the quota divided by this number. That bounds both
/// the length of its setting and what a restart forgets.
const STEPS_PER_QUOTA: u64 = 256;

/// An upper bound on what encryption and the worker's row add to the cost of a parcel.
const PARCEL_OVERHEAD_BYTES: u64 = 384;

/// The bytes that one peer uses.
#[derive(Default)]
struct Usage {
    /// The total in the database, when this instance last accessed it.
    saved: Option<u64>,
    unsaved: u64,
}

/// The content of a peer's setting: the time and the bytes of each step.
struct Steps(Vec<(Timestamp, u64)>);

impl Steps {
    fn unexpired(setting: Option<&str>, now: Timestamp, retention_seconds: u64) -> Self {
        let parsed = setting.and_then(|text| serde_json::from_str(text).ok());
        let mut steps = Self(parsed.unwrap_or_default());
        steps.0.retain(|(at, _)| now.since(*at) < Duration::from_secs(retention_seconds));
        steps
    }

    fn total(&self) -> u64 {
        self.0.iter().map(|(_, bytes)| bytes).sum()
    }
}

pub(super) struct Shares {
    store: Store,
    writer: Writer,
    notary: X500Name,
    /// The latest receipt. Every deposit is allowed until there is one.
    receipt: Mutex<Option<Receipt>>,
    /// At most one entry for each member of the network.
    peers: Mutex<BTreeMap<X500Name, Usage>>,
}

impl Shares {
    pub(super) fn new(context: &DepositContext, notary: X500Name) -> Self {
        Self {
            store: context.store.clone(),
            writer: context.writer.clone(),
            notary,
            receipt: Mutex::default(),
            peers: Mutex::default(),
        }
    }

    /// Notes the receipts for one request. One worker with free space suffices.
    pub(super) fn update(&self, receipts: Vec<Receipt>) {
        *lock(&self.receipt) = receipts.into_iter().max_by_key(Receipt::unreserved_bytes);
    }

    /// Returns whether a deposit for `peer` needs a [`Self::check`].
    pub(super) fn may_be_exhausted(&self, peer: Option<&X500Name>) -> bool {
        let Some(receipt) = self.receipt() else { return false };
        let saved = peer.map_or(Some(0), |peer| self.with_usage(peer, |usage| usage.saved));
        // No peer uses more than the whole node does.
        is_exhausted(saved.unwrap_or(receipt.used), &receipt)
    }

    /// Fails if `peer` may cause no further deposits. Cancellation-safe.
    pub(super) async fn check(&self, peer: Option<&X500Name>) -> Result<(), DepositError> {
        let Some(receipt) = self.receipt() else { return Ok(()) };
        // Peers must not use up the space that the node needs to spend its own money.
        if receipt.is_nearly_full() {
            return Err(DepositError::Reserved);
        }
        if let Some(peer) = peer
            && is_exhausted(self.synchronise(peer, 0, &receipt).await?, &receipt)
        {
            return Err(DepositError::ShareUsed(peer.to_string()));
        }
        Ok(())
    }

    /// Counts stored `parcels` against `peer`. A cancellation may lose one step, as a restart does.
    pub(super) async fn charge(&self, peer: &X500Name, parcels: &[Vec<u8>]) {
        let Some(receipt) = self.receipt() else { return };
        let cost: u64 = parcels.iter().map(|it| it.len() as u64 + PARCEL_OVERHEAD_BYTES).sum();
        let step = self.with_usage(peer, |usage| {
            usage.unsaved += cost;
            let is_due = usage.unsaved >= receipt.quota / STEPS_PER_QUOTA;
            is_due.then(|| std::mem::take(&mut usage.unsaved))
        });
        // After a concurrent update or a database outage, the peer's next deposit saves the step.
        if let Some(step) = step
            && self.synchronise(peer, step, &receipt).await.is_err()
        {
            self.with_usage(peer, |usage| usage.unsaved += step);
        }
    }

    /// Adds `step` bytes to the saved use of `peer`, and returns the total that has not expired.
    async fn synchronise(
        &self,
        peer: &X500Name,
        step: u64,
        receipt: &Receipt,
    ) -> Result<u64, DepositError> {
        let name = format!("depositsCaused {peer} at {}", self.notary);
        let before = self.store.setting(&name).await.map_err(unavailable)?;
        let now = self.store.recording_time().await.map_err(unavailable)?;
        let mut steps = Steps::unexpired(before.as_deref(), now, receipt.retention_seconds);
        if step > 0 {
            steps.0.push((now, step));
            let mut unit = UnitOfWork::setting(name.clone(), serde_json::to_string(&steps.0).ok());
            unit.expected_settings.push((name, before));
            self.writer.commit(unit).await.map_err(unavailable)?;
        }
        let total = steps.total();
        self.with_usage(peer, |usage| usage.saved = Some(total));
        Ok(total)
    }

    fn receipt(&self) -> Option<Receipt> {
        *lock(&self.receipt)
    }

    fn with_usage<T>(&self, peer: &X500Name, access: impl FnOnce(&mut Usage) -> T) -> T {
        access(lock(&self.peers).entry(peer.clone()).or_default())
    }
}

fn is_exhausted(peer_bytes: u64, receipt: &Receipt) -> bool {
    peer_bytes / FREE_SPACE_MULTIPLE >= receipt.unreserved_bytes()
}

fn unavailable(error: impl std::error::Error) -> DepositError {
    DepositError::Unavailable(error_chain(&error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_peer_gets_two_thirds_of_the_unreserved_space() {
        let receipt = |used| Receipt {
            database: ([0; 16], 0),
            end: used,
            retention_seconds: 1,
            used,
            quota: 2_400,
        };
        assert!(!is_exhausted(1_399, &receipt(1_399)));
        assert!(is_exhausted(1_400, &receipt(1_400)));
        assert!(!is_exhausted(400, &receipt(1_800)));
    }

    #[test]
    fn steps_expire_with_the_retention() {
        let at = Timestamp::from_seconds;
        let setting = serde_json::to_string(&[(at(0), 1), (at(50), 2)]).unwrap();
        let total = |now| Steps::unexpired(Some(&setting), at(now), 100).total();
        assert_eq!([99, 100, 150].map(total), [3, 2, 0]);
    }
}
