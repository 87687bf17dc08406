//! Reads the unfinished flows of adopted partitions without their journals.

use std::collections::{BTreeMap, HashMap};

use quorate_flow::{Checkpoint, FlowId, Origin, PartitionSet};

use super::{MAX_ROWS, WEIGH_JOURNALS, checkpoint};
use crate::Store;
use crate::columns::id_rows;
use crate::error::Error;
use crate::sql::{batch, mask, values};

batch!(READ_HEADERS, 0, [flow: Bytes],
    "SELECT f.flow_id, f.class, f.arguments, f.client_id, f.origin, f.status, f.progress, f.outcome,
         f.started_at, f.finished_at, f.owner, f.generation, f.checkpoint
     FROM {rows} JOIN flows f ON f.flow_id = {key d.flow} WHERE COALESCE(f.finished_at, 0) = 0");

impl Store {
    /// Returns the id, class and origin of up to [`MAX_ROWS`] of the flows that
    /// [`Self::unfinished_flows`] returns, ordered by id and starting after `after`.
    pub async fn unfinished_flow_origins(
        &self,
        partitions: PartitionSet,
        after: Option<FlowId>,
    ) -> Result<Vec<(FlowId, String, Origin)>, Error> {
        let after = after.map_or(Vec::new(), |flow| flow.as_bytes().to_vec());
        let mut parameters = values![after, MAX_ROWS];
        let mut in_partitions = "";
        if partitions != PartitionSet::ALL {
            parameters.push(mask(partitions).into());
            in_partitions = "AND (($3 >> CAST(partition_id AS INTEGER)) & 1) = 1";
        }
        let sql = format!(
            "SELECT flow_id, class, origin FROM flows
             WHERE finished_at IS NULL AND flow_id > $1 {in_partitions} ORDER BY flow_id LIMIT $2"
        );
        let mut reader = self.reader().await?;
        let rows = reader.fetch_dynamic("listing flows", sql, parameters);
        // Flows have few distinct origins, so each is parsed once. A damaged column gets a default
        // here, and is reported when the whole row is read.
        let mut origins: HashMap<String, Origin> = HashMap::new();
        let mut flows = Vec::new();
        for row in rows.await? {
            let origin = origins.entry(row.text(2).unwrap_or_default());
            let origin = origin
                .or_insert_with_key(|json| serde_json::from_str(json).unwrap_or(Origin::Service));
            let class = row.text(1).unwrap_or_default();
            flows.push((row.flow_id(0)?, class, origin.clone()));
        }
        Ok(flows)
    }

    /// Returns the checkpoints of the unfinished flows among `ids` without their journal entries.
    /// Each comes with the size of its journal in bytes if it is a responder, and otherwise with 0.
    pub async fn flow_headers(&self, ids: &[FlowId]) -> Result<Vec<(Checkpoint, u64)>, Error> {
        let operation = "reading the headers of flows";
        let mut reader = self.reader().await?;
        let mut flows = Vec::with_capacity(ids.len());
        let rows = reader.fetch_batch(operation, &READ_HEADERS, &[], id_rows(ids));
        for row in rows.await? {
            flows.push(checkpoint(row.flow_id(0)?, &row, &[]));
        }
        let responders = flows.iter();
        let responders = responders.filter(|it| matches!(it.start.origin, Origin::Peer { .. }));
        let responders = id_rows(responders.map(|it| &it.flow));
        let mut sizes = BTreeMap::new();
        let rows = reader.fetch_batch(operation, &WEIGH_JOURNALS, &[], responders);
        for row in rows.await? {
            sizes.insert(row.flow_id(0)?, row.count(1)?);
        }
        let with_size = |flow: Checkpoint| {
            let size = sizes.get(&flow.flow).copied().unwrap_or_default();
            (flow, size)
        };
        Ok(flows.into_iter().map(with_size).collect())
    }
}

/// Returns this module's multi-row SQL statement, so that tests can check its query plan.
#[cfg(test)]
pub(super) fn statement() -> &'static crate::sql::BatchStatement {
    &READ_HEADERS
}
