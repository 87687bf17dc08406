//! `quorate node verify`: checks every final transaction, and the vault against them and the notaries.
//!
//! It changes nothing, and the node may be running. It therefore relies only on facts that later commits
//! cannot undo: a final transaction stays final, and a consumed state stays consumed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_flow::{Found, StatesToRecord};
use quorate_identity::{Party, X500Name};
use quorate_ledger::{HashedTxId, SignedTransaction, StateRef, Timestamp, TransactionState, TxId};
use quorate_node::restore::{self, RecoveryError};
use quorate_node::{Findings, LEASE_RESOURCE, NODE_MARK, NodeOptions, OfflineNode};
use quorate_node_flow_runner::forgeries::Forgeries;
use quorate_node_flow_runner::notary_status::ask_notary;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::throttle::Throttle;
use quorate_storage::{
    Error, ListedTransaction, MAX_ROWS, RowStatus, SchemaError, Store, VaultRow, lease, migrate,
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

/// Beside an active instance, the verification pauses for as long as it has worked. At full speed, it
/// would take a core and a database session from the payments.
const PAUSE_FACTOR: u32 = 1;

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
    /// Why the database may lack whole transactions: it is quarantined, or lacks a commit of the
    /// high-water mark.
    pub suspected_loss: Option<String>,
    /// The number of vault states that were checked, including consumed ones.
    pub states: u64,
    /// The node's states that a notary conflict or a recovery has marked as consumed, by transactions
    /// that the node has not received yet. They are not faults. Acknowledged losses are omitted.
    pub spent_elsewhere: Examples<StateRef>,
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
            && self.spent_elsewhere.count == 0
            && self.silent_notaries.is_empty()
            && !self.awaits_backfill
            && self.suspected_loss.is_none()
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
    let clock = options.clock.clone();
    let node = Box::pin(OfflineNode::open_beside_instance(options)).await?;
    let store = &node.prepared.store;
    let result = ledger::dry_run(&node, true, async |ledger| {
        let acknowledged_position = Findings::load(store).await?.acknowledged_position;
        let report = VerificationReport::default();
        let leases = lease::all(store, LEASE_RESOURCE).await?;
        let is_serving = leases.iter().any(|it| !it.released && it.is_valid_for_holder());
        let throttle = Throttle::new(clock, if is_serving { PAUSE_FACTOR } else { 0 });
        let mut verification =
            Verification { ledger, store, acknowledged_position, throttle, report };
        let (transactions, states) = store.ledger_size().await?;
        let mark = node.prepared.configuration.base_directory.join(NODE_MARK);
        verification.report.suspected_loss = store.suspected_loss(&mark).await?;
        verification.report.archived = store.count_archived().await?;
        verification.report.awaits_backfill = match Box::pin(migrate::check_backfilled(store)).await
        {
            Err(Error::Schema(SchemaError::NotCurrent { .. })) => true,
            result => result.map(|()| false)?,
        };
        Box::pin(verification.check_transactions(transactions, on_progress)).await?;
        Box::pin(verification.check_vault(states, on_progress)).await?;
        Box::pin(verification.check_forgery_marks()).await?;
        Box::pin(verification.check_locks()).await?;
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
    /// See [`Findings::acknowledged_position`].
    acknowledged_position: u64,
    throttle: Throttle,
    report: VerificationReport,
}

/// A state on which its notary must agree with the vault. No final or archived transaction explains it
/// if it is consumed.
struct Question {
    state: StateRef,
    is_consumed: bool,
    /// Whether the node is a participant, and not only an observer.
    is_own: bool,
}

type Questions = BTreeMap<Party, Vec<Question>>;

impl Verification<'_> {
    async fn check_transactions(
        &mut self,
        total: u64,
        on_progress: OnProgress<'_>,
    ) -> Result<(), RecoveryError> {
        for (id, code) in self.store.transactions_with_unknown_status().await? {
            self.add_fault(format!("transaction {id} has the unknown status {code}"));
        }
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
                self.throttle.pause().await;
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
            // A recovery may record a transaction whose parent is archived.
            Err(Rejection::MissingParent(parent)) if self.is_archived(parent).await? => {
                self.report.unverified.add(format!(
                    "transaction {id}: its parent {parent} is only in an archive; run `quorate node \
                     archive import`"
                ));
            }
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
        if !missing.is_empty() && !self.has_tombstone(id).await? {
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
                Box::pin(self.ask_notaries(std::mem::take(&mut questions))).await?;
            }
            let Some(last) = page.last() else { return Ok(()) };
            after = Some(last.reference);
            for row in page {
                self.report.states += 1;
                self.throttle.pause().await;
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
        if let RowStatus::Unknown(code) = row.status {
            self.add_fault(format!("state {reference} has the unknown status {code}"));
            return Ok(());
        }
        if !row.has_position {
            self.add_fault(format!("state {reference} has no position in the vault's updates"));
        }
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
        let is_own = restore::relevance(self.ledger.node).is_relevant(&output.state.participants);
        if row.is_key_lost && is_own {
            self.add_fault(format!(
                "state {reference} is marked as lost with its key, but the node has that key; run \
                 `quorate node recover`, which removes the mark"
            ));
        }
        if let RowStatus::Consumed(Some(consumer)) = row.status {
            if let Some(found) = self.final_transaction(consumer).await? {
                if !found.wire().inputs().contains(&reference) {
                    self.add_fault(format!("state {reference} is consumed by transaction {consumer}, which does not spend it"));
                }
                return Ok(());
            }
            if self.has_tombstone(consumer).await? {
                return Ok(());
            }
        }
        let is_consumed = row.status != RowStatus::Unconsumed;
        let question = Question { state: reference, is_consumed, is_own };
        questions.entry(output.state.notary).or_default().push(question);
        Ok(())
    }

    async fn ask_notaries(&mut self, questions: Questions) -> Result<(), Error> {
        let mut spent = BTreeMap::new();
        let mut unexplained = BTreeMap::new();
        let mut observed = BTreeSet::new();
        for (notary, states) in questions {
            let references = Vec::from_iter(states.iter().map(|it| it.state));
            let Some(consumers) = self.consumers(&notary, &references).await else { continue };
            for Question { state, is_consumed, is_own } in states {
                if !is_own {
                    observed.insert(state);
                }
                match (is_consumed, consumers.get(&state)) {
                    (false, Some(consumer)) => drop(spent.insert(state, *consumer)),
                    (true, None) => self.add_fault(format!(
                        "state {state} is consumed in the vault, but no stored transaction spends it, \
                         and its notary has no record of that"
                    )),
                    (true, Some(consumer)) => {
                        if !self.has_false_conflict(&notary, state).await {
                            unexplained.insert(state, *consumer);
                        }
                    }
                    (false, None) => {}
                }
            }
        }
        self.report_missing_consumers(unexplained, &observed).await?;
        self.report_spent(spent).await
    }

    /// Returns whether `notary` has retired without spending `state`. A thief of its key has then signed
    /// the conflict, whose invented consumer stays in the vault when the state moves to a successor.
    async fn has_false_conflict(&self, notary: &Party, state: StateRef) -> bool {
        let network = Arc::clone(&self.ledger.node.prepared.network.borrow());
        let Some(former) = network.parameters().former_notary(notary) else { return false };
        let spent = network.notary_histories().consumers(former, &[state]).await;
        spent.is_ok_and(|spent| spent.is_empty())
    }

    /// Reports the states that the vault and the notary agree are `spent`, if the consuming transaction
    /// is missing. An acknowledgement covers only the transactions that the database has never stored.
    async fn report_missing_consumers(
        &mut self,
        spent: BTreeMap<StateRef, HashedTxId>,
        observed: &BTreeSet<StateRef>,
    ) -> Result<(), Error> {
        for (state, consumer) in self.without_in_flight(spent).await? {
            let Some((named, position)) = self.store.missing_consumer(state).await? else {
                continue;
            };
            // A conflict or a recovery stores the hashed id. Only a commit that stores the transaction
            // writes the real one.
            let was_stored = named.is_some_and(|id| HashedTxId::of(&id) == consumer);
            if !was_stored && position.0 <= self.acknowledged_position {
                continue;
            }
            if named != Some(consumer.placeholder()) {
                self.add_fault(format!(
                    "state {state} is consumed by a transaction that is neither stored nor \
                     archived; run `quorate node recover`"
                ));
            } else if !observed.contains(&state) {
                self.report.spent_elsewhere.add(state);
            }
        }
        Ok(())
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

    /// Removes the states whose consumers are in flight. The caller must read the remaining states again
    /// afterwards, so that it does not miss a transaction that has become final meanwhile.
    async fn without_in_flight(
        &self,
        mut spent: BTreeMap<StateRef, HashedTxId>,
    ) -> Result<BTreeMap<StateRef, HashedTxId>, Error> {
        let mut after = None;
        while !spent.is_empty() {
            let any_time = Timestamp::from_micros(i64::MAX);
            let page = self.store.transactions_in_flight(any_time, after, MAX_ROWS).await?;
            let Some(last) = page.last() else { break };
            after = Some(*last);
            let in_flight = BTreeSet::from_iter(page.iter().map(|it| HashedTxId::of(&it.tx)));
            spent.retain(|_, consumer| !in_flight.contains(consumer));
        }
        Ok(spent)
    }

    /// Reports the states that a notary has recorded as spent, unless a running flow explains that.
    async fn report_spent(&mut self, spent: BTreeMap<StateRef, HashedTxId>) -> Result<(), Error> {
        let states = Vec::from_iter(self.without_in_flight(spent).await?.into_keys());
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

    /// Reports the transactions whose outputs are marked as forged although they are not forgeries.
    async fn check_forgery_marks(&mut self) -> Result<(), Error> {
        let ledger = self.ledger;
        let mut after = None;
        loop {
            let page = self.store.marked_forgeries(after, IDS_PER_PAGE).await?;
            let Some(last) = page.last().copied() else { return Ok(()) };
            // The node may have recorded a forgery since the first audit. This one runs only if needed.
            let network = ledger.node.prepared.network.clone();
            let later_audit = Forgeries::new(self.store.clone(), network, None);
            let mut valid = Vec::new();
            for id in page {
                let is_forgery = match ledger.forgeries.contains(id).await {
                    Ok(false) => later_audit.contains(id).await,
                    result => result,
                };
                match is_forgery {
                    Ok(true) => {}
                    Ok(false) => valid.push(id),
                    Err(error) => {
                        let reason = error_chain(&Rejection::Unverified(error));
                        self.report.unverified.add(format!("marked transaction {id}: {reason}"));
                    }
                }
            }
            // The node removes the mark if a replacement history has made the transaction valid.
            let still_marked = self.store.marked_forgeries(after, IDS_PER_PAGE).await?;
            for id in valid.into_iter().filter(|it| still_marked.contains(it)) {
                self.add_fault(format!(
                    "the outputs of transaction {id} are marked as forged, but it is not a \
                     forgery; restart the node, which removes the mark"
                ));
            }
            after = Some(last);
        }
    }

    async fn check_locks(&mut self) -> Result<(), Error> {
        for state in self.store.states_with_orphaned_locks().await? {
            self.add_fault(format!(
                "state {state} has a soft lock of a flow that has ended or does not exist"
            ));
        }
        Ok(())
    }

    /// Returns whether the transaction is only in an archive. The running node may prune a
    /// transaction and its parents between two reads.
    async fn is_archived(&self, id: TxId) -> Result<bool, Error> {
        let items = Found { transactions: BTreeSet::from([id]), ..Found::default() };
        Ok(!self.store.pruned_among(&items).await?.is_empty())
    }

    /// The tombstone of a pruned transaction stays when a peer sends the transaction again.
    async fn has_tombstone(&self, id: TxId) -> Result<bool, Error> {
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
