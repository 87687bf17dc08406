//! Finality in two phases.
//!
//! First every party receives, verifies and keeps the transaction *in flight*; only then the
//! notary commits it; then its signature goes to all. A party can so never be left with a
//! notarised transaction that it has not seen, whatever dies in between.
//!
//! What needs no notary is final as soon as all have signed. Its initiator records it before anybody else has it.

use std::collections::BTreeSet;

use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::{NotaryError, SignedTransaction, TransactionSignature, TxId};

use crate::commit::{Finality, StatesToRecord};
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::journal::SignaturePolicy;
use crate::standard::exchange::{accept, offer, receive_and_verify, serve};
use crate::standard::notarise::notarise;
use crate::standard::recovery::settle;
use crate::standard::signatures::signed;

/// Instead of signatures: there will be none.
const CALLED_OFF: &[u8] = &[];

/// Verifies, notarises and records a transaction, and lets the parties of `sessions` (each runs
/// [`receive_finality`]) do the same. Every required signature but the notary's is there.
///
/// Every participant of its outputs whom this node knows must be among these parties, or be this
/// node: who is forgotten would own what he has never seen. A party's refusal is an error, and the
/// transaction is not notarised. One that needs no notary is final all the same: it stays recorded,
/// and the other parties get it.
pub async fn finalise(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<SignedTransaction, FlowError> {
    nobody_is_forgotten(ctx, transaction, sessions).await?;
    ctx.verify(transaction, SignaturePolicy::AllButNotary)
        .await?;
    let notary_needed = transaction.wire().needs_notary();
    if notary_needed {
        // Without other parties, too: if this flow is killed while the notary is asked, nobody else could tell.
        keep_in_flight(ctx, transaction).await?;
    } else {
        record_final(ctx, transaction).await?;
    }
    if !sessions.is_empty() {
        ctx.progress("Sending the transaction to its participants.");
    }
    if !notary_needed {
        hand_out(ctx, transaction, sessions).await?;
        return Ok(transaction.clone());
    }
    let agreed = agree(ctx, transaction, sessions).await;
    let asked = agreed.is_ok();
    let notarised = match agreed {
        Ok(()) => {
            ctx.progress("Requesting the notary's signature.");
            notarise(ctx, transaction).await
        }
        Err(refusal) => Err(refusal),
    };
    let signatures = match notarised {
        Ok(signatures) => signatures,
        Err(error) => {
            // A notary that was asked and has not said no for good may have signed, or one of its nodes may do so yet.
            let certain = match &error {
                FlowError::NeedsCare(_) => false,
                FlowError::Notary { error, .. } => error.is_final(),
                _ => !asked,
            };
            if certain {
                call_off(ctx, transaction, sessions).await?;
            }
            if let FlowError::Notary {
                error: NotaryError::Conflict { consumed, .. },
                ..
            } = &error
            {
                // After the restoration of an old backup the vault would choose the same states again and again.
                let consumers = consumed.iter().map(|(state, by)| (*state, by.tx));
                ctx.note_consumed(consumers.collect()).await?;
            }
            return Err(error);
        }
    };
    let transaction = signed(transaction, signatures.clone())?;
    record_final(ctx, &transaction).await?;
    for session in sessions {
        conclude(session, &signatures).await;
    }
    Ok(transaction)
}

async fn nobody_is_forgotten(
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
        // Nobody can be sent anything whose name is not known.
        let Ok(party) = ctx.party_of_key(key).await else {
            continue;
        };
        let is_there = |name: &X500Name| {
            *name == me.name
                || sessions
                    .iter()
                    .any(|session| session.counterparty() == name)
        };
        if !is_there(&party.name) && !ctx.nodes_of(&party.name).await?.iter().any(is_there) {
            return Err(FlowError::internal(format!(
                "'{}' is a participant of the transaction, and finalise was given no session with it",
                party.name
            )));
        }
    }
    Ok(())
}

async fn record_final(ctx: &Context, transaction: &SignedTransaction) -> Result<(), FlowError> {
    ctx.progress("Recording the transaction.");
    ctx.record(
        vec![transaction.clone()],
        StatesToRecord::OnlyRelevant,
        Finality::Final,
    )
    .await
}

/// Tells a party that has accepted a transaction that it is final, with the notary's signatures. If its flow has died
/// meanwhile, that cannot undo it, and must not keep the others from learning of it.
async fn conclude(session: &Session, signatures: &[TransactionSignature]) {
    let bytes = borsh::to_vec(signatures).expect("writing to memory cannot fail");
    let _ = session.send_bytes(bytes).await;
}

/// Sends a transaction that is final without a notary to all parties. Who refuses it keeps nobody else from having it;
/// the first refusal is the error.
async fn hand_out(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<(), FlowError> {
    let mut offers = Vec::with_capacity(sessions.len());
    for session in sessions {
        offers.push(offer(session, transaction).await);
    }
    let mut accepted = Ok(());
    for (session, offered) in sessions.iter().zip(offers) {
        let answer = match offered {
            Ok(()) => serve(ctx, session, transaction).await,
            refused => refused,
        };
        if answer.is_ok() {
            conclude(session, &[]).await;
        }
        accepted = accepted.and(answer);
    }
    accepted
}

/// Records a transaction that is not notarised yet. Whoever was offered it can sign it with as many keys as there is room for,
/// and pass it on; what is kept must leave room for the notary's signature.
async fn keep_in_flight(ctx: &Context, transaction: &SignedTransaction) -> Result<(), FlowError> {
    ctx.record(
        vec![transaction.without_strangers()],
        StatesToRecord::None,
        Finality::InFlight,
    )
    .await
}

/// Sends a transaction to all parties and waits until each has accepted it.
async fn agree(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<(), FlowError> {
    for session in sessions {
        offer(session, transaction).await?;
    }
    for session in sessions {
        serve(ctx, session, transaction).await?;
    }
    Ok(())
}

/// The transaction will never be notarised: nobody needs to keep it in flight.
async fn call_off(
    ctx: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<(), FlowError> {
    for session in sessions {
        // Whoever has refused it does not listen any more.
        let _ = session.send_bytes(CALLED_OFF.to_vec()).await;
    }
    ctx.record(
        vec![transaction.clone()],
        StatesToRecord::None,
        Finality::Void,
    )
    .await
}

/// The other side of [`finalise`]: receives and verifies a transaction, keeps it in flight, and
/// records it when the notary has signed. `expected` refuses any transaction but that one;
/// `states` says what the vault keeps.
pub async fn receive_finality(
    ctx: &Context,
    session: &Session,
    expected: Option<TxId>,
    states: StatesToRecord,
) -> Result<SignedTransaction, FlowError> {
    let agreed = |transaction: SignedTransaction| {
        let other = expected.is_some_and(|expected| expected != transaction.id());
        let error = session.malformed("the agreed transaction", "another transaction came");
        std::future::ready(if other { Err(error) } else { Ok(()) })
    };
    receive_finality_if(ctx, session, states, agreed).await
}

/// Like [`receive_finality`], for a transaction on which nothing was agreed beforehand: `check`
/// sees it, verified, and decides before it is accepted. A refusal ends the initiator's flow, and
/// the transaction is not notarised. One that needs no notary stays final for the others.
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
    let transaction = received.transaction;
    check(transaction.clone()).await?;
    ctx.record(received.dependencies, StatesToRecord::None, Finality::Final)
        .await?;
    keep_in_flight(ctx, &transaction).await?;
    accept(session).await?;
    ctx.progress("Waiting for the notarised transaction.");
    let bytes = match session.receive_bytes().await {
        Ok(bytes) => bytes,
        // Its flow is gone. What the notary has signed before is as good as if it had been told.
        Err(gone) => {
            return match settle(ctx, &transaction, states).await {
                Ok((_, Some(transaction))) => Ok(transaction),
                Err(error @ FlowError::NeedsCare(_)) => Err(error),
                Ok((_, None)) | Err(_) => Err(gone),
            };
        }
    };
    if bytes == CALLED_OFF {
        // Whoever has agreed to it would lose something if that were not true. The notary knows.
        if transaction
            .required_signers()
            .contains(&ctx.me().owning_key)
        {
            match settle(ctx, &transaction, states).await {
                Ok((_, Some(transaction))) => return Ok(transaction),
                Err(error @ FlowError::NeedsCare(_)) => return Err(error),
                Ok((_, None)) | Err(_) => {}
            }
        } else {
            ctx.record(vec![transaction], StatesToRecord::None, Finality::Void)
                .await?;
        }
        // The reason comes with the end of its flow.
        let error = match session.receive_bytes().await {
            Err(reason) => reason,
            Ok(_) => session.malformed("the reason of an end", "more came"),
        };
        return Err(error);
    }
    let signatures: Vec<TransactionSignature> =
        borsh::from_slice(&bytes).map_err(|error| care(session, &transaction, error))?;
    let transaction = transaction
        .with_signatures(signatures)
        .and_then(|signed| signed.verify_required_signatures().map(|()| signed))
        .map_err(|error| care(session, &transaction, error))?;
    ctx.record(vec![transaction.clone()], states, Finality::Final)
        .await?;
    Ok(transaction)
}

/// From here on the transaction may be notarised: an error must not make us forget it.
fn care(
    session: &Session,
    transaction: &SignedTransaction,
    error: impl std::fmt::Display,
) -> FlowError {
    FlowError::NeedsCare(format!(
        "{} sent signatures for transaction {} that do not hold ({error}); it may be notarised: \
         ask {} for it before killing this flow",
        session.counterparty(),
        transaction.id(),
        session.counterparty(),
    ))
}
