//! The fixed partitions into which a node's work is divided, so that its instances can share it.
//!
//! A flow, its messages and its responders on other nodes share a partition number. The partition
//! is derived from IDs alone, so routing a message needs no lookup. The derivations are part of the
//! stored format.

use std::fmt;

use quorate_identity::X500Name;
use serde::{Deserialize, Serialize};

use super::{FlowId, SessionId};

/// The bits of an ID's first byte that hold its partition.
const INDEX_MASK: u8 = (Partition::COUNT - 1) as u8;

/// One of the fixed shares of a node's work. At most one instance owns it at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u8")]
pub struct Partition(u8);

/// Identifies the messages between this node and one peer, in one direction, that belong to one
/// partition. A stream keeps the order of its messages. Different streams have no common order.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StreamId {
    /// The legal name of the other node, or of the service to which the messages are addressed.
    pub peer: X500Name,
    /// The partition of the flows at both ends.
    pub partition: Partition,
}

impl Partition {
    /// The number of partitions.
    pub const COUNT: usize = 64;

    /// The partition with the lowest index.
    pub const FIRST: Self = Self(0);

    /// The partition whose owner runs the jobs that must run only once per node.
    pub const SINGLETONS: Self = Self(0);

    /// Returns the partition with this index, or `None` if it is not below [`Self::COUNT`].
    pub const fn new(index: u8) -> Option<Self> {
        match index <= INDEX_MASK {
            true => Some(Self(index)),
            false => None,
        }
    }

    /// Returns the index, which is below [`Self::COUNT`].
    pub const fn index(self) -> u8 {
        self.0
    }

    /// Returns the partition whose owner runs `flow`.
    pub const fn of_flow(flow: FlowId) -> Self {
        Self(flow.as_bytes()[0] & INDEX_MASK)
    }

    /// Returns the partition of the flows at both ends of `session`.
    pub(crate) const fn of_session(session: SessionId) -> Self {
        Self(session.as_bytes()[0] & INDEX_MASK)
    }

    /// Returns the bytes of an ID, changed so that the ID belongs to this partition.
    pub(super) const fn embed(self, mut id: [u8; 16]) -> [u8; 16] {
        id[0] = (id[0] & !INDEX_MASK) | self.0;
        id
    }

    const fn bit(self) -> u64 {
        1 << self.0
    }
}

impl TryFrom<u8> for Partition {
    type Error = &'static str;

    fn try_from(index: u8) -> Result<Self, Self::Error> {
        Self::new(index).ok_or("there are only 64 partitions")
    }
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A set of partitions. It is displayed as ranges, such as `0-21,40`, or as `none`.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PartitionSet(u64);

impl PartitionSet {
    /// The set of no partitions.
    pub const EMPTY: Self = Self(0);

    /// The set of all partitions.
    pub const ALL: Self = Self(u64::MAX);

    /// Creates a set from a mask in which bit `n` stands for partition `n`.
    pub const fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Returns the mask in which bit `n` stands for partition `n`.
    pub const fn bits(self) -> u64 {
        self.0
    }

    /// Returns true if `partition` is in the set.
    pub const fn contains(self, partition: Partition) -> bool {
        self.0 & partition.bit() != 0
    }

    /// Returns true if the partition of `flow` is in the set.
    pub const fn contains_flow(self, flow: FlowId) -> bool {
        self.contains(Partition::of_flow(flow))
    }

    /// Adds `partition` to the set.
    pub const fn insert(&mut self, partition: Partition) {
        self.0 |= partition.bit();
    }

    /// Removes `partition` from the set.
    pub const fn remove(&mut self, partition: Partition) {
        self.0 &= !partition.bit();
    }

    /// Returns the number of partitions in the set.
    pub const fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Returns true if the set has no partitions.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the partitions in ascending order.
    pub fn iter(self) -> impl DoubleEndedIterator<Item = Partition> + Clone {
        let all = (0..=INDEX_MASK).map(Partition);
        all.filter(move |partition| self.contains(*partition))
    }

    /// Returns the partitions that are in either set.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the partitions that are in both sets.
    #[must_use]
    pub const fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Returns the partitions that are in this set but not in `other`.
    #[must_use]
    pub const fn difference(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

impl From<Partition> for PartitionSet {
    fn from(partition: Partition) -> Self {
        Self(partition.bit())
    }
}

impl FromIterator<Partition> for PartitionSet {
    fn from_iter<I: IntoIterator<Item = Partition>>(partitions: I) -> Self {
        let sets = partitions.into_iter().map(Self::from);
        sets.fold(Self::EMPTY, Self::union)
    }
}

impl fmt::Display for PartitionSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.pad("none");
        }
        let indexes: Vec<u8> = self.iter().map(Partition::index).collect();
        let ranges = indexes.chunk_by(|previous, next| previous + 1 == *next);
        let ranges = ranges.map(|range| match range {
            [first, .., last] => format!("{first}-{last}"),
            _ => range[0].to_string(),
        });
        f.pad(&ranges.collect::<Vec<_>>().join(","))
    }
}

impl fmt::Debug for PartitionSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
