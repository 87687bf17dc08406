//! Two-phase finality.
//!
//! First, every party receives and verifies the transaction, deposits it with the notary and records
//! it as *in flight*. Only then is it notarised and the notary's signature sent to all parties. It
//! therefore cannot be notarised without every party having a copy, whichever database is lost.
//! A submitter's offer binds nobody, so its own deposit may run while the others check that.
//!
//! A transaction that needs no notary is final once all required parties have signed. The initiator
//! records it before sending it to the other parties.
//!
//! Parties that are only informed take no part in this. The node delivers to them afterwards.
//!
//! Every failure passes through [`settle`], so that it agrees with the notary.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::{NotaryError, SignedTransaction, TransactionSignature, TxId, canonical};

use crate::commit::{Delivery, Deposit, Direction, Finality, StatesToRecord};
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::failure::{Failure, FailureKind};
use crate::in_doubt::Stage;
use crate::journal::SignaturePolicy;
use crate::standard::backchain::{accept_keeping, offer, receive_and_verify};
use crate::standard::cancellation::settle;
use crate::standard::consent::check_accounts_exist;
use crate::standard::notarise::{add_signatures, notarise_deposited};

/// The empty payload that is sent instead of the notary's signatures when finalisation is aborted.
const ABORT_MESSAGE: &[u8] = &[];

/// How long a signer waits for each of the submitter's messages before it cancels the transaction.
/// The submitter could otherwise keep the signer's states locked, and decide at any later time.
const SUBMITTER_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// The time in which a party must sign or accept, including the transfer of the backchain. A silent or
/// slow party could otherwise keep the submitter's states locked.
pub(super) const PARTY_TIMEOUT: Duration = Duration::from_secs(3600);

/// Verifies, notarises and records a transaction, and distributes it to the peers of `sessions`,
/// which must run [`receive_finality`]. Each peer must accept the transaction before it is
/// notarised, unless its session is marked as [informed](Session::informed).
///
/// The transaction must carry all required signatures except the notary's. Every output participant
/// known to this node must be this node, a peer in `sessions`, or an account of either. Otherwise that participant
/// would own a state that it has never received.
///
/// # Errors
/// Returns an error if verification or notarisation fails, or if a peer rejects the transaction or
/// has not accepted it after an hour (or after its session's timeout). The transaction
/// can then never be notarised, unless the error is [`FlowError::InDoubt`]. If the transaction
/// names no [submitter](quorate_ledger::TransactionBuilder::submitter), even a rejection waits for
/// the notary to confirm that.
///
/// A transaction that needs no notary is final despite a rejection. It stays recorded and is sent
/// to the remaining peers.
pub async fn finalise(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<SignedTransaction, FlowError> {
    let id = transaction.id();
    let states = StatesToRecord::OnlyRelevant;
    let deposit = match check_finalisable(ctx, transaction, sessions).await {
        Ok(deliveries) => Deposit { deliveries, ..ctx.deposit_of(transaction, states) },
        Err(error) => return settle(ctx, id, states, error).await,
    };
    let accepting: Vec<Session> = sessions.iter().filter(|it| !it.is_informed()).cloned().collect();
    let stage = final_stage(ctx, transaction, sessions);
    let Some(notary) = transaction.wire().notary().filter(|_| transaction.wire().needs_notary())
    else {
        // A recovery restores whatever is deposited, so a kill must not discard the transaction.
        record_in_flight(ctx, transaction).await?;
        ctx.reach_stage(transaction, Stage::InDoubt);
        ctx.record_deliveries(deposit.deliveries.clone());
        ctx.deposit(vec![deposit]).await?;
        record_final(ctx, transaction, stage).await?;
        distribute_final(ctx, transaction, &accepting).await?;
        return Ok(transaction.clone());
    };
    let result = match distribute_and_notarise(ctx, transaction, deposit, &accepting).await {
        Ok(notarised) => record_final(ctx, &notarised, stage).await.map(|()| notarised),
        Err(error) => settle(ctx, id, states, error).await,
    };
    let message = match &result {
        Ok(notarised) => {
            let signatures = notarised.signatures().iter().filter(|it| it.by == notary.owning_key);
            canonical::encode(&Vec::from_iter(signatures))
        }
        Err(FlowError::NeedsOperator(_)) => return result,
        Err(_) => ABORT_MESSAGE.to_vec(),
    };
    for session in &accepting {
        // A failed peer cannot change the outcome, and must not keep it from the other peers.
        let _ = session.send_bytes(message.clone()).await;
    }
    if let Err(FlowError::Notary { error: NotaryError::Conflict { consumed, .. }, .. }) = &result {
        // Otherwise a vault restored from an old backup would keep selecting the same states.
        let consumers = consumed.iter().map(|(state, by)| (*state, by.tx_hash.placeholder()));
        ctx.mark_consumed(consumers.collect()).await?;
    }
    result
}

/// Checks the arguments of [`finalise`], and returns the deliveries to the informed parties.
async fn check_finalisable(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<Vec<Delivery>, FlowError> {
    if transaction.wire().submitter().is_some_and(|key| *key != ctx.me().owning_key) {
        return Err(FlowError::internal(format!(
            "transaction {} names another submitter, and only that party can finalise it",
            transaction.id()
        )));
    }
    check_participants_have_sessions(ctx, transaction, sessions).await?;
    check_accounts_exist(ctx, transaction.wire()).await?;
    ctx.verify(transaction, SignaturePolicy::AllButNotary).await?;
    let mut deliveries = Vec::new();
    for session in sessions {
        if session.is_informed() {
            deliveries.push(session.delivery(transaction.id()).await?);
        }
    }
    let signers = transaction.wire().commands().iter().flat_map(|command| &command.signers);
    let signers: BTreeSet<&PublicKey> = signers.map(PublicKey::host).collect();
    if deliveries.iter().any(|delivery| signers.contains(&delivery.recipient)) {
        // Its responder waits for the outcome in the session in which it signed.
        return Err(FlowError::internal(
            "a party that signs a transaction cannot be only informed",
        ));
    }
    ctx.check_new_states(transaction).await?;
    Ok(deliveries)
}

async fn distribute_and_notarise(
    ctx: &Context,
    transaction: &SignedTransaction,
    deposit: Deposit,
    sessions: &[Session],
) -> Result<SignedTransaction, FlowError> {
    let recipients = sessions.iter().map(Session::counterparty).cloned().collect();
    let started = ctx.start_deposit(Deposit { recipients, ..deposit.clone() }).await?;
    // Record this even if there are no peers. It is the only trace of the transaction if the flow is
    // killed during notarisation.
    record_in_flight(ctx, transaction).await?;
    ctx.record_deliveries(deposit.deliveries);
    ctx.note_shared(transaction);
    distribute_in_flight(ctx, transaction, sessions).await?;
    started.finish(ctx).await?;
    ctx.progress("Requesting the notary's signature.");
    add_signatures(transaction, notarise_deposited(ctx, transaction).await?)
}

async fn check_participants_have_sessions(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<(), FlowError> {
    let me = ctx.me();
    let outputs = transaction.wire().outputs().iter();
    let participants: BTreeSet<&PublicKey> = outputs
        .flat_map(|output| &output.participants)
        .map(PublicKey::host)
        // The host of a fresh key has signed the transaction, and so has it already.
        .filter(|key| **key != me.owning_key && !key.is_fresh())
        .collect();
    for key in participants {
        // A participant that is not in the network map cannot be contacted.
        let Ok(party) = ctx.party_of_key(key).await else {
            continue;
        };
        let is_covered = |name: &X500Name| {
            let mut peers = sessions.iter().map(Session::counterparty);
            *name == me.name || peers.any(|peer| peer == name)
        };
        if !is_covered(&party.name) && !ctx.nodes_of(&party.name).await?.iter().any(is_covered) {
            return Err(FlowError::internal(format!(
                "'{}' is a participant of the transaction, but no session with it was passed \
                 to finalise",
                party.name
            )));
        }
    }
    Ok(())
}

async fn record_final(
    ctx: &Context,
    transaction: &SignedTransaction,
    stage: Stage,
) -> Result<(), FlowError> {
    ctx.progress("Recording the transaction.");
    ctx.record_deposited(vec![transaction.clone()], StatesToRecord::OnlyRelevant, Finality::Final)
        .await?;
    ctx.reach_stage(transaction, stage);
    Ok(())
}

fn final_stage(ctx: &Context, transaction: &SignedTransaction, sessions: &[Session]) -> Stage {
    let wire = transaction.wire();
    let participants = wire.outputs().iter().flat_map(|output| &output.participants);
    let signers = wire.commands().iter().flat_map(|command| &command.signers);
    match sessions.is_empty() && participants.chain(signers).all(|key| ctx.is_host_of(key)) {
        true if wire.inputs().is_empty() => Stage::IssuedAlone,
        true => Stage::FinalAlone,
        false => Stage::Final,
    }
}

/// Sends a transaction that is already final to all peers. A rejection by one peer
/// does not affect the others. Returns the first error.
pub(super) async fn distribute_final(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<(), FlowError> {
    if !sessions.is_empty() {
        ctx.progress("Sending the transaction to its participants.");
    }
    let mut offers = Vec::with_capacity(sessions.len());
    for session in sessions {
        offers.push(offer(ctx, session, transaction).await);
    }
    let mut accepted = Ok(());
    for (session, offered) in sessions.iter().zip(offers) {
        let result = match offered {
            Ok(backchain) => {
                let states = StatesToRecord::OnlyRelevant;
                backchain.serve_and_record(ctx, session, states).await
            }
            Err(error) => Err(error),
        };
        if result.is_ok() {
            let no_signatures: &[TransactionSignature] = &[];
            // The peer has the complete transaction even if its flow has failed since.
            let _ = session.send_bytes(canonical::encode(no_signatures)).await;
        }
        accepted = accepted.and(result);
    }
    accepted
}

/// Records a transaction as awaiting notarisation.
async fn record_in_flight(ctx: &Context, transaction: &SignedTransaction) -> Result<(), FlowError> {
    ctx.record_deposited(vec![transaction.clone()], StatesToRecord::None, Finality::InFlight).await
}

/// Sends a transaction to all peers and waits until each has accepted it.
async fn distribute_in_flight(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<(), FlowError> {
    if !sessions.is_empty() {
        ctx.progress("Sending the transaction to its participants.");
    }
    let mut offers = Vec::with_capacity(sessions.len());
    for session in sessions {
        offers.push(offer(ctx, session, transaction).await?);
    }
    // A later peer's acceptance stays unread while an earlier peer is slow. If the later peer loses
    // its database meanwhile, its recovery must already find the transaction.
    for session in sessions.iter().skip(1) {
        let id = transaction.id();
        let states = StatesToRecord::OnlyRelevant;
        session.record_distribution(id, Direction::Sent, states);
    }
    for (session, backchain) in sessions.iter().zip(offers) {
        let states = StatesToRecord::OnlyRelevant;
        let session = session.with_total_timeout(PARTY_TIMEOUT).await?;
        backchain.serve_and_record(ctx, &session, states).await?;
    }
    Ok(())
}

/// The counterpart of [`finalise`]. Receives and verifies a transaction, records it as in flight,
/// and records it as final once the notary has signed it.
///
/// If `expected` is set, any other transaction is rejected. `states` selects which outputs are
/// added to the vault.
///
/// If the peer fails or aborts, this function cancels the transaction at the notary, and succeeds
/// if it is already notarised. If this flow has signed `expected`, it does the same after the
/// session's timeout, which is 15 minutes by default.
///
/// A peer can send one transaction in several sessions. Use the transaction's ID as the idempotency
/// key of any work that follows.
///
/// # Errors
/// After any error but [`FlowError::InDoubt`], this flow has not accepted the transaction, or it can
/// never be notarised.
pub async fn receive_finality(
    ctx: &Context,
    session: &Session,
    expected: Option<TxId>,
    states: StatesToRecord,
) -> Result<SignedTransaction, FlowError> {
    let session = match expected.and_then(|id| ctx.undecided(id)) {
        Some(_) => session.with_default_timeout(SUBMITTER_TIMEOUT),
        None => session.clone(),
    };
    let accept_any = |_| std::future::ready(Ok(()));
    match (receive_in_flight(ctx, &session, expected, states, accept_any).await, expected) {
        (Ok(transaction), _) => accept_and_record(ctx, &session, &transaction, states).await,
        (Err(error), Some(id)) => settle(ctx, id, states, error).await,
        (Err(error), None) => Err(error),
    }
}

/// Like [`receive_finality`], but for a transaction that was not agreed in advance. `check`
/// inspects the verified transaction and decides whether to accept it. It can read the inputs and
/// reference states with [`Context::states`].
///
/// A rejection fails the initiator's flow, and the transaction is not notarised. A transaction that
/// needs no notary remains final for the other parties.
pub async fn receive_finality_if<C, F>(
    ctx: &Context,
    session: &Session,
    states: StatesToRecord,
    check: C,
) -> Result<SignedTransaction, FlowError>
where
    C: FnOnce(SignedTransaction) -> F + Send,
    F: Future<Output = Result<(), FlowError>> + Send,
{
    let transaction = receive_in_flight(ctx, session, None, states, check).await?;
    accept_and_record(ctx, session, &transaction, states).await
}

/// Receives, verifies and checks a transaction, and records it as in flight.
async fn receive_in_flight<F: Future<Output = Result<(), FlowError>>>(
    ctx: &Context,
    session: &Session,
    expected: Option<TxId>,
    states: StatesToRecord,
    check: impl FnOnce(SignedTransaction) -> F,
) -> Result<SignedTransaction, FlowError> {
    let received =
        receive_and_verify(ctx, session, expected, |_| SignaturePolicy::AllButNotary).await?;
    let transaction = received.transaction.clone();
    received.check(ctx, check).await?;
    super::consent::check_offer(ctx, &transaction).await?;
    let deposit = ctx.deposit_of(&transaction, states.max(StatesToRecord::OnlyRelevant));
    received.record_receipt(ctx, session, Some(deposit)).await?;
    if states == StatesToRecord::AllVisible {
        // The node must keep all outputs even if this flow ends before the transaction is final.
        ctx.record_deposited(vec![transaction.clone()], states, Finality::InFlight).await?;
    } else {
        record_in_flight(ctx, &transaction).await?;
    }
    ctx.reach_stage(&transaction, Stage::InDoubt);
    Ok(transaction)
}

async fn accept_and_record(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
    states: StatesToRecord,
) -> Result<SignedTransaction, FlowError> {
    if transaction.missing_signers().is_empty() && transaction.verify_required_signatures().is_ok()
    {
        // The sender may forget its delivery once it has the acceptance, so commit both together.
        ctx.record_deposited(vec![transaction.clone()], states, Finality::Final).await?;
        let _ = accept_and_wait(ctx, session, transaction, states).await;
        return Ok(transaction.clone());
    }
    let id = transaction.id();
    if let Some(notary) = transaction.wire().notary() {
        // After a recovery of the notary, the signature is discarded, and `settle` asks the notary.
        session.expect_decision(&notary.name);
    }
    let result = match accept_and_wait(ctx, session, transaction, states).await {
        Ok(Some(notarised)) => {
            ctx.record_deposited(vec![notarised.clone()], states, Finality::Final).await?;
            Ok(notarised)
        }
        Ok(None) => {
            let peer = session.counterparty().clone();
            let message = format!("transaction {id} was aborted");
            let failure = Failure::new(FailureKind::Protocol, false);
            match settle(ctx, id, states, FlowError::Counterparty { peer, message, failure }).await
            {
                // The initiator's last message is normally an error with the reason for the abort.
                Err(aborted @ FlowError::Counterparty { .. }) => {
                    Err(session.receive_bytes().await.err().unwrap_or(aborted))
                }
                result => result,
            }
        }
        Err(FlowError::SessionLost { peer }) if peer != *session.counterparty() => {
            let reason = format!("the notary {peer} was recovered without transaction {id}");
            settle(ctx, id, states, FlowError::failed(reason)).await
        }
        Err(error) => settle(ctx, id, states, error).await,
    };
    session.end_decision();
    result
}

/// Accepts a transaction, and returns it with the notary's signature, or `None` if the peer aborts.
async fn accept_and_wait(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
    states: StatesToRecord,
) -> Result<Option<SignedTransaction>, FlowError> {
    const EXPECTED: &str = "the notary's signature";
    accept_keeping(session, states).await?;
    ctx.progress("Waiting for the notarised transaction.");
    let bytes = session.receive_bytes().await?;
    if bytes == ABORT_MESSAGE {
        return Ok(None);
    }
    super::notarise::check_not_retired(ctx, transaction).await?;
    let signatures: Vec<TransactionSignature> =
        borsh::from_slice(&bytes).map_err(|error| session.malformed(EXPECTED, error))?;
    transaction
        .with_signatures(signatures)
        .and_then(|signed| signed.verify_required_signatures().map(|()| Some(signed)))
        .map_err(|error| session.malformed(EXPECTED, error))
}
