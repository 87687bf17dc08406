//! The durable state of a simulated node, which survives a crash.
//!
//! This store panics on the commits that the real one rejects. It also keeps the outcome of every
//! flow, for the invariant checks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_flow::standard::{VALIDATING_NOTARISE, dependencies_of};
use quorate_flow::{
    Audience, Checkpoint, ClientId, ClientTag, Envelope, Finality, FlowError, FlowId, FlowOutcome,
    FlowStart, InboxId, LockTarget, PartitionSet, Recording, StatesToRecord, StepCommit,
};
use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::verifier::MemoryStore;
use quorate_ledger::{
    Attachment, AttachmentId, HashedTxId, SignedTransaction, StateAndRef, StateRef,
    TransactionState, TxId,
};

use crate::app::Coin;
use crate::host::{is_signed_by_parties, participants};
use crate::transfers::StagingArea;

pub(crate) struct FinishedFlow {
    pub(crate) start: FlowStart,
    pub(crate) outcome: FlowOutcome,
}

#[derive(Clone)]
pub(crate) struct VaultRow {
    pub(crate) state: TransactionState,
    pub(crate) lock: Option<(FlowId, u32)>,
}

/// The queue of messages to one node.
#[derive(Default)]
pub(crate) struct Outbox {
    last: u64,
    pub(crate) waiting: VecDeque<(u64, Vec<u8>)>,
}

/// What a node has ever recorded. Only the invariant checks read it, and a rollback keeps it.
#[derive(Default)]
pub(crate) struct History {
    pub(crate) transactions: BTreeMap<TxId, SignedTransaction>,
    /// The transactions that each flow has signed or accepted.
    pub(crate) agreed: BTreeMap<FlowId, BTreeSet<TxId>>,
    /// The transactions that were in flight with the signatures of all parties.
    pub(crate) complete: BTreeSet<TxId>,
    pub(crate) finalised: BTreeSet<TxId>,
}

/// An older state of a store. It has no flows or sessions, because a recovery ends them all.
#[derive(Default, Clone)]
pub(crate) struct Backup {
    clients: BTreeMap<ClientId, FlowId>,
    transactions: BTreeMap<TxId, (SignedTransaction, Finality)>,
    attachments: BTreeMap<AttachmentId, Attachment>,
    consumed: BTreeMap<StateRef, TxId>,
    vault: BTreeMap<StateRef, VaultRow>,
}

#[derive(Default)]
pub(crate) struct Store {
    pub(crate) outbox: BTreeMap<X500Name, Outbox>,
    last_sequences: BTreeMap<X500Name, u64>,
    pub(crate) inbox: BTreeMap<InboxId, Envelope>,
    /// The partitions that have consumed each session reset.
    consumed_in: BTreeMap<InboxId, PartitionSet>,
    pub(crate) flows: BTreeMap<FlowId, Checkpoint>,
    pub(crate) finished: BTreeMap<FlowId, FinishedFlow>,
    pub(crate) clients: BTreeMap<ClientId, FlowId>,
    pub(crate) transactions: BTreeMap<TxId, (SignedTransaction, Finality)>,
    pub(crate) attachments: BTreeMap<AttachmentId, Attachment>,
    pub(crate) staging: StagingArea,
    /// The final transaction that consumed each state, as far as this node knows.
    consumed: BTreeMap<StateRef, TxId>,
    /// This node's states, including consumed ones.
    pub(crate) vault: BTreeMap<StateRef, VaultRow>,
    /// On the notary only: the transaction that spent each state.
    pub(crate) spent: BTreeMap<StateRef, TxId>,
    /// On the notary only: the transactions that it will never commit.
    pub(crate) cancelled: BTreeSet<TxId>,
    /// On a validating notary only: the members to which it serves each transaction.
    pub(crate) served: BTreeSet<(TxId, X500Name)>,
    /// The tags of the client ids that must not start a flow again after a rollback.
    pub(crate) recovered_tags: BTreeSet<ClientTag>,
    pub(crate) history: History,
    /// The transactions that the node's resolver cancels if they are still in flight.
    pub(crate) abandoned: BTreeSet<TxId>,
    pub(crate) our_keys: BTreeSet<PublicKey>,
}

impl Store {
    /// Applies a step. `node_of` maps a party to the node that serves it.
    pub(crate) fn apply(&mut self, step: &StepCommit, node_of: impl Fn(&X500Name) -> X500Name) {
        let flow = step.flow;
        assert!(!self.finished.contains_key(&flow), "{flow} has ended");
        if let Some(start) = &step.start {
            if let Some(client) = &start.client_id {
                let taken = self.clients.insert(client.clone(), flow);
                assert_eq!(taken, None, "client id {client} is taken");
            }
            let row = Checkpoint {
                flow,
                start: start.clone(),
                status: step.status,
                header: Vec::new(),
                progress: None,
                entries: Vec::new(),
                damage: None,
            };
            assert_eq!(self.flows.insert(flow, row), None, "{flow} starts twice");
        }
        let row = self.flows.get_mut(&flow).expect("the flow has started");
        for entry in &step.entries {
            assert_eq!(entry.0 as usize, row.entries.len(), "journal of {flow}");
            row.entries.push(entry.clone());
        }
        row.status = step.status;
        row.header.clone_from(&step.checkpoint);
        row.progress = step.progress.clone().or(row.progress.take());
        if row.start.class == VALIDATING_NOTARISE {
            for party in &participants().parties {
                let owner = Audience::Owner(party.owning_key.clone());
                let records = step.distributions.iter().filter(|it| it.peer == owner);
                self.served.extend(records.map(|it| (it.tx, party.name.clone())));
            }
        }
        for id in &step.consumed {
            assert!(self.inbox.remove(id).is_some(), "{id:?} is consumed twice");
        }
        self.check_attachments(step);
        self.staging.apply(step);
        for recording in &step.recordings {
            self.record(recording);
            if recording.finality == Finality::InFlight {
                self.history.agreed.entry(flow).or_default().insert(recording.transaction.id());
            }
        }
        self.abandoned.extend(step.abandoned());
        for (state, sequence) in &step.locked {
            let row = self.vault.get_mut(state).expect("the step produces the state");
            assert_eq!(row.lock.replace((flow, *sequence)), None, "lock of {state}");
        }
        let delivered = step.attachments.iter();
        self.attachments.extend(delivered.map(|attachment| (attachment.id(), attachment.clone())));
        for envelope in &step.outgoing {
            self.enqueue(envelope, &node_of);
        }
        if let Some(outcome) = step.outcome.clone() {
            let start = self.flows.remove(&flow).expect("checked above").start;
            self.finished.insert(flow, FinishedFlow { start, outcome });
            for row in self.vault.values_mut() {
                row.lock = row.lock.filter(|(owner, _)| *owner != flow);
            }
        }
    }

    /// Returns the partitions that have yet to consume a message.
    pub(crate) fn waiting_partitions(&self, id: &InboxId) -> PartitionSet {
        let all = self.inbox.get(id).map(Envelope::partitions);
        let consumed = self.consumed_in.get(id).copied();
        all.unwrap_or_default().difference(consumed.unwrap_or_default())
    }

    /// Consumes a message in `partitions`, and deletes it if no other partition waits for it.
    pub(crate) fn consume(&mut self, id: &InboxId, partitions: PartitionSet) {
        let consumed = self.consumed_in.entry(id.clone()).or_default();
        let is_new = consumed.intersection(partitions).is_empty() && self.inbox.contains_key(id);
        assert!(is_new, "{id:?} is consumed twice");
        *consumed = consumed.union(partitions);
        if self.waiting_partitions(id).is_empty() {
            self.inbox.remove(id);
        }
    }

    pub(crate) fn backup(&self) -> Backup {
        Backup {
            clients: self.clients.clone(),
            transactions: self.transactions.clone(),
            attachments: self.attachments.clone(),
            consumed: self.consumed.clone(),
            vault: self.vault.clone(),
        }
    }

    pub(crate) fn roll_back(&mut self, backup: Backup) {
        self.clients = backup.clients;
        self.transactions = backup.transactions;
        self.attachments = backup.attachments;
        self.consumed = backup.consumed;
        self.vault = backup.vault;
    }

    /// Copies a transaction and its backchain, if it is final in `source`.
    pub(crate) fn import(&mut self, source: &Self, id: TxId, states: StatesToRecord) {
        let Some(transaction) = source.final_transaction(&id).cloned() else {
            return;
        };
        for parent in dependencies_of(&transaction) {
            if self.final_transaction(&parent).is_none() {
                self.import(source, parent, StatesToRecord::None);
            }
        }
        let attachments = transaction.wire().attachments().iter();
        for attachment in attachments.filter_map(|id| source.attachments.get(id)) {
            self.attachments.insert(attachment.id(), attachment.clone());
        }
        self.record(&Recording { transaction, states, finality: Finality::Final });
    }

    pub(crate) fn has_notarised(&self, id: TxId) -> bool {
        self.spent.values().any(|by| *by == id)
    }

    /// Ends all flows without telling their peers and empties the inbox, as a restore does.
    pub(crate) fn lose_flows(&mut self) {
        for (flow, Checkpoint { start, header, .. }) in std::mem::take(&mut self.flows) {
            let outcome = FlowOutcome::unknown("restored", &header);
            self.finished.insert(flow, FinishedFlow { start, outcome });
        }
        self.inbox.clear();
        self.abandoned.extend(self.in_flight(None).iter().map(SignedTransaction::id));
        let started = std::mem::take(&mut self.staging).started;
        self.staging.started = started;
        self.vault.values_mut().for_each(|row| row.lock = None);
    }

    /// Checks that every recorded transaction has its attachments, and that a step stores no
    /// unreferenced attachment.
    fn check_attachments(&self, step: &StepCommit) {
        let kept = step.recordings.iter();
        let kept = kept.filter(|recording| recording.finality != Finality::Void);
        let named: BTreeSet<AttachmentId> = kept
            .flat_map(|recording| recording.transaction.wire().attachments())
            .copied()
            .collect();
        let delivered: BTreeSet<AttachmentId> =
            step.attachments.iter().map(Attachment::id).collect();
        assert!(delivered.is_subset(&named), "an attachment is not referenced by any transaction");
        for id in named.difference(&delivered) {
            assert!(self.attachments.contains_key(id), "no attachment {id}");
        }
    }

    pub(crate) fn record(&mut self, recording: &Recording) {
        let Recording { transaction, states, finality } = recording;
        let id = transaction.id();
        let was_in_flight = self.is_in_flight(&id);
        self.history.transactions.insert(id, transaction.clone());
        match finality {
            Finality::InFlight => {
                self.history.complete.extend(is_signed_by_parties(transaction).then_some(id));
                let new = || (transaction.clone(), Finality::InFlight);
                let (stored, _) = self.transactions.entry(id).or_insert_with(new);
                *stored = stored.with_signatures(transaction.signatures().to_vec()).unwrap();
                return;
            }
            Finality::Void => {
                if matches!(self.transactions.get(&id), Some((_, Finality::InFlight))) {
                    self.transactions.remove(&id);
                }
                return;
            }
            Finality::Final => {
                self.history.finalised.insert(id);
                self.transactions.insert(id, (transaction.clone(), Finality::Final));
            }
        }
        let signatures = transaction.verify_required_signatures();
        assert_eq!(signatures, Ok(()), "{id} is recorded as final");
        for parent in dependencies_of(transaction) {
            let is_stored = self.final_transaction(&parent).is_some();
            assert!(is_stored, "{id} is recorded before its parent {parent}");
        }
        for input in transaction.wire().inputs() {
            // A notary's conflict may already have named this transaction by its hashed id.
            let is_same = |earlier| earlier == id || earlier == HashedTxId::of(&id).placeholder();
            let earlier = self.consumed.insert(*input, id);
            assert!(earlier.is_none_or(is_same), "{input} is consumed twice");
        }
        for output in transaction.wire().outputs_with_refs() {
            let ours = output.state.participants.iter().any(|key| self.our_keys.contains(key));
            let keep = match states {
                StatesToRecord::None => ours && was_in_flight,
                StatesToRecord::OnlyRelevant => ours,
                StatesToRecord::AllVisible => true,
            };
            if keep {
                self.vault
                    .entry(output.reference)
                    .or_insert(VaultRow { state: output.state, lock: None });
            }
        }
    }

    pub(crate) fn enqueue(&mut self, envelope: &Envelope, node_of: impl Fn(&X500Name) -> X500Name) {
        let outbox = self.outbox.entry(node_of(&envelope.recipient)).or_default();
        outbox.last += 1;
        outbox.waiting.push_back((outbox.last, envelope.encode()));
    }

    /// Adds the new messages of a batch to the inbox. Returns their ids and the highest sequence
    /// number received, or `None` if earlier messages are missing, in which case nothing is added.
    ///
    /// The real store lets a queue start at any number, because databases can be restored, and
    /// relies on the connection to deliver the first message first. The simulation has no
    /// connections, so queues start at 1.
    pub(crate) fn receive(
        &mut self,
        peer: &X500Name,
        batch: &[(u64, Vec<u8>)],
    ) -> Option<(Vec<InboxId>, u64)> {
        let last_sequence = self.last_sequences.entry(peer.clone()).or_default();
        if batch.first().is_some_and(|(first, _)| *first > *last_sequence + 1) {
            return None;
        }
        let mut taken = Vec::new();
        for (sequence, bytes) in batch {
            if *sequence <= *last_sequence {
                continue;
            }
            assert_eq!(*sequence, *last_sequence + 1, "a batch has no gaps");
            *last_sequence = *sequence;
            let id = InboxId { peer: peer.clone(), sequence: *sequence };
            let envelope = Envelope::decode(bytes).expect("a node sends envelopes");
            assert_eq!(envelope.encode(), *bytes);
            self.inbox.insert(id.clone(), envelope);
            taken.push(id);
        }
        Some((taken, *last_sequence))
    }

    pub(crate) fn settled(&mut self, peer: &X500Name, up_to: u64) {
        if let Some(outbox) = self.outbox.get_mut(peer) {
            outbox.waiting.retain(|(sequence, _)| *sequence > up_to);
        }
    }

    pub(crate) fn in_flight(&self, id: Option<TxId>) -> Vec<SignedTransaction> {
        let all = self.transactions.values();
        let found = all.filter(|(_, finality)| *finality == Finality::InFlight);
        let found = found.filter(|(transaction, _)| id.is_none_or(|id| id == transaction.id()));
        found.map(|(transaction, _)| transaction.clone()).collect()
    }

    pub(crate) fn is_consumed(&self, reference: &StateRef) -> bool {
        self.consumed.contains_key(reference)
    }

    /// Marks states as consumed by transactions that this node may never receive.
    pub(crate) fn note_consumed(&mut self, states: &[(StateRef, TxId)]) {
        for (state, tx) in states {
            self.consumed.entry(*state).or_insert(*tx);
        }
    }

    /// Returns this node's states that no final transaction has consumed.
    pub(crate) fn unconsumed(&self) -> impl Iterator<Item = (StateAndRef, Option<FlowId>)> {
        self.vault.iter().filter(|(reference, _)| !self.is_consumed(reference)).map(
            |(reference, row)| {
                let state = StateAndRef::new(row.state.clone(), *reference);
                (state, row.lock.map(|(flow, _)| flow))
            },
        )
    }

    /// Soft-locks coins. Repeating the same operation of the same flow returns the same coins.
    pub(crate) fn lock(
        &mut self,
        flow: FlowId,
        sequence: u32,
        target: &LockTarget,
    ) -> Result<Vec<StateAndRef>, FlowError> {
        if !self.flows.contains_key(&flow) {
            return Err(FlowError::failed("the locking flow is not recorded"));
        }
        let LockTarget::Sum { at_least, .. } = target else {
            return Err(FlowError::failed("the simulation supports only locking by sum"));
        };
        let given: Vec<StateAndRef> = self
            .vault
            .iter()
            .filter(|(_, row)| row.lock == Some((flow, sequence)))
            .map(|(reference, row)| StateAndRef::new(row.state.clone(), *reference))
            .collect();
        if !given.is_empty() {
            return Ok(given);
        }
        let mut sum = 0;
        let mut taken = Vec::new();
        for (state, lock) in self.unconsumed() {
            if sum >= *at_least {
                break;
            }
            if lock.is_none() {
                sum += state.read::<Coin>().map_or(0, |coin| coin.amount);
                taken.push(state);
            }
        }
        if sum < *at_least {
            return Err(FlowError::Insufficient { wanted: *at_least, available: sum });
        }
        for state in &taken {
            let row = self.vault.get_mut(&state.reference).expect("just found");
            row.lock = Some((flow, sequence));
        }
        Ok(taken)
    }
}

impl MemoryStore for Store {
    fn final_transaction(&self, id: &TxId) -> Option<&SignedTransaction> {
        match self.transactions.get(id) {
            Some((transaction, Finality::Final)) => Some(transaction),
            _ => None,
        }
    }

    fn is_in_flight(&self, id: &TxId) -> bool {
        matches!(self.transactions.get(id), Some((_, Finality::InFlight)))
    }

    fn attachment(&self, id: &AttachmentId) -> Option<&Attachment> {
        self.attachments.get(id)
    }
}
