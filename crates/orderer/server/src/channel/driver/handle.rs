//! The handle through which other components use a running channel.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use quorate_blockstore::BlockStore;
use quorate_consensus::RaftId;
use quorate_fabric::config::ChannelConfig;
use tokio::sync::{mpsc, oneshot, watch};

use super::inbox::InboxSender;
use super::peers::Peers;
use super::submissions::{PendingSubmission, SubmissionSender};
use crate::channel::events::{Halt, View};
use crate::channel::label::{Label, log};
use crate::channel::leaders::{LeaderHistory, LeaderPeriod};
use crate::channel::rollback::Divergence;
use crate::channel::status::RaftStatus;
use crate::channel::{Submission, SubmitError};

/// Capacity of the queue of status and shutdown requests. Senders wait while it is full.
const MAX_QUEUED_CONTROL_REQUESTS: usize = 16;

/// A handle to a channel of which this orderer is a consenter. Cheap to clone.
#[derive(Clone)]
pub struct ChannelHandle {
    shared: Arc<Shared>,
}

struct Shared {
    label: Label,
    store: BlockStore,
    peers: Arc<dyn Peers>,
    view: watch::Receiver<View>,
    leader: watch::Receiver<RaftId>,
    history: watch::Receiver<LeaderHistory>,
    halted: watch::Receiver<Option<Halt>>,
    is_recovering: Arc<AtomicBool>,
    divergence: watch::Receiver<Option<Divergence>>,
    submissions: SubmissionSender,
    inbox: InboxSender,
    control: mpsc::Sender<ControlRequest>,
}

impl ChannelHandle {
    /// Creates a channel's handle, and the counterparts with which the channel's task publishes its
    /// state and receives status and shutdown requests.
    pub(super) fn new(
        label: Label,
        config: Arc<ChannelConfig>,
        store: BlockStore,
        peers: Arc<dyn Peers>,
        submissions: SubmissionSender,
        inbox: InboxSender,
    ) -> (Self, Publisher, mpsc::Receiver<ControlRequest>) {
        let publisher = Publisher {
            view: watch::Sender::new(View {
                config,
                consenters: Arc::from([]),
                active: Arc::from([]),
            }),
            leader: watch::Sender::new(RaftId::NONE),
            history: watch::Sender::new(LeaderHistory::default()),
            halted: watch::Sender::new(None),
            is_recovering: Arc::default(),
            divergence: watch::Sender::new(None),
        };
        let (control, requests) = mpsc::channel(MAX_QUEUED_CONTROL_REQUESTS);
        let shared = Arc::new(Shared {
            label,
            store,
            peers,
            view: publisher.view.subscribe(),
            leader: publisher.leader.subscribe(),
            history: publisher.history.subscribe(),
            halted: publisher.halted.subscribe(),
            is_recovering: publisher.is_recovering.clone(),
            divergence: publisher.divergence.subscribe(),
            submissions,
            inbox,
            control,
        });
        (Self { shared }, publisher, requests)
    }

    /// Returns the channel's name.
    pub fn id(&self) -> &str {
        self.shared.label.channel()
    }

    /// Returns the current channel configuration.
    pub fn config(&self) -> Arc<ChannelConfig> {
        self.shared.view.borrow().config.clone()
    }

    /// Subscribes to the state that message validation needs: the configuration, the consenters and
    /// the active consenters.
    pub fn view(&self) -> watch::Receiver<View> {
        self.shared.view.clone()
    }

    /// Returns the channel's block store.
    pub fn store(&self) -> &BlockStore {
        &self.shared.store
    }

    /// Subscribes to the leader's Raft ID, which is [`RaftId::NONE`] while there is no leader.
    pub fn leader(&self) -> watch::Receiver<RaftId> {
        self.shared.leader.clone()
    }

    /// Returns the channel's recent leaders.
    pub(crate) fn leader_history(&self) -> LeaderHistory {
        self.shared.history.borrow().clone()
    }

    /// Returns whether this orderer lost the channel's WAL and no leader has restored the entries
    /// yet. Until then, the channel cannot rely on this orderer for a quorum.
    pub fn is_recovering(&self) -> bool {
        self.shared.is_recovering.load(Ordering::Acquire)
    }

    /// Returns how this orderer's history differs from that of other consenters, if it does.
    pub fn divergence(&self) -> Option<Divergence> {
        *self.shared.divergence.borrow()
    }

    /// Returns whether another orderer leads and validates forwarded messages before responding.
    ///
    /// If so, the caller need not verify the signature of a normal message. If a different leader
    /// ends up ordering the message, it is validated at that point.
    pub fn leader_validates(&self) -> bool {
        let leader = *self.shared.leader.borrow();
        leader != RaftId::NONE && self.shared.peers.validates_forwarded(leader)
    }

    /// Returns the status of the channel's Raft group as this orderer sees it, or `None` if the
    /// channel has stopped.
    pub async fn raft_status(&self) -> Option<RaftStatus> {
        self.request(ControlRequest::Status).await
    }

    /// Prepares the channel for process exit: transfers leadership if this orderer leads, and stops
    /// accepting submissions.
    ///
    /// Resolves when the orderer can exit without disrupting the channel. That may never happen, so
    /// apply a timeout.
    pub async fn prepare_shutdown(&self) {
        // A channel that has already stopped is ready for shutdown.
        self.request(ControlRequest::PrepareShutdown).await;
    }

    /// Sends a status or shutdown request to the channel's task and waits for the response. Returns
    /// `None` if the channel stopped.
    async fn request<T>(&self, request: fn(oneshot::Sender<T>) -> ControlRequest) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.shared.control.send(request(reply)).await.ok()?;
        response.await.ok()
    }

    /// Subscribes to the reason why the channel stopped, which is `None` while it runs.
    pub fn halted(&self) -> watch::Receiver<Option<Halt>> {
        self.shared.halted.clone()
    }

    /// Logs that the channel has stopped. Call this only after publishing the channel's new status,
    /// because scripts wait for the line and then query the status at once.
    pub(crate) fn log_stopped(&self) {
        log!(info, self.shared.label, "Raft node stopped");
    }

    /// Submits a message for ordering and waits for the acknowledgement that [`Submission::ack`]
    /// selects. Dropping the future does not cancel a submission that is already queued.
    ///
    /// # Errors
    /// Returns an error if the message was rejected, or if the channel could not order it or has
    /// stopped.
    pub async fn submit(&self, submission: Submission) -> Result<(), SubmitError> {
        self.enqueue(submission).await?.wait().await
    }

    /// Queues a submission and returns a handle to await its result, so that a caller can pipeline
    /// submissions in order. Waits while the queue is full.
    ///
    /// # Errors
    /// Returns an error if the channel has stopped.
    pub async fn enqueue(&self, submission: Submission) -> Result<PendingSubmission, SubmitError> {
        self.shared.submissions.send(submission).await
    }

    /// Delivers a consensus message from consenter `from`. Never blocks, and drops the message if
    /// the queue is full.
    pub fn step(&self, from: RaftId, payload: Bytes, metadata: Bytes) {
        self.shared.inbox.send(from, payload, metadata);
    }
}

impl std::fmt::Debug for ChannelHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ChannelHandle").field("id", &self.id()).finish_non_exhaustive()
    }
}

/// A status or shutdown request to the task that runs a channel.
pub(super) enum ControlRequest {
    Status(oneshot::Sender<RaftStatus>),
    /// Starts a graceful shutdown. The channel's task responds when the process may exit.
    PrepareShutdown(oneshot::Sender<()>),
}

/// The sending side through which a channel's task updates the state that its handles read.
pub(super) struct Publisher {
    view: watch::Sender<View>,
    leader: watch::Sender<RaftId>,
    history: watch::Sender<LeaderHistory>,
    halted: watch::Sender<Option<Halt>>,
    is_recovering: Arc<AtomicBool>,
    divergence: watch::Sender<Option<Divergence>>,
}

impl Publisher {
    pub(super) fn set_view(&self, view: View) {
        self.view.send_replace(view);
    }

    pub(super) fn set_leader(&self, leader: RaftId) {
        self.leader.send_replace(leader);
    }

    pub(super) fn record_leader(&self, previous_end: i64, next: Option<LeaderPeriod>) {
        self.history.send_modify(|history| history.record(previous_end, next));
    }

    pub(super) fn set_halted(&self, halt: Halt) {
        self.halted.send_replace(Some(halt));
    }

    pub(super) fn set_divergence(&self, divergence: Option<Divergence>) {
        self.divergence.send_replace(divergence);
    }

    pub(super) fn set_recovering(&self, is_recovering: bool) {
        self.is_recovering.store(is_recovering, Ordering::Release);
    }
}
