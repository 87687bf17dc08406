//! Divides a notary worker's space for deposits among the members in the network map.
//!
//! Three quarters are divided equally. No parcel is deleted early, so the last quarter holds the
//! parcels of departed members, and those above a quota that has shrunk. No quota is larger than
//! that reserve, so one member alone cannot overfill it. If several do, all quotas shrink until the
//! total fits again.
//!
//! The parcels that a member deposited before its latest key succession count like those of a departed
//! member, because a thief may have filled its quota.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_identity::X500Name;
use quorate_storage::{DepositAccount, Store, UnitOfWork};
use tokio::sync::watch;

use crate::map::NetworkSnapshot;

/// The total divided by this number is the reserve.
const RESERVE_DIVISOR: u64 = 4;

/// The positions of a member's parcels from before its latest key succession.
pub(crate) struct ReplacedParcels {
    start: u64,
    end: u64,
    /// Records `end`. It must be committed before the member's next parcel.
    pub(crate) unrecorded: Option<UnitOfWork>,
}

impl ReplacedParcels {
    pub(crate) fn bytes(&self) -> u64 {
        self.end.saturating_sub(self.start)
    }
}

/// The quota of every member on one worker.
pub struct DepositSpace {
    total: u64,
    notary: X500Name,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    quota: AtomicU64,
}

impl DepositSpace {
    /// Divides `total` bytes on a worker of `notary`, as if no parcels were stored yet.
    pub fn new(
        total: u64,
        notary: X500Name,
        network: watch::Receiver<Arc<NetworkSnapshot>>,
    ) -> Self {
        let space = Self { total, notary, network, quota: AtomicU64::new(0) };
        space.divide(BTreeMap::new(), 0);
        space
    }

    /// Returns the bytes that each member may use.
    pub fn quota(&self) -> u64 {
        self.quota.load(Ordering::Relaxed)
    }

    /// Adapts the quota to the current members and parcels. Returns the member that uses the most
    /// bytes, and their number. Cancellation-safe.
    pub async fn update(
        &self,
        store: &Store,
    ) -> Result<Option<(X500Name, u64)>, quorate_storage::Error> {
        let mut sizes = BTreeMap::from_iter(store.deposit_sizes().await?);
        let mut replaced = 0;
        for (member, size) in &mut sizes {
            if let Some(earlier) = self.replaced_parcels(store, member).await? {
                let bytes = earlier.bytes().min(*size);
                *size -= bytes;
                replaced += bytes;
            }
        }
        Ok(self.divide(sizes, replaced))
    }

    /// Returns the parcels of `member` that precede its latest key succession, if it has one.
    pub(crate) async fn replaced_parcels(
        &self,
        store: &Store,
        member: &X500Name,
    ) -> Result<Option<ReplacedParcels>, quorate_storage::Error> {
        let number = self.network.borrow().key_successions().latest_of(member);
        if number == 0 {
            return Ok(None);
        }
        let name = format!("depositsReplaced {member}");
        let stored = store.setting(&name).await?;
        let stored = stored.and_then(|text| serde_json::from_str::<(u32, u64)>(&text).ok());
        let DepositAccount { start, end, .. } = store.deposit_account(member).await?;
        Ok(Some(match stored.filter(|(stored, _)| *stored >= number) {
            Some((_, end)) => ReplacedParcels { start, end, unrecorded: None },
            None => {
                let unit = UnitOfWork::setting(name, serde_json::to_string(&(number, end)).ok());
                ReplacedParcels { start, end, unrecorded: Some(unit) }
            }
        }))
    }

    fn divide(&self, mut sizes: BTreeMap<X500Name, u64>, replaced: u64) -> Option<(X500Name, u64)> {
        let network = Arc::clone(&self.network.borrow());
        let mut members = Vec::new();
        for name in network.member_names() {
            // No notary's node deposits, so a new notary must not shrink the quota.
            let mut notaries =
                network.notaries().iter().map(|it| &it.identity.name).chain([&self.notary]);
            if !notaries.any(|notary| network.can_act_for(name, notary)) {
                members.push((name, sizes.remove(name).unwrap_or(0)));
            }
        }
        members.sort_by_key(|(_, used)| *used);
        let used = Vec::from_iter(members.iter().map(|(_, used)| *used));
        let departed = replaced + sizes.values().sum::<u64>();
        self.quota.store(quota(self.total, &used, departed), Ordering::Relaxed);
        members.pop().map(|(name, used)| (name.clone(), used))
    }
}

/// Returns the quota for members that use `ascending` bytes, while others use `departed` bytes.
fn quota(total: u64, ascending: &[u64], departed: u64) -> u64 {
    let reserve = total / RESERVE_DIVISOR;
    let mut members = ascending.len().max(1) as u64;
    let share = reserve.min((total - reserve) / members);
    // Max-min fairness: a member above the level keeps its parcels, and the others divide the rest.
    let mut rest = total.saturating_sub(departed);
    for &used in ascending.iter().rev() {
        if members == 1 || used <= rest / members {
            break;
        }
        rest = rest.saturating_sub(used);
        members -= 1;
    }
    share.min(rest / members)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_member_cannot_lower_the_quota_of_the_others() {
        let first = quota(1_200, &[0], 0);
        assert_eq!(first, 300);
        for count in 1..50 {
            let mut used = vec![0; count];
            let share = quota(1_200, &used, 0);
            assert_eq!(share, 900 / count.max(3) as u64);
            assert_eq!(quota(1_200, &used, first), share);
            used[count - 1] = first;
            assert_eq!(quota(1_200, &used, 0), share);
        }
    }

    #[test]
    fn total_holds_while_members_join_fill_their_quota_and_leave() {
        for leaves in [false, true] {
            let mut used = Vec::new();
            let mut departed = 0;
            for _ in 0..50 {
                used.insert(0, 0);
                let quota = quota(1_200, &used, departed);
                used.iter_mut().for_each(|it| *it = quota.max(*it));
                assert!(used.iter().sum::<u64>() + departed <= 1_200, "{used:?}");
                if leaves {
                    departed += used.pop().unwrap();
                }
            }
        }
    }
}
