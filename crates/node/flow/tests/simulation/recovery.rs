//! Deposits, and a model of `recovery` in `quorate-node-admin`. It asks no member, so a node must
//! recover even if all its counterparties withhold everything.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::standard::{dependencies_of, topological_sort};
use quorate_flow::{ClientTag, Deposit, Finality, Recording, StatesToRecord};
use quorate_identity::X500Name;
use quorate_ledger::verifier::MemoryStore;
use quorate_ledger::{Attachment, AttachmentId, SignedTransaction, TransactionSignature, TxId};

use crate::host::participants;
use crate::store::Store;

/// What one node has deposited with the notary.
#[derive(Default)]
pub(crate) struct Deposits {
    transactions: BTreeMap<TxId, Deposit>,
    attachments: BTreeMap<AttachmentId, Attachment>,
    tags: BTreeSet<ClientTag>,
}

impl Deposits {
    /// Stores deposits with their attachments, which are either `held` by the flow or in `store`.
    pub(crate) fn add(&mut self, deposits: &[Deposit], held: &[Attachment], store: &Store) {
        for deposit in deposits {
            let transaction = &deposit.transaction;
            let entry = self.transactions.entry(transaction.id());
            let merged = entry.or_insert_with(|| deposit.clone());
            merged.transaction = merge_signatures(&merged.transaction, transaction);
            merged.states = merged.states.max(deposit.states);
            self.tags.extend(deposit.client_tag);
            let ids = transaction.wire().attachments().iter();
            for attachment in ids.filter_map(|id| store.attachments.get(id)).chain(held) {
                self.attachments.insert(attachment.id(), attachment.clone());
            }
        }
    }

    /// Records the deposits in `store`, and returns how many final transactions it had lacked. Those
    /// that `notary` has not decided are left in flight.
    pub(crate) fn recover(&self, store: &mut Store, notary: &Store) -> u64 {
        store.attachments.extend(self.attachments.clone());
        store.recovered_tags.clone_from(&self.tags);
        let mut recovered = 0;
        let by_id = self.transactions.iter().map(|(id, it)| (*id, it.transaction.clone()));
        for mut transaction in topological_sort(by_id.collect()) {
            let id = transaction.id();
            let has_backchain = dependencies_of(&transaction)
                .into_iter()
                .all(|parent| store.final_transaction(&parent).is_some());
            if !has_backchain || notary.cancelled.contains(&id) {
                continue;
            }
            if let Some((stored, _)) = store.transactions.get(&id) {
                transaction = merge_signatures(&transaction, stored);
            }
            if notary.has_notarised(id) {
                transaction = transaction.sign(&participants().notary_key).unwrap();
            }
            let is_final = transaction.missing_signers().is_empty();
            recovered += u64::from(is_final && store.final_transaction(&id).is_none());
            let finality = if is_final { Finality::Final } else { Finality::InFlight };
            let states = self.transactions[&id].states;
            store.record(&Recording { transaction, states, finality });
        }
        recovered
    }
}

fn merge_signatures(first: &SignedTransaction, second: &SignedTransaction) -> SignedTransaction {
    first.with_signatures(second.signatures().to_vec()).unwrap()
}

/// Records the transactions that a validating notary serves to `owner`.
pub(crate) fn fetch_served(store: &mut Store, owner: &X500Name, notary: &Store) {
    for (id, _) in notary.served.iter().filter(|(_, member)| member == owner) {
        store.import(notary, *id, StatesToRecord::OnlyRelevant);
    }
}

/// Returns the signatures that a validating notary can add to `transaction`.
pub(crate) fn missing_signatures(
    transaction: &SignedTransaction,
    notary: &Store,
) -> Vec<TransactionSignature> {
    let id = transaction.id();
    // The store also has the transactions of the member that shares the notary's node.
    let is_served = notary.served.iter().any(|(served, _)| *served == id);
    let stored = notary.final_transaction(&id).filter(|_| is_served);
    let signatures = stored.into_iter().flat_map(|it| it.signatures());
    signatures.filter(|it| !transaction.is_signed_by(&it.by)).cloned().collect()
}
