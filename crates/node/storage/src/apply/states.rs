//! Produces and consumes vault states, in any order and by concurrent writers.
//!
//! A state's producer and its consumer upsert the same row, so one waits for the other. A consumer
//! that comes first leaves a row without content, which no query shows. The producer then fills it,
//! and moves the consumption after the production in the stream of vault updates.
//!
//! Each production and each consumption has its own position in the commit's block. The database
//! draws the block, so the rows carry offsets. Outputs that the vault does not hold leave gaps.
//! A position minus the output's index is therefore the same for all outputs of one transaction.
//! That value is the sort key `recorded`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use quorate_ledger::{HashedTxId, StateRef, TxId};

use super::{Batch, BatchError};
use crate::error::Error;
use crate::feed::POSITIONS_PER_BLOCK;
use crate::participants::{self, account_columns, encode_fresh_owners};
use crate::prepare::PreparedOutput;
use crate::schemas::MappedTable;
use crate::selection_index::IndexEntry;
use crate::sql::{Step, Value, batch, values};

const WRITING: &str = "writing vault states";

/// The distance from a state's production to a consumption that was recorded before it.
const LATE_OFFSET: i64 = POSITIONS_PER_BLOCK / 2;

/// `$1` is the writer's log. If it is null, the offsets are positions.
static UPSERT_SQL: LazyLock<String> = LazyLock::new(|| {
    let first = format!(
        "COALESCE((SELECT block * {POSITIONS_PER_BLOCK} FROM commit_logs WHERE id = $1), 0)"
    );
    let content = [
        "state_type",
        "contract",
        "notary",
        "state",
        "participants",
        "fresh_owners",
        "account_1",
        "account_2",
        "produced_seq",
        "recorded_at",
        "pool_key",
        "subpool_key",
        "quantity",
        "due_at",
        "due_flow",
        "consumed_by",
    ];
    let kept = content.map(|it| format!("{it} = COALESCE(vault_states.{it}, excluded.{it})"));
    format!(
        "INSERT INTO vault_states (tx_id, idx, status, consumed_seq, consumed_at, consumed_by,
             produced_seq, recorded_at, state_type, contract, notary, state, participants, pool_key,
             subpool_key, quantity, due_at, due_flow, account_1, account_2, fresh_owners)
         SELECT d.tx, d.number, CASE WHEN d.consumed IS NULL THEN 0 ELSE 1 END,
             {first} + d.consumed, CASE WHEN d.consumed IS NOT NULL THEN {{start}} END, d.consumer,
             {first} + d.produced, CASE WHEN d.produced IS NOT NULL THEN {{start}} END,
             d.kind, d.contract, d.notary, d.content, d.people, d.pool, d.subpool, d.quantity, d.due,
             d.flow, d.account_1, d.account_2, d.fresh
         FROM {{rows}} WHERE true
         ON CONFLICT (tx_id, idx) DO UPDATE SET status = 1, consumed_at = {{start}},
             consumed_seq = COALESCE(excluded.produced_seq + {LATE_OFFSET}, excluded.consumed_seq),
             {}
         WHERE CASE WHEN excluded.produced_seq IS NULL THEN vault_states.status <> 1
             ELSE vault_states.produced_seq IS NULL END",
        kept.join(", ")
    )
});

batch!(UPSERT, 1, [
        tx: Bytes, number: Int, consumed: Int, consumer: Bytes, produced: Int, kind: Text,
        contract: Text, notary: Text, content: Bytes, people: Bytes, pool: Int, subpool: Int,
        quantity: Int, due: Int, flow: Text, account_1: Int, account_2: Int, fresh: Bytes,
    ],
    &UPSERT_SQL);
// A notary's conflict names the consumer only by its hashed id, which the vault stores until the
// consuming transaction is recorded.
batch!(NAME_CONSUMERS, 0, [tx: Bytes, number: Int, consumer: Bytes, hashed: Bytes],
    "UPDATE vault_states SET consumed_by = d.consumer
     FROM {rows} WHERE tx_id = {key d.tx} AND idx = d.number AND consumed_by = d.hashed");

/// The states that a transaction consumes and produces in the vault.
pub(super) struct VaultEffect<'a> {
    pub(super) tx: TxId,
    pub(super) inputs: &'a [StateRef],
    pub(super) outputs: Vec<&'a PreparedOutput>,
}

/// What a commit writes to the row of one state. Each part has its offset.
#[derive(Default)]
pub(super) struct StateChange<'a> {
    pub(super) produced: Option<(i64, &'a PreparedOutput)>,
    pub(super) consumed: Option<(i64, TxId)>,
}

pub(super) fn apply(batch: &mut Batch<'_>, effects: &[VaultEffect<'_>]) -> Result<(), BatchError> {
    let mut changes: BTreeMap<StateRef, StateChange<'_>> = BTreeMap::new();
    let mut names = Vec::new();
    let mut offset = 0;
    for effect in effects {
        let hashed = HashedTxId::of(&effect.tx).placeholder();
        for input in effect.inputs {
            changes.entry(*input).or_default().consumed.get_or_insert((offset, effect.tx));
            names.extend(values![&input.tx, input.index, &effect.tx, &hashed]);
            offset += 1;
        }
        let first_output = offset;
        for output in &effect.outputs {
            let produced = first_output + i64::from(output.state.reference.index);
            let change = changes.entry(output.state.reference).or_default();
            change.produced = Some((produced, *output));
            if batch.named.contains(&output.state.reference) {
                batch.produced.insert(output.state.reference, (produced, output.bytes.clone()));
            }
            if let Some((consumed, _)) = &mut change.consumed {
                *consumed = produced + LATE_OFFSET;
            }
            offset = offset.max(produced + 1);
        }
    }
    if offset > LATE_OFFSET {
        return Err(Error::NumberTooLarge { value: offset.unsigned_abs() }.into());
    }
    let consumed = changes.iter().filter(|(_, change)| change.consumed.is_some());
    batch.consumed.extend(consumed.map(|(state, _)| *state));
    for step in write_steps(Some(&batch.position.log), changes) {
        batch.write(step);
    }
    batch.write(Step::batch(WRITING, &NAME_CONSUMERS, Vec::new(), names));
    Ok(())
}

/// Returns the steps that write `changes`, with their offsets in the last block of `log`. Without a
/// log, the offsets are positions.
pub(super) fn write_steps(
    log: Option<&[u8; 16]>,
    changes: BTreeMap<StateRef, StateChange<'_>>,
) -> Vec<Step> {
    let mut rows = Vec::new();
    // By table and version, because a commit can have rows from before and after an upgrade.
    let mut mapped: BTreeMap<(&str, usize), (&MappedTable, Vec<Value>)> = BTreeMap::new();
    for (reference, StateChange { produced, consumed }) in changes {
        let output = produced.map(|(_, output)| output);
        let state = output.map(|output| &output.state.state);
        let schedule = output.and_then(|output| output.schedule.as_ref());
        let keys = output.map(|it| it.fresh_owners.with_participants(&it.state.state));
        let is_relevant = output.is_some_and(|output| output.relevant);
        rows.extend(values![
            &reference.tx,
            reference.index,
            consumed.map(|(offset, _)| offset),
            consumed.map(|(_, tx)| tx.as_bytes().to_vec()),
            produced.map(|(offset, _)| offset),
            state.map(|state| state.state_type.as_str().to_owned()),
            state.map(|state| state.contract.name.as_str().to_owned()),
            state.map(|state| state.notary.name.as_str().to_owned()),
            output.map(|output| output.bytes.clone()),
            keys.as_deref().map(participants::encode),
        ]);
        rows.extend(IndexEntry::columns(output.and_then(|output| output.index_entry)));
        rows.extend(values![
            schedule.map(|it| it.due_at.as_micros()),
            schedule.filter(|_| is_relevant).map(|it| it.flow.clone()),
        ]);
        rows.extend(account_columns(&keys.unwrap_or_default()).map(Value::from));
        rows.push(output.and_then(|output| encode_fresh_owners(&output.fresh_owners)).into());
        let Some(output) = output else { continue };
        for (schema, row) in &output.rows {
            let table = &output.schemas.mapped[*schema];
            let key = (table.schema.table, table.schema.versions.len());
            let (_, rows) = mapped.entry(key).or_insert((table, Vec::new()));
            rows.extend(values![&reference.tx, reference.index]);
            rows.extend(row.iter().cloned());
        }
    }
    let states = Step::batch(WRITING, &UPSERT, values![log.map(|log| log.to_vec())], rows);
    let mapped = mapped.into_values().map(|(table, rows)| {
        Step::batch("writing an application's table", &table.insert, vec![], rows)
    });
    [states].into_iter().chain(mapped).collect()
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&UPSERT, &NAME_CONSUMERS]
}
