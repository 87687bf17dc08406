//! Gives a second worker of a validating notary a copy of a request before the first commits it.
//!
//! The first worker runs [`copy_and_commit`], and the second [`KeepCopy`]. If the first has to
//! commit alone, a delivery runs [`deliver_late_copy`] afterwards. A delivery also replaces a copy
//! that is lost with a database. See decision 0054.

use std::time::Duration;

use quorate_identity::{Party, PublicKey, X500Name};
use quorate_ledger::{
    NotarisationMessage, NotarisationPayload, NotarisationResponse, NotaryError, SignedTransaction,
    TransactionSignature, TxId, WireTransaction, canonical,
};
use serde::{Deserialize, Serialize};

use super::{
    MAX_RETRY_DELAY, check_own_notary, commit_until_decided, notary_of, record_for_parties,
    record_if_signed, sign_payload,
};
use crate::api::Responder;
use crate::commit::{Delivery, Finality, StatesToRecord};
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::journal::SignaturePolicy;
use crate::standard::backchain::{Sender, ServedBackchain, accept, resolve_backchain};

/// The flow name with which a worker sends a copy.
pub const KEEP_COPY: &str = "quorate.KeepCopy";

/// The progress label of a worker's flow from when it sends a copy until it ends. By this label, a
/// repair of lost copies finds the flows that may yet record a transaction.
pub const COPYING: &str = "Copying the request to another worker, and committing it.";

/// When the submitter may repeat a request of which no available worker has taken a copy.
const RETRY_AFTER_MILLIS: u64 = 250;

/// How long the second worker waits for the result before it polls, and before it cancels.
const FIRST_POLL_DELAY: Duration = Duration::from_secs(2);
const CANCELLATION_DELAY: Duration = Duration::from_secs(3600);

const EXPECTED: &str = "a copy of a notarisation request";

/// The first message of a session.
#[derive(Serialize, Deserialize)]
enum CopyKind {
    /// An undecided request of this party follows.
    Request(Party),
    /// A notarised transaction follows, and then its signatures.
    Late,
    /// Like `Late`, but this notary has not signed the transaction. It is only part of a backchain.
    Ancestor(X500Name),
    /// Nothing follows. The response shows that the worker takes copies for this notary.
    Empty(X500Name),
}

/// Commits a verified request once another worker has a copy, or if no other takes copies.
/// Otherwise reports an overload, and has committed nothing.
pub(super) async fn copy_and_commit(
    ctx: &Context,
    requester: &Party,
    message: &NotarisationMessage,
    transaction: &SignedTransaction,
) -> Result<NotarisationResponse, FlowError> {
    let notary = &notary_of(transaction)?.name;
    let mut sessions: Vec<Session> = Vec::new();
    let mut draining = Vec::new();
    let mut is_alone = false;
    let may_commit = loop {
        let mut workers = ctx.other_workers(notary).await?;
        workers.retain(|worker| !draining.contains(worker));
        let untried =
            workers.iter().find(|worker| sessions.iter().all(|it| it.counterparty() != *worker));
        let Some(worker) = untried else {
            is_alone = !any_takes_copies(ctx, notary, &workers).await?;
            break is_alone;
        };
        ctx.progress(COPYING);
        let session = ctx.session_for(worker, KEEP_COPY).await?;
        let session = session.with_failover(notary, 0, Vec::new());
        let result = send_copy(ctx, &session, requester, message, transaction).await;
        sessions.push(session);
        match result {
            Ok(()) => break true,
            Err(FlowError::Draining { peer }) => draining.push(peer),
            // The submitter may have caused the failure, so the worker still counts as available.
            Err(error) => ctx.progress(&format!("Cannot copy the request to {worker}: {error}")),
        }
    };
    let overloaded = NotaryError::Overloaded { retry_after_millis: RETRY_AFTER_MILLIS };
    let response = match may_commit {
        true => commit_or_cancel(ctx, requester, message, transaction).await?,
        false => NotarisationResponse::Refused(overloaded),
    };
    // A worker that timed out may have its copy by now. If its session has failed, it polls.
    for session in &sessions {
        let _ = session.send_bytes(response.encode()).await;
    }
    if is_alone && response.error().is_none() && ctx.nodes_of(notary).await?.len() > 1 {
        let key = &notary_of(transaction)?.owning_key;
        ctx.record_deliveries(vec![late_copy(transaction.id(), key)]);
    }
    Ok(response)
}

/// Returns the delivery that gives `tx` to another worker of the notary with this key.
pub fn late_copy(tx: TxId, notary: &PublicKey) -> Delivery {
    Delivery { tx, recipient: notary.clone(), flow: KEEP_COPY.to_owned() }
}

/// Returns true if one of `workers` takes an empty copy, whose content no submitter can choose.
async fn any_takes_copies(
    ctx: &Context,
    notary: &X500Name,
    workers: &[X500Name],
) -> Result<bool, FlowError> {
    for worker in workers {
        let session = ctx.session_for(worker, KEEP_COPY).await?;
        let session = session.with_failover(notary, 0, Vec::new());
        session.send(&CopyKind::Empty(notary.clone())).await?;
        match session.receive_bytes().await {
            Ok(_) => return Ok(true),
            Err(error) => ctx.progress(&format!("{worker} takes no copies: {error}")),
        }
    }
    Ok(false)
}

/// Returns a refusal only if none of this flow's attempts can be committed later, because both
/// workers then drop the request.
async fn commit_or_cancel(
    ctx: &Context,
    requester: &Party,
    message: &NotarisationMessage,
    transaction: &SignedTransaction,
) -> Result<NotarisationResponse, FlowError> {
    let response = commit_until_decided(ctx, requester, message).await?;
    // An attempt that timed out, or one before a crash, may still reach a cluster's log.
    if let Some(NotaryError::General(_) | NotaryError::TimeWindowInvalid { .. }) = response.error()
    {
        let decision = cancel(ctx, transaction.id(), notary_of(transaction)?).await?;
        if decision.error().is_none() {
            return Ok(decision);
        }
    }
    Ok(response)
}

async fn send_copy(
    ctx: &Context,
    session: &Session,
    requester: &Party,
    message: &NotarisationMessage,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    // The request may fill a whole message.
    session.send(&CopyKind::Request(requester.clone())).await?;
    session.send_bytes(message.encode()).await?;
    ServedBackchain::new(transaction).serve(ctx, session).await.map(drop)
}

/// Gives a final transaction to one other worker of `notary`. `timeout` applies to each message.
pub(in crate::standard) async fn deliver_late_copy(
    ctx: &Context,
    notary: &Party,
    transaction: &SignedTransaction,
    timeout: Duration,
) -> Result<(), FlowError> {
    let wire = transaction.wire();
    let kind = if wire.needs_notary() && wire.notary() == Some(notary) {
        CopyKind::Late
    } else {
        CopyKind::Ancestor(notary.name.clone())
    };
    let mut failure = FlowError::failed("no other worker of the notary is available; start one");
    for worker in ctx.other_workers(&notary.name).await? {
        let session = ctx.session_for(&worker, KEEP_COPY).await?.with_timeout(timeout);
        match send_late_copy(ctx, &session, &kind, transaction).await {
            Ok(()) => return Ok(()),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

async fn send_late_copy(
    ctx: &Context,
    session: &Session,
    kind: &CopyKind,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    session.send(kind).await?;
    // The submitter may have left no space in a message for the notary's signature.
    session.send_bytes(canonical::encode::<WireTransaction>(transaction.wire())).await?;
    session.send_bytes(canonical::encode(&transaction.signatures())).await?;
    ServedBackchain::new(transaction).serve(ctx, session).await.map(drop)
}

/// Takes a copy from another worker of this node's notary.
pub(in crate::standard) struct KeepCopy;

impl Responder for KeepCopy {
    const INITIATED_BY: &'static str = KEEP_COPY;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let kind: CopyKind = session.receive().await?;
        match kind {
            CopyKind::Request(requester) => keep_request(&ctx, &session, &requester).await,
            CopyKind::Late => keep_late_copy(&ctx, &session).await,
            CopyKind::Ancestor(notary) => keep_ancestor(&ctx, &session, &notary).await,
            CopyKind::Empty(notary) => {
                check_sender(&ctx, &session, &notary).await?;
                accept(&session).await
            }
        }
    }
}

/// Holds a copy in the journal until the request is decided, and records it if it is committed.
async fn keep_request(
    ctx: &Context,
    session: &Session,
    requester: &Party,
) -> Result<(), FlowError> {
    let message = NotarisationMessage::decode(&session.receive_bytes().await?)
        .map_err(|error| session.malformed(EXPECTED, error))?;
    let NotarisationPayload::Full { tx, .. } = &message.payload else {
        return Err(session.malformed(EXPECTED, "it lacks the whole transaction"));
    };
    check_workers(ctx, session, tx).await?;
    verify_copy(ctx, session, tx, SignaturePolicy::AllButNotary).await?;
    let notary = notary_of(tx)?;
    session.expect_decision(&notary.name);
    accept(session).await?;
    let response = await_result(ctx, session, requester, &message, notary).await?;
    record_if_signed(ctx, &tx.without_unrequired_signatures(), requester, &response).await
}

async fn keep_late_copy(ctx: &Context, session: &Session) -> Result<(), FlowError> {
    let tx = receive_late_copy(session).await?;
    check_workers(ctx, session, &tx).await?;
    verify_copy(ctx, session, &tx, SignaturePolicy::All).await?;
    record_for_parties(ctx, tx.clone(), tx.wire().submitter()).await?;
    accept(session).await
}

/// Records a transaction as it would in a backchain, which gives its owners no access to it.
async fn keep_ancestor(
    ctx: &Context,
    session: &Session,
    notary: &X500Name,
) -> Result<(), FlowError> {
    let tx = receive_late_copy(session).await?;
    if !ctx.services().await?.contains(notary) {
        return Err(session.malformed(EXPECTED, "this node is not a worker of that notary"));
    }
    check_sender(ctx, session, notary).await?;
    verify_copy(ctx, session, &tx, SignaturePolicy::All).await?;
    ctx.record(vec![tx], StatesToRecord::None, Finality::Final).await?;
    accept(session).await
}

async fn receive_late_copy(session: &Session) -> Result<SignedTransaction, FlowError> {
    let wire: WireTransaction = borsh::from_slice(&session.receive_bytes().await?)
        .map_err(|error| session.malformed(EXPECTED, error))?;
    let signatures: Vec<TransactionSignature> = borsh::from_slice(&session.receive_bytes().await?)
        .map_err(|error| session.malformed(EXPECTED, error))?;
    SignedTransaction::new(wire, signatures).map_err(|error| session.malformed(EXPECTED, error))
}

/// Checks that both nodes are workers of the notary of `tx`.
async fn check_workers(
    ctx: &Context,
    session: &Session,
    tx: &SignedTransaction,
) -> Result<(), FlowError> {
    check_own_notary(ctx, session, tx).await?;
    check_sender(ctx, session, &notary_of(tx)?.name).await
}

/// Verifies `tx`, and records its backchain.
async fn verify_copy(
    ctx: &Context,
    session: &Session,
    tx: &SignedTransaction,
    signatures: SignaturePolicy,
) -> Result<(), FlowError> {
    let transfer = session.with_timeout(CANCELLATION_DELAY);
    let mut resolved =
        resolve_backchain(ctx, &transfer, Sender::Worker, tx.clone(), Vec::new()).await?;
    resolved.verify(ctx, &transfer, signatures).await?;
    resolved.record_backchain(ctx).await
}

async fn check_sender(
    ctx: &Context,
    session: &Session,
    notary: &X500Name,
) -> Result<(), FlowError> {
    if !ctx.nodes_of(notary).await?.contains(session.counterparty()) {
        return Err(session.malformed(EXPECTED, "the sender is not a worker of this notary"));
    }
    Ok(())
}

/// Returns the first worker's result, or obtains it from the notary without committing the request.
async fn await_result(
    ctx: &Context,
    session: &Session,
    requester: &Party,
    message: &NotarisationMessage,
    notary: &Party,
) -> Result<NotarisationResponse, FlowError> {
    let mut waited = Duration::ZERO;
    while waited < CANCELLATION_DELAY {
        let delay = waited.clamp(FIRST_POLL_DELAY, MAX_RETRY_DELAY);
        match session.receive_bytes_within(Some(delay)).await {
            Ok(bytes) => {
                return NotarisationResponse::decode(&bytes)
                    .map_err(|error| session.malformed("a notarisation response", error));
            }
            Err(FlowError::TimedOut { .. }) => {}
            // The first worker's request may still be committed.
            Err(_) => ctx.sleep(delay).await?,
        }
        waited += delay;
        // With a reason to refuse, the notary signs only a transaction that it has committed.
        let reason = Some("the transaction is not committed yet".to_owned());
        let response = ctx.commit_as_notary(requester.clone(), message.clone(), reason).await?;
        if response.error().is_none() {
            return Ok(response);
        }
    }
    cancel(ctx, message.payload.id(), notary).await
}

/// Cancels a transaction, or returns its signature if it is committed.
async fn cancel(
    ctx: &Context,
    tx: TxId,
    notary: &Party,
) -> Result<NotarisationResponse, FlowError> {
    let payload = NotarisationPayload::Cancellation { tx, notary: notary.clone() };
    let cancellation = sign_payload(ctx, payload).await?;
    // The node's own key signs, even if the submitter has made the flow act for the service.
    let me = Party::new(ctx.me().name, cancellation.request_signature.by.clone());
    loop {
        let response = commit_until_decided(ctx, &me, &cancellation).await?;
        if !response.error().is_some_and(NotaryError::is_transient) {
            return Ok(response);
        }
        ctx.sleep(MAX_RETRY_DELAY).await?;
    }
}
