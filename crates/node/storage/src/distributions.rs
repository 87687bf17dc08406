//! Reads distribution records, and the other lists that ledger recovery needs.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::{Audience, ClientTag, Direction, Distribution, StatesToRecord};
use quorate_identity::X500Name;
use quorate_ledger::vault::Cursor;
use quorate_ledger::{StateRef, TxId};

use crate::Store;
use crate::columns::id_rows;
use crate::error::Error;
use crate::feed::POSITIONS_PER_COMMIT;
use crate::reads::MAX_ROWS;
use crate::sql::{Row, batch, values};

const OPERATION: &str = "reading distribution records";

batch!(READ_HOLDINGS, 1, [tx: Bytes],
    "SELECT t.tx_id, t.status, t.visibility,
            (SELECT r.sent FROM distributions r WHERE r.tx_id = t.tx_id AND r.peer = $1),
            t.hidden
     FROM {rows} JOIN transactions t ON t.tx_id = {key d.tx}");
batch!(READ_RECIPIENTS, 0, [tx: Bytes],
    // An owner's key contains no `=`.
    "SELECT r.tx_id, r.peer FROM {rows} JOIN distributions r ON r.tx_id = {key d.tx}
     WHERE r.sent <> 0 AND r.visibility > 0 AND r.peer LIKE '%=%'");
batch!(READ_CONSUMED, 0, [tx: Bytes, number: Int],
    "SELECT d.tx, d.number, COALESCE(
         (SELECT v.status FROM vault_states v WHERE v.tx_id = d.tx AND v.idx = d.number), 0)
     FROM {rows}");

/// A distribution record whose transaction is stored or archived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredDistribution {
    /// Orders the records by the commit of the first exchange. It need not be unique.
    pub position: i64,
    /// The record.
    pub distribution: Distribution,
    /// Whether the transaction is final. If not, it is still in flight.
    pub is_final: bool,
    /// Which of the transaction's outputs are in this node's vault.
    pub states: StatesToRecord,
}

/// How this node holds a transaction, and whether it has exchanged it with a given peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Holding {
    /// Whether the transaction is final. If not, it is still in flight.
    pub is_final: bool,
    /// Which of the transaction's outputs are in this node's vault.
    pub states: StatesToRecord,
    /// The direction in the peer's distribution record, or `None` if the peer has no record.
    pub exchanged: Option<Direction>,
    /// See [`Recording::is_hidden`](quorate_flow::Recording::is_hidden).
    pub is_hidden: bool,
}

impl Store {
    /// Returns up to `limit` of the distribution records of `peers`, ordered by position and
    /// transaction id and starting after `after`. Omits records whose transaction is neither
    /// stored nor archived.
    ///
    /// No later commit adds a record before the end of the result, so a caller can continue from
    /// there. The call may therefore wait for commits in progress.
    pub async fn distributions(
        &self,
        peers: &[Audience],
        after: Option<(i64, TxId)>,
        limit: u32,
    ) -> Result<Vec<StoredDistribution>, Error> {
        let limit = limit.min(MAX_ROWS);
        let last_block = self.wait_for_commits().await?;
        let mut merged = BTreeMap::new();
        for peer in peers {
            let page = self.distributions_up_to(peer, after, last_block, limit).await?;
            merged.extend(page.into_iter().map(|it| ((it.position, it.distribution.tx), it)));
        }
        Ok(merged.into_values().take(limit as usize).collect())
    }

    async fn distributions_up_to(
        &self,
        peer: &Audience,
        after: Option<(i64, TxId)>,
        last_block: i64,
        limit: u32,
    ) -> Result<Vec<StoredDistribution>, Error> {
        let sql = "SELECT r.seq, r.tx_id, r.sent, r.visibility, r.client_tag,
                          COALESCE(t.status, 1), COALESCE(t.visibility, a.visibility)
                   FROM distributions r LEFT JOIN transactions t ON t.tx_id = {key r.tx_id}
                   LEFT JOIN archived_transactions a ON a.tx_id = {key r.tx_id}
                   WHERE r.peer = $1 AND (r.seq, r.tx_id) > ($2, $3) AND r.sent >= 0
                       AND r.seq < (SELECT (s.flow_change_offset + $5 + 1) * $6
                                    FROM database_state s WHERE s.singleton = 1)
                       AND COALESCE(t.visibility, a.visibility) IS NOT NULL
                   ORDER BY r.seq, r.tx_id LIMIT $4";
        let (position, tx) = position_values(after);
        let parameters = values![peer, position, tx, limit, last_block, POSITIONS_PER_COMMIT];
        let rows = self.fetch_rows(OPERATION, sql, parameters).await?;
        let tag = |row: &Row, column| row.array(column, "client tag").map(ClientTag::from_bytes);
        let decode = |row: &Row| {
            Ok(StoredDistribution {
                position: row.int(0)?,
                distribution: Distribution {
                    tx: row.tx_id(1)?,
                    peer: peer.clone(),
                    direction: direction(row.int(2)?),
                    visibility: row.visibility(3)?,
                    client_tag: row.optional(4, tag)?,
                },
                is_final: row.int(5)? != 0,
                states: row.visibility(6)?,
            })
        };
        rows.iter().map(decode).collect()
    }

    /// Counts the distribution records of `peer` after `after`, including those whose transaction
    /// is not stored.
    pub async fn count_distributions(
        &self,
        peer: &Audience,
        after: Option<(i64, TxId)>,
    ) -> Result<u64, Error> {
        let sql = "SELECT COUNT(*) FROM distributions
                   WHERE peer = $1 AND (seq, tx_id) > ($2, $3) AND sent >= 0";
        let (position, tx) = position_values(after);
        let rows = self.fetch_rows(OPERATION, sql, values![peer, position, tx]);
        rows.await?.first().map_or(Ok(0), |row| row.count(0))
    }

    /// Returns the nodes to which this node has sent each of `ids` for their vaults.
    pub async fn recipients_of(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, BTreeSet<X500Name>>, Error> {
        let mut reader = self.reader().await?;
        let mut recipients = BTreeMap::<TxId, BTreeSet<X500Name>>::new();
        for row in reader.fetch_batch(OPERATION, &READ_RECIPIENTS, &[], id_rows(ids)).await? {
            let name = row.text(1)?.parse::<X500Name>();
            let name =
                name.map_err(|error| Error::corrupt("peer of a distribution record", error))?;
            recipients.entry(row.tx_id(0)?).or_default().insert(name);
        }
        Ok(recipients)
    }

    /// Returns how the stored transactions among `ids` are held, without loading them.
    pub async fn holdings(
        &self,
        peer: &Audience,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, Holding>, Error> {
        let mut reader = self.reader().await?;
        let scalars = values![peer];
        let rows = reader.fetch_batch(OPERATION, &READ_HOLDINGS, &scalars, id_rows(ids));
        let decode = |row: &Row| {
            let holding = Holding {
                is_final: row.int(1)? != 0,
                states: row.visibility(2)?,
                exchanged: row.opt_int(3)?.map(direction),
                is_hidden: row.int(4)? != 0,
            };
            Ok((row.tx_id(0)?, holding))
        };
        rows.await?.iter().map(decode).collect()
    }

    /// Returns what would keep a transaction from being recorded in the vault, without writing.
    pub async fn vault_problems(&self) -> Result<Vec<String>, Error> {
        let operation = "checking the vault";
        if self.engine() == crate::Engine::Postgres {
            // VACUUM holds such a lock briefly, but yields it to a writer. A writer's own locks on a
            // row, or on the table's extension, have the same modes but another type.
            let sql = "WITH needed AS (SELECT name, to_regclass(name)::oid AS id FROM unnest(ARRAY[
                    'transactions', 'vault_states', 'vault_locks']) AS name)
                SELECT concat('the session ', pid, ' has locked the table ', name)
                FROM needed JOIN pg_locks ON relation = id AND locktype = 'relation'
                WHERE database = (SELECT oid FROM pg_database WHERE datname = current_database())
                GROUP BY pid, name
                HAVING bool_or(mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock',
                                        'AccessExclusiveLock'))
                   AND NOT bool_or(mode = 'ShareUpdateExclusiveLock')
                UNION ALL
                SELECT concat('the database user may not write to the table ', name)
                FROM needed WHERE NOT has_table_privilege(id, 'INSERT')";
            let decode = |row: &Row| row.text(0);
            let problems: Vec<String> = self.fetch_all(operation, sql, values![], decode).await?;
            if !problems.is_empty() {
                return Ok(problems);
            }
        }
        let sql = "SELECT 1 FROM transactions, vault_states, vault_locks LIMIT 0";
        self.fetch_rows(operation, sql, values![]).await?;
        Ok(Vec::new())
    }

    /// Returns up to `limit` unconsumed vault states with the names of their notaries, ordered by
    /// state reference and starting after `after`. They include forged states.
    pub async fn unconsumed_references(
        &self,
        after: Option<StateRef>,
        limit: u32,
    ) -> Result<Vec<(StateRef, X500Name)>, Error> {
        let sql = "SELECT tx_id, idx, notary FROM vault_states
                   WHERE (tx_id, idx) > ($1, $2) AND status <> 1 ORDER BY tx_id, idx LIMIT $3";
        let (tx, index) = state_values(after);
        let decode = |row: &Row| {
            let notary = row.text(2)?.parse::<X500Name>();
            let notary = notary.map_err(|error| Error::corrupt("notary of a state", error))?;
            Ok((row.state_ref(0)?, notary))
        };
        let parameters = values![tx, index, limit.min(MAX_ROWS)];
        self.fetch_all("reading unconsumed states", sql, parameters, decode).await
    }

    /// Returns up to `limit` consumed vault states, ordered by state reference and starting after
    /// `after`. If a transaction has consumed it that is neither final nor archived, the state comes with the
    /// position of the vault update that consumed it.
    pub async fn consumed_references(
        &self,
        after: Option<StateRef>,
        limit: u32,
    ) -> Result<Vec<(StateRef, Option<Cursor>)>, Error> {
        // The caller filters, so that no single query has to scan the whole vault.
        let sql = "SELECT v.tx_id, v.idx, COALESCE(
                       (SELECT t.status FROM transactions t WHERE t.tx_id = v.consumed_by),
                       (SELECT 1 FROM archived_transactions a WHERE a.tx_id = v.consumed_by), 0),
                       COALESCE(v.consumed_seq, 0)
                   FROM vault_states v WHERE (v.tx_id, v.idx) > ($1, $2) AND v.status = 1
                       AND v.state IS NOT NULL ORDER BY v.tx_id, v.idx LIMIT $3";
        let (tx, index) = state_values(after);
        let decode =
            |row: &Row| Ok((row.state_ref(0)?, (row.int(2)? < 1).then_some(Cursor(row.count(3)?))));
        let parameters = values![tx, index, limit.min(MAX_ROWS)];
        self.fetch_all("reading consumed states", sql, parameters, decode).await
    }

    /// Returns those of `states` that are recorded as consumed, even if they are not in the vault.
    pub async fn consumed_among(&self, states: &[StateRef]) -> Result<BTreeSet<StateRef>, Error> {
        let mut reader = self.reader().await?;
        let rows = states.iter().flat_map(|state| values![&state.tx, state.index]).collect();
        let mut consumed = BTreeSet::new();
        for row in reader.fetch_batch("reading consumed states", &READ_CONSUMED, &[], rows).await? {
            if row.int(2)? == 1 {
                consumed.insert(row.state_ref(0)?);
            }
        }
        Ok(consumed)
    }
}

fn state_values(after: Option<StateRef>) -> (Vec<u8>, i64) {
    match after {
        Some(state) => (state.tx.as_bytes().to_vec(), i64::from(state.index)),
        None => (Vec::new(), -1),
    }
}

fn position_values(after: Option<(i64, TxId)>) -> (i64, Vec<u8>) {
    match after {
        Some((position, tx)) => (position, tx.as_bytes().to_vec()),
        None => (i64::MIN, Vec::new()),
    }
}

fn direction(sent: i64) -> Direction {
    match sent {
        0 => Direction::Received,
        _ => Direction::Sent,
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(crate) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&READ_HOLDINGS, &READ_CONSUMED]
}
