//! Positions, which name a commit, and the ways in which a database can have lost one.

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_ledger::Timestamp;

/// Names one commit of one database. Kept outside the database, it is evidence that this commit and
/// all earlier ones happened. See [`crate::Store::verify_position`].
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Position {
    /// The random id that the database received when its tables were created.
    pub database: [u8; 16],
    /// The name of the resource whose lease holder made the commit.
    pub resource: String,
    /// The generation of that lease. A rollback can cause a generation to be issued twice.
    pub generation: u64,
    /// The random id of the term, which is one acquisition of the lease.
    pub term: [u8; 16],
    /// The start of the term. It increases from term to term of a resource, also across a recorded
    /// restore.
    pub started: Timestamp,
    /// The commit's write turn, which orders the commits of all terms. A term's first commit is the
    /// acquisition of the lease.
    pub batch: u64,
}

impl Position {
    /// Returns whether this position should replace `other` as the high-water mark. The database
    /// must contain both, except that a position is void if its term started before `valid_from`.
    ///
    /// A restore moves the turn back, so a void position is replaced whatever its number.
    pub(crate) fn supersedes(&self, other: &Self, valid_from: Timestamp) -> bool {
        match other.started < valid_from {
            true => self != other,
            false => self.started >= valid_from && self.batch > other.batch,
        }
    }
}

/// The way in which a database lacks the commit that a [`Position`] names.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rollback {
    /// The database is not the one that made the commit.
    #[error("the database was emptied or replaced by another")]
    Replaced,
    /// The database has no record of the lease term.
    #[error("the database has lost all commits of lease generation {generation}")]
    TermLost {
        /// The generation of the missing term.
        generation: u64,
    },
    /// The database has only the beginning of the lease term.
    #[error(
        "the database has lost commits: lease generation {generation} ends at commit {found} \
         but had reached commit {expected}"
    )]
    BatchesLost {
        /// The generation of the incomplete term.
        generation: u64,
        /// The number of the term's last commit in the database.
        found: u64,
        /// The number of the commit that the position names.
        expected: u64,
    },
}
