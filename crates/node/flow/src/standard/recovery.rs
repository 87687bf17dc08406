//! Recovers in-flight transactions (recorded but not final) whose initiator never reported the
//! outcome, for example because an operator killed its flow.
//!
//! The node cancels such a transaction. The notary either confirms that, or returns its signature.
//! Recovery therefore never notarises a transaction that its initiator did not submit.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_ledger::TxId;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::Flow;
use crate::commit::StatesToRecord;
use crate::context::Context;
use crate::error::FlowError;
use crate::standard::cancellation::cancel;

/// How long the recovery of an unfinalised transaction waits for the notary. It can be repeated.
const NOTARY_TIMEOUT: Duration = Duration::from_secs(60);

/// The outcome of recovering a transaction that was recorded but never became final.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum FinalityOutcome {
    /// The notary has signed the transaction, and it is recorded as final.
    Final,
    /// The transaction can never be notarised, so this node has deleted its provisional record.
    Void,
    /// The transaction is not known to be notarised but still could be, so it is kept as not final.
    InFlight,
}

/// A flow that cancels in-flight transactions, or records them as final if they are notarised.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct RecoverFinality {
    /// The transaction to recover. If omitted, the flow recovers transactions that were recorded
    /// at least ten minutes ago and are still not final.
    #[serde(default)]
    pub transaction: Option<TxId>,
}

/// The result of recovering one transaction that was recorded but not final.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RecoveryResult {
    /// The ID of the transaction.
    pub transaction: TxId,
    /// The status of the transaction after recovery.
    pub outcome: FinalityOutcome,
    /// The error that prevented recovery, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Recovery of all unfinalised transactions skips those that have been recorded for less than this
/// time, because they are probably still being finalised.
const MIN_IN_FLIGHT_AGE: Duration = Duration::from_secs(600);

impl Flow for RecoverFinality {
    const NAME: &'static str = "quorate.RecoverFinality";
    type Output = Vec<RecoveryResult>;

    async fn call(self, ctx: Context) -> Result<Vec<RecoveryResult>, FlowError> {
        let now = ctx.now().await?;
        let before = match self.transaction {
            Some(_) => now + MIN_IN_FLIGHT_AGE,
            None => now - MIN_IN_FLIGHT_AGE,
        };
        let found = ctx.in_flight_transactions(self.transaction, before).await?;
        if let (Some(id), []) = (self.transaction, found.as_slice()) {
            return Err(FlowError::unknown(format!("in-flight transaction {id}")));
        }
        let mut recovered = Vec::with_capacity(found.len());
        // Skip notaries that have timed out, so that they do not delay the transactions of other
        // notaries.
        let mut unresponsive: BTreeMap<Option<X500Name>, String> = BTreeMap::new();
        for transaction in found {
            let id = transaction.id();
            let notary = transaction.wire().notary();
            let notary = notary.map(|notary| notary.name.clone());
            if let Some(error) = unresponsive.get(&notary) {
                recovered.push(RecoveryResult {
                    transaction: id,
                    outcome: FinalityOutcome::InFlight,
                    error: Some(error.clone()),
                });
                continue;
            }
            ctx.progress(&format!("Recovering transaction {id}."));
            // This keeps the transaction hidden if it has one of the node's fresh keys.
            ctx.find_fresh_keys(transaction.required_signers().iter()).await?;
            let states = StatesToRecord::OnlyRelevant;
            let cancelled = cancel(&ctx, &transaction, states, Some(NOTARY_TIMEOUT)).await;
            let (outcome, error) = match cancelled {
                Ok(Some(_)) => (FinalityOutcome::Final, None),
                Ok(None) => (FinalityOutcome::Void, None),
                Err(error @ FlowError::NeedsOperator(_)) => return Err(error),
                Err(error) => {
                    if matches!(error, FlowError::TimedOut { .. }) {
                        unresponsive.insert(notary, error.to_string());
                    }
                    (FinalityOutcome::InFlight, Some(error.to_string()))
                }
            };
            recovered.push(RecoveryResult { transaction: id, outcome, error });
        }
        Ok(recovered)
    }
}
