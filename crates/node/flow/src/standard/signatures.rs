//! Collects the signatures of several parties on one transaction.

use std::collections::BTreeSet;

use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::limits::MAX_SIGNATURES;
use quorate_ledger::{SignedTransaction, TransactionSignature, WireTransaction, canonical};

use crate::commit::StatesToRecord;
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::in_doubt::Stage;
use crate::journal::SignaturePolicy;
use crate::standard::backchain::{ResolvedOffer, accept, offer, receive_and_verify};
use crate::standard::cancellation::settle;
use crate::standard::finality::PARTY_TIMEOUT;
use crate::standard::notarise::add_signatures;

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
            transaction
                .wire()
                .verify_signature(signature)
                .map_err(|error| session.malformed("signatures", error))?;
        }
        collected = add_signatures(&collected, signatures)?;
    }
    Ok(collected)
}

/// The signers of a notary change or a contract upgrade. Such a transaction keeps all participants, so
/// only it may be signed with whichever keys it requires.
pub(super) struct ReplacementSigners {
    /// The keys that this node hosts.
    pub(super) own: Vec<PublicKey>,
    others: Vec<PublicKey>,
}

impl ReplacementSigners {
    pub(super) async fn find(ctx: &Context, keys: BTreeSet<PublicKey>) -> Result<Self, FlowError> {
        ctx.find_fresh_keys(&keys).await?;
        let (own, others) = keys.into_iter().partition(|key| ctx.is_host_of(key));
        Ok(Self { own, others })
    }

    /// Returns the names of the other signers' hosts, each once.
    pub(super) async fn peers(&self, ctx: &Context) -> Result<Vec<X500Name>, FlowError> {
        let mut peers = Vec::new();
        for key in BTreeSet::from_iter(self.others.iter().map(PublicKey::host)) {
            let name = ctx.host_of_key(key).await?.name;
            if !peers.contains(&name) {
                peers.push(name);
            }
        }
        Ok(peers)
    }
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
    ctx.find_fresh_keys(&keys).await?;
    let received = receive_to_sign(ctx, session).await?;
    sign_received(ctx, session, received, keys, check).await
}

/// Like [`sign_offer`], for a notary change or a contract upgrade. `check` must refuse all others. It
/// also learns whether the peer is a participant of every state.
pub(super) async fn sign_replacement(
    ctx: &Context,
    session: &Session,
    check: impl FnOnce(SignedTransaction, bool) -> Result<(), FlowError> + Send,
) -> Result<SignedTransaction, FlowError> {
    let peer = ctx.party(session.counterparty()).await?.owning_key;
    let received = receive_to_sign(ctx, session).await?;
    let wire = received.transaction.wire();
    let is_participant = (wire.is_notary_change() || wire.is_contract_upgrade())
        && is_participant_of_all(ctx, wire, &peer).await?;
    // Only a participant may find out which fresh keys are this node's, and only for those that have
    // signed for the states. An upgrade's other signers can come from data that the peer has chosen.
    let participants = BTreeSet::from_iter(wire.outputs().iter().flat_map(|it| &it.participants));
    if !is_participant && participants.iter().any(|key| key.is_fresh()) {
        return Err(FlowError::failed(
            "only a participant of a state can change its notary or upgrade it; one with a fresh \
             key must first run the flow quorate.ShareKey",
        ));
    }
    let signers = wire.party_signers().filter(|key| !key.is_fresh() || participants.contains(key));
    let signers = BTreeSet::from_iter(signers.cloned());
    let mut keys = ReplacementSigners::find(ctx, signers).await?.own;
    if keys.is_empty() {
        keys.push(ctx.me().owning_key);
    }
    let check = |transaction| std::future::ready(check(transaction, is_participant));
    sign_received(ctx, session, received, keys, check).await
}

/// Returns whether each output has a participant that is known to be hosted by `host`.
async fn is_participant_of_all(
    ctx: &Context,
    wire: &WireTransaction,
    host: &PublicKey,
) -> Result<bool, FlowError> {
    let mut others = Vec::from_iter(wire.outputs().iter().filter(|state| !state.has_host(host)));
    let participants = others.iter().flat_map(|state| &state.participants);
    let fresh_keys = BTreeSet::from_iter(participants.filter(|key| key.is_fresh()).cloned());
    for key in fresh_keys {
        if ctx.linked_owner(&key).await?.is_some_and(|owner| owner.host() == host) {
            others.retain(|state| !state.participants.contains(&key));
        }
    }
    Ok(others.is_empty())
}

async fn receive_to_sign(ctx: &Context, session: &Session) -> Result<ResolvedOffer, FlowError> {
    // Signatures may still be missing, but those that are present must be valid.
    let policy = |transaction: &SignedTransaction| {
        SignaturePolicy::AllBut(transaction.missing_signers().into_iter().collect())
    };
    receive_and_verify(ctx, session, None, policy).await
}

async fn sign_received<C, F>(
    ctx: &Context,
    session: &Session,
    received: ResolvedOffer,
    mut keys: Vec<PublicKey>,
    check: C,
) -> Result<SignedTransaction, FlowError>
where
    C: FnOnce(SignedTransaction) -> F + Send,
    F: Future<Output = Result<(), FlowError>> + Send,
{
    let transaction = received.transaction.clone();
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
