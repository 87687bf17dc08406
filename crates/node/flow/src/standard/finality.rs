//! Two-phase finality.
//!
//! First, every party receives and verifies the transaction and records it as *in flight*. Only
//! then is the transaction notarised and the notary's signature sent to all parties. A transaction
//! therefore cannot be notarised without every party having a copy, whichever process crashes.
//!
//! A transaction that needs no notary is final once all required parties have signed. The initiator
//! records it before sending it to the other parties.

use std::collections::BTreeSet;

use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::{NotaryError, SignedTransaction, TransactionSignature, TxId, canonical};

use crate::commit::{Direction, Finality, StatesToRecord};
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::in_doubt::Stage;
use crate::journal::SignaturePolicy;
use crate::standard::backchain::{accept_keeping, offer, receive_and_verify};
use crate::standard::notarise::notarise;
use crate::standard::recovery::resolve_in_flight;
use crate::standard::signatures::add_signatures;

/// The empty payload that is sent instead of the notary's signatures when finalisation is aborted.
const ABORT_MESSAGE: &[u8] = &[];

/// Verifies, notarises and records a transaction, and distributes it to the peers of `sessions`,
/// which must run [`receive_finality`].
///
/// The transaction must carry all required signatures except the notary's. Every output participant
/// known to this node must be either this node or a peer in `sessions`. Otherwise that participant
/// would own a state that it has never received.
///
/// # Errors
/// Returns an error if verification or notarisation fails, or if a peer rejects the transaction. A
/// rejected transaction is not notarised. If it needs no notary, it is final regardless: it stays
/// recorded and is sent to the remaining peers.
pub async fn finalise(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<SignedTransaction, FlowError> {
    check_participants_have_sessions(ctx, transaction, sessions).await?;
    ctx.verify(transaction, SignaturePolicy::AllButNotary).await?;
    let notary_needed = transaction.wire().needs_notary();
    if notary_needed {
        // Record this even if there are no peers. It is the only trace of the transaction if the
        // flow is killed during notarisation.
        record_in_flight(ctx, transaction).await?;
    } else {
        record_final(ctx, transaction).await?;
    }
    let stage = match notary_needed {
        true => Stage::Proposed,
        false => Stage::Final,
    };
    ctx.reach_stage(transaction.id(), stage);
    if !sessions.is_empty() {
        ctx.progress("Sending the transaction to its participants.");
    }
    if !notary_needed {
        distribute_final(ctx, transaction, sessions).await?;
        return Ok(transaction.clone());
    }
    let distributed = distribute_in_flight(ctx, transaction, sessions).await;
    let notary_contacted = distributed.is_ok();
    let notarised = match distributed {
        Ok(()) => {
            ctx.progress("Requesting the notary's signature.");
            notarise(ctx, transaction).await
        }
        Err(rejection) => Err(rejection),
    };
    let signatures = match notarised {
        Ok(signatures) => signatures,
        Err(error) => {
            // Abort only if the transaction cannot be notarised. Without a definitive rejection,
            // the notary may have signed it or may still do so.
            let is_definitive = match &error {
                FlowError::NeedsOperator(_) => false,
                FlowError::Notary { error, .. } => error.is_final(),
                _ => !notary_contacted,
            };
            if is_definitive {
                abort(ctx, transaction, sessions).await?;
            }
            if let FlowError::Notary { error: NotaryError::Conflict { consumed, .. }, .. } = &error
            {
                // Otherwise a vault restored from an old backup would keep selecting the same
                // consumed states.
                let consumers =
                    consumed.iter().map(|(state, by)| (*state, by.tx_hash.placeholder()));
                ctx.mark_consumed(consumers.collect()).await?;
            }
            return Err(error);
        }
    };
    let transaction = add_signatures(transaction, signatures.clone())?;
    record_final(ctx, &transaction).await?;
    for session in sessions {
        send_notary_signatures(session, &signatures).await;
    }
    Ok(transaction)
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
        .filter(|key| **key != me.owning_key)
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

async fn record_final(ctx: &Context, transaction: &SignedTransaction) -> Result<(), FlowError> {
    ctx.progress("Recording the transaction.");
    let transactions = vec![transaction.clone()];
    let states = StatesToRecord::OnlyRelevant;
    ctx.record(transactions, states, Finality::Final).await
}

/// Notifies a peer that the transaction is final by sending it the notary's signatures. Send errors
/// are ignored, because a failed peer cannot undo finality and must not prevent the other peers
/// from being notified.
async fn send_notary_signatures(session: &Session, signatures: &[TransactionSignature]) {
    let _ = session.send_bytes(canonical::encode(signatures)).await;
}

/// Sends a transaction that is final without notarisation to all peers. A rejection by one peer
/// does not affect the others. Returns the first error.
async fn distribute_final(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<(), FlowError> {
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
            send_notary_signatures(session, &[]).await;
        }
        accepted = accepted.and(result);
    }
    accepted
}

/// Records a transaction as awaiting notarisation. Unrequired signatures are removed first, because
/// a peer could otherwise add signatures up to the limit and leave no space for the notary's.
async fn record_in_flight(ctx: &Context, transaction: &SignedTransaction) -> Result<(), FlowError> {
    let transactions = vec![transaction.without_unrequired_signatures()];
    ctx.record(transactions, StatesToRecord::None, Finality::InFlight).await
}

/// Sends a transaction to all peers and waits until each has accepted it.
async fn distribute_in_flight(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<(), FlowError> {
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
        backchain.serve_and_record(ctx, session, states).await?;
    }
    Ok(())
}

/// Aborts a transaction that will never be notarised, by notifying the peers and deleting the
/// in-flight record.
async fn abort(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<(), FlowError> {
    for session in sessions {
        // A peer that rejected the transaction has already ended its session.
        let _ = session.send_bytes(ABORT_MESSAGE.to_vec()).await;
    }
    let transactions = vec![transaction.clone()];
    ctx.record(transactions, StatesToRecord::None, Finality::Void).await
}

/// The counterpart of [`finalise`]. Receives and verifies a transaction, records it as in flight,
/// and records it as final once the notary has signed it.
///
/// If `expected` is set, any other transaction is rejected. `states` selects which outputs are
/// added to the vault.
pub async fn receive_finality(
    ctx: &Context,
    session: &Session,
    expected: Option<TxId>,
    states: StatesToRecord,
) -> Result<SignedTransaction, FlowError> {
    let check_id = |transaction: SignedTransaction| {
        let is_unexpected = expected.is_some_and(|expected| expected != transaction.id());
        let error = session.malformed("the agreed transaction", "received a different transaction");
        std::future::ready(if is_unexpected { Err(error) } else { Ok(()) })
    };
    receive_finality_if(ctx, session, states, check_id).await
}

/// Like [`receive_finality`], but for a transaction that was not agreed in advance. `check`
/// inspects the verified transaction and decides whether to accept it.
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
    let received = receive_and_verify(ctx, session, |_| SignaturePolicy::AllButNotary).await?;
    let transaction = received.transaction.clone();
    check(transaction.clone()).await?;
    received.record_receipt(ctx, session, StatesToRecord::OnlyRelevant).await?;
    record_in_flight(ctx, &transaction).await?;
    ctx.reach_stage(transaction.id(), Stage::InDoubt);
    accept_keeping(session, states).await?;
    ctx.progress("Waiting for the notarised transaction.");
    let bytes = match session.receive_bytes().await {
        Ok(bytes) => bytes,
        // The initiator's flow has ended, but the notary may already have signed. Ask the notary.
        Err(session_error) => {
            return match resolve_in_flight(ctx, &transaction, states).await {
                Ok((_, Some(transaction))) => Ok(transaction),
                Err(error @ FlowError::NeedsOperator(_)) => Err(error),
                Ok((_, None)) | Err(_) => Err(session_error),
            };
        }
    };
    if bytes == ABORT_MESSAGE {
        // A signer could lose assets if the abort were false, so confirm it with the notary.
        let me = ctx.me().owning_key;
        if transaction.required_signers().contains(&me) {
            match resolve_in_flight(ctx, &transaction, states).await {
                Ok((_, Some(transaction))) => return Ok(transaction),
                Err(error @ FlowError::NeedsOperator(_)) => return Err(error),
                Ok((_, None)) | Err(_) => {}
            }
        } else {
            ctx.record(vec![transaction], StatesToRecord::None, Finality::Void).await?;
        }
        // The initiator's final message is an error with the reason for the abort. Return it.
        session.receive_bytes().await?;
        return Err(session.malformed("the reason for the abort", "received another payload"));
    }
    let signatures: Vec<TransactionSignature> = borsh::from_slice(&bytes)
        .map_err(|error| invalid_signatures_error(session, &transaction, error))?;
    let transaction = transaction
        .with_signatures(signatures)
        .and_then(|signed| signed.verify_required_signatures().map(|()| signed))
        .map_err(|error| invalid_signatures_error(session, &transaction, error))?;
    ctx.record(vec![transaction.clone()], states, Finality::Final).await?;
    Ok(transaction)
}

/// Builds the error for invalid notary signatures. It hospitalises the flow instead of failing it,
/// because the transaction may already be notarised.
fn invalid_signatures_error(
    session: &Session,
    transaction: &SignedTransaction,
    error: impl std::fmt::Display,
) -> FlowError {
    let peer = session.counterparty();
    let id = transaction.id();
    FlowError::NeedsOperator(format!(
        "{peer} sent invalid signatures for transaction {id} ({error}); the transaction may be \
         notarised, so request it from {peer} before killing this flow"
    ))
}
