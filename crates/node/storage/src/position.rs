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
    /// The number of the commit within the term. Batch 0 is the acquisition of the lease.
    pub batch: u64,
}

impl Position {
    /// Returns whether this commit follows `other`, a commit under the same lease resource.
    pub fn is_newer_than(&self, other: &Self) -> bool {
        (self.started, self.batch) > (other.started, other.batch)
    }
}

/// The way in which a database lacks the commit that a [`Position`] names.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rollback {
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
