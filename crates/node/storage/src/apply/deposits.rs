//! Appends and expires the parcels that members deposit with a notary worker.

use std::sync::Arc;
use std::time::Duration;

use super::{Batch, Control};
use crate::error::Error;
use crate::prepare::PreparedUnit;
use crate::row_locks::RowLock;
use crate::sql::{Step, batch, int, values};

const OPERATION: &str = "writing deposits";

/// What a row costs in addition to its parcel, so that the quota also limits empty parcels.
const ROW_OVERHEAD_BYTES: u64 = 256;

const APPEND: &str = "INSERT INTO deposits (member, starts_at, ends_at, stored_at, parcel)
    SELECT $1, total, total + $2, {start}, $3 FROM (SELECT COALESCE(
        (SELECT ends_at FROM deposits WHERE member = $1 ORDER BY starts_at DESC LIMIT 1), 0) AS total
    ) AS account";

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
    for (member, parcel) in parcels {
        let cost = int(parcel.len() as u64 + ROW_OVERHEAD_BYTES)?;
        batch.write(Step::new(OPERATION, APPEND, values![member, cost, parcel.as_slice()]));
    }
    Ok(())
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
