//! Derives from the log in `events` which instance owned which partitions, and the gaps in between.
//!
//! The log may be incomplete: old events are deleted, and a lease row that is changed by hand leaves
//! none. Each event and each active lease shows all partitions of its term, so the replay infers the
//! missing changes. It reports no gap for those.

use std::time::Duration;

use quorate_flow::PartitionSet;
use quorate_ledger::Timestamp;

use super::candidate::Member;
use super::events::{self, Event, LossReason};
use crate::Store;
use crate::error::Error;

/// Steps of a rebalancing that follow each other within this time count as one transfer.
const MAX_STEP_INTERVAL: Duration = Duration::from_secs(5);

/// The number of preceding transfers among which a step's predecessor is searched.
const MAX_INTERLEAVED_STEPS: usize = 16;

/// The reason of a transfer to the first owner.
const STARTED: &str = "started";
/// The reason of a loss that is not in the log.
const UNKNOWN: &str = "unknown";

/// An instance during one term of its lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// The instance's name, in the form `machine:base_directory`.
    pub instance: String,
    /// The generation of its lease.
    pub generation: u64,
}

/// A period in which the partitions of an owner did not change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnershipPeriod {
    /// The instance that owned the partitions.
    pub owner: Owner,
    /// All partitions that it owned.
    pub partitions: PartitionSet,
    /// The start of the period.
    pub from: Timestamp,
    /// The end of the period, or `None` if it continues.
    pub until: Option<Timestamp>,
}

/// A move of partitions from one owner to the next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transfer {
    /// The previous owner, unless this is the first.
    pub from: Option<Owner>,
    /// The next owner, or `None` while there is none.
    pub to: Option<Owner>,
    /// The partitions that moved.
    pub partitions: PartitionSet,
    /// A [`LossReason`] in lower case, `drained`, `started` or `unknown`.
    pub reason: String,
    /// The code of the failure after which the previous owner stepped down.
    pub error_code: Option<String>,
    /// Whether the previous owner stopped gracefully. If not, `lost_at` is its last heartbeat.
    pub planned: bool,
    /// When the first of the partitions lost its owner.
    pub lost_at: Timestamp,
    /// When the last of them was granted to the next owner.
    pub gained_at: Option<Timestamp>,
    /// The longest time for which one of them has had no owner, if it is known.
    pub gap: Option<Duration>,
}

/// The recent ownership of a node's partitions. All times are by the database's clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timeline {
    /// The time at which the timeline was read.
    pub now: Timestamp,
    /// The periods of all instances, in order of their start.
    pub periods: Vec<OwnershipPeriod>,
    /// The transfers in order of their end, followed by those that have no next owner yet.
    pub transfers: Vec<Transfer>,
}

/// Returns the timeline of the node. The partitions of those `members` whose leases have lapsed
/// count as having no owner, although no instance has revoked the leases yet.
pub async fn timeline(store: &Store, members: &[Member]) -> Result<Timeline, Error> {
    let events = events::read(store).await?;
    let now = store.now().await?;
    let first = events.first().filter(|first| first.number > Some(1));
    let mut replay =
        Replay { truncated_at: first.map(|first| first.occurred_at), ..Replay::default() };
    let mut unowned = PartitionSet::ALL;
    for mut event in events {
        if event.number.is_none() {
            unowned = unowned.difference(event.owned);
            let has_lapsed = |Member { lease, expires_in }: &&Member| {
                let heartbeat = (lease.generation, lease.renewed_at);
                expires_in.is_zero() && heartbeat == (event.generation, event.occurred_at)
            };
            if let Some(member) = members.iter().find(has_lapsed) {
                event.changed = event.owned;
                event.reason = Some(LossReason::of_lapsed(&member.lease).name().to_owned());
            }
        }
        replay.apply(event);
    }
    replay.lose(unowned, now, None);
    Ok(replay.finish(now))
}

#[derive(Default)]
struct Replay {
    /// The time of the first event, if earlier ones have been deleted.
    truncated_at: Option<Timestamp>,
    /// The time of the latest event so far.
    latest: Option<Timestamp>,
    /// The partitions that have had an owner.
    seen: PartitionSet,
    open_periods: Vec<OwnershipPeriod>,
    open_transfers: Vec<Transfer>,
    periods: Vec<OwnershipPeriod>,
    transfers: Vec<Transfer>,
}

impl Replay {
    fn apply(&mut self, event: Event) {
        let owner = Owner { instance: event.instance.clone(), generation: event.generation };
        let mut unrecorded = event.owned.difference(self.owned_by(&owner));
        let gained = match event.reason {
            None => event.changed.intersection(unrecorded),
            Some(_) => PartitionSet::EMPTY,
        };
        unrecorded = unrecorded.difference(gained);
        let earliest = match unrecorded.intersection(self.seen).is_empty() {
            true => self.truncated_at,
            false => self.latest,
        };
        let inferred_at = earliest.map_or(event.acquired_at, |at| at.max(event.acquired_at));
        self.gain(&owner, unrecorded, inferred_at, false);
        match event.reason {
            None => self.gain(&owner, gained, event.occurred_at, true),
            Some(_) => self.lose(event.changed, event.occurred_at, Some(&event)),
        }
        if event.number.is_some() {
            self.latest = self.latest.max(Some(event.occurred_at));
        }
    }

    fn owned_by(&self, owner: &Owner) -> PartitionSet {
        let period = self.open_periods.iter().find(|it| it.owner == *owner);
        period.map_or(PartitionSet::EMPTY, |period| period.partitions)
    }

    /// Takes `set` from its owners. `event` is `None` if the loss is inferred.
    fn lose(&mut self, set: PartitionSet, at: Timestamp, event: Option<&Event>) {
        let overlaps = |it: &&OwnershipPeriod| !it.partitions.intersection(set).is_empty();
        while let Some(period) = self.open_periods.iter().find(overlaps).cloned() {
            self.begin_period(&period.owner, period.partitions.difference(set), at);
            let reason = event.and_then(|event| event.reason.as_deref());
            self.open_transfers.push(Transfer {
                from: Some(period.owner),
                to: None,
                partitions: period.partitions.intersection(set),
                reason: reason.unwrap_or(UNKNOWN).to_owned(),
                error_code: event.and_then(|event| event.error_code.clone()),
                planned: event.is_some_and(|event| event.planned),
                lost_at: at.max(period.from),
                gained_at: None,
                gap: event.map(|_| Duration::ZERO),
            });
        }
    }

    fn gain(&mut self, owner: &Owner, set: PartitionSet, at: Timestamp, is_recorded: bool) {
        if set.is_empty() {
            return;
        }
        self.lose(set, at, None);
        for mut open in std::mem::take(&mut self.open_transfers) {
            self.add_transfer(Transfer {
                to: Some(owner.clone()),
                partitions: open.partitions.intersection(set),
                // The clock may go back in a database failover.
                gained_at: Some(at.max(open.lost_at)),
                gap: (is_recorded && open.gap.is_some()).then(|| at.since(open.lost_at)),
                ..open.clone()
            });
            open.partitions = open.partitions.difference(set);
            if !open.partitions.is_empty() {
                self.open_transfers.push(open);
            }
        }
        if is_recorded && self.truncated_at.is_none() {
            self.add_transfer(Transfer {
                from: None,
                to: Some(owner.clone()),
                partitions: set.difference(self.seen),
                reason: STARTED.to_owned(),
                error_code: None,
                planned: true,
                lost_at: at,
                gained_at: Some(at),
                gap: None,
            });
        }
        self.seen = self.seen.union(set);
        self.begin_period(owner, self.owned_by(owner).union(set), at);
    }

    /// Ends the open period of `owner`, and begins another one if it still has `partitions`.
    fn begin_period(&mut self, owner: &Owner, partitions: PartitionSet, mut from: Timestamp) {
        if let Some(index) = self.open_periods.iter().position(|it| it.owner == *owner) {
            let mut ended = self.open_periods.remove(index);
            from = from.max(ended.from);
            ended.until = Some(from);
            self.periods.push(ended);
        }
        if !partitions.is_empty() {
            self.open_periods.push(OwnershipPeriod {
                owner: owner.clone(),
                partitions,
                from,
                until: None,
            });
        }
    }

    /// Adds a finished transfer, or merges it with the previous step of the same rebalancing.
    fn add_transfer(&mut self, step: Transfer) {
        if step.partitions.is_empty() {
            return;
        }
        let is_previous = |it: &&mut Transfer| {
            (&it.from, &it.to, &it.reason) == (&step.from, &step.to, &step.reason)
                && it.partitions.intersection(step.partitions).is_empty()
                && it.gained_at >= Some(step.lost_at - MAX_STEP_INTERVAL)
        };
        let mut recent = self.transfers.iter_mut().rev().take(MAX_INTERLEAVED_STEPS);
        match recent.find(is_previous) {
            Some(previous) => {
                previous.partitions = previous.partitions.union(step.partitions);
                previous.gained_at = previous.gained_at.max(step.gained_at);
                previous.gap = previous.gap.max(step.gap);
            }
            None => self.transfers.push(step),
        }
    }

    fn finish(mut self, now: Timestamp) -> Timeline {
        self.periods.extend(self.open_periods);
        self.periods.sort_by_key(|period| period.from);
        self.transfers.sort_by_key(|transfer| transfer.gained_at);
        for mut open in self.open_transfers {
            open.gap = open.gap.map(|_| now.since(open.lost_at));
            self.transfers.push(open);
        }
        Timeline { now, periods: self.periods, transfers: self.transfers }
    }
}
