//! Converts units of work into database rows. This runs in the callers' tasks before the database
//! transaction starts, so that the writer's task only has to write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use quorate_flow::{
    ClientTag, DraftPiece, Envelope, Finality, FlowId, FlowOutcome, FlowStart, FlowStatus, InboxId,
    LockTarget, Recording, RecoveryToken, StatesToRecord, StepCommit, StreamId,
};
use quorate_identity::X500Name;
use quorate_ledger::fresh_key::FreshOwners;
use quorate_ledger::scheduled::Schedule;
use quorate_ledger::vault::{Criteria, QueryError};
use quorate_ledger::{SignedTransaction, StateAndRef, StateRef, TxId};
use tokio::sync::watch;

use crate::archived::ArchivedTransaction;
use crate::filter::Filter;
use crate::schemas::{RowCounts, Schemas};
use crate::selection_index::{IndexEntry, IndexRanges};
use crate::spends::ReplicaCommit;
use crate::sql::Value;
use crate::timeline;
use crate::unit::{
    Cleanup, InstanceRequest, LockRequest, NewAttachment, NotaryCommit, Operation, Outdated,
    Received, Relevance, RpcInvocation, UnitOfWork,
};

/// The largest number of states, and their largest total size in bytes, that are mapped on an async
/// thread. A sandboxed mapper has a fuel limit per state and per byte, so this bounds the delay.
const MAX_INLINE_STATES: usize = 8;
const MAX_INLINE_BYTES: usize = 16 * 1024;

/// The size in bytes that a row in an application's table adds to its unit of work, for its key and
/// index entries. Without it, a batch of small states could have any number of child rows.
const ROW_BYTES: usize = 128;

/// Returns whether the applications' mappers may need so long for `unit` that it must be prepared on
/// a blocking thread.
pub(crate) fn may_block(unit: &UnitOfWork) -> bool {
    let of_steps = unit.steps.iter().flat_map(|step| &step.recordings);
    let mut states = 0;
    let mut bytes = 0;
    for recording in of_steps.chain(&unit.recordings) {
        if recording.finality == Finality::Final {
            let outputs = recording.transaction.wire().outputs();
            states += outputs.len();
            bytes += outputs.iter().map(|state| state.data.len()).sum::<usize>();
        }
    }
    states > MAX_INLINE_STATES
        || bytes > MAX_INLINE_BYTES
        || !imported_by(unit.operation.as_ref()).is_empty()
}

fn imported_by(operation: Option<&Operation>) -> &[ArchivedTransaction] {
    match operation {
        Some(Operation::Cleanup(Cleanup(Outdated::Imported(import)))) => &import.transactions,
        _ => &[],
    }
}

fn recording_of_archived(archived: &ArchivedTransaction) -> Recording {
    Recording {
        transaction: archived.transaction.clone(),
        // This prepares all outputs, so that they can be found by index.
        states: match archived.states.is_empty() {
            true => StatesToRecord::None,
            false => StatesToRecord::AllVisible,
        },
        finality: Finality::Final,
        is_hidden: true,
    }
}

/// An encoded message that is to be added to a peer's outbox.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub(crate) stream: StreamId,
    pub(crate) envelope: Arc<[u8]>,
}

impl Outgoing {
    pub(crate) fn new(envelope: &Envelope) -> Self {
        Self { stream: envelope.outbound_stream(), envelope: envelope.encode().into() }
    }
}

/// A received message that was dispatched before it was stored. See [`crate::Writer::buffer`].
#[derive(Debug)]
pub(crate) struct BufferedMessage {
    pub(crate) message: Received,
    /// The inbox sequence number under which it was dispatched.
    pub(crate) number: u64,
    /// Whether a commit that carries the message has succeeded. Unlike `is_durable`, it is set before
    /// the writer plans its next commit, even if no caller has learned the outcome.
    pub(crate) is_written: AtomicBool,
    /// Whether another instance has used its number first.
    pub(crate) is_overtaken: AtomicBool,
    pub(crate) is_durable: watch::Sender<bool>,
}

/// The parts of a flow step's commit that go into the flow's database row and journal. The step's
/// messages, ledger transactions and attachments are held separately.
#[derive(Debug)]
pub(crate) struct PreparedStep {
    pub(crate) flow: FlowId,
    pub(crate) start: Option<FlowStart>,
    pub(crate) status: FlowStatus,
    pub(crate) checkpoint: Vec<u8>,
    pub(crate) progress: Option<String>,
    pub(crate) timeline: String,
    pub(crate) parties: Option<String>,
    pub(crate) entries: Vec<(u32, Vec<u8>)>,
    pub(crate) staged: Option<quorate_flow::StagedWrites>,
    /// See [`StepCommit::locked`](quorate_flow::StepCommit::locked).
    pub(crate) locked: BTreeMap<StateRef, u32>,
    pub(crate) found: quorate_flow::Found,
    pub(crate) outcome: Option<FlowOutcome>,
}

/// A transaction output that may be recorded in the vault.
#[derive(Debug)]
pub(crate) struct PreparedOutput {
    pub(crate) state: StateAndRef,
    pub(crate) relevant: bool,
    pub(crate) bytes: Vec<u8>,
    pub(crate) fresh_owners: FreshOwners,
    /// The state's rows in application tables, each with the index of its schema.
    pub(crate) rows: Vec<(usize, Vec<Value>)>,
    /// The schemas that `rows` refers to. The store may have switched to others since.
    pub(crate) schemas: Arc<Schemas>,
    pub(crate) index_entry: Option<IndexEntry>,
    pub(crate) schedule: Option<Schedule>,
}

/// A ledger transaction that is encoded and ready to be written to the database.
#[derive(Debug)]
pub(crate) struct PreparedRecording {
    pub(crate) tx: TxId,
    pub(crate) transaction: SignedTransaction,
    pub(crate) bytes: Vec<u8>,
    pub(crate) inputs: Vec<StateRef>,
    pub(crate) finality: Finality,
    pub(crate) states: StatesToRecord,
    pub(crate) is_hidden: bool,
    pub(crate) client_tag: Option<quorate_flow::ClientTag>,
    /// The outputs that the vault may keep. Empty unless the transaction is final. They include the
    /// relevant outputs whatever `states` is, because those are kept if the transaction was in flight.
    pub(crate) outputs: Vec<PreparedOutput>,
}

/// An atomic set of changes (a unit of work), encoded and ready to be written. It can be reused if
/// the database transaction is retried.
#[derive(Debug, Default)]
// A field that nothing reads would commit without being written.
#[deny(dead_code)]
pub(crate) struct PreparedUnit {
    pub(crate) steps: Vec<PreparedStep>,
    pub(crate) lock: Option<Arc<PreparedLock>>,
    pub(crate) received: Vec<Received>,
    /// The buffered messages that the unit carries, in each stream's order.
    pub(crate) buffered: Vec<Arc<BufferedMessage>>,
    pub(crate) consumed: Vec<InboxId>,
    pub(crate) outgoing: Vec<Outgoing>,
    pub(crate) recordings: Vec<PreparedRecording>,
    /// The filter with which `recordings` were prepared.
    pub(crate) relevance: Relevance,
    /// See [`quorate_flow::StepCommit::abandoned`].
    pub(crate) abandoned: Vec<TxId>,
    pub(crate) deliveries: Vec<quorate_flow::Delivery>,
    pub(crate) delivery_attempt: Option<(quorate_flow::Delivery, Option<std::time::Duration>)>,
    pub(crate) parcels: Vec<(X500Name, Vec<u8>)>,
    pub(crate) deposit_quota: Option<u64>,
    pub(crate) distributions: Vec<quorate_flow::Distribution>,
    pub(crate) consumed_elsewhere: Vec<(StateRef, TxId)>,
    pub(crate) rescheduled: Vec<quorate_flow::ScheduledRetry>,
    pub(crate) replaced: Vec<(u64, Outgoing)>,
    pub(crate) settled: Vec<(StreamId, u64)>,
    pub(crate) forgotten: Vec<FlowId>,
    pub(crate) recovered_client_tags: Vec<(ClientTag, TxId)>,
    pub(crate) attachments: Vec<NewAttachment>,
    /// Each with the flow that owns its draft, if one does.
    pub(crate) pieces: Vec<(Option<FlowId>, DraftPiece)>,
    pub(crate) settings: Vec<(String, Option<String>)>,
    pub(crate) expected_settings: Vec<(String, Option<String>)>,
    pub(crate) recovery_tokens: BTreeSet<RecoveryToken>,
    pub(crate) flow_changes: Vec<Vec<u8>>,
    pub(crate) instance_requests: Vec<InstanceRequest>,
    pub(crate) notary: Option<NotaryCommit>,
    pub(crate) notary_replica: Option<ReplicaCommit>,
    pub(crate) rpc_audit: Vec<RpcInvocation>,
    pub(crate) operation: Option<Operation>,
    /// The transactions that `operation` imports, in its order. They are mapped in advance, because an
    /// import excludes all writers.
    pub(crate) imported: Vec<PreparedRecording>,
    /// The approximate number of bytes that this unit of work writes to the database.
    pub(crate) size: usize,
}

impl PreparedUnit {
    // The patterns have no `..`, so that a field which is not copied is a compile error.
    #[deny(unused_variables)]
    pub(crate) fn new(unit: UnitOfWork, relevance: &Relevance, store: &crate::Store) -> Self {
        let UnitOfWork {
            steps,
            lock,
            received,
            consumed,
            outgoing,
            recordings,
            abandoned,
            distributions,
            mut client_tags,
            deliveries,
            parcels,
            deposit_quota,
            delivery_attempt,
            consumed_elsewhere,
            rescheduled,
            replaced,
            settled,
            forgotten,
            recovered_client_tags,
            attachments,
            piece,
            settings,
            expected_settings,
            recovery_tokens,
            flow_changes,
            instance_requests,
            notary,
            notary_replica,
            rpc_audit,
            operation,
        } = unit;
        let encode = |(number, envelope): &(u64, Envelope)| (*number, Outgoing::new(envelope));
        // An invalid request must not reject the unit. The flow's separate request reports it.
        let lock = lock.and_then(|request| PreparedLock::new(request, &store.schemas()).ok());
        let mut prepared = Self {
            lock: lock.map(Arc::new),
            received,
            relevance: relevance.clone(),
            abandoned,
            deliveries,
            delivery_attempt,
            parcels,
            deposit_quota,
            distributions,
            consumed_elsewhere,
            rescheduled,
            replaced: replaced.iter().map(encode).collect(),
            settled,
            forgotten,
            recovered_client_tags,
            attachments,
            pieces: Vec::from_iter(piece.map(|piece| (None, piece))),
            settings,
            expected_settings,
            recovery_tokens,
            flow_changes,
            instance_requests,
            notary,
            notary_replica,
            rpc_audit,
            operation,
            // The writer adds these when it queues the unit.
            buffered: Vec::new(),
            // In these, the changes of the steps come first.
            steps: Vec::new(),
            consumed: Vec::new(),
            outgoing: Vec::new(),
            recordings: Vec::new(),
            imported: Vec::new(),
            size: 0,
        };
        let mut all_recordings = Vec::new();
        for step in steps {
            all_recordings.extend(prepared.add_step(step, &mut client_tags));
        }
        all_recordings.extend(recordings);
        prepared.consumed.extend(consumed);
        prepared.outgoing.extend(outgoing.iter().map(Outgoing::new));
        let schemas = &store.written_schemas();
        let prepare = |recording: Recording| PreparedRecording {
            client_tag: client_tags.get(&recording.transaction.id()).copied(),
            ..PreparedRecording::new(recording, relevance, schemas)
        };
        prepared.recordings = all_recordings.into_iter().map(prepare).collect();
        let imported = imported_by(prepared.operation.as_ref()).iter().map(recording_of_archived);
        prepared.imported = imported.map(prepare).collect();
        prepared.size = prepared.estimate_size();
        prepared
    }

    /// Adds the changes of `step`, except for its recordings, which it returns. Their client tags
    /// are added to `client_tags`.
    #[deny(unused_variables)]
    fn add_step(
        &mut self,
        step: StepCommit,
        client_tags: &mut BTreeMap<TxId, ClientTag>,
    ) -> Vec<Recording> {
        self.abandoned.extend(step.abandoned());
        let StepCommit {
            flow,
            start,
            status,
            checkpoint,
            progress,
            timeline,
            parties,
            entries,
            consumed,
            recovery_tokens,
            outgoing,
            recordings,
            client_tag,
            locked,
            found,
            distributions,
            deliveries,
            attachments,
            piece,
            staged,
            outcome,
        } = step;
        for recording in &recordings {
            if recording.finality == Finality::InFlight || recording.states != StatesToRecord::None
            {
                client_tags.extend(client_tag.map(|tag| (recording.transaction.id(), tag)));
            }
        }
        self.consumed.extend(consumed);
        self.recovery_tokens.extend(recovery_tokens);
        self.outgoing.extend(outgoing.iter().map(Outgoing::new));
        self.distributions.extend(distributions);
        self.deliveries.extend(deliveries);
        for handle in attachments {
            self.attachments.push(NewAttachment::new(handle, format!("flow {flow}")));
        }
        self.pieces.extend(piece.map(|piece| (Some(flow), piece)));
        self.steps.push(PreparedStep {
            flow,
            start,
            status,
            checkpoint,
            progress,
            timeline: timeline::encode(&timeline),
            parties: timeline::encode_parties(&parties),
            entries,
            staged,
            locked,
            found,
            outcome,
        });
        recordings
    }

    fn estimate_size(&self) -> usize {
        let steps = self.steps.iter().map(|step| {
            let entries: usize = step.entries.iter().map(|(_, entry)| entry.len()).sum();
            let arguments = step.start.as_ref().map_or(0, |start| start.arguments.len());
            let staged = step.staged.as_ref().map_or(0, |staged| staged.size());
            step.checkpoint.len() + step.timeline.len() + entries + arguments + staged as usize
        });
        let recordings = self.recordings.iter().map(|recording| {
            let outputs = recording.outputs.iter();
            let outputs = outputs.map(|output| output.bytes.len() + output.rows.len() * ROW_BYTES);
            recording.bytes.len() + outputs.sum::<usize>()
        });
        let audit = self.rpc_audit.iter();
        steps
            .chain(recordings)
            .chain(self.parcels.iter().map(|(_, parcel)| parcel.len()))
            .chain(self.flow_changes.iter().map(Vec::len))
            .chain(self.received.iter().map(|message| message.envelope.len()))
            .chain(self.outgoing.iter().map(|message| message.envelope.len()))
            .chain(self.pieces.iter().map(|(_, piece)| piece.bytes.len()))
            .chain(audit.map(|call| call.action.len() + call.parameters.len()))
            .sum()
    }
}

impl PreparedRecording {
    /// Returns whether the vault gets one of the outputs.
    pub(crate) fn keeps_outputs(&self) -> bool {
        match self.states {
            StatesToRecord::None => false,
            StatesToRecord::OnlyRelevant => self.outputs.iter().any(|output| output.relevant),
            StatesToRecord::AllVisible => !self.outputs.is_empty(),
        }
    }

    pub(crate) fn new(recording: Recording, relevance: &Relevance, schemas: &Arc<Schemas>) -> Self {
        let states = recording.states;
        let finality = recording.finality;
        let transaction = recording.transaction;
        let wire = transaction.wire();
        let mut outputs = Vec::new();
        let mut mapping_error = None;
        let mut counts = RowCounts::default();
        if finality == Finality::Final {
            for state in wire.outputs_with_refs() {
                let relevant = relevance.is_relevant(&state.state.participants);
                if !relevant && states != StatesToRecord::AllVisible {
                    continue;
                }
                let fresh_owners = relevance.fresh_owners(&state.state.participants);
                let mapped = schemas.rows(&state.state, &fresh_owners, &mut counts);
                mapping_error = mapping_error.or(mapped.error);
                let bytes = state.state.encode();
                outputs.push(PreparedOutput {
                    state,
                    relevant,
                    bytes,
                    fresh_owners,
                    rows: mapped.rows,
                    schemas: Arc::clone(schemas),
                    index_entry: mapped.index_entry,
                    schedule: mapped.schedule,
                });
            }
        }
        let tx = transaction.id();
        let inputs = wire.inputs().to_vec();
        if let Some(error) = mapping_error {
            // Log once per transaction, regardless of the number of affected states.
            tracing::warn!(
                %tx,
                %error,
                "a state cannot be mapped to its application table: the vault can hold it, but \
                 queries on that table's columns will not find it"
            );
        }
        Self {
            tx,
            bytes: transaction.encode(),
            transaction,
            inputs,
            finality,
            states,
            is_hidden: recording.is_hidden,
            client_tag: None,
            outputs,
        }
    }
}

/// A soft lock request whose criteria have been translated to SQL.
#[derive(Debug)]
pub(crate) struct PreparedLock {
    pub(crate) flow: FlowId,
    pub(crate) seq: u32,
    pub(crate) filter: Filter,
    /// The SQL expression for the column whose sum the soft-locked states must reach. It uses the
    /// table aliases of `filter`.
    pub(crate) amount: Option<String>,
    pub(crate) target: LockTarget,
    /// Whether the soft lock request lists state references and has no criteria other than that the
    /// states are unconsumed.
    pub(crate) by_reference_only: bool,
    pub(crate) max_states: usize,
    /// The state types that the soft lock request can match, or empty for any type.
    pub(crate) types: Vec<String>,
    /// The parts of a selection index that contain the matching states, if one applies.
    pub(crate) ranges: Option<IndexRanges>,
    /// Whether the node chooses the states, not the flow. A repetition of such a request could
    /// choose other states, so it gets those that it has already locked instead.
    pub(crate) is_selection: bool,
}

impl PreparedLock {
    /// Returns the states that the flow has named. A selection has none.
    pub(crate) fn named(&self) -> &[StateRef] {
        match &self.target {
            LockTarget::References(refs) => refs,
            LockTarget::Sum { .. } | LockTarget::Count(_) => &[],
        }
    }

    pub(crate) fn new(request: LockRequest, schemas: &Schemas) -> Result<Self, QueryError> {
        let criteria = request.criteria;
        let target = request.target;
        let mut types = types(&criteria).unwrap_or_default().to_vec();
        let by_reference_only =
            matches!(target, LockTarget::References(_)) && criteria == Criteria::unconsumed();
        let criteria = match &target {
            LockTarget::References(refs) => {
                Criteria::And(vec![Criteria::Refs(refs.clone()), criteria])
            }
            LockTarget::Sum { .. } | LockTarget::Count(_) => criteria,
        };
        let mut filter = Filter::new(schemas, &criteria)?;
        let mut amount = None;
        let mut ranges = None;
        if let LockTarget::Sum { schema, column, .. } = &target {
            amount = Some(filter.numeric_column(schemas, schema, column)?);
            ranges = schemas.index_ranges(schema, column, &criteria);
            if types.is_empty() {
                types = schemas.state_types(schema);
            }
        }
        Ok(Self {
            flow: request.flow,
            seq: request.seq,
            filter,
            amount,
            ranges,
            is_selection: !matches!(target, LockTarget::References(_)),
            target,
            by_reference_only,
            max_states: request.max_states as usize,
            types,
        })
    }
}

/// Returns the state types to which the criteria restrict a query, if they do.
fn types(criteria: &Criteria) -> Option<&[String]> {
    match criteria {
        Criteria::StateTypes(types) => Some(types),
        Criteria::And(parts) => parts.iter().find_map(types),
        _ => None,
    }
}
