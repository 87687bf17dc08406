//! The data of a node that survives a crash.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::standard::dependencies_of;
use quorate_flow::{
    AttachmentHandle, Checkpoint, ContentId, Envelope, Finality, FlowError, FlowId, FlowOutcome,
    InboxId, Origin, Recording, ScheduledAttempt, ScheduledRetry, StatesToRecord, StepCommit,
};
use quorate_identity::{FreshKeys, PublicKey};
use quorate_ledger::scheduled::Schedule;
use quorate_ledger::verifier::MemoryStore;
use quorate_ledger::{AttachmentId, SignedTransaction, StateRef, Timestamp, TxId};
use serde_json::Value;

use crate::deliveries::Deliveries;
use crate::staging::StagingArea;
use crate::vault::Vault;

/// A flow that has completed, failed or been killed.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct FinishedFlow {
    /// The ID of the flow.
    pub id: FlowId,
    /// The name of the flow. A responder has the name of the initiating flow.
    pub name: String,
    /// The client, peer or scheduled state that started the flow.
    pub origin: Origin,
    /// The flow's result as JSON, or its error. A killed flow has a [`FlowError::Internal`].
    pub result: Result<Value, FlowError>,
}

/// Measures the work of one node since it was added.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeStatistics {
    /// The number of checkpoints. On a real node, each waits for a database commit.
    pub commits: usize,
    /// The number of injected crashes.
    pub crashes: usize,
    /// The size of the largest journal that a flow has had.
    pub largest_journal_bytes: usize,
    /// The number of backchain transfers that were too long to keep in memory.
    pub staged_transfers: u64,
}

#[derive(Default)]
pub(crate) struct Store {
    pub(crate) vault: Vault,
    pub(crate) transactions: BTreeMap<TxId, SignedTransaction>,
    pub(crate) in_flight: BTreeMap<TxId, (SignedTransaction, Timestamp)>,
    /// The outputs to keep of each in-flight transaction.
    pub(crate) accepted: BTreeMap<TxId, StatesToRecord>,
    pub(crate) attachments: BTreeMap<AttachmentId, AttachmentHandle>,
    /// The content of the attachments and drafts.
    pub(crate) contents: BTreeMap<ContentId, Vec<u8>>,
    pub(crate) staging: StagingArea,
    pub(crate) deliveries: Deliveries,
    pub(crate) flows: BTreeMap<FlowId, Checkpoint>,
    pub(crate) finished: Vec<FinishedFlow>,
    pub(crate) inbox: BTreeMap<InboxId, Envelope>,
    pub(crate) statistics: NodeStatistics,
    /// The inputs of all final transactions, because a state can enter the vault after its consumer.
    spends: BTreeMap<StateRef, TxId>,
    /// The states whose scheduled flow has started.
    triggered: BTreeSet<StateRef>,
    /// The latest retry of each state whose scheduled flow has failed.
    retries: BTreeMap<StateRef, ScheduledRetry>,
    /// The moved or upgraded states whose first flow starts paused.
    paused: BTreeSet<StateRef>,
}

impl Store {
    pub(crate) fn new(fresh_keys: FreshKeys) -> Self {
        Self { vault: Vault::new(fresh_keys), ..Self::default() }
    }

    /// Applies a step of the node with the key `me`, and returns the messages to send.
    pub(crate) fn commit(
        &mut self,
        step: StepCommit,
        me: &PublicKey,
        now: Timestamp,
    ) -> Vec<Envelope> {
        self.staging.apply(&step);
        self.deliveries.apply(&step, now);
        let flow = self.flows.entry(step.flow).or_insert_with(|| Checkpoint {
            flow: step.flow,
            start: step.start.expect("a flow's first commit has its start"),
            status: step.status,
            header: Vec::new(),
            progress: None,
            entries: Vec::new(),
            damage: None,
        });
        flow.status = step.status;
        flow.header = step.checkpoint;
        flow.progress = step.progress.or(flow.progress.take());
        flow.entries.extend(step.entries);
        if let Origin::Scheduled { state, .. } = flow.start.origin {
            self.triggered.insert(state);
        }
        if let Some(outcome) = &step.outcome
            && let Some(retry) = flow.start.scheduled_retry(outcome, now)
        {
            self.triggered.remove(&retry.state);
            self.retries.insert(retry.state, retry);
        }
        let journal = flow.entries.iter().map(|(_, entry)| entry.len()).sum();
        let statistics = &mut self.statistics;
        statistics.commits += 1;
        statistics.largest_journal_bytes = statistics.largest_journal_bytes.max(journal);
        statistics.staged_transfers = self.staging.started;

        self.inbox.retain(|id, _| !step.consumed.contains(id));
        if let Some(piece) = step.piece {
            self.contents.entry(piece.content).or_default().extend(piece.bytes);
        }
        for draft in step.attachments {
            self.attachments.entry(draft.id).or_insert(draft);
        }
        for recording in step.recordings {
            self.record(recording, me, now);
        }
        for (state, sequence) in step.locked {
            self.vault.lock(&state, (step.flow, sequence));
        }
        if let Some(outcome) = step.outcome {
            self.finish(step.flow, outcome);
        }
        step.outgoing
    }

    pub(crate) fn store_attachment(&mut self, bytes: Vec<u8>) -> AttachmentId {
        let id = AttachmentId::of(&bytes);
        let content = ContentId(std::array::from_fn(|index| id.as_bytes()[index]));
        self.attachments.entry(id).or_insert_with(|| AttachmentHandle::of(content, &bytes));
        self.contents.insert(content, bytes);
        id
    }

    /// Returns what the verifier sees for a flow that holds `drafts`.
    pub(crate) fn with_drafts<'a>(&'a self, drafts: &'a [AttachmentHandle]) -> impl MemoryStore {
        FlowStore { store: self, drafts }
    }

    fn finish(&mut self, id: FlowId, outcome: FlowOutcome) {
        const IS_JSON: &str = "the flow machine encodes outcomes as JSON";
        let start = self.flows.remove(&id).expect("the flow is stored").start;
        self.vault.unlock(id);
        self.finished.push(FinishedFlow {
            id,
            name: start.class,
            origin: start.origin,
            result: match outcome {
                FlowOutcome::Completed { result } => {
                    Ok(serde_json::from_str(&result).expect(IS_JSON))
                }
                FlowOutcome::Failed { error } => Err(serde_json::from_str(&error).expect(IS_JSON)),
                FlowOutcome::Unknown(unknown) => Err(FlowError::internal(unknown.to_string())),
                FlowOutcome::Killed => Err(FlowError::internal("the flow was killed")),
            },
        });
    }

    fn record(&mut self, recording: Recording, me: &PublicKey, now: Timestamp) {
        let id = recording.transaction.id();
        let transaction = recording.transaction;
        match recording.finality {
            Finality::InFlight => {
                let accepted = self.accepted.entry(id).or_insert(StatesToRecord::OnlyRelevant);
                *accepted = recording.states.max(*accepted);
                if let Some(stored) = self.transactions.get(&id).cloned() {
                    return self.add_final(stored, recording.states, me, now);
                }
                let since = self.in_flight.get(&id).map_or(now, |(_, since)| *since);
                self.in_flight.insert(id, (transaction, since));
            }
            Finality::Void => {
                self.in_flight.remove(&id);
                self.accepted.remove(&id);
            }
            Finality::Final => {
                // A real node trusts its flows here, and would store states that cannot be spent.
                if let Err(error) = transaction.verify_required_signatures() {
                    panic!("a flow recorded transaction {id} as final, but {error}");
                }
                for parent in dependencies_of(&transaction) {
                    assert!(
                        self.transactions.contains_key(&parent),
                        "a flow recorded transaction {id} without its parent {parent}"
                    );
                }
                self.add_final(transaction, recording.states, me, now);
            }
        }
    }

    pub(crate) fn add_final(
        &mut self,
        transaction: SignedTransaction,
        states: StatesToRecord,
        me: &PublicKey,
        now: Timestamp,
    ) {
        let id = transaction.id();
        let wire = transaction.wire();
        self.in_flight.remove(&id);
        let states = self.accepted.remove(&id).map_or(states, |accepted| accepted.max(states));
        let mut outputs = wire.outputs_with_refs();
        outputs.retain(|output| match states {
            StatesToRecord::None => false,
            StatesToRecord::OnlyRelevant => self.vault.is_relevant(&output.state, me),
            StatesToRecord::AllVisible => true,
        });
        let added = Vec::from_iter(outputs.iter().map(|output| output.reference));
        self.vault.add(outputs, now);
        self.spends.extend(wire.inputs().iter().map(|it| (*it, id)));
        for state in wire.inputs().iter().chain(&added) {
            if let Some(by) = self.spends.get(state) {
                self.vault.consume(state, *by, now);
            }
        }
        if wire.is_notary_change() || wire.is_contract_upgrade() {
            for (index, input) in (0..).zip(wire.inputs()) {
                if self.triggered.contains(input) || self.next_attempt(input).starts_paused {
                    self.paused.insert(StateRef::new(id, index));
                }
            }
        }
        self.transactions.insert(id, transaction);
    }

    fn next_attempt(&self, state: &StateRef) -> ScheduledAttempt {
        let first = ScheduledAttempt { failures: 0, starts_paused: self.paused.contains(state) };
        self.retries.get(state).map_or(first, |retry| retry.attempt)
    }

    /// Returns the schedules whose flows have no checkpoint yet, among the states of `me`.
    pub(crate) fn schedules(
        &self,
        me: &PublicKey,
    ) -> impl Iterator<Item = (StateRef, &Schedule, ScheduledAttempt)> {
        self.vault
            .schedules()
            .filter(|(state, _)| self.vault.is_relevant(&state.state, me))
            .map(|(state, schedule)| (state.reference, schedule))
            .filter(|(state, _)| !self.triggered.contains(state))
            .map(|(state, first)| match self.retries.get(&state) {
                Some(retry) => (state, &retry.schedule, retry.attempt),
                None => (state, first, self.next_attempt(&state)),
            })
    }
}

/// The store together with the drafts of one flow.
struct FlowStore<'a> {
    store: &'a Store,
    drafts: &'a [AttachmentHandle],
}

impl MemoryStore for FlowStore<'_> {
    fn final_transaction(&self, id: &TxId) -> Option<&SignedTransaction> {
        self.store.transactions.get(id)
    }

    fn is_in_flight(&self, id: &TxId) -> bool {
        self.store.in_flight.contains_key(id)
    }

    fn is_in_vault(&self, state: &StateRef) -> bool {
        self.store.vault.contains(state)
    }

    fn attachment(&self, id: &AttachmentId) -> Option<&[u8]> {
        let draft = self.drafts.iter().find(|it| it.id == *id);
        let handle = draft.or_else(|| self.store.attachments.get(id))?;
        Some(&self.store.contents[&handle.content])
    }
}
