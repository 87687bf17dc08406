//! The changes that a flow makes between two checkpoints (one step), as plain data for the store.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::scheduled::Schedule;
use quorate_ledger::{SignedTransaction, StateRef, Timestamp, TxId};
use serde::{Deserialize, Serialize};

use crate::attachment::{AttachmentHandle, DraftPiece};
use crate::ids::{ClientId, ClientTag, FlowId, ScopedClientId, StreamId};
use crate::in_doubt::UnknownOutcome;
use crate::message::Envelope;
use crate::transfer::StagedWrites;
pub(crate) use crate::values::{Finality, StatesToRecord};

/// The lifecycle status of a flow. The names are shown to operators.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FlowStatus {
    /// The flow is running or ready to run.
    Runnable,
    /// The flow is waiting for a message or a timer.
    Suspended,
    /// The flow hit an unexpected error and is held in the flow hospital until it is retried or
    /// killed.
    Hospitalised,
    /// An operator paused the flow.
    Paused,
    /// The flow finished with a result.
    Completed,
    /// The flow finished with an error.
    Failed,
    /// An operator killed the flow.
    Killed,
}

impl FlowStatus {
    /// All statuses, in lifecycle order.
    pub const ALL: [Self; 7] = [
        Self::Runnable,
        Self::Suspended,
        Self::Hospitalised,
        Self::Paused,
        Self::Completed,
        Self::Failed,
        Self::Killed,
    ];

    /// Returns true if a flow with this status has finished: it completed, failed or was killed.
    pub const fn is_terminal(self) -> bool {
        matches!(self, Self::Completed | Self::Failed | Self::Killed)
    }

    /// Returns the upper-case name under which the status is stored and displayed.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Runnable => "RUNNABLE",
            Self::Suspended => "SUSPENDED",
            Self::Hospitalised => "HOSPITALISED",
            Self::Paused => "PAUSED",
            Self::Completed => "COMPLETED",
            Self::Failed => "FAILED",
            Self::Killed => "KILLED",
        }
    }

    /// Parses a status from its upper-case name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|status| status.name() == name)
    }
}

/// The source of the request that started a flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// An RPC client started the flow.
    Rpc {
        /// The name of the RPC user.
        user: String,
    },
    /// The flow is a responder, started by another party's flow.
    Peer {
        /// The legal name of the initiating party.
        name: X500Name,
    },
    /// The node itself or an application service started the flow.
    Service,
    /// A vault state was due. The store accepts the flow's first commit only if the state is still
    /// unconsumed and has not started this attempt yet.
    Scheduled {
        /// The state that scheduled the flow.
        state: StateRef,
        /// What happened to the state's earlier flows.
        attempt: ScheduledAttempt,
    },
}

/// The delay after the first failure of a scheduled flow. It doubles up to the maximum.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// One start of a state's scheduled flow. The default is the first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledAttempt {
    /// The number of earlier attempts.
    pub failures: u64,
    /// Whether the flow waits for an operator, because the previous attempt may have changed the
    /// ledger. The hospital would not do, because a restart retries its flows.
    pub starts_paused: bool,
}

/// The next start of a scheduled flow that has failed. It applies only to an unconsumed state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduledRetry {
    /// The state that scheduled the flow.
    pub state: StateRef,
    /// The flow and the end of its backoff.
    pub schedule: Schedule,
    /// The attempt to start.
    pub attempt: ScheduledAttempt,
}

/// The parameters with which a flow was started. They are stored with its first commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlowStart {
    /// The registered name of the flow.
    pub class: String,
    /// The flow's arguments, as JSON.
    pub arguments: String,
    /// The idempotency key that the client supplied with the start request.
    pub client_id: Option<ClientId>,
    /// The client, peer or service that started the flow.
    pub origin: Origin,
    /// The start time, according to the node's clock.
    pub started_at: Timestamp,
}

impl FlowStart {
    /// Returns the client ID together with the RPC user who supplied it.
    pub fn scoped_client_id(&self) -> Option<ScopedClientId> {
        let Origin::Rpc { user } = &self.origin else { return None };
        let id = self.client_id.clone()?;
        Some(ScopedClientId { user: user.clone(), id })
    }

    /// Describes the start of the flow named `class` for a
    /// [`SchedulableState`](quorate_ledger::SchedulableState) that is due.
    pub fn scheduled(
        state: StateRef,
        class: &str,
        attempt: ScheduledAttempt,
        now: Timestamp,
    ) -> Self {
        Self {
            class: class.to_owned(),
            arguments: serde_json::json!({ "state": state }).to_string(),
            client_id: None,
            origin: Origin::Scheduled { state, attempt },
            started_at: now,
        }
    }

    /// Returns the retry to commit with the `outcome` of this flow, if it is scheduled and needs one.
    ///
    /// The retry is a new flow, because a replay would repeat the recorded failure.
    pub fn scheduled_retry(&self, outcome: &FlowOutcome, now: Timestamp) -> Option<ScheduledRetry> {
        let Origin::Scheduled { state, attempt } = self.origin else {
            return None;
        };
        let starts_paused = match outcome {
            FlowOutcome::Completed { .. } | FlowOutcome::Killed => return None,
            FlowOutcome::Failed { .. } => false,
            FlowOutcome::Unknown(_) => true,
        };
        let factor = 2_u32.saturating_pow(attempt.failures.try_into().unwrap_or(u32::MAX));
        let due_at = now + FIRST_RETRY_DELAY.saturating_mul(factor).min(MAX_RETRY_DELAY);
        Some(ScheduledRetry {
            state,
            schedule: Schedule { due_at, flow: self.class.clone() },
            attempt: ScheduledAttempt { failures: attempt.failures + 1, starts_paused },
        })
    }
}

/// A request to record a transaction in the store.
#[derive(Debug, Clone, PartialEq)]
pub struct Recording {
    /// The transaction to record.
    pub transaction: SignedTransaction,
    /// Selects which of the transaction's outputs are added to the vault.
    pub states: StatesToRecord,
    /// Whether to record the transaction as in flight (not final yet) or final, or to delete it.
    pub finality: Finality,
    /// Whether the node must not reveal that it has the transaction, because that could link it to a
    /// fresh key. A stored transaction stays hidden until a final recording lacks this flag, and one that
    /// is not hidden never becomes so.
    pub is_hidden: bool,
}

impl Recording {
    /// Creates a recording without the signatures that `transaction` does not require. The store
    /// merges the signatures of all copies. A peer could otherwise pad its copy up to the limit, and
    /// leave no space for the notary's signature or for those of another copy.
    pub fn new(
        transaction: &SignedTransaction,
        states: StatesToRecord,
        finality: Finality,
    ) -> Self {
        let transaction = transaction.without_unrequired_signatures();
        Self { transaction, states, finality, is_hidden: false }
    }

    /// Creates a recording of a transaction that the store already has. It stays hidden if it is.
    pub fn of_stored(
        transaction: SignedTransaction,
        states: StatesToRecord,
        finality: Finality,
    ) -> Self {
        Self { transaction, states, finality, is_hidden: true }
    }
}

/// Whether this node sent a transaction to the peer or received it from the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Direction {
    /// This node received the transaction.
    Received,
    /// This node sent the transaction.
    Sent,
}

/// The members to which a [`Distribution`] applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Audience {
    /// The node with this legal name.
    Node(X500Name),
    /// The nodes that have this key when they ask. It need not be in the network map before that.
    Owner(PublicKey),
}

/// A distribution record, which notes that a transaction was exchanged with a peer. A peer that has
/// lost data gets back exactly the transactions that these records name.
///
/// The store keeps one record per transaction and peer. It merges repeated exchanges by keeping
/// [`Direction::Sent`], the widest visibility and the first client tag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Distribution {
    /// The ID of the transaction. The transaction itself may be recorded later, or never.
    pub tx: TxId,
    /// The peer that may recover the transaction.
    pub peer: Audience,
    /// Which side sent the transaction.
    pub direction: Direction,
    /// Which outputs the *peer* keeps in its vault once the transaction is final.
    pub visibility: StatesToRecord,
    /// The tag of the client ID with which the peer's flow was started, if any.
    pub client_tag: Option<ClientTag>,
}

/// A transaction that this node owes to an [informed](crate::Session::informed) party once it is
/// final. As a flow, it makes one attempt to deliver the transaction.
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    BorshSerialize,
    BorshDeserialize,
)]
#[serde(deny_unknown_fields)]
pub struct Delivery {
    /// The ID of the transaction.
    pub tx: TxId,
    /// The identity key of the party.
    pub recipient: PublicKey,
    /// The name of the flow whose responder the party runs.
    pub flow: String,
}

/// What a node needs to get a transaction back after a rollback of its database. The node encrypts
/// it, and the notary's workers store it.
#[derive(Debug, Clone, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Deposit {
    /// The transaction, with the signatures that the node has so far.
    pub transaction: SignedTransaction,
    /// The outputs that the node has agreed to keep once it is final. A backchain has none.
    pub states: StatesToRecord,
    /// The tag of the client ID whose flow made the transaction.
    pub client_tag: Option<ClientTag>,
    /// The deliveries that the node owes once it is final.
    pub deliveries: Vec<Delivery>,
    /// The parties that must accept it before this node has it notarised. Its signers do not show
    /// that, because an oracle never gets the whole transaction.
    pub recipients: BTreeSet<X500Name>,
}

impl Deposit {
    /// Creates a deposit without a client tag, deliveries or recipients.
    pub fn new(transaction: &SignedTransaction, states: StatesToRecord) -> Self {
        let transaction = transaction.without_unrequired_signatures();
        Self {
            transaction,
            states,
            client_tag: None,
            deliveries: Vec::new(),
            recipients: BTreeSet::new(),
        }
    }
}

/// Identifies a message in the inbox.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct InboxId {
    /// The stream on which the message has arrived. Its peer is the sending node.
    pub stream: StreamId,
    /// The message's number among those received on the stream. Numbers start at 1 and increase.
    pub sequence: u64,
}

/// The outcome of a finished flow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FlowOutcome {
    /// The flow returned a result.
    Completed {
        /// The flow's result, as JSON.
        result: String,
    },
    /// The flow returned an error.
    Failed {
        /// The [`FlowError`](crate::FlowError), as JSON.
        error: String,
    },
    /// An operator killed the flow.
    Killed,
    /// The flow failed or was killed although its work may have taken effect. Its status is
    /// [`FlowStatus::Killed`].
    Unknown(UnknownOutcome),
}

/// An entry of a flow's timeline. Unlike the journal, the timeline is only for display: it holds no
/// messages or states, and a replay does not read it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimelineEvent {
    /// The time of the event, by the clock of the instance that ran the flow.
    pub at: Timestamp,
    /// What happened.
    pub kind: TimelineKind,
    /// The detail that [`TimelineKind`] describes.
    pub text: String,
}

/// The kind of a [`TimelineEvent`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimelineKind {
    /// The flow reported the text as its progress.
    Progress,
    /// The flow suspended. The text describes the message or timer that it awaits.
    Waiting,
    /// The flow began to sign or finalise a transaction. The text is the transaction's ID.
    Transaction,
    /// The flow was hospitalised. The text is the reason.
    Hospitalised,
    /// An operator paused the flow. The text is empty.
    Paused,
}

/// Identifies the last recovery of a notary in which this node has taken part. A commit may use a
/// decision of that notary only if the token has not changed since the node asked for the decision.
/// The recovered notary may lack it otherwise (decision 0066).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RecoveryToken {
    /// The legal name of the notary.
    pub notary: X500Name,
    /// A random value, or `None` before the first recovery.
    pub value: Option<String>,
}

/// The stored transactions and attachments that a flow has looked up and may rely on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Found {
    /// The final transactions.
    pub transactions: BTreeSet<TxId>,
    /// The attachments.
    pub attachments: BTreeSet<quorate_ledger::AttachmentId>,
}

impl Found {
    /// Returns whether there is neither a transaction nor an attachment.
    pub fn is_empty(&self) -> bool {
        self.transactions.is_empty() && self.attachments.is_empty()
    }
}

/// All changes that a flow made since its last checkpoint. The store commits them atomically.
#[derive(Debug, Clone, PartialEq)]
pub struct StepCommit {
    /// The ID of the flow.
    pub flow: FlowId,
    /// The parameters with which the flow was started. Present only in the flow's first commit.
    pub start: Option<FlowStart>,
    /// The status of the flow after this step.
    pub status: FlowStatus,
    /// The flow's versioned, encoded header (sessions and pending operation). It replaces the
    /// previous header.
    pub checkpoint: Vec<u8>,
    /// The new progress label, if the flow reported one since its last checkpoint.
    pub progress: Option<String>,
    /// The events to append to the flow's timeline.
    pub timeline: Vec<TimelineEvent>,
    /// The parties with which the flow has had sessions. If empty, the stored ones are kept.
    pub parties: BTreeSet<X500Name>,
    /// The operation results to append to the flow's replay journal: numbers and versioned bytes.
    pub entries: Vec<(u32, Vec<u8>)>,
    /// The messages that the flow processed in this step, which the commit deletes from the inbox.
    pub consumed: Vec<InboxId>,
    /// The tokens that a notary's decisions among `consumed` depend on. If one has changed, the store
    /// rejects the step: see [`Event::StepOutdated`](crate::Event::StepOutdated).
    pub recovery_tokens: BTreeSet<RecoveryToken>,
    /// The messages that the flow sent in this step. They leave the node only after the commit.
    pub outgoing: Vec<Envelope>,
    /// The ledger transactions that the flow recorded in this step.
    pub recordings: Vec<Recording>,
    /// The tag of the flow's client ID, which is stored with all `recordings` but backchains.
    pub client_tag: Option<ClientTag>,
    /// The outputs of `recordings` that the flow has soft-locked, each with the number of the
    /// operation that locked it. The store writes the locks together with the states, so that no
    /// other flow can select them. It ignores them if the flow ends in the same commit. If the
    /// transaction is already final, it rejects the step: see
    /// [`Event::StepOutdated`](crate::Event::StepOutdated).
    pub locked: BTreeMap<StateRef, u32>,
    /// What the flow has found in the store in this step. The store keeps it until the flow finishes. If
    /// it has been archived since, the store rejects the step: see
    /// [`Event::LookupOutdated`](crate::Event::LookupOutdated).
    pub found: Found,
    /// The exchanges of transactions with peers that the flow completed in this step.
    pub distributions: Vec<Distribution>,
    /// The deliveries that the node owes from now on, unless their transactions become void.
    pub deliveries: Vec<Delivery>,
    /// The flow's drafts that the recorded transactions reference, which become attachments.
    pub attachments: Vec<AttachmentHandle>,
    /// The piece of an attachment that the flow received in this step.
    pub piece: Option<DraftPiece>,
    /// The data that the flow staged for a backchain transfer in this step.
    pub staged: Option<StagedWrites>,
    /// The flow's outcome. Present only in the last commit, which also deletes the flow's journal
    /// and releases its soft locks.
    pub outcome: Option<FlowOutcome>,
}

/// The stored state of a flow, from which the flow can be resumed.
#[derive(Debug, Clone, PartialEq)]
pub struct Checkpoint {
    /// The ID of the flow.
    pub flow: FlowId,
    /// The parameters with which the flow was started.
    pub start: FlowStart,
    /// The status of the flow at its last commit.
    pub status: FlowStatus,
    /// The flow's versioned, encoded header (sessions and pending operation).
    pub header: Vec<u8>,
    /// The last progress step that the flow reported.
    pub progress: Option<String>,
    /// The recorded results of the flow's operations, for replay, ordered by sequence number.
    pub entries: Vec<(u32, Vec<u8>)>,
    /// Describes the corruption if part of the checkpoint is unreadable. The other fields then hold
    /// the readable parts. Such a flow waits for an operator, and its stored data is left
    /// unchanged.
    pub damage: Option<String>,
}
