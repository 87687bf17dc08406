//! The inputs, outputs and settings of the state machine that runs all flows, as plain data.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use serde::Serialize;

use crate::commit::{Checkpoint, FlowStart, FlowStatus, InboxId, Origin, StepCommit};
use crate::error::HostError;
use crate::header::FlowHeader;
use crate::ids::{ClientId, FlowId};
use crate::in_doubt::Commitments;
use crate::journal::{HostRequest, Reply};
use crate::message::Envelope;
use crate::network::MAX_BACKOFF_STEPS;
use crate::trace::FlowTrace;
use crate::values::AccountScope;
use crate::values::LogLevel;

/// The retry policy for transient failures of work that the node does for a flow, such as a query.
#[derive(Debug, Clone)]
pub struct RetryPolicy {
    /// The number of failed attempts at one request after which its flow goes to the flow hospital.
    pub attempts: u32,
    /// The delay before the first retry of a flow's failed request.
    pub initial_backoff: Duration,
    /// Each subsequent retry delay, as a percentage of the previous delay.
    pub growth_percent: u32,
    /// The maximum delay between attempts at a flow's failed request.
    pub max_backoff: Duration,
    /// The retry policy for signing requests that fail because the key's HSM is unreachable.
    pub signing: SigningRetries,
}

/// The retry policy for signing requests while the key's HSM is unreachable. The delays come from
/// [`RetryPolicy`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SigningRetries {
    /// The number of times that signing is retried after the first attempt fails to reach the HSM.
    pub retries: u32,
    /// If true, a flow that exhausts its signing retries is sent to the flow hospital. If false,
    /// the flow's code receives an error.
    pub hospitalise: bool,
}

impl Default for SigningRetries {
    fn default() -> Self {
        Self { retries: 2, hospitalise: false }
    }
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self {
            attempts: 10,
            initial_backoff: Duration::from_millis(200),
            growth_percent: 180,
            max_backoff: Duration::from_secs(30),
            signing: SigningRetries::default(),
        }
    }
}

impl RetryPolicy {
    pub(super) fn backoff_after(&self, failures: u32) -> Duration {
        let mut backoff = self.initial_backoff;
        for _ in 1..failures.min(MAX_BACKOFF_STEPS) {
            backoff = (backoff.saturating_mul(self.growth_percent) / 100).min(self.max_backoff);
        }
        backoff
    }
}

/// The limits on the number of a node's flows and on the memory and storage that they use.
#[derive(Debug, Clone)]
pub struct Limits {
    /// The maximum number of unfinished flows, applied separately to locally started flows and to
    /// responder flows.
    ///
    /// At the limit, new starts are rejected and new incoming sessions are held. The two kinds are
    /// counted separately because started flows wait for responders and must not starve them. A
    /// peer may use no more responder slots than remain free, so a single peer gets at most half
    /// and other peers can still get a slot.
    pub flows: usize,
    /// Additional slots, for both started and responder flows, that are reserved for the node's
    /// system flows ([`standard::is_system`](crate::standard::is_system)). These flows must work
    /// even when the node is overloaded.
    pub system_flows: usize,
    /// The maximum number of pending messages in one session. If a peer sends more, the session is
    /// ended. The limit is per session, so a peer cannot crowd out a flow's other counterparties.
    pub messages_per_session: usize,
    /// The maximum number of received messages that wait for their flows, across all flows. A party
    /// may use no more of this budget than remains free. If it sends more, the session is ended.
    pub waiting_messages: usize,
    /// The memory budget for pending messages and suspended flows, in bytes. A party may use no
    /// more of the budget than remains free. Anything that does not fit is reloaded from the store
    /// on demand.
    pub waiting_bytes: usize,
    /// The storage quota per peer, in bytes. It covers the peer's unconsumed messages and the
    /// journals of the responder flows that the peer started. Once the quota is reached, a further
    /// message from the peer's flows ends its session.
    ///
    /// This is also the only limit on the memory that those flows use while they are loaded, commit
    /// or wait for the node, because only a suspended flow can be evicted. A peer can make all its
    /// flows run at once, so the quota must fit in memory a few times.
    pub peer_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            flows: 50_000,
            system_flows: 100,
            messages_per_session: 1_000,
            waiting_messages: 500_000,
            waiting_bytes: 128 * 1024 * 1024,
            peer_bytes: 256 * 1024 * 1024,
        }
    }
}

/// A stored flow without its journal.
pub struct StoredHeader {
    pub(super) checkpoint: Checkpoint,
    pub(super) header: Box<FlowHeader>,
    pub(super) journal_bytes: usize,
}

impl StoredHeader {
    /// Decodes the header of `checkpoint`, whose entries are left out. Their size, `journal_bytes`,
    /// matters only for a responder, because it counts against the peer's storage quota.
    ///
    /// Returns `None` if the checkpoint is damaged. The flow must then be restored in full.
    pub fn decode(checkpoint: Checkpoint, journal_bytes: usize) -> Option<Self> {
        let header = Box::new(FlowHeader::decode(&checkpoint.header).ok()?);
        checkpoint.damage.is_none().then_some(Self { checkpoint, header, journal_bytes })
    }

    /// Returns the ID of the flow.
    pub fn flow(&self) -> FlowId {
        self.checkpoint.flow
    }

    /// Returns the parameters with which the flow was started.
    pub fn start(&self) -> &FlowStart {
        &self.checkpoint.start
    }
}

impl fmt::Debug for StoredHeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StoredHeader").field(&self.flow()).finish()
    }
}

/// An input to the state machine that runs all flows of a node.
#[derive(Debug)]
pub enum Event {
    /// Starts a flow. The request must already have passed
    /// [`Machine::check_start`](super::Machine::check_start).
    Start {
        /// A new, unique flow ID.
        flow: FlowId,
        /// The name, arguments and origin of the flow.
        start: FlowStart,
        /// The accounts for which alone the flow may act, if its RPC user is limited.
        scope: Option<AccountScope>,
        /// The flow's distributed tracing IDs, if the flow is traced.
        trace: Option<FlowTrace>,
        /// 32 secret random bytes from which the flow's random values are derived.
        seed: [u8; 32],
    },
    /// Resumes a stored flow, either during the adoption of its partition and before any of that
    /// partition's messages is delivered, or in response to [`Action::Load`].
    Restore {
        /// The stored state of the flow.
        checkpoint: Box<Checkpoint>,
        /// 32 secret random bytes from which the flow's random values are derived.
        seed: [u8; 32],
    },
    /// Restores a flow that [`Machine::expect_flow`](super::Machine::expect_flow) has announced,
    /// without its journal. The machine emits [`Action::Load`] when the flow has to run.
    RestoreHeader {
        /// The stored state of the flow.
        stored: Box<StoredHeader>,
        /// 32 secret random bytes from which the flow's random values are derived.
        seed: [u8; 32],
    },
    /// Delivers a message that is durably stored in the inbox. Each message must be delivered once
    /// per adoption of its partition, in the order of its stream.
    Deliver {
        /// The ID of the message in the inbox.
        inbox: InboxId,
        /// The message to deliver to a flow. Its sender has been authenticated.
        envelope: Box<Envelope>,
        /// 32 secret random bytes for the random values of the responder flow, if one starts.
        seed: [u8; 32],
    },
    /// Reports that an [`Action::Load`] could not read the flow from the store, or that an expected
    /// flow no longer exists.
    NotRestored {
        /// The ID of the flow that could not be loaded.
        flow: FlowId,
        /// The reason why the flow could not be read from the store.
        reason: String,
    },
    /// Reports the result of an [`Action::Fetch`], which loads a flow's message from the inbox.
    Fetched {
        /// The ID of the flow that needs the message.
        flow: FlowId,
        /// The ID of the message in the inbox.
        inbox: InboxId,
        /// The message, or the reason why it could not be read.
        result: Result<Box<Envelope>, Box<dyn Error + Send + Sync>>,
    },
    /// Reports the result of a flow's request ([`Action::Execute`]). Each request must get exactly
    /// one result, however long it takes. Otherwise the flow never makes another request.
    HostResult {
        /// The ID of the flow that made the request.
        flow: FlowId,
        /// The position of the answered request among the flow's operations.
        sequence: u32,
        /// The node's reply to the flow's request, or the error.
        result: Result<Reply, HostError>,
    },
    /// Reports that the flow's latest [`Action::Commit`] is durable.
    Committed {
        /// The ID of the flow whose checkpoint was committed.
        flow: FlowId,
    },
    /// Reports that the store rejected the flow's latest [`Action::Commit`] and changed nothing. If
    /// this was the first commit of a locally started flow, the flow is discarded.
    CommitFailed {
        /// The ID of the flow whose checkpoint the store rejected.
        flow: FlowId,
        /// The reason why the store rejected the flow's checkpoint.
        reason: String,
    },
    /// Reports that the store rejected the flow's latest [`Action::Commit`], because it locks a state
    /// that was already in the vault, or has an earlier [`RecoveryToken`](crate::RecoveryToken). The
    /// flow is replayed, and then requests the lock from the store, or the decision from the notary.
    StepOutdated {
        /// The ID of the flow whose step the store rejected.
        flow: FlowId,
    },
    /// Reports that the store rejected the flow's latest [`Action::Commit`], because something that the
    /// step has [found](crate::StepCommit::found) has been archived since. The flow repeats the step, even
    /// its first one, and then finds that item missing.
    LookupOutdated {
        /// The ID of the flow whose step the store rejected.
        flow: FlowId,
    },
    /// Fires the flow timers that are due: sleeps, receive timeouts and retries of failed requests.
    Tick,
    /// Kills a flow at an operator's request. If the flow has [`FlowView::commitments`], its outcome
    /// is [`FlowOutcome::Unknown`](crate::FlowOutcome::Unknown).
    Kill {
        /// The ID of the flow to kill.
        flow: FlowId,
    },
    /// Pauses a flow at an operator's request.
    Pause {
        /// The ID of the flow to pause.
        flow: FlowId,
    },
    /// Resumes a paused or hospitalised flow at an operator's request.
    Retry {
        /// The ID of the flow to resume.
        flow: FlowId,
    },
}

impl Event {
    /// Returns the flow that the event is for, or `None` for a message or a tick.
    pub(crate) fn flow(&self) -> Option<FlowId> {
        match self {
            Self::Start { flow, .. }
            | Self::NotRestored { flow, .. }
            | Self::Fetched { flow, .. }
            | Self::HostResult { flow, .. }
            | Self::Committed { flow }
            | Self::CommitFailed { flow, .. }
            | Self::StepOutdated { flow }
            | Self::LookupOutdated { flow }
            | Self::Kill { flow }
            | Self::Pause { flow }
            | Self::Retry { flow } => Some(*flow),
            Self::Restore { checkpoint, .. } => Some(checkpoint.flow),
            Self::RestoreHeader { stored, .. } => Some(stored.flow()),
            Self::Deliver { .. } | Self::Tick => None,
        }
    }
}

/// Work that the state machine that runs all flows asks its caller to do. The actions of each flow
/// must be carried out in order.
#[derive(Debug, PartialEq)]
pub enum Action {
    /// Commit a flow's checkpoint and other changes atomically, then send the flow's messages.
    Commit(Box<StepCommit>),
    /// Delete a message from the inbox and queue the optional reply, in a single commit.
    Discard {
        /// The ID of the inbox message to delete.
        inbox: InboxId,
        /// The message to send back to the sender, if any.
        reply: Option<Box<Envelope>>,
    },
    /// Delete a peer's [reset](Envelope::resets) from the inbox and queue the messages that end the
    /// partition's sessions with that peer, in a single commit.
    EndSessions {
        /// The ID of the inbox message.
        inbox: InboxId,
        /// The messages to queue, some for the peer and some for this node.
        messages: Vec<Envelope>,
    },
    /// Perform a flow's request, such as signing, and report the result with [`Event::HostResult`].
    Execute {
        /// The ID of the flow that makes the request.
        flow: FlowId,
        /// The position of the request among the flow's operations. Together with the flow ID, it
        /// forms the request's idempotency key.
        sequence: u32,
        /// The flow's request for the node to perform, such as signing or a vault query.
        request: HostRequest,
    },
    /// Load the flow from the store and report the result with [`Event::Restore`] or
    /// [`Event::NotRestored`].
    Load {
        /// The ID of the flow to load.
        flow: FlowId,
    },
    /// Load a message from the inbox and report the result with [`Event::Fetched`].
    Fetch {
        /// The ID of the flow that needs the message.
        flow: FlowId,
        /// The ID of the message in the inbox.
        inbox: InboxId,
    },
    /// Write a message of [`Context::log`](crate::Context::log).
    Log {
        /// The ID of the flow.
        flow: FlowId,
        /// The registered name of the flow.
        class: String,
        /// The severity of the message.
        level: LogLevel,
        /// The text, which is short and has no control characters.
        message: String,
    },
}

/// The reason why a request to start a flow was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FlowStartError {
    /// No flow with this name can be started by clients.
    #[error(
        "no installed application has a flow '{class}' that clients may start, or its \
         application is retired; available flows: {known}"
    )]
    UnknownFlow {
        /// The requested flow name.
        class: String,
        /// A comma-separated list of the flows that clients may start.
        known: String,
    },
    /// The arguments do not match the flow's fields.
    #[error("invalid arguments for flow {class}: {reason}")]
    InvalidArguments {
        /// The requested flow name.
        class: String,
        /// The error from deserialising the flow's arguments.
        reason: String,
    },
    /// The node is in draining mode.
    #[error(
        "the node is in draining mode and does not start new flows; try again when draining \
         mode is disabled"
    )]
    Draining,
    /// The node already runs the maximum number of flows, so the client must retry later.
    #[error("the node has reached its limit of {limit} running flows; try again later")]
    Busy {
        /// The maximum number of concurrent flows.
        limit: usize,
    },
}

/// The retry status of a flow's request to the node that failed transiently. See [`RetryPolicy`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct TransientFailure {
    /// The kind of flow operation that failed and is being retried.
    pub operation: &'static str,
    /// The error from the most recent attempt at the flow's operation.
    pub reason: String,
    /// The number of failed attempts at the flow's operation so far.
    pub failures: u32,
    /// The time at which the flow's operation first failed.
    pub since: Timestamp,
    /// The time of the operation's next retry, or `None` while an attempt is in progress.
    pub next_attempt: Option<Timestamp>,
}

/// A summary of an unfinished flow, for operators.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct FlowView {
    /// The ID of the flow.
    pub flow: FlowId,
    /// The registered name of the flow.
    pub class: String,
    /// The idempotency key that the client supplied with the start request.
    pub client_id: Option<ClientId>,
    /// The client, peer or service that started the flow.
    pub origin: Origin,
    /// The current status of the flow.
    pub status: FlowStatus,
    /// Whether a commit of the flow is in progress, so that `status` may not be durable yet.
    pub is_committing: bool,
    /// The last progress step that the flow reported.
    pub progress: Option<String>,
    /// A description of the message, timer or request that the flow is waiting for.
    pub waiting_for: Option<String>,
    /// The time at which the flow was started.
    pub started_at: Timestamp,
    /// When the flow was stopped or resumed, or last made progress: it received a message, recorded
    /// a transaction or changed its progress step. A retry is no progress.
    pub since: Timestamp,
    /// The reason why the flow is in the flow hospital, if it is.
    pub hospital_reason: Option<String>,
    /// The number of times the flow has been hospitalised without making progress in between.
    pub admissions: u32,
    /// Present if the flow's pending operation has failed and is being retried automatically.
    pub transient_failure: Option<TransientFailure>,
    /// The parties with which the flow has open sessions.
    pub peers: Vec<X500Name>,
    /// The transactions that killing the flow would not undo.
    pub commitments: Commitments,
}

impl FlowView {
    /// Returns the [`hospital_reason`](Self::hospital_reason) in the encoded header of a flow's
    /// checkpoint, for a flow that this process does not run.
    pub fn stored_hospital_reason(header: &[u8]) -> Option<String> {
        match crate::header::FlowHeader::decode(header) {
            Ok(header) => header.hospital_record.map(|record| record.reason),
            Err(error) => Some(format!("cannot read the flow's checkpoint: {error}")),
        }
    }
}
