//! The receiver's side of the exchange: resolving, verifying, recording and accepting an offer.

use std::collections::BTreeSet;

use quorate_ledger::{SignedTransaction, TxId};

use super::download::{Download, Page};
use super::possession::{Possession, Sender};
use super::{
    ExchangeMessage, WRONG_TYPE, attachments_of, dependencies_of, receive_message, send_message,
    topological_sort,
};
use crate::commit::{Deposit, Direction, Finality, StatesToRecord};
use crate::context::{Context, Offer, Session};
use crate::error::FlowError;
use crate::journal::Inquirer;
use crate::journal::SignaturePolicy;
use crate::standard::ReceivedTransaction;
use crate::transfer::UnrecordedParents;

/// An offered transaction with the part of its backchain that was missing from the store.
pub(in crate::standard) struct ResolvedOffer {
    pub(in crate::standard) transaction: SignedTransaction,
    /// The size of the requested attachments and transactions that this node lacked.
    pub(in crate::standard) fetched_bytes: u64,
    backchain: Backchain,
}

enum Backchain {
    /// The transactions are in memory, in topological order.
    Held(Vec<SignedTransaction>),
    /// The offer lacked ancestors, which were fetched in pages.
    Staged(Box<Download>),
}

/// Receives a transaction, fetches its backchain, verifies both and accepts the transaction.
///
/// The backchain is recorded, but the transaction itself is not. Its attachments are available only
/// to this flow until the flow records the transaction.
pub async fn receive_transaction(
    ctx: &Context,
    session: &Session,
    signatures: SignaturePolicy,
) -> Result<ReceivedTransaction, FlowError> {
    let received = receive_and_verify(ctx, session, None, |_| signatures).await?;
    let transaction = received.transaction.clone();
    received.record_receipt(ctx, session, None).await?;
    accept(session).await?;
    Ok(ReceivedTransaction { transaction })
}

/// Receives a transaction, fetches its backchain and verifies both, without recording or accepting
/// anything. If `expected` is set, any other transaction is rejected.
pub(in crate::standard) async fn receive_and_verify(
    ctx: &Context,
    session: &Session,
    expected: Option<TxId>,
    signatures: impl FnOnce(&SignedTransaction) -> SignaturePolicy,
) -> Result<ResolvedOffer, FlowError> {
    let ExchangeMessage::Offer(transaction, ancestors) = receive_message(session).await? else {
        return Err(session.malformed("a transaction", WRONG_TYPE));
    };
    if expected.is_some_and(|expected| expected != transaction.id()) {
        return Err(session.malformed("the agreed transaction", "received a different transaction"));
    }
    let me = ctx.me();
    if transaction.wire().submitter() == Some(&me.owning_key)
        && *session.counterparty() != me.name
        && transaction.verify_required_signatures().is_err()
    {
        // The peer may be replaying a transaction that this node has reported as failed.
        let reason = "it is not final, and names the receiver as its submitter";
        return Err(session.malformed("a transaction", reason));
    }
    let sender = Sender::Member(BTreeSet::new());
    let mut received = resolve_backchain(ctx, session, sender, transaction, ancestors).await?;
    if let Some(screen) = session.screen() {
        let offer = Box::pin(received.describe(ctx)).await?;
        screen(offer).await?;
    }
    let policy = signatures(&received.transaction);
    received.verify(ctx, session, policy).await?;
    Ok(received)
}

/// Fetches the backchain transactions and attachments that are missing from the store, and makes
/// the sender show the others. `ancestors` are those that came with the offer.
pub(in crate::standard) async fn resolve_backchain(
    ctx: &Context,
    session: &Session,
    sender: Sender,
    transaction: SignedTransaction,
    ancestors: Vec<SignedTransaction>,
) -> Result<ResolvedOffer, FlowError> {
    let mut page = Page::new(session, dependencies_of(&transaction), ancestors)?;
    let mut missing = Vec::from_iter(page.named.iter().copied());
    let is_member = matches!(sender, Sender::Member(_));
    let skips_lookup = is_member && page.is_single_foreign_issuance(&transaction, &ctx.me());
    if !missing.is_empty() && !skips_lookup {
        missing = ctx.missing_for(Inquirer::Peer(session.counterparty().clone()), missing).await?;
    }
    let boundary = page.keep_needed(&missing.into_iter().collect());
    let mut possession = Possession::new(ctx, session, sender, &transaction);
    let unshown = possession.unshown(boundary.present).await?;
    let wanted = [boundary.missing, unshown].concat();
    let all = page.transactions.iter().chain([&transaction]);
    let attachments: BTreeSet<_> = all.flat_map(attachments_of).collect();
    Box::pin(possession.obtain_attachments(attachments)).await?;
    let mut fetched_bytes = possession.attachment_bytes();
    let backchain = if wanted.is_empty() {
        let by_id = page.transactions.into_iter().map(|it| (it.id(), it));
        Backchain::Held(topological_sort(by_id.collect()))
    } else {
        let mut download = Box::new(Download::new(ctx, session, &transaction, possession));
        fetched_bytes = Box::pin(download.fetch(page.transactions, wanted)).await?;
        Backchain::Staged(download)
    };
    Ok(ResolvedOffer { transaction, fetched_bytes, backchain })
}

impl ResolvedOffer {
    /// Verifies the backchain, and then the transaction according to `policy`.
    pub(in crate::standard) async fn verify(
        &mut self,
        ctx: &Context,
        session: &Session,
        policy: SignaturePolicy,
    ) -> Result<(), FlowError> {
        match &mut self.backchain {
            Backchain::Held(held) => {
                let sender = Some(session);
                let held = held.clone();
                ctx.verify_with_staged(sender, Vec::new(), &self.transaction, held, policy).await
            }
            Backchain::Staged(download) => Box::pin(download.verify(policy)).await,
        }
    }

    /// Runs the application's `check` of the verified transaction, and lets it read the inputs.
    pub(in crate::standard) async fn check<F: Future<Output = Result<(), FlowError>>>(
        &self,
        ctx: &Context,
        check: impl FnOnce(SignedTransaction) -> F,
    ) -> Result<(), FlowError> {
        let parents = match &self.backchain {
            Backchain::Held(held) => {
                let ids = dependencies_of(&self.transaction);
                let parents = held.iter().filter(|it| ids.contains(&it.id()));
                UnrecordedParents::Held(parents.cloned().collect())
            }
            Backchain::Staged(download) => Box::pin(download.locate_parents()).await?,
        };
        ctx.with_parents(parents, check(self.transaction.clone())).await
    }

    /// Describes the offer for a session's screen.
    async fn describe(&self, ctx: &Context) -> Result<Offer, FlowError> {
        let wire = self.transaction.wire();
        Ok(Offer {
            transaction: self.transaction.clone(),
            input_apps: ctx.apps_of(wire.inputs(), self.unstored_parents()).await?,
            reference_apps: ctx.apps_of(wire.references(), self.unstored_parents()).await?,
        })
    }

    async fn unstored_parents(&self) -> Result<Vec<SignedTransaction>, FlowError> {
        match &self.backchain {
            Backchain::Held(held) => Ok(held.clone()),
            Backchain::Staged(download) => download.parents().await,
        }
    }

    /// Deposits and records the verified backchain, and writes the distribution record for the
    /// transaction. `own` is the transaction's deposit, if this node is about to sign or accept it.
    pub(in crate::standard) async fn record_receipt(
        self,
        ctx: &Context,
        session: &Session,
        own: Option<Deposit>,
    ) -> Result<(), FlowError> {
        let visibility = match own {
            Some(_) => StatesToRecord::OnlyRelevant,
            None => StatesToRecord::None,
        };
        let held = match &self.backchain {
            Backchain::Held(held) => held.as_slice(),
            // Each page is deposited when it is recorded.
            Backchain::Staged(_) => &[],
        };
        let backchain =
            Vec::from_iter(held.iter().map(|it| Deposit::new(it, StatesToRecord::None)));
        let sender = (!backchain.is_empty()).then_some(session);
        ctx.deposit_from(sender, backchain.into_iter().chain(own).collect()).await?;
        let id = self.transaction.id();
        let held = Vec::from_iter(held.iter().map(SignedTransaction::id));
        self.record_backchain(ctx).await?;
        session.record_hidden_backchain(held.into_iter());
        session.record_distribution(id, Direction::Received, visibility);
        Ok(())
    }

    /// Records the verified backchain.
    pub(in crate::standard) async fn record_backchain(
        self,
        ctx: &Context,
    ) -> Result<(), FlowError> {
        let held = match self.backchain {
            Backchain::Held(held) => held,
            Backchain::Staged(mut download) => return Box::pin(download.record()).await,
        };
        ctx.record_deposited(held, StatesToRecord::None, Finality::Final).await
    }
}

/// Notifies the sender that its transaction has been verified and accepted.
pub(in crate::standard) async fn accept(session: &Session) -> Result<(), FlowError> {
    send_message(session, &ExchangeMessage::Accepted).await
}

/// Like [`accept`], for a transaction of which this node keeps `states`. The sender records whether
/// this node is an observer, so that an observer can recover its vault.
pub(in crate::standard) async fn accept_keeping(
    session: &Session,
    states: StatesToRecord,
) -> Result<(), FlowError> {
    match states {
        StatesToRecord::AllVisible => {
            send_message(session, &ExchangeMessage::AcceptedAsObserver).await
        }
        StatesToRecord::None | StatesToRecord::OnlyRelevant => accept(session).await,
    }
}
