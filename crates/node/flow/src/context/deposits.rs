//! Deposits a flow's transactions with the notary, so that a rollback cannot lose them. Decision 0052
//! explains when. Encryption and transport are left to the host.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_ledger::SignedTransaction;

use super::{Context, Session, unexpected_reply};
use crate::commit::{Deposit, StatesToRecord};
use crate::error::FlowError;
use crate::journal::{HostRequest, Reply};

const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);

/// The pauses between the attempts at one deposit. Each is about a fifth of the time so far.
#[derive(Default)]
pub(crate) struct DepositBackoff(Duration);

impl DepositBackoff {
    pub(crate) async fn pause(&mut self, ctx: &Context) -> Result<(), FlowError> {
        self.0 = (self.0 + self.0 / 5).clamp(FIRST_RETRY_DELAY, MAX_RETRY_DELAY);
        ctx.sleep(self.0).await
    }
}

/// The result of one attempt to deposit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    Stored,
    Detached,
    Failed,
}

/// A deposit that may still be in progress.
#[must_use = "the transaction must not be submitted before its deposit is stored"]
pub(crate) struct StartedDeposit(Option<Box<Deposit>>);

impl StartedDeposit {
    /// Waits until the deposit is stored. The host repeats it if necessary.
    pub(crate) async fn finish(self, ctx: &Context) -> Result<(), FlowError> {
        ctx.deposit(Vec::from_iter(self.0.map(|deposit| *deposit))).await
    }
}

impl Context {
    /// Returns the deposit of a transaction that this flow makes, signs or accepts.
    pub(crate) fn deposit_of(
        &self,
        transaction: &SignedTransaction,
        states: StatesToRecord,
    ) -> Deposit {
        let tag = self.state.lock().sessions().header().client_tag;
        let client_tag = tag.filter(|_| states != StatesToRecord::None);
        Deposit { client_tag, ..Deposit::new(transaction, states) }
    }

    /// Waits until the notary of the last transaction has stored `deposits`. The flow may be
    /// committed or killed meanwhile, so call this before any effect that relies on them.
    pub(crate) async fn deposit(&self, deposits: Vec<Deposit>) -> Result<(), FlowError> {
        self.deposit_from(None, deposits).await
    }

    /// Deposits a transaction that this flow is about to offer. If only this node can have it
    /// notarised, the offer binds nobody, so this may return before the deposit is stored.
    pub(crate) async fn start_deposit(
        &self,
        deposit: Deposit,
    ) -> Result<StartedDeposit, FlowError> {
        let transaction = &deposit.transaction;
        if deposit.recipients.is_empty() || !self.is_only_proposed(transaction) {
            return self.deposit(vec![deposit]).await.map(|()| StartedDeposit(None));
        }
        // The offer follows, and discloses the entropy to the peers.
        *self.state.lock().unshared_entropy() = None;
        match self.attempt_deposit(None, transaction, vec![deposit.clone()], true).await? {
            Attempt::Stored => {}
            Attempt::Detached => return Ok(StartedDeposit(Some(Box::new(deposit)))),
            Attempt::Failed => {
                DepositBackoff::default().pause(self).await?;
                self.deposit(vec![deposit]).await?;
            }
        }
        Ok(StartedDeposit(None))
    }

    /// Like [`Self::deposit`]. `sender` has supplied the backchain in `deposits`, if there is one.
    pub(crate) async fn deposit_from(
        &self,
        sender: Option<&Session>,
        deposits: Vec<Deposit>,
    ) -> Result<(), FlowError> {
        let Some(last) = deposits.last() else {
            return Ok(());
        };
        let wire = last.transaction.wire();
        let unshared = self.state.lock().unshared_entropy().take();
        let mut backoff = DepositBackoff::default();
        while !self.try_deposit(sender, &last.transaction, deposits.clone()).await? {
            backoff.pause(self).await?;
        }
        // A commit for the deposit has put no output into the vault. The flow can therefore still
        // lock the outputs of its new issuance before any other flow sees them. If `RecoverFinality`
        // has completed it meanwhile, the store rejects the step, and its replay asks the store.
        if let Some(salt) = unshared.filter(|it| it.as_bytes() == wire.privacy_salt()) {
            self.state.lock().note_secret(salt);
        }
        Ok(())
    }

    /// Fails if an issuance or a notary change would put states under a closed notary.
    ///
    /// It also waits until the node's earlier deposits have shown no rollback of its database. After
    /// one, `transaction` could be a client's second attempt at a lost issuance.
    pub(crate) async fn check_new_states(
        &self,
        transaction: &SignedTransaction,
    ) -> Result<(), FlowError> {
        if transaction.wire().needs_notary() && unasked_notaries(transaction).is_empty() {
            return Ok(());
        }
        let mut backoff = DepositBackoff::default();
        while !self.try_deposit(None, transaction, Vec::new()).await? {
            backoff.pause(self).await?;
        }
        Ok(())
    }

    /// Makes one attempt to deposit with the notary of `tip`, and returns whether it succeeded.
    pub(crate) async fn try_deposit(
        &self,
        sender: Option<&Session>,
        tip: &SignedTransaction,
        deposits: Vec<Deposit>,
    ) -> Result<bool, FlowError> {
        Ok(self.attempt_deposit(sender, tip, deposits, false).await? == Attempt::Stored)
    }

    async fn attempt_deposit(
        &self,
        sender: Option<&Session>,
        tip: &SignedTransaction,
        deposits: Vec<Deposit>,
        may_detach: bool,
    ) -> Result<Attempt, FlowError> {
        // No notary decides whether an issuance has happened. If a crash made the flow build another
        // one, a later recovery would restore both. The journal is therefore committed first.
        let is_own_issuance = |it: &Deposit| {
            it.states != StatesToRecord::None
                && !it.transaction.wire().needs_notary()
                && self.has_signed(&it.transaction)
        };
        let wire = tip.wire();
        let notary = wire.notary().or(wire.outputs().first().map(|output| &output.notary));
        let request = HostRequest::Deposit {
            notary: notary.map(|notary| notary.name.clone()),
            peer: sender.map(|it| it.counterparty().clone()).or_else(|| self.initiating_peer()),
            attachments: self.held_attachments(deposits.iter().map(|it| &it.transaction)),
            must_be_open: if deposits.is_empty() { unasked_notaries(tip) } else { Vec::new() },
            after_commit: deposits.iter().any(is_own_issuance),
            may_detach,
            deposits,
        };
        match self.host_request(request).await? {
            Reply::Done => Ok(Attempt::Stored),
            Reply::Pending if may_detach => Ok(Attempt::Detached),
            Reply::Unavailable(reason) => {
                self.progress(&format!("Waiting to deposit with the notary: {reason}"));
                Ok(Attempt::Failed)
            }
            other => Err(unexpected_reply("the result of a deposit", &other)),
        }
    }

    /// Returns the peer that has started this flow, if it is a responder.
    fn initiating_peer(&self) -> Option<X500Name> {
        self.state
            .lock()
            .sessions()
            .header()
            .sessions
            .values()
            .find(|it| !it.initiator)
            .map(|it| it.peer.clone())
    }
}

/// Returns the notaries that get states from a transaction without notarising it.
fn unasked_notaries(transaction: &SignedTransaction) -> Vec<X500Name> {
    let wire = transaction.wire();
    let asked = wire.notary().filter(|_| wire.needs_notary());
    let notaries = wire.outputs().iter().map(|output| &output.notary);
    let names = notaries.filter(|it| Some(*it) != asked).map(|it| &it.name);
    BTreeSet::from_iter(names).into_iter().cloned().collect()
}
