//! Decides a transaction whose protocol has failed, so that the flow's result agrees with the
//! ledger. No peer is trusted: only the submitter and the notary know what can still be notarised.

use std::time::Duration;

use quorate_ledger::{SignedTransaction, TxId};

use crate::commit::{Finality, StatesToRecord};
use crate::context::Context;
use crate::error::FlowError;
use crate::in_doubt::Stage;
use crate::journal::SignaturePolicy;
use crate::standard::notarise::{add_signatures, request_cancellation};

/// Decides transaction `id` after `error`. Returns the transaction if it turns out to be final, and
/// adds the outputs that `states` selects to the vault.
///
/// # Errors
/// Returns `error` if the transaction can never be notarised, and [`FlowError::InDoubt`] if the
/// notary does not confirm that.
pub(super) async fn settle(
    ctx: &Context,
    id: TxId,
    states: StatesToRecord,
    error: FlowError,
) -> Result<SignedTransaction, FlowError> {
    let Some((transaction, stage)) = ctx.undecided(id) else {
        return Err(error);
    };
    if matches!(error, FlowError::NeedsOperator(_)) {
        return Err(error);
    }
    if stage == Stage::Proposed {
        ctx.record(vec![transaction], StatesToRecord::None, Finality::Void).await?;
        return Err(error);
    }
    ctx.progress("Cancelling the transaction at the notary.");
    // The box keeps this rare path out of the future of every flow.
    match Box::pin(cancel(ctx, &transaction, states, None)).await {
        Ok(Some(notarised)) => Ok(notarised),
        Ok(None) => Err(error),
        Err(failure @ FlowError::NeedsOperator(_)) => Err(failure),
        Err(failure) => Err(FlowError::InDoubt { tx: id, reason: format!("{error}; {failure}") }),
    }
}

/// Cancels a transaction and records it as void. If it is too late for that, records it as final
/// and returns it. Without a `timeout`, it waits until the notary responds.
pub(super) async fn cancel(
    ctx: &Context,
    transaction: &SignedTransaction,
    states: StatesToRecord,
    timeout: Option<Duration>,
) -> Result<Option<SignedTransaction>, FlowError> {
    // A peer could have added signatures up to the limit, and left no space for the notary's.
    let mut transaction = transaction.without_unrequired_signatures();
    if transaction.wire().needs_notary() {
        let Some(signatures) = request_cancellation(ctx, &transaction, timeout).await? else {
            ctx.record(vec![transaction], StatesToRecord::None, Finality::Void).await?;
            return Ok(None);
        };
        transaction = add_signatures(&transaction, signatures)?;
        if !transaction.missing_signers().is_empty() {
            // The transaction cannot be recorded, but its inputs are spent. Other flows must not
            // select them when this flow ends and releases its soft locks.
            let inputs = transaction.wire().inputs().iter();
            ctx.mark_consumed(inputs.map(|input| (*input, transaction.id())).collect()).await?;
        }
    }
    // The flow of an issuance may have ended before its deposit.
    if !transaction.wire().needs_notary()
        && !ctx.try_deposit(None, &transaction, vec![ctx.deposit_of(&transaction, states)]).await?
    {
        return Err(FlowError::failed("the notary has not stored the transaction's deposit"));
    }
    // A signer's copy may lack the signatures of the parties that signed after it.
    ctx.verify(&transaction, SignaturePolicy::All).await?;
    ctx.record_deposited(vec![transaction.clone()], states, Finality::Final).await?;
    Ok(Some(transaction))
}
