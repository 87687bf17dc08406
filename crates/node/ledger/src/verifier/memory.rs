//! Verification against a store in memory, for tests and simulations.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use quorate_identity::PublicKey;

use super::checks::verify;
use super::contracts::{ContractRun, Verdict};
use super::interface::{Host, Request, Rules, StoredStatus};
use super::rejection::Rejection;
use crate::ledger_transaction::{Attachment, Contract};
use crate::network::FormerNotary;
use crate::reference::{AttachmentId, StateRef, TxId};
use crate::signed_transaction::SignedTransaction;
use crate::state::ContractRef;

/// The data of a node that needs no I/O.
pub trait MemoryStore: Sync {
    /// Returns a transaction if it is recorded as final.
    fn final_transaction(&self, id: &TxId) -> Option<&SignedTransaction>;
    /// Returns whether a transaction is recorded, but not as final.
    fn is_in_flight(&self, id: &TxId) -> bool;
    /// Returns whether the vault has a state, even a consumed one.
    fn is_in_vault(&self, state: &StateRef) -> bool;
    /// Returns the content of a stored attachment.
    fn attachment(&self, id: &AttachmentId) -> Option<&[u8]>;
}

/// Like [`verify`], for a node that holds `own_keys` and runs only its installed contracts. The final
/// history of every former notary is empty.
///
/// # Errors
/// Returns the first rule that a transaction violates.
pub fn verify_in_memory(
    request: Request<'_>,
    rules: Rules<'_>,
    store: &dyn MemoryStore,
    own_keys: &[PublicKey],
) -> Result<(), Rejection> {
    let host = MemoryHost { store, own_keys };
    let verifying = pin!(verify(request, rules, &host));
    match verifying.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(verdict) => verdict,
        Poll::Pending => unreachable!("a host in memory never waits"),
    }
}

struct MemoryHost<'a> {
    store: &'a dyn MemoryStore,
    own_keys: &'a [PublicKey],
}

impl Host for MemoryHost<'_> {
    type Error = Rejection;
    type Reservation = ();

    async fn transaction_sizes(&self, ids: &[TxId]) -> Result<BTreeMap<TxId, u64>, Rejection> {
        let found = ids.iter().filter_map(|id| self.store.final_transaction(id));
        Ok(found.map(|it| (it.id(), it.encoded_len() as u64)).collect())
    }

    async fn attachment_sizes(
        &self,
        ids: &[AttachmentId],
    ) -> Result<BTreeMap<AttachmentId, u64>, Rejection> {
        let size = |id: &AttachmentId| Some((*id, self.store.attachment(id)?.len() as u64));
        Ok(ids.iter().filter_map(size).collect())
    }

    async fn reserve(&self, _: u64) {}

    async fn transactions(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, SignedTransaction>, Rejection> {
        let found = ids.iter().filter_map(|id| self.store.final_transaction(id));
        Ok(found.map(|it| (it.id(), it.clone())).collect())
    }

    async fn attachment(&self, id: AttachmentId) -> Result<Option<Attachment>, Rejection> {
        Ok(self.store.attachment(&id).and_then(|content| Attachment::new(content).ok()))
    }

    async fn status(&self, id: TxId) -> Result<Option<StoredStatus>, Rejection> {
        Ok(match self.store.final_transaction(&id) {
            Some(_) => Some(StoredStatus::Final),
            None => self.store.is_in_flight(&id).then_some(StoredStatus::InFlight),
        })
    }

    async fn is_in_history(&self, _: &FormerNotary, _: TxId) -> Result<bool, Rejection> {
        Ok(false)
    }

    async fn find_spent(
        &self,
        _: &FormerNotary,
        _: &[StateRef],
    ) -> Result<Option<StateRef>, Rejection> {
        Ok(None)
    }

    async fn is_forged(&self, _: TxId) -> Result<bool, Rejection> {
        Ok(false)
    }

    async fn is_in_vault(&self, state: StateRef) -> Result<bool, Rejection> {
        Ok(self.store.is_in_vault(&state))
    }

    fn is_own_key(&self, key: &PublicKey) -> bool {
        self.own_keys.contains(key)
    }

    async fn trusted_contract(
        &self,
        _: &SignedTransaction,
        _: &ContractRef,
    ) -> Result<Option<Arc<dyn Contract>>, Rejection> {
        Ok(None)
    }

    async fn run(&self, run: ContractRun) -> Result<Verdict, Rejection> {
        run.run()
    }

    async fn yield_now(&self) {}
}
