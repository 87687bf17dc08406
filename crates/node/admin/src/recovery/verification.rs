//! `quorate node verify`: checks every final transaction, and the vault against them and the notaries.
//!
//! It changes nothing, and the node may be running. It therefore relies only on facts that later commits
//! cannot undo: a final transaction stays final, and a consumed state stays consumed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_flow::StatesToRecord;
use quorate_identity::{Party, X500Name};
use quorate_ledger::{HashedTxId, SignedTransaction, StateRef, Timestamp, TransactionState, TxId};
use quorate_node::restore::{self, RecoveryError};
use quorate_node::{NodeOptions, OfflineNode};
use quorate_node_flow_runner::notary_status::ask_notary;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{
    Error, ListedTransaction, MAX_ROWS, RowStatus, SchemaError, Store, VaultRow, migrate,
};

use super::ledger::{self, Ledger};
use super::notaries::with_successors;
use super::recorder::{Rejection, verify_stored};
use super::{Examples, OnProgress};

/// The number of transaction ids per database query.
const IDS_PER_PAGE: u32 = 1_000;

/// The number of vault states that are loaded at once. Each may have several megabytes.
const STATES_PER_PAGE: u32 = 32;

/// The number of states per round of queries to the notaries.
const STATES_PER_ROUND: usize = 2_000;

/// What a verification has found.
#[derive(Debug, Default)]
pub struct VerificationReport {
    /// The number of final transactions that were checked.
    pub transactions: u64,
    /// The number of transactions that were skipped, because they are not final yet.
    pub in_flight: u64,
    /// The number of transactions that were not checked, because they are only in archives.
    pub archived: u64,
    /// The forgeries under a retired notary's key, and their descendants, whose outputs the node has
    /// already made unspendable. They are not faults.
    pub known_forgeries: Examples<TxId>,
    /// Whether the indexes and the applications' tables were skipped, because a backfill is pending.
    pub awaits_backfill: bool,
    /// Whether the database is quarantined, so that it may lack whole transactions.
    pub is_quarantined: bool,
    /// The number of vault states that were checked, including consumed ones.
    pub states: u64,
    /// Descriptions of the transactions and states that are damaged or contradict each other.
    pub faults: Examples<String>,
    /// Descriptions of the transactions whose contracts could not be run.
    pub unverified: Examples<String>,
    /// The notaries that did not check the vault, each with the reason.
    pub silent_notaries: BTreeMap<X500Name, String>,
}

impl VerificationReport {
    /// Returns whether every check has run, whatever it has found.
    pub fn is_complete(&self) -> bool {
        self.unverified.count == 0
            && self.silent_notaries.is_empty()
            && !self.awaits_backfill
            && !self.is_quarantined
    }
}

/// Verifies the ledger of a running or stopped node.
///
/// # Errors
/// Returns an error if the node cannot be opened or its database fails. Damaged rows are in the report.
pub async fn verify_ledger(
    mut options: NodeOptions,
    on_progress: OnProgress<'_>,
) -> Result<VerificationReport, RecoveryError> {
    options.configuration.database.run_migration = false;
    let node = Box::pin(OfflineNode::open_beside_instance(options)).await?;
    let store = &node.prepared.store;
    let result = ledger::dry_run(&node, true, async |ledger| {
        let mut verification =
            Verification { ledger, store, report: VerificationReport::default() };
        let (transactions, states) = store.ledger_size().await?;
        verification.report.is_quarantined = store.quarantine_status().await?.is_some();
        verification.report.archived = store.count_archived().await?;
        verification.report.awaits_backfill = match Box::pin(migrate::check_backfilled(store)).await
        {
            Err(Error::Schema(SchemaError::NotCurrent { .. })) => true,
            result => result.map(|()| false)?,
        };
        Box::pin(verification.check_transactions(transactions, on_progress)).await?;
        Box::pin(verification.check_vault(states, on_progress)).await?;
        Ok(verification.report)
    });
    let result = Box::pin(result).await;
    node.close().await;
    store.close().await;
    result
}

struct Verification<'a> {
    ledger: &'a Ledger<'a>,
    store: &'a Store,
    report: VerificationReport,
}

/// The states on which each notary must agree with the vault, each with whether it is consumed there.
type Questions = BTreeMap<Party, Vec<(StateRef, bool)>>;

impl Verification<'_> {
    async fn check_transactions(
        &mut self,
        total: u64,
        on_progress: OnProgress<'_>,
    ) -> Result<(), RecoveryError> {
        let mut after = None;
        loop {
            let page = self.store.transactions_to_deposit(after, IDS_PER_PAGE).await?;
            let Some(last) = page.last() else { return Ok(()) };
            after = Some(last.id);
            for listed in page {
                let done = self.report.transactions + self.report.in_flight;
                on_progress("Verifying transactions", done, total.max(done));
                if listed.is_in_flight {
                    self.report.in_flight += 1;
                    continue;
                }
                self.report.transactions += 1;
                match self.check_transaction(&listed).await {
                    Err(RecoveryError::Store(error @ Error::Corrupt { .. })) => {
                        self.add_fault(format!(
                            "transaction {}: {}",
                            listed.id,
                            error_chain(&error)
                        ));
                    }
                    result => result?,
                }
            }
        }
    }

    async fn check_transaction(&mut self, listed: &ListedTransaction) -> Result<(), RecoveryError> {
        let id = listed.id;
        let Some(stored) = self.store.transactions(&[id]).await?.remove(&id) else { return Ok(()) };
        let describe = |rejection| format!("transaction {id}: {}", error_chain(&rejection));
        match verify_stored(self.ledger, &stored.transaction).await? {
            Ok(()) => {}
            Err(_) if self.is_archived(id).await? => return Ok(()),
            Err(rejection @ (Rejection::Unverified(_) | Rejection::MissingContract(_))) => {
                self.report.unverified.add(describe(rejection))
            }
            Err(rejection) => match self.ledger.forgeries.contains(id).await {
                Ok(true) => self.report_forgery(id).await?,
                Ok(false) => self.add_fault(describe(rejection)),
                Err(error) => self.report.unverified.add(describe(Rejection::Unverified(error))),
            },
        }
        let wire = stored.transaction.wire();
        let consumed = self.store.consumed_among(wire.inputs()).await?;
        for input in wire.inputs().iter().filter(|it| !consumed.contains(it)) {
            if self.store.vault_indexes(&input.tx).await?.contains(&input.index) {
                self.add_fault(format!(
                    "state {input} is unconsumed, but transaction {id} has spent it"
                ));
            }
        }
        let relevance = restore::relevance(self.ledger.node);
        let is_kept = |state: &TransactionState| match listed.states {
            StatesToRecord::None => false,
            StatesToRecord::OnlyRelevant => relevance.is_relevant(&state.participants),
            StatesToRecord::AllVisible => true,
        };
        let in_vault = self.store.vault_indexes(&id).await?;
        let kept = (0..).zip(wire.outputs()).filter(|(_, state)| is_kept(state));
        let missing = Vec::from_iter(
            kept.map(|(index, _)| index).filter(|it| in_vault.binary_search(it).is_err()),
        );
        // The outputs of an archived transaction stay out of the vault if a peer sends it again.
        if !missing.is_empty() && !self.is_archived(id).await? {
            for index in missing {
                self.add_fault(format!(
                    "state {} is missing from the vault",
                    StateRef::new(id, index)
                ));
            }
        }
        Ok(())
    }

    /// A forgery stays in the database for ever, but is harmless once its outputs are marked.
    async fn report_forgery(&mut self, id: TxId) -> Result<(), Error> {
        match self.store.with_spendable_outputs(&[id]).await?.is_empty() {
            true => self.report.known_forgeries.add(id),
            false => self.add_fault(format!(
                "transaction {id} is a forgery whose outputs are still spendable; start the node, \
                 which marks them"
            )),
        }
        Ok(())
    }

    async fn check_vault(
        &mut self,
        total: u64,
        on_progress: OnProgress<'_>,
    ) -> Result<(), RecoveryError> {
        let mut questions = Questions::new();
        let mut after = None;
        loop {
            on_progress("Verifying the vault", self.report.states, total.max(self.report.states));
            let page = self.store.vault_rows(after, STATES_PER_PAGE).await?;
            if page.is_empty()
                || questions.values().map(Vec::len).sum::<usize>() >= STATES_PER_ROUND
            {
                self.ask_notaries(std::mem::take(&mut questions)).await?;
            }
            let Some(last) = page.last() else { return Ok(()) };
            after = Some(last.reference);
            for row in page {
                self.report.states += 1;
                match self.check_state(&row, &mut questions).await {
                    // The check of the transactions has reported it.
                    Err(Error::Corrupt { .. }) => {}
                    result => result?,
                }
            }
        }
    }

    async fn check_state(
        &mut self,
        row: &VaultRow,
        questions: &mut Questions,
    ) -> Result<(), Error> {
        let reference = row.reference;
        let producer = self.final_transaction(reference.tx).await?;
        let Some(output) = producer.and_then(|it| it.wire().output(reference.index)) else {
            if self.is_archived(reference.tx).await? {
                return Ok(());
            }
            self.add_fault(format!("state {reference} is not an output of a final transaction"));
            return Ok(());
        };
        if TransactionState::decode(&row.state).ok().as_ref() != Some(&output.state) {
            self.add_fault(format!("state {reference} differs from its transaction's output"));
        }
        if !self.report.awaits_backfill
            && let Some(table) = self.store.table_with_wrong_row(row, &output.state).await?
        {
            self.add_fault(format!("state {reference} has a wrong or missing row in {table}"));
        }
        if let RowStatus::Consumed(Some(consumer)) = row.status {
            if let Some(found) = self.final_transaction(consumer).await? {
                if !found.wire().inputs().contains(&reference) {
                    self.add_fault(format!("state {reference} is consumed by transaction {consumer}, which does not spend it"));
                }
                return Ok(());
            }
            if self.is_archived(consumer).await? {
                return Ok(());
            }
        }
        let is_consumed = row.status != RowStatus::Unconsumed;
        questions.entry(output.state.notary).or_default().push((reference, is_consumed));
        Ok(())
    }

    async fn ask_notaries(&mut self, questions: Questions) -> Result<(), Error> {
        let mut spent = BTreeMap::new();
        for (notary, states) in questions {
            let references = Vec::from_iter(states.iter().map(|(state, _)| *state));
            let Some(consumers) = self.consumers(&notary, &references).await else { continue };
            for (state, is_consumed) in states {
                match (is_consumed, consumers.get(&state)) {
                    (false, Some(consumer)) => drop(spent.insert(state, *consumer)),
                    (true, None) => self.add_fault(format!(
                        "state {state} is consumed in the vault, but no stored transaction spends it, \
                         and its notary has no record of that"
                    )),
                    _ => {}
                }
            }
        }
        self.report_spent(spent).await
    }

    /// Returns those of `states` that `notary` or a successor has recorded as spent, or `None` if one of
    /// them has not responded.
    async fn consumers(
        &mut self,
        notary: &Party,
        states: &[StateRef],
    ) -> Option<BTreeMap<StateRef, HashedTxId>> {
        let node = self.ledger.node;
        let network = Arc::clone(&node.prepared.network.borrow());
        let mut consumers = BTreeMap::new();
        for notary in with_successors(&network, notary).into_iter().rev() {
            if self.report.silent_notaries.contains_key(&notary.name) {
                return None;
            }
            match ask_notary(node.peers(), None, &network, notary, states, &[]).await {
                Ok(status) => consumers.extend(status.spent),
                Err(error) => {
                    self.report.silent_notaries.insert(notary.name.clone(), error_chain(&error));
                    return None;
                }
            }
        }
        Some(consumers)
    }

    /// Reports the states that a notary has recorded as spent, unless a running flow explains that. In
    /// this order of reads, a transaction that becomes final meanwhile is not missed.
    async fn report_spent(
        &mut self,
        mut spent: BTreeMap<StateRef, HashedTxId>,
    ) -> Result<(), Error> {
        let mut after = None;
        while !spent.is_empty() {
            let any_time = Timestamp::from_micros(i64::MAX);
            let page = self.store.transactions_in_flight(any_time, after, MAX_ROWS).await?;
            let Some(last) = page.last() else { break };
            after = Some(*last);
            let in_flight = BTreeSet::from_iter(page.iter().map(|it| HashedTxId::of(&it.tx)));
            spent.retain(|_, consumer| !in_flight.contains(consumer));
        }
        let states = Vec::from_iter(spent.into_keys());
        let consumed = self.store.consumed_among(&states).await?;
        for state in states.into_iter().filter(|it| !consumed.contains(it)) {
            if self.is_archived(state.tx).await? {
                continue;
            }
            self.add_fault(format!(
                "state {state} is unconsumed, but its notary has recorded it as spent"
            ));
        }
        Ok(())
    }

    /// The running node may prune a transaction and its parents between two reads.
    async fn is_archived(&self, id: TxId) -> Result<bool, Error> {
        Ok(!self.store.tombstones(&[id]).await?.is_empty())
    }

    async fn final_transaction(&self, id: TxId) -> Result<Option<SignedTransaction>, Error> {
        let stored = self.store.transactions(&[id]).await?.remove(&id);
        Ok(stored.filter(|it| it.is_final).map(|it| it.transaction))
    }

    fn add_fault(&mut self, description: String) {
        self.report.faults.add(description);
    }
}
