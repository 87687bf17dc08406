//! The client side of notarisation, and the responder flow of a validating notary.

pub(super) mod copies;

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_identity::{Party, PublicKey, SecureHash};
use quorate_ledger::{
    NotarisationMessage, NotarisationPayload, NotarisationRequest, NotarisationResponse,
    NotaryError, RequestDigest, SignedTransaction, TransactionSignature, TxId, WireTransaction,
};

use crate::api::Responder;
use crate::availability::Backoff;
use crate::commit::{Finality, StatesToRecord};
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::in_doubt::Stage;
use crate::journal::SignaturePolicy;
use crate::standard::backchain::{
    MAX_DEPENDENCY_BYTES, Sender, ServedBackchain, accept, resolve_backchain,
};

/// The flow name used to address a non-validating notary, and to cancel at any notary. The protocol
/// is a single request and a single response.
pub const NOTARISE: &str = "quorate.Notarise";

/// The flow name used to address a validating notary, which fetches and verifies the transaction's
/// backchain before it responds.
pub const VALIDATING_NOTARISE: &str = "quorate.NotariseValidating";

/// The side effect that takes a notarised transaction, and returns the signatures that it lacks, if a
/// worker of its validating notary has them.
pub const MISSING_SIGNATURES: &str = "quorate.MissingSignatures";

/// The side effect that takes a party's name, and fetches the key successions that the node lacks from
/// it, if it responds.
pub const KEY_SUCCESSIONS: &str = "quorate.KeySuccessions";

/// The limit of the backoff with which a validating notary's flow repeats an undecided request.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The pause before a request that a draining worker has declined goes to the next worker.
const DRAINING_RETRY_MILLIS: u64 = 10;

/// Maximum number of timed-out sessions with other notary nodes that stay open during failover. The
/// first response from any session is used.
const MAX_EARLIER_SESSIONS: usize = 8;

/// Requests the notary's signatures for a transaction that already has all other required
/// signatures.
///
/// There is no overall timeout, because the request is durable and idempotent. If several nodes
/// provide the notary service, the flow fails over from one to the next as soon as a node is
/// unavailable, and otherwise according to [`FlowTimeout`](crate::FlowTimeout).
///
/// # Errors
/// Returns the notary's refusal. Unless that is [final](NotaryError::is_final), the transaction
/// stays in doubt. [`finalise`](super::finalise) also cancels it then.
pub async fn notarise(
    ctx: &Context,
    transaction: &SignedTransaction,
) -> Result<Vec<TransactionSignature>, FlowError> {
    // An unknown notary could never settle a transaction that is kept in flight.
    is_validating(ctx, notary_of(transaction)?).await?;
    ctx.deposit_and_keep(transaction).await?;
    let signatures = notarise_deposited(ctx, transaction).await?;
    // The caller may pass the signatures on, and end without recording them.
    let required = transaction.without_unrequired_signatures();
    ctx.keep_in_flight(&add_signatures(&required, signatures.clone())?);
    Ok(signatures)
}

/// Like [`notarise`], for a transaction that is deposited and recorded as in flight.
pub(super) async fn notarise_deposited(
    ctx: &Context,
    transaction: &SignedTransaction,
) -> Result<Vec<TransactionSignature>, FlowError> {
    let validating = is_validating(ctx, notary_of(transaction)?).await?;
    let message = notarisation_message(ctx, transaction, validating).await?;
    ctx.reach_stage(transaction, Stage::InDoubt);
    let result = request_until_decided(ctx, transaction, &message, None).await;
    if matches!(&result, Err(FlowError::Notary { error, .. }) if error.is_final()) {
        ctx.record(vec![transaction.clone()], StatesToRecord::None, Finality::Void).await?;
    }
    result
}

/// Asks the notary never to commit a transaction. If it already has, returns its signatures, and
/// those of other parties that a validating notary can supply.
///
/// Fails with [`FlowError::TimedOut`] if it does not respond within `timeout`.
pub(super) async fn request_cancellation(
    ctx: &Context,
    transaction: &SignedTransaction,
    timeout: Option<Duration>,
) -> Result<Option<Vec<TransactionSignature>>, FlowError> {
    check_not_retired(ctx, transaction).await?;
    let notary = notary_of(transaction)?.clone();
    let payload = NotarisationPayload::Cancellation { tx: transaction.id(), notary };
    let message = sign_payload(ctx, payload).await?;
    match request_until_decided(ctx, transaction, &message, timeout).await {
        Err(FlowError::Notary { error: NotaryError::Cancelled, .. }) => Ok(None),
        Err(error) => Err(error),
        Ok(mut signatures) => {
            let notarised = add_signatures(transaction, signatures.clone())?;
            if notarised.missing_signers().is_empty() {
                return Ok(Some(signatures));
            }
            // The caller cannot record it as final in this step.
            ctx.keep_in_flight(&notarised);
            if is_validating(ctx, notary_of(transaction)?).await? {
                let missing: Vec<TransactionSignature> =
                    ctx.side_effect(MISSING_SIGNATURES, &notarised).await?;
                signatures.extend(missing);
            }
            Ok(Some(signatures))
        }
    }
}

fn notary_of(transaction: &SignedTransaction) -> Result<&Party, FlowError> {
    transaction.wire().notary().ok_or_else(|| {
        FlowError::failed(format!("transaction {} does not specify a notary", transaction.id()))
    })
}

async fn request_until_decided(
    ctx: &Context,
    transaction: &SignedTransaction,
    message: &NotarisationMessage,
    timeout: Option<Duration>,
) -> Result<Vec<TransactionSignature>, FlowError> {
    let id = transaction.id();
    let notary = notary_of(transaction)?;
    let validating = flow_for(message) == VALIDATING_NOTARISE;
    let mut attempt = 0;
    let mut refusals = 0;
    let mut earlier: Vec<Session> = Vec::new();
    loop {
        let session = ctx.session_for(&notary.name, flow_for(message)).await?;
        session.expect_decision(&notary.name);
        let digest = send_request(ctx, &session, message).await?;
        let session = match timeout {
            Some(timeout) => session.with_timeout(timeout),
            None => {
                let earlier_ids = earlier.iter().map(Session::id).collect();
                session.with_failover(&notary.name, attempt, earlier_ids)
            }
        };
        let bytes = match await_response(ctx, &session, transaction, validating).await {
            Err(error @ FlowError::TimedOut { .. }) if timeout.is_some() => {
                session.close().await?;
                return Err(error);
            }
            Err(FlowError::TimedOut { .. }) => {
                check_not_retired(ctx, transaction).await?;
                // The node may be down permanently, so fail over. A late response still counts,
                // except from a validating notary, whose protocol has several rounds.
                attempt = attempt.saturating_add(1);
                if validating {
                    session.close().await?;
                } else {
                    earlier.push(session);
                    if earlier.len() > MAX_EARLIER_SESSIONS {
                        earlier.remove(0).close().await?;
                    }
                }
                continue;
            }
            // The notary's database was restored or recovered. The request is idempotent, so send it again.
            Err(FlowError::SessionLost { .. }) => {
                session.close().await?;
                continue;
            }
            Err(FlowError::Draining { .. }) => {
                let error = NotaryError::Overloaded { retry_after_millis: DRAINING_RETRY_MILLIS };
                NotarisationResponse::Refused(error).encode()
            }
            result => result?,
        };
        check_not_retired(ctx, transaction).await?;
        match verify_response(&session, &bytes, transaction, notary, &digest)? {
            Ok(signatures) => return Ok(signatures),
            Err(NotaryError::Overloaded { retry_after_millis }) if timeout.is_none() => {
                session.close().await?;
                let requested = Duration::from_millis(retry_after_millis);
                let backoff = Backoff::new(notary.name.clone(), requested, refusals);
                ctx.back_off(backoff).await?;
                refusals = refusals.saturating_add(1);
            }
            Err(error) => {
                if error == NotaryError::CutOff {
                    ctx.side_effect::<_, ()>(KEY_SUCCESSIONS, &notary.name).await?;
                }
                return Err(FlowError::Notary { tx: id, error });
            }
        }
    }
}

/// Returns true if the network parameters list `notary` as a validating notary.
pub(super) async fn is_validating(ctx: &Context, notary: &Party) -> Result<bool, FlowError> {
    let known = ctx.notaries().await?;
    let found = known.iter().find(|known| known.identity == *notary);
    found.map(|notary| notary.validating).ok_or_else(|| {
        FlowError::unknown(format_args!(
            "notary '{}' (it has retired, or is not in the network parameters)",
            notary.name
        ))
    })
}

/// Fails if the transaction's notary has left the network parameters. Nothing that its key signs
/// counts then. The transaction stays in doubt until the node has looked it up in the final history.
pub(super) async fn check_not_retired(
    ctx: &Context,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    if let Some(notary) = transaction.wire().notary() {
        is_validating(ctx, notary).await?;
    }
    Ok(())
}

/// Builds and signs the request to notarise `transaction`.
pub(super) async fn notarisation_message(
    ctx: &Context,
    transaction: &SignedTransaction,
    validating: bool,
) -> Result<NotarisationMessage, FlowError> {
    let payload = if validating {
        let reference_salts = Box::pin(load_salts(ctx, &referenced_by(transaction))).await?;
        NotarisationPayload::Full { tx: transaction.clone(), reference_salts }
    } else {
        NotarisationPayload::filtered(transaction.wire()).map_err(|error| {
            FlowError::failed(format!(
                "cannot build the tear-off of transaction {}: {error}",
                transaction.id()
            ))
        })?
    };
    sign_payload(ctx, payload).await
}

fn referenced_by(transaction: &SignedTransaction) -> BTreeSet<TxId> {
    transaction.wire().references().iter().map(|state| state.tx).collect()
}

/// Returns the salts of the final transactions among `ids`.
async fn load_salts(ctx: &Context, ids: &BTreeSet<TxId>) -> Result<Vec<[u8; 32]>, FlowError> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let bytes = ctx.in_round(concatenate_salts(ctx, ids)).await?;
    Ok(bytes.as_chunks::<32>().0.to_vec())
}

async fn concatenate_salts(ctx: &Context, ids: &BTreeSet<TxId>) -> Result<Vec<u8>, FlowError> {
    let mut bytes = Vec::new();
    for id in ids {
        for transaction in ctx.transactions(vec![*id]).await? {
            bytes.extend_from_slice(transaction.wire().privacy_salt());
        }
    }
    Ok(bytes)
}

async fn sign_payload(
    ctx: &Context,
    payload: NotarisationPayload,
) -> Result<NotarisationMessage, FlowError> {
    let request_signature = ctx.sign_notarisation(payload.request()).await?;
    Ok(NotarisationMessage { payload, request_signature })
}

pub(super) fn flow_for(message: &NotarisationMessage) -> &'static str {
    match message.payload {
        NotarisationPayload::Full { .. } => VALIDATING_NOTARISE,
        NotarisationPayload::Filtered(_) | NotarisationPayload::Cancellation { .. } => NOTARISE,
    }
}

/// Sends a request, and returns the digest that the signature of a refusal must cover.
pub(super) async fn send_request(
    ctx: &Context,
    session: &Session,
    message: &NotarisationMessage,
) -> Result<RequestDigest, FlowError> {
    let bytes = message.encode();
    let digest = RequestDigest::new(&ctx.me().name, &bytes);
    session.send_bytes(bytes).await?;
    Ok(digest)
}

/// Decodes a notary's response and verifies its signatures. The inner error is the notary's
/// rejection. It is [final](NotaryError::is_final) only if the notary signed it for this request.
pub(super) fn verify_response(
    session: &Session,
    bytes: &[u8],
    transaction: &SignedTransaction,
    notary: &Party,
    request: &RequestDigest,
) -> Result<Result<Vec<TransactionSignature>, NotaryError>, FlowError> {
    let response = NotarisationResponse::decode(bytes)
        .map_err(|error| session.malformed("a notarisation response", error))?;
    let signatures = match response {
        NotarisationResponse::Signed(signatures) => signatures,
        NotarisationResponse::SignedRefusal(refusal)
            if refusal.is_valid(&notary.owning_key, request) =>
        {
            return Ok(Err(restrict_conflict(refusal.error, transaction)));
        }
        NotarisationResponse::Refused(
            error @ (NotaryError::Overloaded { .. } | NotaryError::General(_)),
        ) => return Ok(Err(error)),
        NotarisationResponse::Refused(_) | NotarisationResponse::SignedRefusal(_) => {
            let reason = "the refusal does not have the notary's signature for this request";
            return Ok(Err(NotaryError::General(reason.to_owned())));
        }
    };
    if !signatures.iter().any(|s| s.by == notary.owning_key) {
        let reason = "the notary's own signature is missing";
        return Err(session.malformed("a notarisation response", reason));
    }
    for signature in &signatures {
        signature
            .verify(&transaction.id())
            .map_err(|error| session.malformed("a valid notary signature", error))?;
    }
    Ok(Ok(signatures))
}

/// Removes from a conflict the states that `transaction` does not use. The caller marks the others
/// as consumed, and a notary has no authority over unrelated states.
fn restrict_conflict(error: NotaryError, transaction: &SignedTransaction) -> NotaryError {
    let NotaryError::Conflict { mut consumed, .. } = error else {
        return error;
    };
    let own = NotarisationRequest::for_transaction(transaction.wire());
    consumed.retain(|state, _| own.inputs().contains(state) || own.references().contains(state));
    if consumed.is_empty() {
        let reason = "the reported conflict involves none of the transaction's states";
        return NotaryError::General(reason.to_owned());
    }
    let tx = transaction.id();
    NotaryError::Conflict { tx, consumed }
}

/// Waits for the notary's response to a request. For a validating notary, serves the transaction's
/// backchain first.
async fn await_response(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
    validating: bool,
) -> Result<Vec<u8>, FlowError> {
    if validating {
        ServedBackchain::new(transaction).serve(ctx, session).await?;
    }
    session.receive_bytes().await
}

/// Returns a copy of `transaction` with `signatures` added.
pub(super) fn add_signatures(
    transaction: &SignedTransaction,
    signatures: Vec<TransactionSignature>,
) -> Result<SignedTransaction, FlowError> {
    transaction.with_signatures(signatures).map_err(|error| FlowError::Verification {
        tx: transaction.id(),
        reason: error.to_string(),
    })
}

/// The responder flow of a validating notary. It verifies the transaction and its backchain,
/// records the inputs as spent, and keeps the transaction for its parties.
pub(super) struct ValidatingNotarise;

impl Responder for ValidatingNotarise {
    const INITIATED_BY: &'static str = VALIDATING_NOTARISE;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let bytes = session.receive_bytes().await?;
        let message = NotarisationMessage::decode(&bytes)
            .map_err(|error| session.malformed("a notarisation request", error))?;
        let NotarisationPayload::Full { tx, reference_salts } = &message.payload else {
            let detail = "this notary is validating and needs the whole transaction";
            return Err(session.malformed("a notarisation request", detail));
        };
        // The submitter could have left no space for the notary's signature.
        let transaction = tx.without_unrequired_signatures();
        // Do not fetch or store the backchain of a transaction that names a different notary.
        check_own_notary(&ctx, &session, &transaction).await?;
        let sender = Sender::Member(Box::pin(shown_references(&ctx, tx, reference_salts)).await?);
        let mut resolved =
            resolve_backchain(&ctx, &session, sender, tx.clone(), Vec::new()).await?;
        let verification = resolved.verify(&ctx, &session, SignaturePolicy::AllButNotary).await;
        accept(&session).await?;
        let fetched_bytes = resolved.fetched_bytes;
        let invalid = match verification {
            Ok(()) => {
                // The backchain is stored for ever, whatever the notary decides.
                let member = session.counterparty().clone();
                if fetched_bytes > 0
                    && let Some(overloaded) = ctx.charge_member(member, fetched_bytes).await?
                {
                    return session.send_bytes(overloaded.encode()).await;
                }
                resolved.record_backchain(&ctx).await?;
                None
            }
            Err(FlowError::Verification { reason, .. }) => Some(reason),
            Err(error @ FlowError::BackchainTooLarge { .. }) => Some(error.to_string()),
            Err(error) => return Err(error),
        };
        let is_verified = invalid.is_none();
        let requester = ctx.party(session.counterparty()).await?;
        let response = if is_verified && has_other_parties(transaction.wire(), &requester) {
            Box::pin(copies::copy_and_commit(&ctx, &requester, &message, tx)).await?
        } else if is_verified && fetched_bytes > 0 && !transaction.wire().attachments().is_empty() {
            // A repeated request would be charged for its attachments again, and might never pass.
            Box::pin(commit_until_decided(&ctx, &requester, &message)).await?
        } else {
            ctx.commit_as_notary(requester.clone(), message, invalid).await?
        };
        if is_verified {
            record_if_signed(&ctx, &transaction, &requester, &response).await?;
        }
        session.send_bytes(response.encode()).await
    }
}

/// Fails unless this node is a worker of the transaction's notary, and that notary is validating.
async fn check_own_notary(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    let me = ctx.me();
    let notary = transaction.wire().notary();
    let mut notaries = ctx.notaries().await?.into_iter();
    let is_validating_notary =
        notaries.any(|known| Some(&known.identity) == notary && known.validating);
    // The request may be addressed to the notary service or to one of the nodes that provide
    // it.
    let is_own_notary = match notary {
        Some(notary) if is_validating_notary => {
            *notary == me || ctx.services().await?.contains(&notary.name)
        }
        _ => false,
    };
    if !is_own_notary {
        let name = &me.name;
        let detail = format!("{name} is not the validating notary of this transaction");
        return Err(session.malformed("a notarisation request", detail));
    }
    Ok(())
}

async fn record_if_signed(
    ctx: &Context,
    transaction: &SignedTransaction,
    requester: &Party,
    response: &NotarisationResponse,
) -> Result<(), FlowError> {
    let NotarisationResponse::Signed(signatures) = response else {
        return Ok(());
    };
    let notarised = add_signatures(transaction, signatures.clone())?;
    record_for_parties(ctx, notarised, Some(&requester.owning_key)).await
}

/// Records a notarised transaction for its parties, and so that its successors can be verified.
async fn record_for_parties(
    ctx: &Context,
    notarised: SignedTransaction,
    submitter: Option<&PublicKey>,
) -> Result<(), FlowError> {
    ctx.record_owners(notarised.wire(), submitter);
    // A worker deposits nothing. The attempt would separate this from the step that has the decision.
    ctx.record_deposited(vec![notarised], StatesToRecord::None, Finality::Final).await
}

/// Returns the referenced transactions whose `salts` the requester knows, which it need not send
/// again. It stops at the first that is wrong or not stored, and at the limit of a verification.
async fn shown_references(
    ctx: &Context,
    transaction: &SignedTransaction,
    salts: &[[u8; 32]],
) -> Result<BTreeSet<TxId>, FlowError> {
    if salts.is_empty() {
        return Ok(BTreeSet::new());
    }
    let referenced = referenced_by(transaction);
    let compare = async {
        let mut correct = Vec::new();
        let mut bytes = 0;
        for (id, salt) in referenced.iter().zip(salts) {
            let Some(stored) = ctx.transactions(vec![*id]).await?.pop() else { break };
            bytes += stored.encoded_len();
            // The duration of a comparison of hashes does not reveal the salt.
            let expected = SecureHash::sha256(stored.wire().privacy_salt());
            if SecureHash::sha256(salt) != expected || bytes > MAX_DEPENDENCY_BYTES {
                break;
            }
            correct.extend_from_slice(salt);
        }
        Ok(correct)
    };
    let count = ctx.in_round(compare).await?.as_chunks::<32>().0.len();
    Ok(referenced.into_iter().take(count).collect())
}

fn has_other_parties(transaction: &WireTransaction, requester: &Party) -> bool {
    let participants = transaction.outputs().iter().flat_map(|output| &output.participants);
    let signers = transaction.commands().iter().flat_map(|command| &command.signers);
    participants.chain(signers).any(|key| *key.host() != requester.owning_key)
}

/// Repeats a request while the notary is overloaded. This attempt or one before a crash may be
/// committed all the same. If the flow ended, only the submitter would have the transaction.
async fn commit_until_decided(
    ctx: &Context,
    requester: &Party,
    message: &NotarisationMessage,
) -> Result<NotarisationResponse, FlowError> {
    let mut waited = Duration::ZERO;
    loop {
        let response = ctx.commit_as_notary(requester.clone(), message.clone(), None).await?;
        let Some(&NotaryError::Overloaded { retry_after_millis }) = response.error() else {
            return Ok(response);
        };
        let requested = Duration::from_millis(retry_after_millis.max(1));
        let delay = requested.max(waited / 4).min(MAX_RETRY_DELAY);
        ctx.sleep(delay).await?;
        waited += delay;
    }
}
