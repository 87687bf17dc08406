//! Finds the workers that may have lost parcels which the node did not deposit again (decision 0052).

use std::collections::{BTreeMap, BTreeSet};

use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use quorate_node_flow_runner::deposits::parcel::RepairMark;
use quorate_storage::DatabaseIncarnation;

/// The newest repair mark for each worker.
pub(super) struct Repairs {
    newest: BTreeMap<X500Name, RepairMark>,
    cutoff: Option<Timestamp>,
}

impl Repairs {
    /// Marks from `cutoff` on are ignored, because the node had already lost transactions.
    pub(super) fn new(cutoff: Option<Timestamp>) -> Self {
        Self { newest: BTreeMap::new(), cutoff }
    }

    pub(super) fn add(&mut self, mark: RepairMark) {
        if self.cutoff.is_none_or(|cutoff| mark.made_at < cutoff)
            && self.newest.get(&mark.worker).is_none_or(|it| it.made_at <= mark.made_at)
        {
            self.newest.insert(mark.worker.clone(), mark);
        }
    }

    /// Returns whether a worker may have been emptied, with no mark left to show that. `is_empty`
    /// describes the node's database, which an earlier run may have filled if there is a cutoff.
    pub(super) fn may_be_emptied(
        &self,
        worker: &X500Name,
        first_parcel: Option<Timestamp>,
        is_empty: bool,
    ) -> bool {
        !self.newest.contains_key(worker)
            && match self.cutoff {
                Some(cutoff) => first_parcel.is_none_or(|time| time >= cutoff),
                None => is_empty && first_parcel.is_none(),
            }
    }

    /// Returns whether the worker's current `database` was restored or replaced without a repair.
    pub(super) fn is_unrepaired(&self, worker: &X500Name, database: DatabaseIncarnation) -> bool {
        let (_, incarnation) = database;
        self.newest.get(worker).map_or(incarnation != 0, |mark| mark.database != database)
    }

    /// Returns the workers that have left since the last repair.
    pub(super) fn departed(&self, current: &BTreeSet<X500Name>) -> Vec<X500Name> {
        let last = self.newest.values().max_by_key(|mark| mark.made_at);
        last.into_iter().flat_map(|mark| mark.workers.difference(current)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_the_newest_mark_before_the_cutoff_counts() {
        let name = |it| format!("O={it}, L=London, C=GB").parse::<X500Name>().unwrap();
        let time = |seconds| Timestamp::EPOCH + Duration::from_secs(seconds);
        let worker = name("First");
        let current = BTreeSet::from([worker.clone()]);
        let earlier = BTreeSet::from([worker.clone(), name("Second")]);
        for cutoff in [None, Some(time(2))] {
            let mut repairs = Repairs::new(cutoff);
            for (id, workers) in [(2_u8, current.clone()), (1, earlier.clone())] {
                let database = ([id; 16], 0);
                let made_at = time(u64::from(id));
                repairs.add(RepairMark { worker: worker.clone(), database, workers, made_at });
            }
            assert_eq!(repairs.is_unrepaired(&worker, ([2; 16], 0)), cutoff.is_some());
            assert_eq!(repairs.departed(&current).contains(&name("Second")), cutoff.is_some());
        }
    }
}
