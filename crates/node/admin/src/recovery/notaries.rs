//! Settles in-flight transactions with their notaries, and finds the vault states that were spent
//! by transactions that no member has returned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_flow::{Finality, Recording, StatesToRecord};
use quorate_identity::{Party, X500Name};
use quorate_ledger::vault::Cursor;
use quorate_ledger::{HashedTxId, SignedTransaction, StateRef, Timestamp, TransactionState, TxId};
use quorate_node::restore::{self, RecoveryError};
use quorate_node::{Findings, OfflineNode};
use quorate_node_flow_runner::forgeries::Forgeries;
use quorate_node_flow_runner::notary_status::{NotaryStatus, ask_notary, missing_signatures};
use quorate_node_network::map::NetworkSnapshot;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{Store, UnitOfWork};

use super::ledger::Ledger;
use super::totals::StateTotals;
use super::{NotaryReport, OnProgress};

/// The number of transactions that are loaded at once. Each may have several megabytes.
const TRANSACTIONS_PER_PAGE: u32 = 16;

/// The number of vault states per database query.
const STATES_PER_PAGE: u32 = 2_000;

/// Compares the database with the notaries' records. Omits what the operator has acknowledged.
pub(super) async fn compare(
    ledger: &Ledger<'_>,
    findings: &Findings,
    on_progress: OnProgress<'_>,
) -> Result<NotaryReport, RecoveryError> {
    let node = ledger.node;
    let mut comparison =
        Comparison { node, ledger, forged: BTreeSet::new(), report: NotaryReport::default() };
    // In this order, a state is not reported as lost if an in-flight transaction has spent it.
    for store in ledger.stores() {
        comparison.settle_in_flight(store, on_progress).await?;
    }
    Box::pin(comparison.check_forgeries()).await?;
    // This precedes `check_vault`, so that the states which that marks are not counted twice.
    comparison.check_consumed(findings.acknowledged_position, on_progress).await?;
    comparison.check_vault(None, on_progress).await?;
    if let Some(temporary) = ledger.temporary() {
        comparison.check_vault(Some(temporary), on_progress).await?;
    }
    let forgeries = &mut comparison.report.forgeries;
    let found = forgeries.extent(node);
    forgeries.is_acknowledged = findings
        .acknowledged_forgeries
        .is_some_and(|known| known.histories == found.histories && known.states >= found.states);
    Ok(comparison.report)
}

struct Comparison<'a> {
    node: &'a OfflineNode,
    ledger: &'a Ledger<'a>,
    /// The stored forgeries.
    forged: BTreeSet<TxId>,
    report: NotaryReport,
}

impl Comparison<'_> {
    async fn settle_in_flight(
        &mut self,
        store: &Store,
        on_progress: OnProgress<'_>,
    ) -> Result<(), RecoveryError> {
        let any_time = Timestamp::from_micros(i64::MAX);
        let mut after = None;
        let mut done = 0;
        loop {
            on_progress("Settling in-flight transactions", done, 0);
            let page = store.transactions_in_flight(any_time, after, TRANSACTIONS_PER_PAGE);
            let page = page.await?;
            if page.is_empty() {
                return Ok(());
            }
            after = page.last().copied();
            done += page.len() as u64;
            let ids: Vec<TxId> = page.iter().map(|found| found.tx).collect();
            let mut by_notary: BTreeMap<Option<Party>, Vec<SignedTransaction>> = BTreeMap::new();
            let stored = self.ledger.transactions(&ids).await?;
            for stored in stored.into_values().filter(|it| !it.is_final) {
                if self.ledger.is_left_to_flow(&stored.transaction).await? {
                    self.report.in_flight += 1;
                    continue;
                }
                let wire = stored.transaction.wire();
                let notary = wire.notary().filter(|_| wire.needs_notary());
                let group = by_notary.entry(notary.cloned());
                group.or_default().push(stored.transaction);
            }
            let mut unit = UnitOfWork::new();
            for (notary, transactions) in by_notary {
                let states: Vec<StateRef> = transactions.iter().flat_map(used_states).collect();
                let ids: Vec<TxId> = transactions.iter().map(SignedTransaction::id).collect();
                let status = match notary {
                    Some(notary) => self.ask(&notary, &states, &ids).await,
                    None => NotaryStatus::default(),
                };
                for transaction in transactions {
                    let transaction = complete(self.node, transaction, &status).await;
                    unit.recordings.extend(self.settle(transaction, &status));
                }
            }
            self.commit(unit).await?;
        }
    }

    /// Returns the recording that makes a transaction final or void, if its outcome is known.
    fn settle(&mut self, stored: SignedTransaction, status: &NotaryStatus) -> Option<Recording> {
        let id = stored.id();
        let signature = status.signatures.get(&stored.id());
        let transaction = stored.with_signatures(signature.cloned()).unwrap_or(stored);
        let mut consumers =
            used_states(&transaction).into_iter().filter_map(|state| status.spent.get(&state));
        let finality = if transaction.verify_required_signatures().is_ok() {
            self.report.finalised += 1;
            Finality::Final
        } else if signature.is_none() && consumers.any(|by| *by != HashedTxId::of(&id)) {
            self.report.voided += 1;
            Finality::Void
        } else {
            self.report.in_flight += 1;
            return None;
        };
        Some(Recording::of_stored(transaction, StatesToRecord::OnlyRelevant, finality))
    }

    /// Finds the stored forgeries, and reports the genuine states that they have consumed in the
    /// vault and that can still move to a successor.
    async fn check_forgeries(&mut self) -> Result<(), RecoveryError> {
        let store = &self.node.prepared.store;
        let network = &self.node.prepared.network;
        let Some(first) = network.borrow().parameters().former_notaries.first().cloned() else {
            return Ok(());
        };
        // A new audit, because deposits have been recorded without verification since the last one.
        match Forgeries::new(store.clone(), network.clone(), None).list().await {
            Ok(forged) => self.forged = forged,
            Err(error) => self.report.failures.push((first.identity.name, error_chain(&error))),
        }
        for id in self.forged.clone() {
            let Some(stored) = store.transactions(&[id]).await?.remove(&id) else { continue };
            let mut inputs = stored.transaction.wire().inputs().to_vec();
            inputs.retain(|input| stored.is_final && !self.forged.contains(&input.tx));
            for page in inputs.chunks(TRANSACTIONS_PER_PAGE as usize) {
                for (input, state) in store.states(page).await? {
                    self.report_if_movable(input, &state).await?;
                }
            }
        }
        Ok(())
    }

    /// Reports the states that an earlier recovery or a notary conflict has marked as consumed, and
    /// whose consuming transactions are still missing.
    async fn check_consumed(
        &mut self,
        acknowledged: u64,
        on_progress: OnProgress<'_>,
    ) -> Result<(), RecoveryError> {
        let store = &self.node.prepared.store;
        let mut after = None;
        let mut done = 0;
        loop {
            on_progress("Checking consumed states", done, 0);
            let page = store.consumed_references(after, STATES_PER_PAGE).await?;
            let Some((last, _)) = page.last() else {
                return Ok(());
            };
            after = Some(*last);
            done += page.len() as u64;
            let is_new = |at: Option<Cursor>| at.is_some_and(|at| at.0 > acknowledged);
            let page = page.into_iter();
            let mut lost =
                Vec::from_iter(page.filter_map(|(state, at)| is_new(at).then_some(state)));
            let recoverable = self.report_recoverable(&lost).await?;
            lost.retain(|state| !recoverable.contains(state));
            let lost = Box::pin(self.without_false_conflicts(lost)).await?;
            self.report_lost(store, &lost).await?;
        }
    }

    /// Removes the states that their retired notary has never recorded as spent. A thief of its key
    /// has signed their conflicts. They are reported as movable, unless they have moved.
    async fn without_false_conflicts(
        &mut self,
        mut states: Vec<StateRef>,
    ) -> Result<Vec<StateRef>, RecoveryError> {
        let network = self.network();
        if network.parameters().former_notaries.is_empty() {
            return Ok(states);
        }
        let mut unspent = BTreeSet::new();
        for page in states.chunks(TRANSACTIONS_PER_PAGE as usize) {
            for (reference, state) in self.node.prepared.store.states(page).await? {
                let Some(former) = network.parameters().former_notary(&state.notary) else {
                    continue;
                };
                let spent = network.notary_histories().consumers(former, &[reference]).await;
                if spent.is_ok_and(|spent| spent.is_empty()) {
                    unspent.insert(reference);
                    self.report_if_movable(reference, &state).await?;
                }
            }
        }
        states.retain(|state| !unspent.contains(state));
        Ok(states)
    }

    /// Reports a consumed state of this node if its notary has retired, and no notary has spent it.
    async fn report_if_movable(
        &mut self,
        reference: StateRef,
        state: &TransactionState,
    ) -> Result<(), RecoveryError> {
        let is_retired = self.network().parameters().former_notary(&state.notary).is_some();
        if is_retired
            && restore::relevance(self.node).is_relevant(&state.participants)
            && self.consumers(&state.notary, &[reference]).await.is_empty()
        {
            self.report.forgeries.movable.add(reference);
            self.report.forgeries.movable_totals.add(self.node, state)?;
        }
        Ok(())
    }

    /// Reports and returns those of the node's `states` whose consumer a dry run has fetched.
    async fn report_recoverable(
        &mut self,
        states: &[StateRef],
    ) -> Result<BTreeSet<StateRef>, RecoveryError> {
        let found = self.ledger.consumed_in_dry_run(states).await?;
        let states = Vec::from_iter(found.iter().copied());
        sum(self.node, &self.node.prepared.store, &states, &mut self.report.recoverable).await?;
        Ok(found)
    }

    async fn report_lost(
        &mut self,
        store: &Store,
        states: &[StateRef],
    ) -> Result<(), RecoveryError> {
        for state in states {
            self.report.spent_elsewhere.add(*state);
        }
        sum(self.node, store, states, &mut self.report.lost).await
    }

    /// Checks the node's vault, or the states that a dry run has added to its `temporary` database.
    async fn check_vault(
        &mut self,
        temporary: Option<&Store>,
        on_progress: OnProgress<'_>,
    ) -> Result<(), RecoveryError> {
        let own = &self.node.prepared.store;
        let store = temporary.unwrap_or(own);
        let mut after = None;
        let mut done = 0;
        loop {
            on_progress("Checking the vault with the notary", done, 0);
            let page = store.unconsumed_references(after, STATES_PER_PAGE).await?;
            let Some((last, _)) = page.last() else {
                return Ok(());
            };
            after = Some(*last);
            done += page.len() as u64;
            let mut by_notary: BTreeMap<X500Name, Vec<StateRef>> = BTreeMap::new();
            let states = Vec::from_iter(page.iter().map(|(state, _)| *state));
            let explained = match temporary {
                None => self.report_recoverable(&states).await?,
                Some(_) => own.consumed_among(&states).await?,
            };
            let mut forged = Vec::new();
            for (state, notary) in page.into_iter().filter(|(it, _)| !explained.contains(it)) {
                match self.forged.contains(&state.tx) {
                    true => forged.push(state),
                    false => by_notary.entry(notary).or_default().push(state),
                }
            }
            self.report.forgeries.forged += forged.len() as u64;
            sum(self.node, store, &forged, &mut self.report.forgeries.forged_totals).await?;
            let mut consumed = Vec::new();
            for (name, states) in by_notary {
                for (notary, mut states) in self.identify(store, &name, states).await? {
                    let consumers = self.consumers(&notary, &states).await;
                    states.retain(|state| !consumers.contains_key(state));
                    consumed
                        .extend(consumers.into_iter().map(|(state, by)| (state, by.placeholder())));
                    let is_retired = self.network().parameters().former_notary(&notary).is_some();
                    if is_retired && !states.is_empty() {
                        let totals = self.report.retired.entry(name.clone()).or_default();
                        sum(self.node, store, &states, totals).await?;
                    }
                }
            }
            let lost = Vec::from_iter(consumed.iter().map(|(state, _)| *state));
            self.report_lost(store, &lost).await?;
            self.commit(UnitOfWork::consumed_elsewhere(consumed)).await?;
        }
    }

    fn network(&self) -> Arc<NetworkSnapshot> {
        Arc::clone(&self.node.prepared.network.borrow())
    }

    /// Groups `states` by their notary, of which the vault's index has only the `name`.
    async fn identify(
        &mut self,
        store: &Store,
        name: &X500Name,
        states: Vec<StateRef>,
    ) -> Result<BTreeMap<Party, Vec<StateRef>>, RecoveryError> {
        let network = self.network();
        let mut groups: BTreeMap<Party, Vec<StateRef>> = BTreeMap::new();
        if network.parameters().former_notaries.iter().any(|it| it.identity.name == *name) {
            // A later notary may have the same name.
            for page in states.chunks(TRANSACTIONS_PER_PAGE as usize) {
                for (reference, state) in store.states(page).await? {
                    groups.entry(state.notary).or_default().push(reference);
                }
            }
        } else if let Some(notary) =
            network.party(name).filter(|it| network.parameters().is_notary(it))
        {
            groups.insert(notary.clone(), states);
        } else if !self.has_failed(name) {
            let reason = "it is not in the network map, or is distrusted".to_owned();
            self.report.failures.push((name.clone(), reason));
        }
        Ok(groups)
    }

    /// Returns those of `states` that `notary` or one of its successors has recorded as spent.
    async fn consumers(
        &mut self,
        notary: &Party,
        states: &[StateRef],
    ) -> BTreeMap<StateRef, HashedTxId> {
        let network = self.network();
        let mut consumers = BTreeMap::new();
        for notary in with_successors(&network, notary) {
            let status = self.ask(notary, states, &[]).await;
            // Ignore any state in the response that this notary was not asked about.
            for state in states {
                if let Some(consumer) = status.spent.get(state) {
                    consumers.entry(*state).or_insert(*consumer);
                }
            }
        }
        consumers
    }

    fn has_failed(&self, notary: &X500Name) -> bool {
        self.report.failures.iter().any(|(name, _)| name == notary)
    }

    /// Asks a notary. If it fails, the status is empty, and the notary is not asked again.
    async fn ask(&mut self, notary: &Party, states: &[StateRef], ids: &[TxId]) -> NotaryStatus {
        if self.has_failed(&notary.name) {
            return NotaryStatus::default();
        }
        let database = Some((&self.node.prepared.store, self.ledger.writer));
        let network = self.network();
        let status = ask_notary(self.node.peers(), database, &network, notary, states, ids).await;
        status.unwrap_or_else(|error| {
            self.report.failures.push((notary.name.clone(), error_chain(&error)));
            NotaryStatus::default()
        })
    }

    async fn commit(&self, unit: UnitOfWork) -> Result<(), RecoveryError> {
        let is_empty = unit.recordings.is_empty() && unit.consumed_elsewhere.is_empty();
        if !is_empty {
            fail::fail_point!("recovery::before_notary_status");
            self.ledger.writer.commit(unit).await?;
            fail::fail_point!("recovery::after_notary_status");
        }
        Ok(())
    }
}

/// Adds the signatures of other parties that this node's copy of a committed transaction lacks.
async fn complete(
    node: &OfflineNode,
    transaction: SignedTransaction,
    status: &NotaryStatus,
) -> SignedTransaction {
    if !status.signatures.contains_key(&transaction.id()) {
        return transaction;
    }
    let network = Arc::clone(&node.prepared.network.borrow());
    let missing = missing_signatures(node.peers(), &network, &transaction).await;
    transaction.with_signatures(missing).unwrap_or(transaction)
}

async fn sum(
    node: &OfflineNode,
    store: &Store,
    states: &[StateRef],
    totals: &mut StateTotals,
) -> Result<(), RecoveryError> {
    for page in states.chunks(TRANSACTIONS_PER_PAGE as usize) {
        for state in store.states(page).await?.values() {
            totals.add(node, state)?;
        }
    }
    Ok(())
}

fn used_states(transaction: &SignedTransaction) -> Vec<StateRef> {
    transaction.wire().required_unspent()
}

/// Returns `notary` and the notaries that have succeeded it. Any of them may have spent its states.
pub(super) fn with_successors<'a>(
    network: &'a NetworkSnapshot,
    notary: &'a Party,
) -> Vec<&'a Party> {
    let parameters = network.parameters();
    let retired = parameters.retired_chain(notary).skip(1).map(|it| &it.identity);
    std::iter::once(notary).chain(retired).chain(parameters.current_successor(notary)).collect()
}
