//! Reads the flow starts that unconsumed vault states have scheduled.
//!
//! A schedule is part of its state's row, so consuming the state cancels it in the same commit.
//! `apply::schedules` clears it in the first commit of its flow, and sets it again after a failure.

use quorate_flow::ScheduledAttempt;
use quorate_identity::PublicKey;
use quorate_ledger::{StateRef, Timestamp};

use crate::Store;
use crate::error::Error;
use crate::sql::{Row, values};

const OPERATION: &str = "reading scheduled states";

/// An unconsumed state whose flow has not started yet or has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduledState {
    /// The reference of the state.
    pub state: StateRef,
    /// The earliest time at which the flow starts.
    pub due_at: Timestamp,
    /// What happened to the state's earlier flows.
    pub attempt: ScheduledAttempt,
    /// The column of that name.
    participants: Vec<u8>,
}

impl ScheduledState {
    /// Returns whether `host` or one of its accounts is a participant. A backfill does not know the node's keys, so it also
    /// schedules the states that the node only observes.
    pub fn has_host(&self, host: &PublicKey) -> bool {
        let (hashes, _) = self.participants.as_chunks();
        crate::participants::hashes_of_host(host).iter().any(|it| hashes.contains(it.as_bytes()))
    }
}

impl Store {
    /// Returns the first name after `after` of a flow that a state has scheduled, and the earliest
    /// time at which that flow is due. Start with an empty name.
    pub async fn next_scheduled_flow(
        &self,
        after: &str,
    ) -> Result<Option<(String, Timestamp)>, Error> {
        let sql = "SELECT due_flow, due_at FROM vault_states
                   WHERE status < 1 AND due_flow > $1 ORDER BY due_flow, due_at LIMIT 1";
        let rows = self.fetch_rows(OPERATION, sql, values![after]).await?;
        let decode = |row: &Row| Ok((row.text(0)?, row.timestamp(1)?));
        rows.first().map(decode).transpose()
    }

    /// Returns up to `limit` states that have scheduled `flow`, earliest first.
    pub async fn scheduled_states(
        &self,
        flow: &str,
        limit: u32,
    ) -> Result<Vec<ScheduledState>, Error> {
        let sql = "SELECT tx_id, idx, due_at, participants, COALESCE(due_failures, 0), due_paused
                   FROM vault_states
                   WHERE status < 1 AND due_flow = $1 ORDER BY due_at LIMIT $2";
        let rows = self.fetch_rows(OPERATION, sql, values![flow, limit]);
        let decode = |row: &Row| {
            Ok(ScheduledState {
                state: row.state_ref(0)?,
                due_at: row.timestamp(2)?,
                participants: row.bytes(3)?,
                attempt: ScheduledAttempt {
                    failures: row.count(4)?,
                    starts_paused: row.opt_int(5)? == Some(1),
                },
            })
        };
        rows.await?.iter().map(decode).collect()
    }
}
