//! Collects the signatures of several parties on one transaction.

use std::collections::BTreeSet;

use quorate_identity::PublicKey;
use quorate_ledger::{SignedTransaction, TransactionSignature, WireTransaction, canonical};

use crate::commit::StatesToRecord;
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::in_doubt::Stage;
use crate::journal::SignaturePolicy;
use crate::standard::backchain::{accept, offer, receive_and_verify};
use crate::standard::cancellation::settle;
use crate::standard::finality::PARTY_TIMEOUT;
use crate::standard::notarise::add_signatures;

/// Maximum number of signatures that one party may return.
const MAX_SIGNATURES: usize = 100;

/// Without a notary, a signer could never be sure that its signature will not be used.
const NO_SUBMITTER: &str = "a transaction with several signers needs a notary; name its submitter \
                            with `TransactionBuilder::submitter`";

/// Collects signatures from the peers of `sessions`, which must run
/// [`sign_transaction`](super::sign_transaction), and
/// returns the transaction with those signatures added.
///
/// The caller must sign the transaction first, unless it is the notary of a notary change.
///
/// # Errors
/// Fails if a peer refuses to sign, or if the transaction needs no notary. The transaction is then
/// void, unless the error is [`FlowError::InDoubt`]. To try again, build a new one.
pub async fn collect_signatures(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<SignedTransaction, FlowError> {
    ctx.progress("Collecting signatures from counterparties.");
    // Without a peer, the signature stays on this node, and the recording would only cost a commit.
    if sessions.is_empty() {
        return Ok(transaction.clone());
    }
    if !transaction.wire().needs_notary() {
        return Err(FlowError::internal(NO_SUBMITTER));
    }
    ctx.deposit_and_keep(transaction).await?;
    match request_signatures(ctx, transaction, sessions).await {
        Ok(collected) => Ok(collected),
        Err(error) => settle(ctx, transaction.id(), StatesToRecord::OnlyRelevant, error).await,
    }
}

async fn request_signatures(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<SignedTransaction, FlowError> {
    let mut offers = Vec::with_capacity(sessions.len());
    for session in sessions {
        offers.push(offer(ctx, session, transaction).await?);
    }
    let mut collected = transaction.clone();
    for (session, backchain) in sessions.iter().zip(offers) {
        let session = &session.with_total_timeout(PARTY_TIMEOUT).await?;
        let states = StatesToRecord::OnlyRelevant;
        backchain.serve_and_record(ctx, session, states).await?;
        let bytes = session.receive_bytes().await?;
        let signatures: Vec<TransactionSignature> =
            borsh::from_slice(&bytes).map_err(|error| session.malformed("signatures", error))?;
        let count = signatures.len();
        if count > MAX_SIGNATURES {
            let reason = format!("received {count} signatures, which is too many");
            return Err(session.malformed("signatures", reason));
        }
        for signature in &signatures {
            signature
                .verify(&transaction.id())
                .map_err(|error| session.malformed("signatures", error))?;
        }
        collected = add_signatures(&collected, signatures)?;
    }
    Ok(collected)
}

/// Returns the signers of a notary change or a contract upgrade that this node hosts, and the
/// identity keys of the other signers' hosts. Such a transaction keeps all participants, so only it
/// may be signed with whichever keys it requires.
pub(super) fn split_signers(
    ctx: &Context,
    wire: &WireTransaction,
) -> (Vec<PublicKey>, BTreeSet<PublicKey>) {
    let signers = BTreeSet::from_iter(wire.commands().iter().flat_map(|it| &it.signers));
    let (own, others): (Vec<_>, Vec<_>) = signers.into_iter().partition(|it| ctx.is_host_of(it));
    (own.into_iter().cloned().collect(), others.into_iter().map(|it| it.host().clone()).collect())
}

/// Like [`sign_transaction_as`](super::sign_transaction_as), but it does not load the inputs for
/// `check`.
pub async fn sign_offer<C, F>(
    ctx: &Context,
    session: &Session,
    keys: Vec<PublicKey>,
    check: C,
) -> Result<SignedTransaction, FlowError>
where
    C: FnOnce(SignedTransaction) -> F + Send,
    F: Future<Output = Result<(), FlowError>> + Send,
{
    sign_offer_with(ctx, session, |_| keys, check).await
}

/// Like [`sign_offer`], for a notary change or a contract upgrade. `check` must refuse all others.
pub(super) async fn sign_replacement(
    ctx: &Context,
    session: &Session,
    check: impl FnOnce(SignedTransaction) -> Result<(), FlowError> + Send,
) -> Result<SignedTransaction, FlowError> {
    let keys = |wire: &WireTransaction| match split_signers(ctx, wire).0 {
        own if own.is_empty() => vec![ctx.me().owning_key],
        own => own,
    };
    sign_offer_with(ctx, session, keys, |it| std::future::ready(check(it))).await
}

async fn sign_offer_with<C, F>(
    ctx: &Context,
    session: &Session,
    keys: impl FnOnce(&WireTransaction) -> Vec<PublicKey> + Send,
    check: C,
) -> Result<SignedTransaction, FlowError>
where
    C: FnOnce(SignedTransaction) -> F + Send,
    F: Future<Output = Result<(), FlowError>> + Send,
{
    // Signatures may still be missing, but those that are present must be valid.
    let received = receive_and_verify(ctx, session, None, |transaction| {
        SignaturePolicy::AllBut(transaction.missing_signers().into_iter().collect())
    })
    .await?;
    let transaction = received.transaction.clone();
    let mut keys = keys(transaction.wire());
    let initiator = ctx.party(session.counterparty()).await?;
    let missing = transaction.missing_signers();
    // A notary that moves its own states signs only during notarisation.
    let is_own_change =
        transaction.wire().is_notary_change() && transaction.wire().notary() == Some(&initiator);
    if missing.contains(&initiator.owning_key) && !is_own_change {
        let reason = "the sender has not signed the transaction";
        return Err(session.malformed("a transaction to sign", reason));
    }
    let required = transaction.required_signers();
    if keys.is_empty() || !keys.iter().all(|key| required.contains(key)) {
        let reason = "the transaction does not require this node's signature";
        return Err(session.malformed("a transaction to sign", reason));
    }
    if !transaction.wire().needs_notary() {
        return Err(session.malformed("a transaction to sign", NO_SUBMITTER));
    }
    received.check(ctx, check).await?;
    super::consent::check_offer(ctx, &transaction).await?;
    ctx.check_new_states(&transaction).await?;
    // A signature by the notary's key would count as notarisation without a double-spend check.
    keys.retain(|key| transaction.wire().notary().is_none_or(|notary| notary.owning_key != *key));
    let signatures = match keys.is_empty() {
        true => Vec::new(),
        false => ctx.sign(transaction.wire(), keys).await?,
    };
    let encoded = canonical::encode(&signatures);
    let signed = add_signatures(&transaction, signatures)?;
    let deposit = ctx.deposit_of(&signed, StatesToRecord::OnlyRelevant);
    received.record_receipt(ctx, session, Some(deposit)).await?;
    accept(session).await?;
    ctx.keep_signed(&signed);
    // In a session with this node itself, another flow submits the transaction.
    ctx.reach_stage(&signed, Stage::InDoubt);
    match session.send_bytes(encoded).await {
        Ok(()) => Ok(signed),
        Err(error) => settle(ctx, signed.id(), StatesToRecord::OnlyRelevant, error).await,
    }
}
