//! Signatures of several parties on one transaction.

use std::collections::BTreeSet;

use quorate_identity::PublicKey;
use quorate_ledger::{SignedTransaction, TransactionSignature};

use crate::commit::{Finality, StatesToRecord};
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::journal::SignaturePolicy;
use crate::standard::exchange::{accept, offer, receive_and_verify, serve};

/// Most signatures that one party answers with.
const MAX_SIGNATURES: usize = 100;

/// Asks the parties of `sessions` to sign; each must run [`sign_transaction`]. Returns the
/// transaction with their signatures. The caller has signed before. A party that is also the notary
/// whom the transaction needs, as can be in a notary change only, just agrees: it signs when it is
/// asked to notarise it.
pub async fn collect_signatures(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<SignedTransaction, FlowError> {
    ctx.progress("Collecting signatures from counterparties.");
    for session in sessions {
        offer(session, transaction).await?;
    }
    let mut collected = transaction.clone();
    for session in sessions {
        serve(ctx, session, transaction).await?;
        let bytes = session.receive_bytes().await?;
        let signatures: Vec<TransactionSignature> =
            borsh::from_slice(&bytes).map_err(|error| session.malformed("signatures", error))?;
        if signatures.len() > MAX_SIGNATURES {
            return Err(session.malformed("signatures", format!("{} came", signatures.len())));
        }
        for signature in &signatures {
            signature
                .verify(&transaction.id())
                .map_err(|error| session.malformed("signatures", error))?;
        }
        collected = signed(&collected, signatures)?;
    }
    Ok(collected)
}

/// Receives a transaction, verifies it, lets `check` decide, and signs with those of our keys
/// that it requires. Returns the transaction with our signatures, not yet final. If we are the notary whom it
/// needs, there are none yet.
pub async fn sign_transaction(
    ctx: &Context,
    session: &Session,
    check: impl FnOnce(&SignedTransaction) -> Result<(), FlowError> + Send,
) -> Result<SignedTransaction, FlowError> {
    let check = |transaction: SignedTransaction| std::future::ready(check(&transaction));
    sign_transaction_if(ctx, session, check).await
}

/// Like [`sign_transaction`], for a `check` that has to ask the node something.
pub async fn sign_transaction_if<C, F>(
    ctx: &Context,
    session: &Session,
    check: C,
) -> Result<SignedTransaction, FlowError>
where
    C: FnOnce(SignedTransaction) -> F + Send,
    F: Future<Output = Result<(), FlowError>> + Send,
{
    // Others may still have to sign; what is there must be good.
    let received = receive_and_verify(ctx, session, |transaction| {
        SignaturePolicy::AllBut(transaction.missing_signers().into_iter().collect())
    })
    .await?;
    let transaction = received.transaction;
    let me = ctx.me();
    let required: BTreeSet<PublicKey> = transaction.required_signers();
    let initiator = ctx.party(session.counterparty()).await?;
    if transaction
        .missing_signers()
        .contains(&initiator.owning_key)
    {
        return Err(session.malformed("a transaction to sign", "it has not signed it itself"));
    }
    if !required.contains(&me.owning_key) {
        return Err(session.malformed("a transaction to sign", "it needs no signature of ours"));
    }
    check(transaction.clone()).await?;
    ctx.record(received.dependencies, StatesToRecord::None, Finality::Final)
        .await?;
    accept(session).await?;
    let wire = transaction.wire();
    let notary = wire.notary().filter(|_| wire.needs_notary());
    let signatures = if notary.is_some_and(|notary| notary.owning_key == me.owning_key) {
        // What a notary signs as a party is notarised, though nobody has looked whether its inputs are spent.
        Vec::new()
    } else {
        ctx.sign(transaction.id(), vec![me.owning_key]).await?
    };
    let bytes = borsh::to_vec(&signatures).expect("writing to memory cannot fail");
    session.send_bytes(bytes).await?;
    signed(&transaction, signatures)
}

/// The transaction with more signatures.
pub(super) fn signed(
    transaction: &SignedTransaction,
    more: Vec<TransactionSignature>,
) -> Result<SignedTransaction, FlowError> {
    transaction
        .with_signatures(more)
        .map_err(|error| FlowError::Verification {
            tx: transaction.id(),
            reason: error.to_string(),
        })
}
