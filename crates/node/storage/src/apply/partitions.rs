//! Claims and releases partitions for the writer's lease term.
//!
//! A partition is free unless the term that owns it belongs to an active lease. The batch holds the
//! write turn, so no other transaction claims or writes meanwhile. A lease that has ended never
//! becomes active again with the same term, so the previous owner's next fence check fails.

use quorate_flow::{Partition, PartitionSet};

use super::Batch;
use crate::error::Error;
use crate::lease::{LossReason, NODE_RESOURCE, record_gain, record_loss};
use crate::sql::{int, mask, values};

pub(super) async fn release(batch: &mut Batch<'_>, set: PartitionSet) -> Result<(), Error> {
    if set.is_empty() || batch.fence.resource() != NODE_RESOURCE {
        return Ok(());
    }
    let lease = (NODE_RESOURCE, int(batch.fence.generation())?);
    record_loss(batch.connection, lease, set, LossReason::Rebalanced).await?;
    let sql = "UPDATE partitions SET term = NULL
               WHERE term = $1 AND (($2 >> CAST(id AS INTEGER)) & 1) = 1";
    let parameters = values![&batch.fence.term, mask(set)];
    let released = batch.connection.execute("releasing partitions", sql, parameters);
    released.await.map(drop)
}

/// Returns the partitions of `set` that the term owns afterwards.
pub(super) async fn claim(batch: &mut Batch<'_>, set: PartitionSet) -> Result<PartitionSet, Error> {
    if set.is_empty() || batch.fence.resource() != NODE_RESOURCE {
        return Ok(PartitionSet::EMPTY);
    }
    let sql = "UPDATE partitions
               SET term = $1, epoch = epoch + CASE WHEN term = $1 THEN 0 ELSE 1 END
               WHERE (($2 >> CAST(id AS INTEGER)) & 1) = 1 AND NOT EXISTS (
                   SELECT 1 FROM leases l WHERE l.resource = $3 AND l.released = 0
                       AND l.term = partitions.term AND l.term <> $1)
               RETURNING id";
    let parameters = values![&batch.fence.term, mask(set), NODE_RESOURCE];
    let rows = batch.connection.fetch("claiming partitions", sql, parameters);
    let mut granted = PartitionSet::EMPTY;
    for row in rows.await? {
        let partition = u8::try_from(row.int(0)?).ok().and_then(Partition::new);
        granted.insert(partition.ok_or_else(|| Error::corrupt("partition", "its id is invalid"))?);
    }
    record_gain(batch.connection, batch.fence, granted).await?;
    Ok(granted)
}
