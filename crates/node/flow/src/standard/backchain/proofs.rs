//! Proves to a validating notary that a submitter has the transactions that its backchain references.
//!
//! The notary does not request a transaction that it already has. Without a proof, a submitter could
//! reference any of those, and let the owner of an output recover it (decision 0054).

use std::collections::BTreeSet;

use quorate_identity::SecureHash;
use quorate_ledger::{SignedTransaction, TxId, canonical};

use super::staging::{Key, Staging};
use super::{ExchangeMessage, send_message};
use crate::context::{Context, Session};
use crate::error::FlowError;

/// The side effect that takes transaction IDs, and returns for each whether this worker has marked
/// its references as proven.
pub const ARE_PROVEN: &str = "quorate.AreProven";

/// What a worker accepts in response to [`ExchangeMessage::RequestProof`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::standard) enum ProofPolicy {
    /// Only a proof.
    Required,
    /// Also the sender's marks. The sender must be a worker of the same notary.
    SendersMarks,
}

/// Returns for each of `ids` whether this worker has marked its references as proven.
pub(super) async fn load_marks(ctx: &Context, ids: &[TxId]) -> Result<Vec<bool>, FlowError> {
    ctx.side_effect(ARE_PROVEN, &ids).await
}

/// Fails unless this worker has received proofs for `ids`. It could compute any proof from its own
/// store, but that would show nothing about a submitter.
pub(super) async fn check_proven(ctx: &Context, ids: &[TxId]) -> Result<(), FlowError> {
    let are_proven = !load_marks(ctx, ids).await?.contains(&false);
    let reason = "the backchain has reference states without a proof; the submitter must send it \
                  to the other worker itself";
    are_proven.then_some(()).ok_or_else(|| FlowError::failed(reason))
}

/// Responds to [`ExchangeMessage::RequestProof`].
pub(super) async fn send_proof(
    ctx: &Context,
    session: &Session,
    ids: &[TxId],
) -> Result<(), FlowError> {
    // The round keeps the transactions out of the journal.
    let proof = match ctx.begin_round().await? {
        Some(proof) => proof,
        None => {
            let result = compute_proof(ctx, None, ids).await;
            ctx.end_round(result.clone(), None);
            result?
        }
    };
    send_message(session, &ExchangeMessage::DeliverProof(proof)).await
}

/// Returns a hash over the salts of the transactions that `ids` reference. Call it in a round.
pub(super) async fn compute_proof(
    ctx: &Context,
    staging: Option<&Staging>,
    ids: &[TxId],
) -> Result<Vec<u8>, FlowError> {
    let mut referenced = BTreeSet::new();
    for id in ids {
        let transaction = load(ctx, staging, *id).await?;
        referenced.extend(transaction.wire().references().iter().map(|state| state.tx));
    }
    let mut salts = Vec::new();
    for id in referenced {
        let transaction = load(ctx, staging, id).await?;
        salts.push(*transaction.wire().privacy_salt());
    }
    let message = canonical::encode(&("quorate reference proof", ids, salts));
    Ok(SecureHash::sha256(&message).as_bytes().to_vec())
}

async fn load(
    ctx: &Context,
    staging: Option<&Staging>,
    id: TxId,
) -> Result<SignedTransaction, FlowError> {
    if let Some(staging) = staging
        && let Some(staged) = staging.get(Key::Transaction, vec![id]).await?.remove(&id)
    {
        return Ok(staged);
    }
    let stored = ctx.transactions(vec![id]).await?.pop();
    stored.ok_or_else(|| FlowError::unknown(format!("backchain transaction {id}")))
}
