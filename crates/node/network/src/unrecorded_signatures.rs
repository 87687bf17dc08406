//! Saves the notary signatures that flows have received but not recorded.
//!
//! Such a signature is only in the inbox or in a journal, for example while its flow is paused. It
//! may be the last proof of a spend after the notary has lost its database. Adding it to the
//! in-flight transaction lets [`notary_evidence`](crate::notary_evidence) return it, even after the
//! flow has ended. The transaction stays in flight until its flow or the notary confirms it.

use std::sync::Arc;

use quorate_flow::{
    Checkpoint, Envelope, Finality, FlowId, Partition, PartitionSet, ReceivedSignature,
    ReceivedSignatures, Recording, RecoveryToken, StatesToRecord,
};
use quorate_ledger::{SignedTransaction, TransactionSignature, TxId};
use quorate_storage::{CommitError, Error, RejectionError, Store, StoredBy, UnitOfWork, Writer};

use crate::map::NetworkSnapshot;

/// The number of flows per database query.
const PAGE_SIZE: u32 = 1_000;

/// Verified notary signatures that their in-flight transactions lack. All methods are
/// cancellation-safe.
#[derive(Default)]
pub struct UnrecordedSignatures(Vec<ReceivedSignature>);

impl UnrecordedSignatures {
    /// Finds the signatures of all unfinished flows.
    pub async fn of_all_flows(store: &Store, network: &NetworkSnapshot) -> Result<Self, Error> {
        // A signature moves from the inbox to a journal, and then to the ledger. Read in that order.
        let received = read_inbox(store, network, PartitionSet::ALL).await?;
        let mut found = Self::default();
        let mut after = None;
        loop {
            let page = store.unfinished_flows(PartitionSet::ALL, after, PAGE_SIZE).await?;
            for flow in &page.flows {
                found.add(store, &received, flow).await?;
            }
            after = page.next;
            if after.is_none() {
                return Ok(found);
            }
        }
    }

    /// Finds the signatures of one flow, which may run on any instance.
    pub async fn of_flow(
        store: &Store,
        network: &NetworkSnapshot,
        flow: FlowId,
    ) -> Result<Self, Error> {
        let received = read_inbox(store, network, Partition::of_flow(flow).into()).await?;
        let mut found = Self::default();
        if let Some(flow) = store.checkpoint(flow).await? {
            found.add(store, &received, &flow).await?;
        }
        Ok(found)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Accepts all signatures of the token's notary, because the caller returns them to the recovery
    /// that has set `token`.
    pub fn renew(&mut self, token: &RecoveryToken) {
        let noted = self.0.iter_mut().filter_map(|it| it.token.as_mut());
        noted.filter(|it| it.notary == token.notary).for_each(|it| it.clone_from(token));
    }

    /// Adds the signatures to their transactions, except those that a recovery of the notary has missed.
    pub async fn save<E: From<Error> + From<CommitError>>(
        self,
        store: &Store,
        writer: &Writer,
    ) -> Result<(), E> {
        for ReceivedSignature { tx, signature, token } in self.0 {
            if let Some(transaction) = with_signature(store, tx, signature).await? {
                let states = StatesToRecord::None;
                let recording = Recording::of_stored(transaction, states, Finality::InFlight);
                let mut unit = UnitOfWork::new();
                unit.recordings.push(recording);
                unit.recovery_tokens.extend(token);
                match writer.commit(unit).await {
                    Err(CommitError::Rejected(reason))
                        if matches!(*reason, RejectionError::NotaryRecovered(_)) => {}
                    committed => drop(committed?),
                }
            }
        }
        Ok(())
    }

    async fn add(
        &mut self,
        store: &Store,
        received: &ReceivedSignatures,
        flow: &Checkpoint,
    ) -> Result<(), Error> {
        for found in received.of_flow(flow) {
            if with_signature(store, found.tx, found.signature.clone()).await?.is_some() {
                self.0.push(found);
            }
        }
        Ok(())
    }
}

/// Reads only the messages that are stored at the start, so that no peer can prolong the scan.
async fn read_inbox(
    store: &Store,
    network: &NetworkSnapshot,
    partitions: PartitionSet,
) -> Result<ReceivedSignatures, Error> {
    let notaries = network.notaries().iter().map(|it| it.identity.owning_key.clone());
    let mut received = ReceivedSignatures::new(notaries.collect());
    for head in store.inbox_heads(partitions, StoredBy::Anyone).await? {
        let mut after = 0;
        while !head.is_empty && after < head.end.number {
            let page = store.inbox_page(&head.stream, after, head.end.number).await?;
            for message in page.messages {
                if let Ok(envelope) = Envelope::decode(&message.envelope) {
                    received.add_message(envelope);
                }
            }
            after = page.end;
        }
    }
    Ok(received)
}

/// Returns an in-flight transaction with `signature` added, if it lacks this signature of its notary.
async fn with_signature(
    store: &Store,
    id: TxId,
    signature: TransactionSignature,
) -> Result<Option<SignedTransaction>, Error> {
    let Some(stored) = store.transactions(&[id]).await?.remove(&id) else { return Ok(None) };
    let wire = stored.transaction.wire();
    let known = stored.transaction.signatures();
    let is_by_notary = wire.notary().is_some_and(|notary| notary.owning_key == signature.by);
    if stored.is_final || !is_by_notary || known.contains(&signature) {
        return Ok(None);
    }
    // The valid signature comes first, so that it replaces a peer's forgery.
    let signatures = std::iter::once(signature).chain(known.iter().cloned());
    Ok(SignedTransaction::new(Arc::clone(wire), signatures).ok())
}
