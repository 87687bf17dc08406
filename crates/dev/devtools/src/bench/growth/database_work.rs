//! Reads PostgreSQL's statistics. Its sessions report them up to a second late, so they are
//! accurate only for windows that are much longer.

use anyhow::{Context, Result};
use serde::Serialize;

use crate::local_network::{DatabaseLocation, LocalNetwork};

/// The work of all databases of a network.
#[derive(Clone, Copy, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct DatabaseWork {
    /// The pages that were found in `shared_buffers`.
    pub(super) buffer_hits: f64,
    /// The pages that were read from the operating system.
    pub(super) buffer_reads: f64,
    pub(super) wal_bytes: f64,
    /// The ledger transactions that were stored. A payment's payer and payee store one each, and all
    /// others were fetched in backchains.
    pub(super) transactions: f64,
}

const QUERY: &str = "SELECT blks_hit, blks_read, pg_current_wal_lsn() - '0/0', \
    pg_stat_get_tuples_inserted('transactions'::regclass) \
    FROM pg_stat_database WHERE datname = current_database()";

impl DatabaseWork {
    /// Returns the totals so far, or `None` if the network does not use PostgreSQL.
    pub(super) fn read(network: &LocalNetwork) -> Result<Option<Self>> {
        let mut total = Self::default();
        for node in &network.nodes {
            let DatabaseLocation::Postgres { server, database } = &node.database else {
                return Ok(None);
            };
            let row = server.psql(database, QUERY)?;
            let numbers = row.trim().split('|').filter_map(|text| text.parse::<f64>().ok());
            let numbers = Vec::from_iter(numbers).try_into().ok();
            let [hits, reads, wal, transactions]: [f64; 4] =
                numbers.with_context(|| format!("cannot parse the statistics {row:?}"))?;
            total.buffer_hits += hits;
            total.buffer_reads += reads;
            // The databases share one server, and therefore one WAL.
            total.wal_bytes = wal;
            total.transactions += transactions;
        }
        Ok(Some(total))
    }

    pub(super) fn per_payment_since(self, start: Self, payments: f64) -> Self {
        Self {
            buffer_hits: (self.buffer_hits - start.buffer_hits) / payments,
            buffer_reads: (self.buffer_reads - start.buffer_reads) / payments,
            wal_bytes: (self.wal_bytes - start.wal_bytes) / payments,
            transactions: (self.transactions - start.transactions) / payments,
        }
    }
}
