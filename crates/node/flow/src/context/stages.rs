//! Tracks how far a flow has taken its transactions, which decides what its failure means.

use quorate_identity::X500Name;
use quorate_ledger::{SignedTransaction, TxId};

use super::{Context, Session};
use crate::commit::{Finality, StatesToRecord, TimelineKind};
use crate::error::FlowError;
use crate::in_doubt::Stage;

impl Context {
    /// Notes in the flow's next checkpoint that `transaction` has reached at least `stage`.
    /// Recording the transaction as final or void updates the note.
    pub(crate) fn reach_stage(&self, transaction: &SignedTransaction, stage: Stage) {
        let id = transaction.id();
        let mut state = self.state.lock();
        if !state.sessions().header().transactions.contains_key(&id) {
            state.add_event(TimelineKind::Transaction, id.to_string());
        }
        let reached = state.sessions().header_mut().transactions.entry(id).or_insert(stage);
        *reached = stage.max(*reached);
        if stage < Stage::Final {
            let earlier = state.undecided().get(&id).map_or(stage, |(_, earlier)| *earlier);
            state.undecided().insert(id, (transaction.clone(), stage.max(earlier)));
        }
    }

    /// Notes that a peer is about to get this node's signature or acceptance of `transaction`.
    pub(crate) fn note_shared(&self, transaction: &SignedTransaction) {
        match self.is_only_proposed(transaction) {
            true => self.reach_stage(transaction, Stage::Proposed),
            false => self.reach_stage(transaction, Stage::InDoubt),
        }
    }

    /// Returns whether only this node can have `transaction` notarised, and has not asked for that.
    pub(super) fn is_only_proposed(&self, transaction: &SignedTransaction) -> bool {
        let wire = transaction.wire();
        let is_submitter = wire.submitter() == Some(&self.me().owning_key);
        let is_notarised = wire.notary().is_some_and(|it| transaction.is_signed_by(&it.owning_key));
        let stage = self.undecided(transaction.id()).map(|(_, stage)| stage);
        is_submitter && !is_notarised && stage != Some(Stage::InDoubt)
    }

    /// Returns the flow's latest copy of a transaction and its stage, unless it is final or void.
    pub(crate) fn undecided(&self, id: TxId) -> Option<(SignedTransaction, Stage)> {
        self.state.lock().undecided().get(&id).cloned()
    }

    /// Updates the stages of those `transactions` that [`Self::reach_stage`] has noted.
    pub(super) fn settle_stages(&self, transactions: &[SignedTransaction], finality: Finality) {
        if finality == Finality::InFlight {
            return;
        }
        let mut state = self.state.lock();
        for id in transactions.iter().map(SignedTransaction::id) {
            state.undecided().remove(&id);
            let stages = &mut state.sessions().header_mut().transactions;
            match (finality, stages.get_mut(&id)) {
                (Finality::Final, Some(stage)) => *stage = Stage::Final,
                (Finality::Void, Some(Stage::Proposed | Stage::InDoubt)) => {
                    stages.remove(&id);
                }
                _ => {}
            }
        }
    }

    /// Deposits a transaction, and then [keeps](Self::keep_signed) it.
    pub(crate) async fn deposit_and_keep(
        &self,
        transaction: &SignedTransaction,
    ) -> Result<(), FlowError> {
        self.deposit(vec![self.deposit_of(transaction, StatesToRecord::OnlyRelevant)]).await?;
        self.keep_signed(transaction);
        Ok(())
    }

    /// Records a transaction as in flight, in the commit that sends this node's signature to a
    /// peer. The node can then find out its outcome without the peer.
    pub(crate) fn keep_signed(&self, transaction: &SignedTransaction) {
        self.note_shared(transaction);
        self.keep_in_flight(transaction);
    }

    /// Records a transaction as in flight with the current step. A recovery of its notary then finds
    /// the notary's signature in it, whatever becomes of this flow.
    pub(crate) fn keep_in_flight(&self, transaction: &SignedTransaction) {
        let recording = self.recording(transaction, StatesToRecord::None, Finality::InFlight);
        self.state.lock().record_unjournalled(recording);
    }
}

impl Session {
    /// Notes the [`RecoveryToken`](crate::RecoveryToken) of `notary`. Call this before sending the
    /// message that leads to its decision. Once the token has changed, a receive discards any payload
    /// that is not empty, and fails with [`FlowError::SessionLost`] of `notary`. The session stays open.
    pub(crate) fn expect_decision(&self, notary: &X500Name) {
        self.ctx.state.lock().expect_decision(self.id(), Some(notary));
    }

    /// Undoes [`Self::expect_decision`], so that the flow can use the session for something else.
    pub(crate) fn end_decision(&self) {
        self.ctx.state.lock().expect_decision(self.id(), None);
    }
}
