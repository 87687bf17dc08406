//! The instances of a node, and the history of which one owned which partitions.

use std::fmt;

use quorate_ledger::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

/// A set of a node's 64 partitions, as a mask in which bit `n` stands for partition `n`. Its JSON
/// form is an array of numbers. It is displayed as ranges, such as `0-21,40`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(into = "Vec<u32>")]
#[schemars(with = "Vec<u32>")]
pub struct Partitions(pub u64);

impl Partitions {
    /// The set of all partitions, which the holder of an exclusive lease owns.
    pub const ALL: Self = Self(u64::MAX);

    /// Returns the number of partitions in the set.
    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Returns whether the set has no partitions.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }
}

impl From<Partitions> for Vec<u32> {
    fn from(Partitions(mask): Partitions) -> Self {
        (0..u64::BITS).filter(|bit| (mask >> bit) & 1 == 1).collect()
    }
}

impl<'de> Deserialize<'de> for Partitions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let add = |mask: u64, bit| Some(mask | 1_u64.checked_shl(bit)?);
        let mask = Vec::<u32>::deserialize(deserializer)?.into_iter().try_fold(0, add);
        mask.map(Self).ok_or_else(|| serde::de::Error::custom("a partition must be below 64"))
    }
}

impl fmt::Display for Partitions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = Vec::from(*self);
        let ranges = list.chunk_by(|previous, next| previous + 1 == *next);
        let ranges = ranges.map(|range| match range {
            [first, .., last] => format!("{first}-{last}"),
            _ => range[0].to_string(),
        });
        f.pad(&Vec::from_iter(ranges).join(","))
    }
}

/// Returns whether an instance that is listed with `role` is known to be running.
pub fn is_running(role: &str) -> bool {
    !matches!(role, "down" | "unknown")
}

/// One instance of a node, as the database shows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct InstanceStatus {
    /// The instance's name, in the form `machine:base_directory`.
    pub instance: String,
    /// `active`, `starting`, `standby`, or `down` if it has stopped or its lease has expired. The
    /// responding instance is `waiting` instead of `down`, and the others are `unknown` during a
    /// quarantine.
    pub role: String,
    /// The release that it runs or ran last. A recovery command has none.
    pub release: Option<String>,
    /// The generation of its lease, if the lease is active.
    pub generation: Option<u64>,
    /// The time since it last renewed its lease, in milliseconds.
    pub renewed_millis_ago: u64,
    /// The partitions that it owns.
    pub partitions: Partitions,
    /// Whether an operator has drained it.
    pub drained: bool,
    /// Whether an operator has made it the preferred instance.
    pub preferred: bool,
    /// The URL of the console on its web port, which is open only while it is active.
    pub web_url: Option<String>,
    /// The URL of the console on its operations port.
    pub operations_url: Option<String>,
}

/// A node's instances and their recent history. All times are by the database's clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct FailoverHistory {
    /// `single`, `hot-cold`, `hot-warm` or `hot-hot`.
    pub mode: String,
    /// The responding instance, unless it is read-only.
    pub instance: Option<String>,
    /// The time at which the history was read.
    pub now: Timestamp,
    /// How long a preferred instance must have been running before it takes over.
    pub failback_delay_millis: u64,
    /// How long an instance leaves the lease to others after a handover.
    pub handover_backoff_millis: u64,
    /// The instances, sorted by name.
    pub instances: Vec<InstanceStatus>,
    /// The periods of all instances, in order of their start.
    pub periods: Vec<OwnershipPeriod>,
    /// The transfers in order of their end, followed by those that have no next owner yet.
    pub transfers: Vec<OwnershipTransfer>,
}

/// A period in which the partitions of an instance did not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct OwnershipPeriod {
    /// The instance that owned the partitions.
    pub instance: String,
    /// The generation of its lease.
    pub generation: u64,
    /// All partitions that it owned. Except in hot-hot, the active instance owns all 64.
    pub partitions: Partitions,
    /// The start of the period.
    pub from: Timestamp,
    /// The end of the period, unless it continues.
    pub until: Option<Timestamp>,
}

/// A move of partitions from one owner to the next. The steps of a rebalancing are combined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct OwnershipTransfer {
    /// The previous owner, unless the history has none.
    pub from: Option<String>,
    /// The next owner, unless the gap is still open.
    pub to: Option<String>,
    /// The generation of the next owner's lease.
    pub generation: Option<u64>,
    /// The partitions that moved.
    pub partitions: Partitions,
    /// `started`, `shutdown`, `handover`, `preferred`, `drained`, `rebalanced`, `isolated`, `slow`,
    /// `maintenance`, `reloaded`, `failed`, `expired`, `crashed`, `restarted`, `forced`, `restored`
    /// or `unknown`. Later releases may add reasons.
    pub reason: String,
    /// The code of the failure after which the previous owner stepped down.
    pub error_code: Option<String>,
    /// Whether the previous owner stopped gracefully. If not, the gap counts from its last
    /// heartbeat, and is an upper bound.
    pub planned: bool,
    /// When the first of the partitions lost its owner.
    pub lost_at: Timestamp,
    /// When the last of them was granted to the next owner.
    pub gained_at: Option<Timestamp>,
    /// The longest time for which one of them has had no owner, if it is known.
    pub gap_millis: Option<u64>,
}
