//! The range of a member's parcels on a notary worker, which both readers and commits return.

use crate::error::Error;
use crate::sql::Row;

/// A database's id and its incarnation number. A replacement or a recorded restore changes the pair.
pub type DatabaseIncarnation = ([u8; 16], i64);

/// What a notary worker holds for one member. A position counts the bytes deposited before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DepositAccount {
    /// The worker's database.
    pub database: DatabaseIncarnation,
    /// The position of the oldest parcel that has not expired.
    pub start: u64,
    /// The position of the next parcel.
    pub end: u64,
}

/// Selects the [`DepositAccount`] of the member `$1`.
pub(crate) const READ_ACCOUNT: &str = "SELECT database_id, incarnation,
        COALESCE((SELECT starts_at FROM deposits WHERE member = $1 ORDER BY starts_at LIMIT 1), 0),
        COALESCE((SELECT ends_at FROM deposits WHERE member = $1 ORDER BY starts_at DESC LIMIT 1), 0)
    FROM database_state";

impl DepositAccount {
    /// Decodes the row of [`READ_ACCOUNT`].
    pub(crate) fn decode(row: &Row) -> Result<Self, Error> {
        let database = (row.epoch(0)?, row.int(1)?);
        Ok(Self { database, start: row.count(2)?, end: row.count(3)? })
    }

    /// Returns the bytes of the parcels that have not expired.
    pub fn used(&self) -> u64 {
        self.end.saturating_sub(self.start)
    }
}
