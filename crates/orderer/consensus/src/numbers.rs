//! Distinct types for Raft's member ids, terms and log indexes, so that they cannot be mixed up.
//!
//! The wrapped `u64` is only for use with the `raft` crate, wire and stored formats, and reports.
//! `Display` and `Debug` both print the bare number, as the log lines of Fabric's orderer do.

use std::{fmt, ops};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    };
}

number! {
    /// The id of a member of a Raft group.
    RaftId
}

number! {
    /// A Raft term: a period with at most one leader.
    Term
}

number! {
    /// The position of an entry in a Raft log. The first entry has index 1.
    LogIndex
}

impl RaftId {
    /// The Raft id that no member has. As a leader's id, it means that no leader is known.
    pub const NONE: Self = Self(0);
}

impl Term {
    /// Term 0, the term of a member that has not learned of any Raft term yet.
    pub const ZERO: Self = Self(0);
}

impl LogIndex {
    /// The index before the first entry, which is the last index of an empty log.
    pub const ZERO: Self = Self(0);

    /// Returns the number of entries after `earlier` up to this index, or 0 if there are none.
    pub fn entries_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

impl ops::Add<u64> for LogIndex {
    type Output = Self;

    fn add(self, entries: u64) -> Self {
        Self(self.0 + entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_arithmetic_counts_entries() {
        assert_eq!(LogIndex(7) + 3, LogIndex(10));
        assert_eq!(LogIndex(10).entries_since(LogIndex(7)), 3);
        assert_eq!(LogIndex(7).entries_since(LogIndex(10)), 0);
    }
}
