//! Defines the unit of work, which is a set of changes that are committed atomically, and its
//! results and errors.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{
    ClientId, ClientTag, Envelope, FlowId, InboxId, LockTarget, Partition, PartitionSet, Recording,
    RecoveryToken, StepCommit, StreamId,
};
use quorate_identity::{FreshKeys, PublicKey, SecureHash, SigningError, X500Name};
use quorate_ledger::fresh_key::FreshOwners;
use quorate_ledger::vault::Criteria;
use quorate_ledger::{StateAndRef, StateRef, Timestamp, TxId};

use crate::archived::{Import, Pruning, RunId};
use crate::backfill::BackfillPage;
use crate::error::Error;
use crate::spends::{NotaryResult, ReplicaCommit};

/// Identifies one incarnation of a sender's message stream. Sequence numbers are comparable only
/// within one epoch.
pub type Epoch = [u8; 16];

/// Determines which states are relevant to this node: those with one of the node's keys, one of
/// their accounts or one of its fresh keys as a participant.
#[derive(Debug, Clone, Default)]
pub struct Relevance {
    keys: Arc<BTreeSet<PublicKey>>,
    fresh_keys: Option<FreshKeys>,
}

impl Relevance {
    /// Creates a filter that matches the states with one of `keys` as a participant.
    pub fn from_keys(keys: impl IntoIterator<Item = PublicKey>) -> Self {
        Self { keys: Arc::new(keys.into_iter().collect()), fresh_keys: None }
    }

    /// Also matches the states of these fresh keys.
    #[must_use]
    pub fn with_fresh_keys(self, keys: FreshKeys) -> Self {
        Self { fresh_keys: Some(keys), ..self }
    }

    pub(crate) fn fresh_owners(&self, participants: &[PublicKey]) -> FreshOwners {
        self.fresh_keys.as_ref().map(|it| FreshOwners::find(participants, it)).unwrap_or_default()
    }

    /// Returns whether a state with these participants matches.
    pub fn is_relevant(&self, participants: &[PublicKey]) -> bool {
        participants.iter().any(|key| self.keys.contains(key.host()))
            || !self.fresh_owners(participants).is_empty()
    }
}

/// A set of changes that are committed atomically. Units from different callers may share a
/// database transaction (group commit), but each is committed or rejected on its own.
#[derive(Default)]
pub struct UnitOfWork {
    /// The flow steps to commit, each with the changes that a flow made since its last checkpoint.
    pub steps: Vec<StepCommit>,
    /// A soft lock request to attempt with the steps, if they are committed. It gets a state that the
    /// commit produces only if it names that state. Its failure does not reject the unit.
    /// See [`Committed::locked`].
    pub lock: Option<LockRequest>,
    /// Messages from peers to add to the inbox. Duplicates are ignored.
    pub received: Vec<Received>,
    /// Messages to delete from the inbox, because they were handled or discarded outside a flow.
    pub consumed: Vec<InboxId>,
    /// Messages to queue for peers, other than those that flows send.
    pub outgoing: Vec<Envelope>,
    /// Ledger transactions to record, other than those that flows record.
    pub recordings: Vec<Recording>,
    /// In-flight transactions that have no flow, so that the node must cancel them.
    pub abandoned: Vec<TxId>,
    /// Distribution records to write, other than those that flows write.
    pub distributions: Vec<quorate_flow::Distribution>,
    /// The client tags to store with `recordings`.
    pub client_tags: BTreeMap<TxId, ClientTag>,
    /// The deliveries that a recovery has brought back, or that replace a worker's lost copies.
    pub deliveries: Vec<quorate_flow::Delivery>,
    /// The encrypted parcels that members deposit with this notary worker.
    pub parcels: Vec<(X500Name, Vec<u8>)>,
    /// If the member of the first of `parcels` already uses this many bytes, the unit is rejected
    /// with [`RejectionError::QuotaUsedUp`].
    pub deposit_quota: Option<u64>,
    /// An attempted delivery, with the delay before the next attempt. Without a delay, the recipient
    /// has accepted it, and it is deleted.
    pub delivery_attempt: Option<(quorate_flow::Delivery, Option<Duration>)>,
    /// States to mark as consumed, each with its consuming transaction, which this node may never
    /// receive.
    pub consumed_elsewhere: Vec<(StateRef, TxId)>,
    /// The retries of the scheduled flows that fail in this unit.
    pub rescheduled: Vec<quorate_flow::ScheduledRetry>,
    /// Replacements for queued messages. Each envelope replaces the message with the given sequence
    /// number in its stream.
    pub replaced: Vec<(u64, Envelope)>,
    /// Acknowledgements from peers. Each deletes the messages up to and including the given
    /// sequence number from the outbox of that stream.
    pub settled: Vec<(StreamId, u64)>,
    /// Finished flows whose results are to be deleted, which frees their client ids for reuse.
    pub forgotten: Vec<FlowId>,
    /// The client tags that peers returned with transactions that this node had lost. The node then
    /// refuses to start a flow with such a client id. The first transaction of a tag is kept.
    pub recovered_client_tags: Vec<(ClientTag, TxId)>,
    /// The complete drafts that become attachments.
    pub attachments: Vec<NewAttachment>,
    /// The next piece of a draft that no flow owns. See [`Draft`](crate::Draft).
    pub piece: Option<quorate_flow::DraftPiece>,
    /// The settings to write, by name. A value of `None` deletes the setting.
    pub settings: Vec<(String, Option<String>)>,
    /// The values that settings must have before this unit writes its own, or `None` for a setting
    /// that must be unset. Otherwise the unit is rejected with [`RejectionError::SettingChanged`].
    pub expected_settings: Vec<(String, Option<String>)>,
    /// The tokens that must be current, besides those of `steps`. Otherwise the unit is rejected with
    /// [`RejectionError::NotaryRecovered`].
    pub recovery_tokens: BTreeSet<RecoveryToken>,
    /// Encoded entries to append to the log that [`crate::Store::flow_changes`] reads.
    pub flow_changes: Vec<Vec<u8>>,
    /// Requests to the node's other instances, and responses to theirs.
    pub instance_requests: Vec<InstanceRequest>,
    /// Notarisation requests that this node, as a notary, decides and records in this commit.
    pub notary: Option<NotaryCommit>,
    /// A change to the replica of a notary cluster's worker. After the first one, the database
    /// rejects [`notary`](Self::notary) and [`Operation::RepairNotary`].
    pub notary_replica: Option<ReplicaCommit>,
    /// RPC calls to record in the audit log before they are executed.
    pub rpc_audit: Vec<RpcInvocation>,
    /// A rare operation, which runs before the unit's other changes. A unit that has one shares its
    /// database transaction with no other unit.
    pub operation: Option<Operation>,
}

/// A change that is too rare to benefit from group commit. See [`UnitOfWork::operation`].
#[derive(Debug)]
pub enum Operation {
    /// Claims partitions for the writer's lease. Those that another active lease owns are not
    /// granted. See [`Committed::claimed`].
    ClaimPartitions(PartitionSet),
    /// Frees partitions. Those that the writer's lease does not own are ignored.
    ReleasePartitions(PartitionSet),
    /// Pauses all unfinished flows. Use it only while no flow is running, because a running flow
    /// does not notice the change.
    PauseFlows,
    /// Keeps these scheduled states from starting their flows.
    Unschedule(Vec<StateRef>),
    /// Marks or unmarks transactions as forgeries. Queries, soft locks and schedules treat the
    /// outputs of a forgery as consumed. The vault feed does not change, so the mark can be cleared.
    MarkForged {
        /// The transactions whose outputs change.
        transactions: Vec<TxId>,
        /// Whether to set the mark, instead of clearing it.
        is_forged: bool,
    },
    /// Marks or unmarks vault states for which the node cannot sign. The mark has the same effects as
    /// that of [a forgery](Self::MarkForged).
    MarkKeyLost {
        /// The states that change.
        states: Vec<StateRef>,
        /// Whether to set the mark, instead of clearing it.
        is_lost: bool,
    },
    /// Lets the unit's recordings of final transactions produce these outputs again, because the node did
    /// not recognise their keys when it first recorded them. An unconsumed one leaves the vault first.
    /// A transaction that the unit does not record then counts only as a backchain.
    ReviewOutputs(Vec<StateRef>),
    /// Opens a run of archiving in place of any other. From now on, each commit pins the history
    /// from before `cutoff` that it uses.
    OpenArchiveRun {
        /// A new random value.
        id: RunId,
        /// The run prunes no history from this time on.
        cutoff: Timestamp,
    },
    /// Closes a run of archiving, if it is still the open one.
    CloseArchiveRun(RunId),
    /// Stores packages, by hash.
    StorePackages(Vec<(SecureHash, Vec<u8>)>),
    /// Stores or replaces a fetched contract module, by code hash.
    StoreContractModule(SecureHash, Vec<u8>),
    /// Deletes or replaces outdated rows, as found by methods such as
    /// [`crate::Store::outdated_rpc_audit`] or by [`Backfill`](crate::migrate::Backfill).
    Cleanup(Cleanup),
    /// Deletes a limited number of parcels that are older than this, and counts them in
    /// [`Committed::removed_rows`]. Each member's last parcel is kept.
    ExpireParcels(Duration),
    /// Must be committed before a database that was restored from a backup is used again. It has
    /// these effects:
    ///
    /// * Each stream starts a new epoch, so that peers do not discard new messages as duplicates.
    ///   Messages that were already queued keep their epoch and sequence number, so that peers can
    ///   still deduplicate them.
    /// * The next message of each stream may skip sequence numbers.
    /// * Unfinished flows are paused, because they would repeat work that they did after the
    ///   backup.
    /// * The next lease generation is one that no instance has held, and all other leases end.
    /// * The [positions](crate::Position) of this and all earlier lease terms no longer prove a
    ///   rollback, and the [incarnation](crate::Store::incarnation) changes. A quarantine stays.
    RecordRestore,
    /// Lets instances use a quarantined database again. It needs a
    /// [recovery writer](crate::Store::recovery_writer). After a rollback, commit
    /// [`Self::RecordRestore`] first, or the same evidence quarantines the database again.
    LiftQuarantine,
    /// Deletes a recovered client tag, which frees its client id for reuse.
    ForgetClientTag(ClientTag),
    /// A step in rebuilding the notary's spent states after a rollback.
    RepairNotary(NotaryRepair),
    /// Seals the notary's spent states for a migration to a notary cluster. From then on, the
    /// database rejects every decision, and [`Store::verify`](crate::Store::verify) fails. This
    /// cannot be undone. The unit is rejected if the database is quarantined.
    SealNotary,
}

impl UnitOfWork {
    /// Creates a unit of work (a set of changes to commit atomically) that has no changes yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a unit of work that commits the changes that a flow made since its last checkpoint.
    pub fn step(step: StepCommit) -> Self {
        Self { steps: vec![step], ..Self::default() }
    }

    /// Creates a unit of work that adds messages from peers to the inbox.
    pub fn receive(received: Vec<Received>) -> Self {
        Self { received, ..Self::default() }
    }

    /// Creates a unit of work that marks vault states as consumed, each by the given transaction.
    pub fn consumed_elsewhere(states: Vec<(StateRef, TxId)>) -> Self {
        Self { consumed_elsewhere: states, ..Self::default() }
    }

    /// Creates a unit of work that runs `operation` in a database transaction of its own.
    pub fn of(operation: Operation) -> Self {
        Self { operation: Some(operation), ..Self::default() }
    }

    /// Creates a unit of work that writes a node setting, or deletes it if `value` is `None`.
    pub fn setting(name: impl Into<String>, value: Option<String>) -> Self {
        Self { settings: vec![(name.into(), value)], ..Self::default() }
    }

    /// Creates a unit of work that records an RPC call in the audit log.
    pub fn rpc_invocation(invocation: RpcInvocation) -> Self {
        Self { rpc_audit: vec![invocation], ..Self::default() }
    }

    /// Creates a unit of work that deletes or replaces the outdated rows in `cleanup`.
    pub fn cleanup(cleanup: Cleanup) -> Self {
        Self::of(Operation::Cleanup(cleanup))
    }
}

/// A message received from a peer.
#[derive(Debug, Clone)]
pub struct Received {
    /// The stream of the message. Its peer is the sender, as authenticated by its connection.
    pub stream: StreamId,
    /// The id of the incarnation of the sender's stream, within which sequence numbers are unique.
    pub epoch: Epoch,
    /// The message's sequence number in the sender's stream, starting at 1.
    pub sequence: u64,
    /// The encoded message, including its routing metadata (the envelope).
    pub envelope: Arc<[u8]>,
    /// The sender's witness, which replaces that of the stream if the message is new. See
    /// [`crate::Store::received_from`].
    pub witness: Option<Arc<[u8]>>,
    /// Whether the message may be a duplicate. If it is one although this is `false`, the unit is
    /// rejected with [`RejectionError::UnexpectedDuplicate`], unless the original and all later
    /// messages of the stream have the same `connection` and `epoch`.
    pub is_repeat: bool,
    /// The random id of the connection on which the message arrived, if there was one.
    pub connection: Option<[u8; 8]>,
}

/// The result of adding a peer's message to the inbox: stored, or ignored as a duplicate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReceiveOutcome {
    /// The message is in the inbox under this id.
    Accepted(InboxId),
    /// The message was received before, so nothing changed. It can be acknowledged to the sender.
    Duplicate,
}

/// The random id of a request between the instances of a node.
pub type RequestId = [u8; 16];

/// A request to whichever instances own some partitions, or one owner's response to it.
#[derive(Debug, Clone)]
pub enum InstanceRequest {
    /// Adds a request to those that [`crate::Store::pending_requests`] returns, and deletes the
    /// expired ones with their responses.
    Ask {
        /// The id of the request.
        id: RequestId,
        /// The partitions whose owners must respond.
        partitions: PartitionSet,
        /// The encoded request.
        body: Vec<u8>,
        /// The time after which the request expires.
        timeout: Duration,
    },
    /// Adds a response to those that [`crate::Store::responses`] returns, unless the request is
    /// pending for none of `partitions`.
    Respond {
        /// The id of the request.
        id: RequestId,
        /// The partitions that the response covers.
        partitions: PartitionSet,
        /// The encoded response.
        body: Vec<u8>,
    },
}

/// A complete draft that becomes an attachment, unless the attachment is already stored.
#[derive(Debug, Clone)]
pub struct NewAttachment {
    /// The draft and its hashes.
    pub handle: quorate_flow::AttachmentHandle,
    /// Who uploaded the attachment: `user` followed by a user name, or `flow` and a flow id.
    pub uploader: String,
    /// When an archived attachment was first stored. Any other gets the time of the commit.
    pub stored_at: Option<Timestamp>,
}

impl NewAttachment {
    /// Creates an attachment that is stored at the time of the commit.
    pub fn new(handle: quorate_flow::AttachmentHandle, uploader: String) -> Self {
        Self { handle, uploader, stored_at: None }
    }
}

/// An RPC call to record in the audit log. The store writes the values unchanged, so the caller
/// must truncate them and remove secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RpcInvocation {
    /// The unique id of the RPC call. Increasing ids preserve the order of calls recorded at the
    /// same time.
    pub id: InvocationId,
    /// The user who made the RPC call.
    pub username: String,
    /// The name of the node interface through which the RPC call arrived.
    pub interface: &'static str,
    /// The action that the user requested in the RPC call.
    pub action: String,
    /// The parameters of the RPC call, as text for the audit log.
    pub parameters: String,
    /// Whether the user has permission for the RPC call.
    pub allowed: bool,
}

/// The unique id of an RPC call.
pub type InvocationId = [u8; 16];

/// Maximum number of outdated rows that one database transaction deletes.
pub const MAX_CLEANUP_ROWS: u32 = 500;

/// A limited set of outdated rows to delete. The rows are found by a read, and are deleted only if
/// they are still eligible at commit time. Backfills and archiving use this type for their bounded
/// writes too.
#[derive(Debug)]
pub struct Cleanup(pub(crate) Outdated);

impl Cleanup {
    /// Returns whether the search for outdated database rows found none to delete or replace.
    pub fn is_empty(&self) -> bool {
        match &self.0 {
            Outdated::RpcAudit(rows) => rows.is_empty(),
            Outdated::Epochs { superseded, .. } => superseded.is_empty(),
            Outdated::Flows(flows) | Outdated::FlowHistory(flows) => flows.is_empty(),
            Outdated::Mapped(_)
            | Outdated::Archived(_)
            | Outdated::Imported(_)
            | Outdated::Draft(_) => false,
            Outdated::Pins(pins) => pins.is_empty(),
            Outdated::Staging(transfer) => transfer.is_none(),
            Outdated::FlowChanges(up_to) => up_to.is_none(),
        }
    }
}

/// The outdated database rows that one maintenance write deletes or replaces.
#[derive(Debug)]
pub(crate) enum Outdated {
    RpcAudit(Vec<(Timestamp, InvocationId)>),
    Epochs {
        /// The replaced epochs (incarnations) of peers' streams, each with its peer and partition.
        superseded: Vec<(String, Partition, Epoch)>,
        /// The deduplication state of an epoch is deleted only if it ended before this time.
        before: Timestamp,
    },
    /// Rows derived from one page of existing vault states, which replace those states' rows in an
    /// application table.
    Mapped(BackfillPage),
    /// History that is in an archive file.
    Archived(Pruning),
    /// Archived history, which replaces its tombstones.
    Imported(Import),
    /// Pins that no longer count, each with its item and its holder.
    Pins(Vec<(Vec<u8>, Vec<u8>)>),
    /// A draft of an attachment.
    Draft(quorate_flow::ContentId),
    /// A finished backchain transfer, with the key before which its staged entries are deleted.
    /// Without a key, the whole transfer is deleted.
    Staging(Option<(quorate_flow::TransferId, Option<Vec<u8>>)>),
    /// The flow changes up to and including this number.
    FlowChanges(Option<i64>),
    /// Finished flows, with their client ids and results.
    Flows(Vec<FlowId>),
    /// Entries of the flow history.
    FlowHistory(Vec<FlowId>),
}

/// Returns the name of the setting that holds the [`RecoveryToken`] of `notary`.
pub(crate) fn recovery_token_setting(notary: &X500Name) -> String {
    format!("recoveryToken/{notary}")
}

/// A request that the notary record a transaction's inputs as spent.
#[derive(Debug, Clone)]
pub struct NotaryEntry {
    /// The id of the transaction to notarise.
    pub tx: TxId,
    /// The states that the transaction consumes.
    pub inputs: Vec<StateRef>,
    /// The transaction's reference states, which must be unspent.
    pub references: Vec<StateRef>,
    /// The party that requests notarisation.
    pub requester: X500Name,
    /// The requester's signature over the notarisation request, kept to prove who made it.
    pub request_signature: Vec<u8>,
    /// Whether the current time is within the transaction's time window. If not, the request fails,
    /// unless the notary has already committed the same transaction.
    pub within_time_window: bool,
}

/// Builds the notary's response messages from its decisions, in the same order.
///
/// The responses are committed with the decisions, so one is queued if and only if its decision is
/// durable. The callback must be fast. It may first be called with decisions that prove wrong and are
/// never committed, so it must not release a response itself. If it cannot sign the responses, it
/// returns the error, and nothing in the unit is written.
pub type ResponseBuilder =
    Arc<dyn Fn(&[NotaryResult]) -> Result<Vec<Envelope>, SigningError> + Send + Sync>;

/// Notarisation requests that are decided in order and committed together with their responses.
pub struct NotaryCommit {
    /// The notarisation requests, in the order in which they are decided.
    pub entries: Vec<NotaryEntry>,
    /// The callback that turns the notary's decisions into response messages for the requesters.
    pub build_responses: ResponseBuilder,
}

impl fmt::Debug for NotaryCommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NotaryCommit").field("entries", &self.entries).finish_non_exhaustive()
    }
}

/// A step in rebuilding a notary's spent states. Each can be repeated safely.
#[derive(Debug, Clone)]
pub enum NotaryRepair {
    /// Records the inputs of transactions that the notary has signed as spent.
    Import(SignedSpends),
    /// Frees the states that are still recorded as spent by overridden transactions. To keep the
    /// database transaction short, it covers only the states whose ids start with this byte.
    ReleaseOverridden(u8),
}

/// Transactions whose notary signatures the caller has verified.
#[derive(Debug, Clone)]
pub struct SignedSpends {
    /// The node that holds the transactions.
    pub member: X500Name,
    /// Whether the transactions come from another node. The notary's own copies may never have been
    /// sent, so they override nothing.
    pub is_proof: bool,
    /// The inputs of each transaction.
    pub spends: BTreeMap<TxId, Vec<StateRef>>,
    /// The transactions that the node has recorded as void. They are cancelled again, which does
    /// not affect one that is committed.
    pub cancelled: Vec<TxId>,
}

/// A message that has been added to a peer's outbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Queued {
    /// The stream of the message. Its peer is the recipient.
    pub stream: StreamId,
    /// The message's sequence number in the stream. Numbers start at 1 and have no gaps.
    pub sequence: u64,
    /// The id of the incarnation of the stream, within which sequence numbers are unique.
    pub epoch: Epoch,
    /// The encoded message, including its routing metadata (the envelope).
    pub envelope: Arc<[u8]>,
}

/// The results of a committed unit of work.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Committed {
    /// The messages that the commit queued for peers, in order: those that flows sent, then the
    /// unit of work's other outgoing messages, then the notary's responses.
    pub outgoing: Vec<Queued>,
    /// Whether each received message was stored in the inbox or was a duplicate, in input order.
    pub received: Vec<ReceiveOutcome>,
    /// The states that were granted to [`UnitOfWork::lock`]. If it is `None`, nothing was locked,
    /// and [`Writer::lock_states`](crate::Writer::lock_states) gives the reason.
    pub locked: Option<Vec<StateAndRef>>,
    /// The notary's decision on each request, in input order.
    pub notary: Vec<NotaryResult>,
    /// The finished flows whose stored results this commit deleted on request.
    pub forgotten: Vec<FlowId>,
    /// The number of outdated rows that were deleted.
    pub removed_rows: u64,
    /// The claimed partitions that the writer's lease now owns, including any that it owned before.
    pub claimed: PartitionSet,
    /// The account of the member of the first of [`UnitOfWork::parcels`], without the bytes that the
    /// unit has added. It may include those of concurrent units.
    pub deposit_account: Option<crate::DepositAccount>,
}

/// A request to soft-lock vault states for a flow.
#[derive(Debug, Clone)]
pub struct LockRequest {
    /// The requesting flow, which holds the soft locks until it finishes.
    pub flow: FlowId,
    /// The position of this soft lock request among the flow's operations. A repeated request with
    /// the same number returns the same states.
    pub seq: u32,
    /// The criteria that the states must match. Consumed states and states locked by other flows
    /// are always excluded.
    pub criteria: Criteria,
    /// The amount, the number of states, or the specific states to lock.
    pub target: LockTarget,
    /// Maximum number of states to lock.
    pub max_states: u32,
}

/// An error from soft-locking vault states.
#[derive(Debug, Clone, thiserror::Error)]
pub enum LockError {
    /// Too few matching vault states are available to soft-lock. If `available` is at least
    /// `requested`, the amount is spread over more states than the request may lock.
    #[error(
        "{requested} requested but {available} available in the vault: the rest is consumed \
         or locked by other flows, or the amount is spread over more states than the request \
         allows"
    )]
    Insufficient {
        /// The amount available to soft-lock: a column's sum or a number of states.
        available: i64,
        /// The amount or number of states that the flow asked to soft-lock.
        requested: i64,
    },
    /// The flow that requests the soft locks has already finished.
    #[error("flow {0} has finished and cannot lock states")]
    FlowEnded(FlowId),
    /// The database transaction that would write the soft locks failed.
    #[error(transparent)]
    Commit(#[from] CommitError),
}

/// An error from committing a unit of work. All units affected by the same failure share the
/// underlying error.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CommitError {
    /// This process has lost its database lease and must stop writing. Nothing was committed.
    #[error("this instance has lost the lease and can no longer write to the database")]
    Fenced(#[source] Arc<Error>),
    /// The database was unreachable, busy or full. Nothing was written, and a retry may succeed.
    #[error("the database is temporarily unable to commit")]
    Transient(#[source] Arc<Error>),
    /// The connection broke during the commit, and the database did not recover in time to confirm
    /// the result. The changes may or may not have been written, so the caller must reread the
    /// database before it continues.
    #[error("the outcome of the database commit is unknown")]
    Unknown(#[source] Arc<Error>),
    /// The changes to commit are invalid or conflict with the stored data. Nothing was written, and
    /// a retry would fail again.
    #[error("the database rejected this unit of work (a set of writes that commit together)")]
    Rejected(#[source] Arc<RejectionError>),
    /// The background task that commits to the database has stopped.
    #[error("cannot write to the database: the store is closed")]
    Closed,
}

impl CommitError {
    /// Returns whether one of the [expected settings](UnitOfWork::expected_settings) had another value.
    pub fn is_setting_changed(&self) -> bool {
        matches!(self, Self::Rejected(cause) if matches!(**cause, RejectionError::SettingChanged(_)))
    }
}

/// The reason why the store rejected a unit of work (a set of changes to commit atomically).
#[derive(Debug, thiserror::Error)]
pub enum RejectionError {
    /// A new flow cannot start, because another flow already has its client id (idempotency key).
    #[error("the client id '{0}' belongs to another flow, so the new flow cannot use it")]
    ClientIdTaken(ClientId),
    /// A scheduled flow cannot start, because its state is consumed or has already started a flow.
    #[error("the state {0} is consumed or has already started its scheduled flow")]
    NotScheduled(StateRef),
    /// A state in [`StepCommit::locked`] is not new, because another flow has made its
    /// transaction final. The flow must repeat the step, and request the lock from the store.
    #[error("the state {0} was in the vault before the step that locks it")]
    AlreadyProduced(StateRef),
    /// A setting does not have the value in [`UnitOfWork::expected_settings`].
    #[error("another instance has just changed the setting '{0}'; try again")]
    SettingChanged(String),
    /// The unit uses a decision of this notary, whose [`RecoveryToken`] has changed.
    #[error(
        "the notary {0} has been recovered since this node asked for its decision; the node must \
         ask again"
    )]
    NotaryRecovered(X500Name),
    /// A flow's step relies on a transaction or an attachment that is only in an archive.
    #[error(
        "it needs a transaction or an attachment that has been archived; import that with \
         `quorate node archive import`, and retry the flow"
    )]
    Archived,
    /// These transactions have come into use since their pruning was planned. Nothing was pruned.
    #[error("{} of the transactions to archive are in use", .0.len())]
    Pinned(Vec<TxId>),
    /// The unit belongs to a run of archiving that is no longer open.
    #[error("the run of archiving was closed or replaced")]
    RunClosed,
    /// A member's parcels have reached [`UnitOfWork::deposit_quota`].
    #[error("the member's quota for deposits is used up")]
    QuotaUsedUp,
    /// A received message skips one or more sequence numbers.
    #[error(
        "message {found} of stream {} from {} does not follow message {last}, the last one in the \
         recipient's database; if that database was restored from a backup, stop its node and \
         run `quorate node recover`",
        .stream.partition, .stream.peer
    )]
    SequenceGap {
        /// The stream of the message.
        stream: StreamId,
        /// The sequence number of the stream's last message.
        last: u64,
        /// The sequence number of the rejected message.
        found: u64,
    },
    /// A received message has the number of one that was stored from another connection, but is not
    /// marked as a [repeat](Received::is_repeat). A copy of the sender may have used that number.
    #[error(
        "message {found} of stream {} from {} has meanwhile arrived on another connection; \
         reconnect and send it again",
        .stream.partition, .stream.peer
    )]
    UnexpectedDuplicate {
        /// The stream of the message.
        stream: StreamId,
        /// The sequence number of the rejected message.
        found: u64,
    },
    /// The database contradicts the inbox id under which a [buffered](crate::Writer::buffer)
    /// message was dispatched.
    #[error(
        "message {sequence} of stream {} from {} is not the next one in the database, so another \
         process has changed the table inbound_streams; restart the node",
        .stream.partition, .stream.peer
    )]
    Mispredicted {
        /// The stream of the message.
        stream: StreamId,
        /// The message's sequence number in the sender's stream.
        sequence: u64,
    },
    /// The commit would delete an inbox message that was already processed or never arrived.
    #[error(
        "an inbox message that this unit of work consumes was already consumed or never arrived"
    )]
    AlreadyConsumed,
    /// A draft cannot become an attachment, because some of its pieces are missing.
    #[error("the pieces of an attachment have expired before it was complete; send it again")]
    IncompleteDraft,
    /// The commit updates the checkpoint of a flow that does not exist or has finished.
    #[error("flow {0} is not in the database or has finished")]
    NoSuchFlow(FlowId),
    /// A step or a soft lock request is for a flow outside the writer's partitions.
    #[error("flow {0} is in a partition that this instance does not own")]
    NotOwner(FlowId),
    /// A signed transaction cannot be merged with the stored transaction that has the same id.
    #[error("transaction {tx} cannot be recorded: {reason}")]
    Transaction {
        /// The id of the transaction.
        tx: TxId,
        /// The reason why the transaction could not be merged with its stored copy.
        reason: String,
    },
    /// A soft lock request refers to an unknown schema or column, is invalid, or exceeds a limit.
    #[error("the query for the states to lock is invalid")]
    Query(#[source] quorate_ledger::vault::QueryError),
    /// The notary failed to sign its responses to a batch of notarisation requests. The commit was
    /// rolled back, so no input state of that batch was recorded as spent.
    #[error("cannot build the notary's responses")]
    ResponseFailed(#[source] SigningError),
    /// The notary's replica does not have the version in [`ReplicaCommit::version`].
    #[error("the notary's replica has changed since it was read; read it again")]
    ReplicaChanged,
    /// The unit would change the spent states of a replica other than through its log.
    #[error(
        "the database belongs to a worker of a notary cluster, so only the cluster's channel can \
         change its spent states; restore the notary.ordering block in node.conf"
    )]
    NotaryReplicated,
    /// The unit would use spent states that were sealed for a migration to a notary cluster.
    #[error(
        "`quorate notary seal` has permanently sealed this database of spent states; start \
         the workers of the notary cluster instead"
    )]
    NotarySealed,
    /// The unit would seal spent states that may be incomplete.
    #[error("a quarantined database cannot be sealed; recover the notary first")]
    SealQuarantined,
    /// The database rejected a SQL statement of the commit, for example for violating a constraint.
    #[error("the database rejected a statement")]
    Database(#[source] Error),
}
