//! Claims and releases partitions for the writer's lease term.
//!
//! A partition is free unless the term that owns it belongs to an active lease. The transaction holds
//! the control row, so no other one claims meanwhile. The end of a lease closes its commit logs, so
//! the previous owner's commits have ended, and its next one fails.

use quorate_flow::PartitionSet;

use super::Control;
use crate::commit_log;
use crate::error::Error;
use crate::lease::{LossReason, NODE_RESOURCE, record_gain, record_loss};
use crate::sql::{int, mask, values};

pub(super) async fn release(control: &mut Control<'_>, set: PartitionSet) -> Result<(), Error> {
    if set.is_empty() || control.fence.resource() != NODE_RESOURCE {
        return Ok(());
    }
    let lease = (NODE_RESOURCE, int(control.fence.generation())?);
    record_loss(control.connection, lease, set, LossReason::Rebalanced).await?;
    let sql = "UPDATE partitions SET term = NULL
               WHERE term = $1 AND (($2 >> CAST(id AS INTEGER)) & 1) = 1";
    let parameters = values![&control.fence.term, mask(set)];
    let released = control.connection.execute("releasing partitions", sql, parameters);
    released.await.map(drop)
}

/// Returns the partitions of `set` that the term owns afterwards.
pub(super) async fn claim(
    control: &mut Control<'_>,
    set: PartitionSet,
) -> Result<PartitionSet, Error> {
    if set.is_empty() || control.fence.resource() != NODE_RESOURCE {
        return Ok(PartitionSet::EMPTY);
    }
    // An operator may have deleted the previous owner's lease.
    commit_log::close_ended(control.connection).await?;
    let sql = "UPDATE partitions
               SET term = $1, epoch = epoch + CASE WHEN term = $1 THEN 0 ELSE 1 END
               WHERE (($2 >> CAST(id AS INTEGER)) & 1) = 1 AND NOT EXISTS (
                   SELECT 1 FROM leases l WHERE l.resource = $3 AND l.released = 0
                       AND l.term = partitions.term AND l.term <> $1)
               RETURNING id";
    let parameters = values![&control.fence.term, mask(set), NODE_RESOURCE];
    let rows = control.connection.fetch("claiming partitions", sql, parameters);
    let mut granted = PartitionSet::EMPTY;
    for row in rows.await? {
        granted.insert(row.partition(0)?);
    }
    record_gain(control.connection, control.fence, granted).await?;
    Ok(granted)
}
