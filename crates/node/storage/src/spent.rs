//! Reads the notary's records of spent states, for audits.

use quorate_identity::X500Name;
use quorate_ledger::{StateRef, Timestamp, TxId};

use crate::Store;
use crate::error::Error;
use crate::reads::MAX_ROWS;
use crate::sql::{Row, values};

const OPERATION: &str = "reading spent states";

/// A state that the notary has recorded as spent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpentState {
    /// The reference of the spent state.
    pub state: StateRef,
    /// The transaction that spent the state.
    pub consumed_by: TxId,
    /// The party that requested notarisation, and the commit time by the database's clock. They are
    /// written together with the spent state, so `None` means a corrupt or edited database.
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
        let parameters = values![tx, index, limit.min(MAX_ROWS)];
        self.fetch_all(OPERATION, sql, parameters, spent_state)
            .await
    }

    /// Returns the notary's record of a spent state, or `None` if the state is not recorded as
    /// spent.
    pub async fn spent_state(&self, state: &StateRef) -> Result<Option<SpentState>, Error> {
        let sql =
            "SELECT n.tx_id, n.idx, n.consumed_by, t.requester, t.committed_at FROM notary_states n
                   LEFT JOIN notary_transactions t ON t.tx_id = n.consumed_by
                   WHERE n.tx_id = $1 AND n.idx = $2";
        let parameters = values![&state.tx, state.index];
        let found = self.fetch_all(OPERATION, sql, parameters, spent_state);
        Ok(found.await?.pop())
    }
}

fn spent_state(row: &Row) -> Result<SpentState, Error> {
    let request = match (row.opt_text(3)?, row.opt_timestamp(4)?) {
        (Some(requester), Some(at)) => {
            let name = requester
                .parse::<X500Name>()
                .map_err(|error| Error::corrupt(format!("requester '{requester}'"), error))?;
            Some((name, at))
        }
        _ => None,
    };
    Ok(SpentState {
        state: row.state_ref(0)?,
        consumed_by: row.tx_id(2)?,
        request,
    })
}
