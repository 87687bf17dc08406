//! The type of block numbers and chain heights.

use std::{fmt, ops};

/// The position of a block in its chain. A chain's *height* is the number of its next block, so it
/// has this type too.
///
/// The wrapped `u64` is meant only for wire and stored formats, metrics and reports. `Display` and
/// `Debug` both print the bare number, as the log lines of Fabric's orderer do.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockNumber(pub u64);

impl BlockNumber {
    /// The number of the genesis block, and the height of an empty chain.
    pub const ZERO: Self = Self(0);

    /// The highest block number. As the stop of a Deliver request, it makes the request endless.
    pub const MAX: Self = Self(u64::MAX);

    /// Returns the number of the preceding block, or `None` for the genesis block.
    pub fn prev(self) -> Option<Self> {
        self.0.checked_sub(1).map(Self)
    }

    /// Returns the number of the following block, or `None` for [`Self::MAX`].
    pub fn checked_next(self) -> Option<Self> {
        self.0.checked_add(1).map(Self)
    }

    /// Returns this block number plus `blocks`, but at most [`Self::MAX`].
    #[must_use]
    pub fn saturating_add(self, blocks: u64) -> Self {
        Self(self.0.saturating_add(blocks))
    }

    /// Returns this block number minus `earlier`, or 0 if `earlier` is not lower.
    pub fn blocks_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Returns the block numbers from `self` up to, but not including, `end`.
    pub fn until(self, end: Self) -> impl Iterator<Item = Self> {
        (self.0..end.0).map(Self)
    }

    /// Returns the block numbers from `self` up to and including `last`.
    pub fn through(self, last: Self) -> impl Iterator<Item = Self> {
        (self.0..=last.0).map(Self)
    }
}

impl ops::Add<u64> for BlockNumber {
    type Output = Self;

    fn add(self, blocks: u64) -> Self {
        Self(self.0 + blocks)
    }
}

impl fmt::Display for BlockNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for BlockNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
