//! Settles in-flight transactions with their notaries, and finds the vault states that were spent
//! by transactions that no member has returned.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_flow::{Finality, Recording, StatesToRecord};
use quorate_identity::X500Name;
use quorate_ledger::{HashedTxId, SignedTransaction, StateRef, Timestamp, TxId};
use quorate_node::OfflineNode;
use quorate_node::restore::RecoveryError;
use quorate_node_flow_runner::notary_status::{NotaryStatus, ask_notary};
use quorate_runtime::tasks::error_chain;
use quorate_storage::{UnitOfWork, Writer};

use super::{NotaryReport, OnProgress};

/// The number of in-flight transactions that are loaded at once. Each may have several megabytes.
const TRANSACTIONS_PER_PAGE: u32 = 16;

/// The number of vault states per database query.
const STATES_PER_PAGE: u32 = 2_000;

/// Compares the database with the notaries' records. Without a `writer`, it only counts.
pub(super) async fn compare(
    node: &OfflineNode,
    writer: Option<&Writer>,
    on_progress: OnProgress<'_>,
) -> Result<NotaryReport, RecoveryError> {
    let mut comparison = Comparison { node, writer, report: NotaryReport::default() };
    // In this order, a state is not reported as lost if an in-flight transaction has spent it.
    comparison.settle_in_flight(on_progress).await?;
    // This precedes `check_vault`, so that the states which that marks are not counted twice.
    comparison.check_consumed(on_progress).await?;
    comparison.check_vault(on_progress).await?;
    Ok(comparison.report)
}

struct Comparison<'a> {
    node: &'a OfflineNode,
    writer: Option<&'a Writer>,
    report: NotaryReport,
}

impl Comparison<'_> {
    async fn settle_in_flight(&mut self, on_progress: OnProgress<'_>) -> Result<(), RecoveryError> {
        let store = &self.node.prepared.store;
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
            let mut by_notary: BTreeMap<Option<X500Name>, Vec<SignedTransaction>> = BTreeMap::new();
            for stored in store.transactions(&ids).await?.into_values() {
                let wire = stored.transaction.wire();
                let notary = wire.notary().filter(|_| wire.needs_notary());
                let group = by_notary.entry(notary.map(|notary| notary.name.clone()));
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
        Some(Recording { transaction, states: StatesToRecord::OnlyRelevant, finality })
    }

    /// Reports the states that an earlier recovery or a notary conflict has marked as consumed, and
    /// whose consuming transactions are still missing.
    async fn check_consumed(&mut self, on_progress: OnProgress<'_>) -> Result<(), RecoveryError> {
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
            for (state, has_consumer) in page {
                if !has_consumer {
                    self.report.spent_elsewhere.add(state);
                }
            }
        }
    }

    async fn check_vault(&mut self, on_progress: OnProgress<'_>) -> Result<(), RecoveryError> {
        let store = &self.node.prepared.store;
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
            for (state, notary) in page {
                by_notary.entry(notary).or_default().push(state);
            }
            let mut consumed = Vec::new();
            for (notary, states) in by_notary {
                let status = self.ask(&notary, &states, &[]).await;
                // Ignore any state in the response that this notary was not asked about.
                for state in states {
                    if let Some(consumer) = status.spent.get(&state) {
                        self.report.spent_elsewhere.add(state);
                        consumed.push((state, consumer.placeholder()));
                    }
                }
            }
            self.commit(UnitOfWork::consumed_elsewhere(consumed)).await?;
        }
    }

    /// Asks a notary. If it fails, the status is empty, and the notary is not asked again.
    async fn ask(&mut self, name: &X500Name, states: &[StateRef], ids: &[TxId]) -> NotaryStatus {
        if self.report.failures.iter().any(|(it, _)| it == name) {
            return NotaryStatus::default();
        }
        let network = Arc::clone(&self.node.prepared.network.borrow());
        let notary = network.party(name);
        let reason = match notary.filter(|it| network.parameters().is_or_was_notary(it)) {
            None => "it is not in the network map".to_owned(),
            Some(notary) => {
                match ask_notary(self.node.peers(), &network, notary, states, ids).await {
                    Ok(status) => return status,
                    Err(error) => error_chain(&error),
                }
            }
        };
        self.report.failures.push((name.clone(), reason));
        NotaryStatus::default()
    }

    async fn commit(&self, unit: UnitOfWork) -> Result<(), RecoveryError> {
        let is_empty = unit.recordings.is_empty() && unit.consumed_elsewhere.is_empty();
        if let Some(writer) = self.writer.filter(|_| !is_empty) {
            fail::fail_point!("recovery::before_notary_status");
            writer.commit(unit).await?;
            fail::fail_point!("recovery::after_notary_status");
        }
        Ok(())
    }
}

fn used_states(transaction: &SignedTransaction) -> Vec<StateRef> {
    transaction.wire().required_unspent()
}
