//! Divides the node's quota at one notary among its peers, so that no coalition can use it up.
//!
//! Most of it is shared under a dynamic threshold (Choudhury and Hahne, 1998). Beyond that, each peer
//! has a guaranteed part. Use is counted in memory, and added in large steps to database settings
//! that all instances share. An ordinary deposit therefore does not access the database.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use quorate_node_network::deposit_queries::{MAX_PARCEL_BYTES, Receipt};
use quorate_node_network::map::NetworkSnapshot;
use quorate_runtime::tasks::lock;
use quorate_storage::{Store, UnitOfWork, Writer};
use tokio::sync::watch;

use super::{Cause, DepositContext, DepositError, unavailable};

/// The quota divided by this number is the sum of all guaranteed parts.
const GUARANTEE_DIVISOR: u64 = 16;

/// A guaranteed part is used in at most this many steps. A restart wastes the rest of one.
const STEPS_PER_GUARANTEE: u64 = 64;

/// A peer's share ends once it uses this multiple of the free shared space.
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
    /// The bytes of its guaranteed part that are saved as used, but not yet deposited.
    credit: u64,
}

/// Counts the bytes of a deposit in progress until it is dropped.
pub(super) struct Pending<'a> {
    total: &'a AtomicU64,
    bytes: u64,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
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
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    notary: X500Name,
    /// The bytes of the deposits in progress, which no receipt shows yet.
    pending: AtomicU64,
    /// The latest receipt. Until there is one, only one parcel's worth of deposits is allowed.
    receipt: Mutex<Option<Receipt>>,
    /// At most one entry for each member of the network.
    peers: Mutex<BTreeMap<X500Name, Usage>>,
}

impl Shares {
    pub(super) fn new(context: &DepositContext, notary: X500Name) -> Self {
        Self {
            store: context.store.clone(),
            writer: context.writer.clone(),
            network: context.network.clone(),
            notary,
            pending: AtomicU64::new(0),
            receipt: Mutex::default(),
            peers: Mutex::default(),
        }
    }

    /// Notes the receipts for `parcels`. One worker with free space suffices.
    pub(super) fn update(&self, receipts: Vec<Receipt>, parcels: &[Vec<u8>]) {
        let best = receipts.into_iter().max_by_key(Receipt::unreserved_bytes);
        // A receipt excludes its own parcels.
        *lock(&self.receipt) =
            best.map(|it| Receipt { used: it.used.saturating_add(cost(parcels)), ..it });
    }

    /// Returns whether the latest receipt shows that the quota is used up.
    pub(super) fn is_full(&self) -> bool {
        self.receipt().is_some_and(|it| it.used >= it.quota)
    }

    /// Counts `parcels` as in progress. Call it before deciding whether they fit.
    pub(super) fn begin(&self, parcels: &[Vec<u8>]) -> Pending<'_> {
        let bytes = cost(parcels);
        self.pending.fetch_add(bytes, Ordering::Relaxed);
        Pending { total: &self.pending, bytes }
    }

    /// Returns whether a deposit for `peer` needs [`Self::admit`].
    pub(super) fn may_be_exhausted(&self, peer: Option<&X500Name>) -> bool {
        let pending = self.pending.load(Ordering::Relaxed);
        let Some(receipt) = self.receipt() else { return pending > MAX_PARCEL_BYTES as u64 };
        let saved = peer.map_or(Some(0), |peer| self.with_usage(peer, |usage| usage.saved));
        // No peer uses more than the whole node does.
        is_exhausted(saved.unwrap_or(receipt.used), pending, &receipt)
    }

    /// Fails unless `parcels` fit in the share of `peer`, or else in its guaranteed part. A
    /// cancellation may waste one step of that part.
    pub(super) async fn admit(
        &self,
        peer: Option<&X500Name>,
        parcels: &[Vec<u8>],
    ) -> Result<(), DepositError> {
        let Some(receipt) = self.receipt() else { return Ok(()) };
        // Peers must not use up the space that the node needs to spend its own money.
        if receipt.is_nearly_full() {
            return Err(DepositError::Reserved);
        }
        let saved = match peer {
            Some(peer) => self.synchronise(peer, 0, &receipt).await?,
            None => 0,
        };
        // Other deposits may have finished during the read.
        let pending = self.pending.load(Ordering::Relaxed);
        if !is_exhausted(saved, pending, &self.receipt().unwrap_or(receipt)) {
            return Ok(());
        }
        // The notary starts no transactions, so its part serves those whose sender is unknown.
        match self.use_guarantee(peer.unwrap_or(&self.notary), cost(parcels), &receipt).await {
            Err(DepositError::ShareUsed(_)) if peer.is_none() => Err(DepositError::Reserved),
            result => result,
        }
    }

    /// Fails unless an attachment that costs `bytes` fits as a whole. A deposit that stopped
    /// halfway would waste the quota until its parcels expire.
    pub(super) async fn check_fits(
        &self,
        cause: Cause<'_>,
        bytes: u64,
        is_large: bool,
    ) -> Result<(), DepositError> {
        let Some(receipt) = self.receipt() else { return Ok(()) };
        let Cause::Peer(peer) = cause else {
            // The reserve stays free for ordinary transactions. Peers can fill all the rest.
            let free = match is_large {
                true => receipt.unreserved_bytes(),
                false => receipt.quota.saturating_sub(receipt.used),
            };
            if bytes <= free {
                return Ok(());
            }
            return Err(DepositError::Unavailable(format!(
                "an attachment needs {bytes} bytes of this node's quota for deposits, but only \
                 {free} are available; the notary's operator can raise notary.maxDepositSize"
            )));
        };
        let saved = match peer {
            Some(peer) => self.synchronise(peer, 0, &receipt).await?,
            None => 0,
        };
        let after = Receipt { used: receipt.used.saturating_add(bytes), ..receipt };
        let fits_guarantee = bytes <= self.guaranteed_part(&receipt) && !after.is_nearly_full();
        if fits_guarantee || !is_exhausted(saved + bytes, 0, &after) {
            return Ok(());
        }
        Err(DepositError::AttachmentTooLarge(bytes))
    }

    fn guaranteed_part(&self, receipt: &Receipt) -> u64 {
        let parties = self.network.borrow().parties().count() as u64;
        receipt.quota / GUARANTEE_DIVISOR / parties.max(1)
    }

    /// Takes `bytes` from the guaranteed part of `peer`. It saves them first, so that neither
    /// concurrent flows nor restarts let a peer take the parts of others.
    async fn use_guarantee(
        &self,
        peer: &X500Name,
        bytes: u64,
        receipt: &Receipt,
    ) -> Result<(), DepositError> {
        let has_credit = self.with_usage(peer, |usage| {
            let rest = usage.credit.checked_sub(bytes);
            usage.credit = rest.unwrap_or(usage.credit);
            rest.is_some()
        });
        if has_credit {
            return Ok(());
        }
        let part = self.guaranteed_part(receipt);
        let step = bytes.max(part / STEPS_PER_GUARANTEE);
        let name = format!("depositsGuaranteed {peer} at {}", self.notary);
        if self.add_step(name, step, part, receipt).await? > part {
            return Err(DepositError::ShareUsed(peer.to_string()));
        }
        self.with_usage(peer, |usage| usage.credit += step - bytes);
        Ok(())
    }

    /// Counts stored `parcels` against `peer`. A cancellation may lose one step, as a restart does.
    pub(super) async fn charge(&self, peer: &X500Name, parcels: &[Vec<u8>]) {
        let Some(receipt) = self.receipt() else { return };
        let step = self.with_usage(peer, |usage| {
            usage.unsaved += cost(parcels);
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
        let total = self.add_step(name, step, u64::MAX, receipt).await?;
        self.with_usage(peer, |usage| usage.saved = Some(total));
        Ok(total)
    }

    /// Returns the unexpired total of the setting `name` plus `step`, and saves it if it is within
    /// `limit`. Fails after a concurrent update.
    async fn add_step(
        &self,
        name: String,
        step: u64,
        limit: u64,
        receipt: &Receipt,
    ) -> Result<u64, DepositError> {
        let before = self.store.setting(&name).await.map_err(unavailable)?;
        let now = self.store.recording_time().await.map_err(unavailable)?;
        let mut steps = Steps::unexpired(before.as_deref(), now, receipt.retention_seconds);
        let total = steps.total() + step;
        if step > 0 && total <= limit {
            steps.0.push((now, step));
            let mut unit = UnitOfWork::setting(name.clone(), serde_json::to_string(&steps.0).ok());
            unit.expected_settings.push((name, before));
            self.writer.commit(unit).await.map_err(unavailable)?;
        }
        Ok(total)
    }

    fn receipt(&self) -> Option<Receipt> {
        *lock(&self.receipt)
    }

    fn with_usage<T>(&self, peer: &X500Name, access: impl FnOnce(&mut Usage) -> T) -> T {
        access(lock(&self.peers).entry(peer.clone()).or_default())
    }
}

fn cost(parcels: &[Vec<u8>]) -> u64 {
    parcels.iter().map(|it| it.len() as u64 + PARCEL_OVERHEAD_BYTES).sum()
}

/// Returns whether a peer may take no more of the shared space.
fn is_exhausted(peer_bytes: u64, pending_bytes: u64, receipt: &Receipt) -> bool {
    let free = receipt.unreserved_bytes().saturating_sub(receipt.quota / GUARANTEE_DIVISOR);
    peer_bytes / FREE_SPACE_MULTIPLE >= free || pending_bytes > free
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_peer_gets_two_thirds_of_the_shared_space() {
        let receipt = |used| Receipt {
            database: ([0; 16], 0),
            end: used,
            retention_seconds: 1,
            used,
            quota: 2_400,
        };
        assert!(!is_exhausted(1_299, 0, &receipt(1_299)));
        assert!(is_exhausted(1_300, 0, &receipt(1_300)));
        assert!(!is_exhausted(200, 150, &receipt(1_800)));
        assert!(is_exhausted(0, 151, &receipt(1_800)));
    }

    #[test]
    fn steps_expire_with_the_retention() {
        let at = Timestamp::from_seconds;
        let setting = serde_json::to_string(&[(at(0), 1), (at(50), 2)]).unwrap();
        let total = |now| Steps::unexpired(Some(&setting), at(now), 100).total();
        assert_eq!([99, 100, 150].map(total), [3, 2, 0]);
    }
}
