//! Reads the notary's records of spent states, for audits.

use quorate_identity::X500Name;
use quorate_ledger::{StateRef, Timestamp, TxId};

use crate::Store;
use crate::error::Error;
use crate::reads::MAX_ROWS;
use crate::sql::{Row, Value, values};

/// A state that the notary has recorded as spent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpentState {
    /// The reference of the spent state.
    pub state: StateRef,
    /// The transaction that spent the state.
    pub consumed_by: TxId,
    /// The party that requested notarisation, and the commit time by the database's clock. Both
    /// records are written together, so `None` means that the database is corrupt or was edited.
    pub request: Option<(X500Name, Timestamp)>,
}

impl Store {
    /// Returns up to `limit` spent states, ordered by state reference and starting after `after`. A
    /// page with fewer than `limit` (or [`MAX_ROWS`]) states is the last one.
    pub async fn spent_states(
        &self,
        after: Option<StateRef>,
        limit: u32,
    ) -> Result<Vec<SpentState>, Error> {
        let sql =
            "SELECT n.tx_id, n.idx, n.consumed_by, t.requester, t.committed_at FROM notary_states n
                   LEFT JOIN notary_transactions t ON t.tx_id = n.consumed_by
                   WHERE (n.tx_id, n.idx) > ($1, $2) ORDER BY n.tx_id, n.idx LIMIT $3";
        let (tx, index) = match after {
            Some(state) => (state.tx.as_bytes().to_vec(), i64::from(state.index)),
            None => (Vec::new(), -1),
        };
        self.fetch_spent_states(sql, values![tx, index, limit.min(MAX_ROWS)])
            .await
    }

    /// Returns the notary's record of a spent state, or `None` if the state is not recorded as
    /// spent.
    pub async fn spent_state(&self, state: &StateRef) -> Result<Option<SpentState>, Error> {
        let sql =
            "SELECT n.tx_id, n.idx, n.consumed_by, t.requester, t.committed_at FROM notary_states n
                   LEFT JOIN notary_transactions t ON t.tx_id = n.consumed_by
                   WHERE n.tx_id = $1 AND n.idx = $2";
        let found = self
            .fetch_spent_states(sql, values![state.tx.as_bytes(), state.index])
            .await?;
        Ok(found.into_iter().next())
    }

    async fn fetch_spent_states(
        &self,
        sql: &'static str,
        parameters: Vec<Value>,
    ) -> Result<Vec<SpentState>, Error> {
        let rows = self
            .fetch_rows("reading spent states", sql, parameters)
            .await?;
        rows.iter().map(spent_state).collect()
    }
}

fn spent_state(row: &Row) -> Result<SpentState, Error> {
    let requester = row.opt_text(3)?;
    let committed_at = row.opt_int(4)?;
    let request = match (requester, committed_at) {
        (Some(requester), Some(at)) => {
            let name = requester
                .parse::<X500Name>()
                .map_err(|error| Error::corrupt(format!("requester '{requester}'"), error))?;
            Some((name, Timestamp::from_micros(at)))
        }
        _ => None,
    };
    Ok(SpentState {
        state: row.state_ref(0)?,
        consumed_by: row.tx_id(2)?,
        request,
    })
}
