//! Appends and expires the parcels that members deposit with a notary worker.

use std::sync::Arc;
use std::time::Duration;

use quorate_identity::X500Name;

use super::{Batch, BatchError, Control};
use crate::deposit_account::{DepositAccount, READ_ACCOUNT};
use crate::error::Error;
use crate::prepare::PreparedUnit;
use crate::row_locks::RowLock;
use crate::sql::{Row, Step, batch, int, values};
use crate::unit::{Committed, RejectionError};

const OPERATION: &str = "writing deposits";

/// What a row costs in addition to its parcel, so that the quota also limits empty parcels.
const ROW_OVERHEAD_BYTES: u64 = 256;

const APPEND: &str = "INSERT INTO deposits (member, starts_at, ends_at, stored_at, parcel)
    SELECT $1, total, total + $2, {start}, $3 FROM (SELECT COALESCE(
        (SELECT ends_at FROM deposits WHERE member = $1 ORDER BY starts_at DESC LIMIT 1), 0) AS total
    ) AS account";

const HAS_ROOM: &str = "SELECT 1 WHERE $2 > COALESCE(
    (SELECT ends_at FROM deposits WHERE member = $1 ORDER BY starts_at DESC LIMIT 1)
        - (SELECT starts_at FROM deposits WHERE member = $1 ORDER BY starts_at LIMIT 1), 0)";

/// A member's last parcel stays, because it holds the position of the next one.
const EXPIRED: &str = "SELECT d.member, d.starts_at FROM deposits d WHERE d.stored_at < $1
        AND d.starts_at < (SELECT MAX(n.starts_at) FROM deposits n WHERE n.member = d.member)
    ORDER BY d.stored_at LIMIT 500";

batch!(DELETE, 0, [whom: Text, start: Int],
    delete "deposits", ["member", "starts_at"], "member = {key d.whom} AND starts_at = d.start");

pub(super) fn apply(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) -> Result<(), Error> {
    let mut parcels = units.iter().flat_map(|unit| &unit.parcels).peekable();
    if parcels.peek().is_some() {
        batch.write(RowLock::Deposits.step());
    }
    for (index, unit) in units.iter().enumerate() {
        if let Some(((member, _), quota)) = unit.parcels.first().zip(unit.deposit_quota) {
            let quota = i64::try_from(quota).unwrap_or(i64::MAX);
            let check = Step::new(OPERATION, HAS_ROOM, values![member, quota]).requiring(1);
            batch.write_or(check, BatchError::Unit(index, RejectionError::QuotaUsedUp));
        }
    }
    for (member, parcel) in parcels {
        let cost = int(cost(parcel))?;
        batch.write(Step::new(OPERATION, APPEND, values![member, cost, parcel.as_slice()]));
    }
    Ok(())
}

fn cost(parcel: &[u8]) -> u64 {
    parcel.len() as u64 + ROW_OVERHEAD_BYTES
}

/// A unit's deposit, for which the commit reads [`Committed::deposit_account`].
pub(super) struct PendingAccount {
    unit: usize,
    member: X500Name,
    bytes: u64,
}

impl PendingAccount {
    pub(super) fn of_units(units: &[Arc<PreparedUnit>]) -> Vec<Self> {
        let pending = |(unit, prepared): (usize, &Arc<PreparedUnit>)| {
            let (member, _) = prepared.parcels.first()?;
            let own = prepared.parcels.iter().filter(|(other, _)| other == member);
            Some(Self { unit, member: member.clone(), bytes: own.map(|(_, it)| cost(it)).sum() })
        };
        units.iter().enumerate().filter_map(pending).collect()
    }

    pub(super) fn query(&self) -> Step {
        Step::new(OPERATION, READ_ACCOUNT, values![&self.member])
    }

    /// Sets the unit's result, given the `rows` of the [query](Self::query).
    pub(super) fn confirm(self, rows: &[Row], committed: &mut [Committed]) -> Result<(), Error> {
        let row =
            rows.first().ok_or_else(|| Error::corrupt("database state", "its row is missing"));
        let after = DepositAccount::decode(row?)?;
        let end = after.end.saturating_sub(self.bytes);
        committed[self.unit].deposit_account = Some(DepositAccount { end, ..after });
        Ok(())
    }
}

/// Returns the number of parcels that were deleted.
pub(super) async fn expire(control: &mut Control<'_>, retention: Duration) -> Result<u64, Error> {
    let before = values![(control.now - retention).as_micros()];
    let mut keys = Vec::new();
    for row in control.connection.fetch(OPERATION, EXPIRED, before).await? {
        keys.extend(values![row.text(0)?, row.int(1)?]);
    }
    control.write(OPERATION, &DELETE, &[], keys).await
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&DELETE]
}
