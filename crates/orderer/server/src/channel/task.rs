//! The driver of the channel state machine: a task that waits for events, passes them in, and
//! performs the resulting actions in order.
//!
//! The driver owns the queues. Submissions stay queued while the channel cannot accept more, which
//! applies backpressure to clients. Consensus messages that do not fit are dropped, because Raft
//! retransmits. The queue of WAL completions is limited by the number of writes in progress.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{FuturesUnordered, StreamExt as _};
use quorate_blockstore::{BlockStore, StoredBlock};
use quorate_consensus::snapshots::SnapshotFiles;
use quorate_consensus::{GroupId, Wal};
use quorate_fabric::config::CreatedChannel;
use quorate_fabric::raftpb::is_heartbeat;
use quorate_identity::UnixTime;
use quorate_orderer_admin::status::Progress;
use quorate_runtime::tasks::{blocking, error_chain};
use quorate_runtime::{Clock, Shutdown, Tasks};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{error, info, warn};

use super::core::{
    Action, Channel, ChannelSetup, Event, ForwardId, Gauges, Halt, LOG, Now, SetupError, Ticket,
    View,
};
use super::metrics::ChannelMetrics;
use super::ordering::STOPPED;
use super::raft_status::RaftStatus;
use super::{ChannelHandle, Submission, SubmitError};
use crate::channel::{ForwardError, Member, Transaction};
use crate::metrics::RateEstimator;

/// Capacity of a channel's submission queue.
pub const MAX_QUEUED_SUBMISSIONS: usize = 1024;

/// Maximum number of submissions dequeued at once. The channel must park the rest if it pauses
/// after the first.
const MAX_SUBMISSION_BATCH: usize = 256;

/// Capacity of a channel's queue of incoming consensus messages.
pub const MAX_QUEUED_MESSAGES: usize = 1024;

/// Maximum total size of a channel's queued consensus messages, in bytes. A larger message is
/// accepted if the queue is empty.
pub const MAX_QUEUED_MESSAGE_BYTES: usize = 64 << 20;

/// Maximum number of consensus messages dequeued at once.
const MAX_MESSAGE_BATCH: usize = 64;

/// Maximum size in bytes of a heartbeat that may be deferred to the next tick. At most one
/// heartbeat per consenter is deferred.
const MAX_DEFERRED_HEARTBEAT_BYTES: usize = 4096;

/// Bytes of appended blocks after which the ledger is synced in the background.
///
/// A snapshot must wait for the unsynced remainder, and all consenters snapshot at the same block.
/// Syncing a whole `SnapshotIntervalSize` at that point would stall the channel.
const SYNC_AHEAD_BYTES: usize = 1 << 20;

/// Interval at which the driver polls the transport for rejections and certificate rotations.
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Capacity of the queue of status and shutdown requests. Senders wait while it is full.
const MAX_QUEUED_CONTROL_REQUESTS: usize = 16;

/// A channel's connection to its other consenters.
pub trait Peers: Send + Sync + 'static {
    /// Replaces the consenter set. `members` includes this orderer.
    fn connect(&self, members: Vec<Member>);

    /// Sends a consensus message, given in chunks, with best-effort delivery. Never blocks.
    fn send(&self, to: u64, payload: Vec<Bytes>, metadata: Bytes);

    /// Keeps a connection to consenter `id`, and resolves when connecting has failed for the whole
    /// `timeout`.
    fn wait_unreachable(&self, id: u64, timeout: Duration) -> BoxFuture<'static, ()>;
    /// Returns whether another consenter has rejected this orderer as a non-member since the last
    /// call.
    fn take_non_member_rejection(&self) -> bool {
        false
    }

    /// Returns the Raft IDs of the consenters that have not yet presented their new certificates
    /// after a rotation.
    fn rotated(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Returns whether consenter `to` validates forwarded transactions and responds to each of
    /// them.
    fn validates_forwarded(&self, to: u64) -> bool;

    /// Forwards a transaction to consenter `to`. Resolves when that consenter has accepted it or,
    /// if the consenter sends no responses, when the connection has taken it.
    ///
    /// An unvalidated transaction is sent only to a consenter that validates it. A transaction
    /// restricted to a term is sent only to a consenter that enforces the restriction.
    fn forward(
        &self,
        to: u64,
        transaction: Transaction,
    ) -> BoxFuture<'static, Result<(), ForwardError>>;
}

/// Whether this orderer is a consenter according to the newest configuration block of the other
/// orderers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipStatus {
    /// The configuration block with this number does not list this orderer.
    Evicted(u64),
    /// The configuration block with this number lists this orderer.
    Member(u64),
}

/// Fetches a channel's blocks and configuration from its other orderers.
pub trait BlockFetcher: Send + Sync + 'static {
    /// Fetches verified, consecutive blocks from `first` up to at most `last`. Retries until it has
    /// at least one block.
    fn fetch(&self, first: u64, last: u64) -> BoxFuture<'static, Vec<StoredBlock>>;

    /// Fetches the newest configuration block and checks whether it lists this orderer. Returns
    /// `None` if no orderer that is at least as up to date as this one could be reached.
    fn check_membership(&self) -> BoxFuture<'static, Option<MembershipStatus>>;
}

/// Creates the channels that the blocks of a system channel request.
pub trait ChannelCreator: Send + Sync + 'static {
    /// Makes the new channel's genesis block durable and starts the channel. A channel that already
    /// has blocks is left unchanged.
    ///
    /// Dropping the future may leave the genesis block on disk without the channel being started.
    fn create(&self, channel: CreatedChannel) -> BoxFuture<'static, Result<(), String>>;
}

/// The dependencies that [`start`] needs to run a channel.
pub struct ChannelStart {
    /// The initial state of the state machine.
    pub setup: ChannelSetup,
    /// The channel's block store.
    pub store: BlockStore,
    /// The WAL that all channels share.
    pub log: Wal,
    /// The ID of the channel's Raft group in the WAL.
    pub group: GroupId,
    /// The directory in which snapshot files are saved.
    pub snapshots: SnapshotFiles,
    /// The connection to the other consenters.
    pub peers: Arc<dyn Peers>,
    /// Fetches missing blocks from other orderers.
    pub replication: Arc<dyn BlockFetcher>,
    /// Creates new channels. Set only for a system channel.
    pub creator: Option<Arc<dyn ChannelCreator>>,
    /// The source of time for ticks and timeouts.
    pub clock: Clock,
    /// The metrics that the channel updates.
    pub metrics: ChannelMetrics,
    /// Called when the Raft group's first WAL write is durable. Until then the group has sent no
    /// vote or acknowledgement.
    pub on_first_write: Option<Box<dyn FnOnce() + Send>>,
}

/// The state that a [`ChannelHandle`] shares with the driver task.
pub(super) struct ChannelShared {
    pub(super) name: String,
    raft_id: u64,
    pub(super) view: watch::Receiver<View>,
    pub(super) leader: watch::Receiver<u64>,
    pub(super) halted: watch::Receiver<Option<Halt>>,
    /// The latest value of [`Channel::is_recovering`].
    pub(super) is_recovering: Arc<AtomicBool>,
    pub(super) store: BlockStore,
    peers: Arc<dyn Peers>,
    submissions: mpsc::Sender<(Submission, oneshot::Sender<SubmitResult>)>,
    messages: mpsc::Sender<(u64, Bytes, Bytes)>,
    message_bytes: Arc<AtomicUsize>,
    heartbeats: Arc<DeferredHeartbeats>,
    control: mpsc::Sender<ControlRequest>,
}

/// Heartbeats and heartbeat responses that wait for the next tick instead of waking the channel.
/// With a thousand channels most receive nothing else, and a wake-up costs more than processing the
/// heartbeat.
struct DeferredHeartbeats {
    clock: Clock,
    may_defer: AtomicBool,
    waiting: Mutex<Vec<Heartbeat>>,
}

struct Heartbeat {
    arrived: Now,
    from: u64,
    payload: Bytes,
    metadata: Bytes,
}

impl DeferredHeartbeats {
    fn waiting(&self) -> MutexGuard<'_, Vec<Heartbeat>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Defers the message if it is a heartbeat, and returns whether it was deferred. A second
    /// heartbeat from the same consenter is not deferred, because it may need a prompt reaction.
    fn try_defer(&self, from: u64, payload: &Bytes, metadata: &Bytes) -> bool {
        let may_defer = self.may_defer.load(Ordering::Relaxed)
            && payload.len() + metadata.len() <= MAX_DEFERRED_HEARTBEAT_BYTES
            && is_heartbeat(payload);
        if !may_defer {
            return false;
        }
        let mut waiting = self.waiting();
        let first = waiting.iter().all(|heartbeat| heartbeat.from != from);
        if first {
            waiting.push(Heartbeat {
                arrived: now(&self.clock),
                from,
                payload: payload.clone(),
                metadata: metadata.clone(),
            });
        }
        first
    }
}

/// A request to the driver that is not a submission or a consensus message.
enum ControlRequest {
    /// Requests the Raft status.
    Status(oneshot::Sender<RaftStatus>),
    /// Starts a graceful shutdown. The driver responds when the process may exit.
    PrepareShutdown(oneshot::Sender<()>),
}

type SubmitResult = Result<(), SubmitError>;

/// A queued submission whose result can be awaited.
#[derive(Debug)]
#[must_use = "the submission may fail, so its result should be awaited"]
pub struct PendingSubmission(oneshot::Receiver<SubmitResult>);

impl PendingSubmission {
    /// Waits for the result of the submission.
    ///
    /// # Errors
    /// Returns an error if the message was rejected, or if the channel could not order it or has
    /// stopped.
    pub async fn wait(self) -> Result<(), SubmitError> {
        self.0
            .await
            .unwrap_or_else(|_| Err(SubmitError::Unavailable(STOPPED.to_owned())))
    }
}

impl ChannelShared {
    pub(super) fn log_stopped(&self) {
        info!(target: LOG, channel = %self.name, node = self.raft_id, "Raft node stopped");
    }

    pub(super) fn leader_validates(&self) -> bool {
        let leader = *self.leader.borrow();
        leader != 0 && self.peers.validates_forwarded(leader)
    }

    pub(super) async fn enqueue(
        &self,
        submission: Submission,
    ) -> Result<PendingSubmission, SubmitError> {
        let (response, pending) = oneshot::channel();
        self.submissions
            .send((submission, response))
            .await
            .map_err(|_| SubmitError::Unavailable(STOPPED.to_owned()))?;
        Ok(PendingSubmission(pending))
    }

    /// Returns the Raft status, or `None` if the channel has stopped.
    pub(super) async fn raft_status(&self) -> Option<RaftStatus> {
        let (reply, response) = oneshot::channel();
        self.control
            .send(ControlRequest::Status(reply))
            .await
            .ok()?;
        response.await.ok()
    }

    pub(super) async fn prepare_shutdown(&self) {
        let (reply, done) = oneshot::channel();
        // A channel that has already stopped is ready for shutdown.
        if self
            .control
            .send(ControlRequest::PrepareShutdown(reply))
            .await
            .is_ok()
        {
            let _ = done.await;
        }
    }

    pub(super) fn step(&self, from: u64, payload: Bytes, metadata: Bytes) {
        if self.heartbeats.try_defer(from, &payload, &metadata) {
            return;
        }
        let bytes = payload.len();
        let queued_bytes = self.message_bytes.load(Ordering::Relaxed);
        if queued_bytes > 0 && queued_bytes + bytes > MAX_QUEUED_MESSAGE_BYTES {
            return;
        }
        self.message_bytes.fetch_add(bytes, Ordering::Relaxed);
        if self.messages.try_send((from, payload, metadata)).is_err() {
            self.message_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

/// The reason why the driver task exits.
enum StopReason {
    /// A shutdown was requested.
    Requested,
    /// The channel halted.
    Halted(Halt),
}

/// The result of a WAL write.
enum WalCompletion {
    Written(u64),
    Failed(String),
}

/// Starts the driver task of a channel.
///
/// The task exits when the channel halts ([`ChannelHandle::halted`] gives the reason) or when
/// `tasks` is stopped. Aborting the task loses no message that was acknowledged in committed mode.
///
/// # Errors
/// Returns an error if the Raft options are invalid, or if the consenter set cannot be derived from
/// the newest block.
pub fn start(start: ChannelStart, tasks: &Tasks) -> Result<ChannelHandle, SetupError> {
    let view = View {
        config: start.setup.config.clone(),
        consenters: Arc::from([]),
        active: Arc::from([]),
    };
    let now = now(&start.clock);
    let core = Channel::new(start.setup, now)?;
    let name = view.config.channel_id().to_owned();
    let (view_tx, view) = watch::channel(view);
    let (leader_tx, leader) = watch::channel(0);
    let (halted_tx, halted) = watch::channel(None);
    let (submissions, submissions_rx) = mpsc::channel(MAX_QUEUED_SUBMISSIONS);
    let (messages, messages_rx) = mpsc::channel(MAX_QUEUED_MESSAGES);
    // The queue holds one item per write in progress, which Raft's limit on in-flight entries keeps
    // small.
    let (done, done_rx) = mpsc::unbounded_channel();
    let message_bytes = Arc::new(AtomicUsize::new(0));
    let heartbeats = Arc::new(DeferredHeartbeats {
        clock: start.clock.clone(),
        may_defer: AtomicBool::new(false),
        waiting: Mutex::default(),
    });
    let (control, control_rx) = mpsc::channel(MAX_QUEUED_CONTROL_REQUESTS);
    let is_recovering = Arc::new(AtomicBool::new(core.is_recovering()));
    let shared = Arc::new(ChannelShared {
        name: name.clone(),
        raft_id: core.raft_id(),
        view,
        leader,
        halted,
        is_recovering: is_recovering.clone(),
        store: start.store.clone(),
        peers: start.peers.clone(),
        submissions,
        messages,
        message_bytes: message_bytes.clone(),
        heartbeats: heartbeats.clone(),
        control,
    });
    let gauges = Gauges::default();
    let driver = ChannelDriver {
        name: name.clone(),
        core,
        store: start.store,
        log: start.log,
        group: start.group,
        snapshots: Arc::new(start.snapshots),
        peers: start.peers,
        replication: start.replication,
        creator: start.creator,
        clock: start.clock,
        metrics: start.metrics,
        on_first_write: start.on_first_write,
        gauges,
        view: view_tx,
        leader: leader_tx,
        halted: halted_tx,
        is_recovering,
        done,
        tickets: HashMap::new(),
        next_ticket: 0,
        forwards: FuturesUnordered::new(),
        unsynced_bytes: 0,
        syncing: None,
        fetching: None,
        eviction_check: None,
        leader_watch: None,
        rotated: Vec::new(),
        next_peer_poll: Duration::ZERO,
        shutdown_waiter: None,
        message_bytes,
        heartbeats,
        rate_estimator: RateEstimator::default(),
        progress: None,
    };
    let shutdown = tasks.shutdown().clone();
    tasks.spawn(format!("channel {name}"), async move {
        driver
            .run(submissions_rx, messages_rx, control_rx, done_rx, shutdown)
            .await;
        Ok::<(), std::convert::Infallible>(())
    });
    Ok(ChannelHandle { shared })
}

/// Awaits `future`, or never resolves if it is `None`.
async fn await_optional<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

fn now(clock: &Clock) -> Now {
    Now {
        monotonic: clock.monotonic(),
        wall: UnixTime(clock.now_seconds()),
    }
}

type SyncFuture = BoxFuture<'static, Result<(), String>>;

struct BlockFetch {
    last: u64,
    future: BoxFuture<'static, Vec<StoredBlock>>,
}

struct ChannelDriver {
    name: String,
    core: Channel,
    store: BlockStore,
    log: Wal,
    group: GroupId,
    snapshots: Arc<SnapshotFiles>,
    peers: Arc<dyn Peers>,
    replication: Arc<dyn BlockFetcher>,
    creator: Option<Arc<dyn ChannelCreator>>,
    clock: Clock,
    metrics: ChannelMetrics,
    on_first_write: Option<Box<dyn FnOnce() + Send>>,
    gauges: Gauges,
    view: watch::Sender<View>,
    leader: watch::Sender<u64>,
    halted: watch::Sender<Option<Halt>>,
    is_recovering: Arc<AtomicBool>,
    done: mpsc::UnboundedSender<WalCompletion>,
    tickets: HashMap<Ticket, oneshot::Sender<SubmitResult>>,
    next_ticket: u64,
    forwards: FuturesUnordered<BoxFuture<'static, (ForwardId, Result<(), ForwardError>)>>,
    /// Bytes of blocks appended since the last sync started.
    unsynced_bytes: usize,
    syncing: Option<SyncFuture>,
    fetching: Option<BlockFetch>,
    eviction_check: Option<BoxFuture<'static, Option<MembershipStatus>>>,
    /// The watched leader's Raft ID, and a future that resolves when it becomes unreachable.
    leader_watch: Option<(u64, BoxFuture<'static, ()>)>,
    /// The last result of [`Peers::rotated`] that was passed to the state machine.
    rotated: Vec<u64>,
    /// The time at which the transport is polled next.
    next_peer_poll: Duration,
    /// Notified when the channel is ready for the process to exit.
    shutdown_waiter: Option<oneshot::Sender<()>>,
    message_bytes: Arc<AtomicUsize>,
    heartbeats: Arc<DeferredHeartbeats>,
    /// Estimates the rate of a catch-up across all of its fetches.
    rate_estimator: RateEstimator,
    progress: Option<Progress>,
}

impl ChannelDriver {
    async fn run(
        mut self,
        mut submissions: mpsc::Receiver<(Submission, oneshot::Sender<SubmitResult>)>,
        mut messages: mpsc::Receiver<(u64, Bytes, Bytes)>,
        mut control: mpsc::Receiver<ControlRequest>,
        mut done: mpsc::UnboundedReceiver<WalCompletion>,
        shutdown: Shutdown,
    ) {
        // No capacity is reserved, because with a thousand channels most are idle.
        let mut submitted = Vec::new();
        let mut received = Vec::new();
        loop {
            self.poll_peers();
            // Perform all pending actions before waiting for the next event.
            match self.perform_actions(&shutdown).await {
                Ok(()) => {}
                Err(StopReason::Requested) => break,
                Err(StopReason::Halted(halt)) => {
                    self.halted.send_replace(Some(halt));
                    break;
                }
            }
            if self.core.is_ready_for_shutdown()
                && let Some(shutdown_waiter) = self.shutdown_waiter.take()
            {
                // The requester may no longer be waiting.
                let _ = shutdown_waiter.send(());
            }
            self.enforce_wal_share();
            // Update the progress even while no blocks arrive.
            if let Some(last) = self.fetching.as_ref().map(|fetching| fetching.last) {
                self.update_progress(self.core.tip().number + 1, last + 1);
            }
            let deadline = self.core.deadline();
            let wait = deadline.saturating_sub(self.clock.monotonic());
            let fetched =
                await_optional(self.fetching.as_mut().map(|fetching| &mut fetching.future));
            let eviction_result = await_optional(self.eviction_check.as_mut());
            let synced = await_optional(self.syncing.as_mut());
            let unreachable = await_optional(
                self.leader_watch
                    .as_mut()
                    .map(|(leader, unreachable)| unreachable.map(|()| *leader)),
            );
            let accepts = self.core.accepts_submissions();
            let may_defer = self.core.is_quiescent();
            self.heartbeats
                .may_defer
                .store(may_defer, Ordering::Relaxed);
            tokio::select! {
                () = shutdown.requested() => break,
                Some(done) = done.recv() => match done {
                    WalCompletion::Written(number) => {
                        if let Some(begun) = self.on_first_write.take() {
                            begun();
                        }
                        self.handle_event(Event::Written(number));
                    }
                    WalCompletion::Failed(reason) => {
                        error!(target: LOG, channel = %self.name, node = self.core.raft_id(),
                            "Stopping the channel because a WAL write failed: {reason}");
                        self.halted.send_replace(Some(Halt::Failed(reason)));
                        break;
                    }
                },
                count = messages.recv_many(&mut received, MAX_MESSAGE_BATCH), if !messages.is_closed() || !messages.is_empty() => {
                    if count > 0 {
                        for (from, payload, metadata) in received.drain(..) {
                            self.message_bytes.fetch_sub(payload.len(), Ordering::Relaxed);
                            self.handle_event(Event::Message { from, payload, metadata });
                        }
                    }
                }
                count = submissions.recv_many(&mut submitted, MAX_SUBMISSION_BATCH), if accepts && (!submissions.is_closed() || !submissions.is_empty()) => {
                    if count > 0 {
                        let mut batch = Vec::with_capacity(count);
                        for (submission, response) in submitted.drain(..) {
                            self.next_ticket += 1;
                            let ticket = Ticket(self.next_ticket);
                            self.tickets.insert(ticket, response);
                            batch.push((ticket, submission));
                        }
                        self.handle_event(Event::Submit(batch));
                    }
                }
                Some(request) = control.recv() => match request {
                    ControlRequest::Status(reply) => {
                        let status = RaftStatus {
                            progress: self.progress,
                            ..self.core.raft_status()
                        };
                        // The requester may no longer be waiting.
                        let _ = reply.send(status);
                    }
                    ControlRequest::PrepareShutdown(reply) => {
                        self.shutdown_waiter = Some(reply);
                        self.handle_event(Event::PrepareShutdown);
                    }
                },
                Some((id, result)) = self.forwards.next(), if !self.forwards.is_empty() => {
                    self.handle_event(Event::Forwarded(id, result));
                    // The leader sends responses in batches, so drain all that are ready in one
                    // iteration.
                    while let Some(Some((id, result))) = self.forwards.next().now_or_never() {
                        self.handle_event(Event::Forwarded(id, result));
                    }
                }
                outcome = synced => {
                    self.syncing = None;
                    if let Err(reason) = outcome {
                        self.halted.send_replace(Some(self.store_failed(&reason)));
                        break;
                    }
                }
                blocks = fetched => {
                    let last = self.fetching.take().map_or(0, |fetching| fetching.last);
                    self.handle_event(Event::Pulled(blocks));
                    let next = self.core.tip().number + 1;
                    self.update_progress(next, last + 1);
                    if next <= last && !self.core.is_halted() {
                        self.fetch(next, last);
                    }
                }
                response = eviction_result => {
                    self.eviction_check = None;
                    match response {
                        Some(MembershipStatus::Evicted(number)) => self.handle_event(Event::Evicted(number)),
                        Some(MembershipStatus::Member(number)) => self.handle_event(Event::StillMember(number)),
                        None => {}
                    }
                }
                leader = unreachable => {
                    self.leader_watch = None;
                    self.handle_event(Event::PeerUnreachable(leader));
                }
                () = self.clock.sleep(wait) => {}
            }
            // Deliver deferred heartbeats first, or the tick would count the leader as silent.
            self.flush_heartbeats();
            self.core.handle_time(now(&self.clock));
        }
        self.metrics.remove(&self.name);
        // Dropping the response senders fails all submissions that are still waiting.
    }

    fn flush_heartbeats(&mut self) {
        let waiting = std::mem::take(&mut *self.heartbeats.waiting());
        for heartbeat in waiting {
            let Heartbeat {
                arrived,
                from,
                payload,
                metadata,
            } = heartbeat;
            let message = Event::Message {
                from,
                payload,
                metadata,
            };
            self.core.handle(arrived, message);
        }
    }

    /// Passes rejections and certificate rotations from the transport to the state machine, at most
    /// once per [`PEER_POLL_INTERVAL`].
    fn poll_peers(&mut self) {
        let now = self.clock.monotonic();
        if now < self.next_peer_poll {
            return;
        }
        self.next_peer_poll = now + PEER_POLL_INTERVAL;
        if self.peers.take_non_member_rejection() {
            self.handle_event(Event::RejectedAsNonMember);
        }
        let rotated = self.peers.rotated();
        if rotated != self.rotated {
            self.rotated.clone_from(&rotated);
            self.handle_event(Event::Rotated(rotated));
        }
    }

    /// Requests a snapshot if the shared WAL is too large and this channel exceeds its share. The
    /// resulting actions are performed in the next loop iteration, at most one tick later.
    fn enforce_wal_share(&mut self) {
        if let Some(share) = self.log.group_quota()
            && self.core.wal_usage_exceeds(share)
            && let Some(newest) = self.store.newest()
        {
            self.handle_event(Event::WalTooLarge(newest));
        }
    }

    /// Updates the catch-up progress and its metrics, and logs the progress periodically.
    fn update_progress(&mut self, height: u64, target: u64) {
        if let Some(sample) = self
            .rate_estimator
            .sample(self.clock.monotonic(), height, target)
        {
            self.progress = (height < target).then_some(sample.progress);
            let metrics = &self.metrics.replication;
            metrics.set_progress(&self.name, self.progress.as_ref());
            if sample.should_log {
                info!(target: LOG, channel = %self.name, node = self.core.raft_id(), "Catching up: {}", sample.progress);
            }
        }
    }

    fn handle_event(&mut self, event: Event) {
        // Deferred heartbeats arrived before this event.
        self.flush_heartbeats();
        self.core.handle(now(&self.clock), event);
    }

    fn fetch(&mut self, first: u64, last: u64) {
        self.fetching = Some(BlockFetch {
            last,
            future: self.replication.fetch(first, last),
        });
    }

    /// Performs all pending actions in order.
    ///
    /// # Errors
    /// Returns the reason if the driver must stop.
    async fn perform_actions(&mut self, shutdown: &Shutdown) -> Result<(), StopReason> {
        let urgent = self.core.urgent_actions();
        self.perform_batch(urgent, shutdown).await?;
        if self.core.has_more_actions() {
            // The sender tasks were woken on this thread. Let them run before block signing
            // occupies it.
            tokio::task::yield_now().await;
            let rest = self.core.actions();
            self.perform_batch(rest, shutdown).await?;
        }
        Ok(())
    }

    async fn perform_batch(
        &mut self,
        actions: Vec<Action>,
        shutdown: &Shutdown,
    ) -> Result<(), StopReason> {
        let mut halt = None;
        // Publish the flag before any new leader, because readiness requires both a leader and a
        // complete WAL.
        let is_recovering = self.core.is_recovering();
        self.is_recovering.store(is_recovering, Ordering::Release);
        for action in actions {
            match action {
                Action::Append(block) => {
                    // A write to the page cache is much faster than a hand-off to a blocking
                    // thread.
                    if let Err(error) = self.store.append(&block) {
                        return Err(StopReason::Halted(self.store_failed(&error_chain(&error))));
                    }
                    self.unsynced_bytes += block.encoded().len();
                    if self.unsynced_bytes >= SYNC_AHEAD_BYTES && self.syncing.is_none() {
                        self.syncing = Some(self.sync());
                    }
                }
                Action::CreateChannel(created) => {
                    let created = self.create(*created);
                    tokio::select! {
                        outcome = created => outcome.map_err(StopReason::Halted)?,
                        // The registrar starts the new channel, but it may be waiting for this task
                        // to stop.
                        () = shutdown.requested() => return Err(StopReason::Requested),
                    }
                }
                Action::Compare { number, hash } => {
                    let store = self.store.clone();
                    let read = blocking("compare block", move || store.read(number));
                    // A pruned block cannot be compared, and a corrupt block is reported when it is
                    // read for delivery.
                    if let Ok(Ok(Some(stored))) = read.await
                        && *stored.header_hash() != hash
                    {
                        self.handle_event(Event::Forked {
                            number,
                            stored: *stored.header_hash(),
                            committed: hash,
                        });
                    }
                }
                Action::SyncBlocks => {
                    if let Err(reason) = self.sync().await {
                        return Err(StopReason::Halted(self.store_failed(&reason)));
                    }
                }
                Action::Persist { number, write } => {
                    let done = self.done.clone();
                    let started = self.clock.monotonic();
                    let clock = self.clock.clone();
                    let duration = self
                        .metrics
                        .etcdraft
                        .data_persist_duration
                        .with([&self.name]);
                    self.log.append(
                        self.group,
                        write,
                        Box::new(move |result| {
                            duration.observe(clock.monotonic().saturating_sub(started));
                            let completion = match (result, number) {
                                (Ok(()), Some(number)) => WalCompletion::Written(number),
                                (Ok(()), None) => return,
                                (Err(error), _) => WalCompletion::Failed(error.to_string()),
                            };
                            // The receiver is gone if the channel has stopped.
                            let _ = done.send(completion);
                        }),
                    );
                }
                Action::SaveSnapshot(snapshot) => {
                    let files = self.snapshots.clone();
                    let started = self.clock.monotonic();
                    let saved = blocking("save snapshot file", move || files.save(&snapshot)).await;
                    let elapsed = self.clock.monotonic().saturating_sub(started);
                    self.metrics
                        .etcd
                        .snap_save_total
                        .observe(elapsed.as_secs_f64());
                    // Not fatal, because the WAL holds the snapshot and the file is only for
                    // operators.
                    if let Ok(Err(error)) = saved {
                        warn!(target: LOG, channel = %self.name, node = self.core.raft_id(),
                            "Failed to write a snapshot file: {error}");
                    }
                }
                Action::Send {
                    to,
                    payload,
                    metadata,
                } => self.peers.send(to, payload, metadata),
                Action::Forward {
                    id,
                    to,
                    transaction,
                } => {
                    let forward = self.peers.forward(to, transaction);
                    self.forwards
                        .push(Box::pin(async move { (id, forward.await) }));
                }
                Action::Reply(ticket, result) => {
                    if let Some(response) = self.tickets.remove(&ticket) {
                        // The submitter may no longer be waiting.
                        let _ = response.send(result);
                    }
                }
                Action::Leader(leader) => {
                    self.leader.send_replace(leader);
                }
                Action::Watch { leader, timeout } => {
                    let watch = |leader| (leader, self.peers.wait_unreachable(leader, timeout));
                    self.leader_watch = leader.map(watch);
                }
                Action::View(view) => {
                    self.view.send_replace(view);
                }
                Action::Connect(members) => self.peers.connect(members),
                Action::CatchUp { first, last } => self.fetch(first, last),
                Action::SuspectEviction(_) => {
                    if self.eviction_check.is_none() {
                        self.eviction_check = Some(self.replication.check_membership());
                    }
                }
                Action::Halt(reason) => halt = Some(reason),
            }
        }
        for duration in self.core.fill_durations() {
            self.metrics
                .blockcutter
                .block_fill_duration
                .with([&self.name])
                .observe(duration);
        }
        let gauges = self.core.gauges();
        self.metrics.record(&self.name, &self.gauges, &gauges);
        self.gauges = gauges;
        halt.map_or(Ok(()), |halt| Err(StopReason::Halted(halt)))
    }

    /// Creates the channel that a system channel block requests. The block is appended afterwards.
    async fn create(&mut self, created: CreatedChannel) -> Result<(), Halt> {
        let name = created.channel_id.clone();
        let outcome = match &self.creator {
            Some(creator) => creator.create(created).await,
            None => Err("this channel was not started as a system channel".to_owned()),
        };
        outcome.map_err(|reason| {
            error!(target: LOG, channel = %self.name, node = self.core.raft_id(),
                "Stopping the channel: cannot create channel {name}: {reason}");
            Halt::Failed(format!("cannot create channel {name}: {reason}"))
        })
    }

    /// Returns a future that makes all blocks appended so far durable.
    fn sync(&mut self) -> SyncFuture {
        self.unsynced_bytes = 0;
        let store = self.store.clone();
        Box::pin(async move {
            let synced = blocking("sync blocks", move || store.sync()).await;
            let synced = synced.map_err(|error| error.to_string())?;
            synced.map(drop).map_err(|error| error_chain(&error))
        })
    }

    fn store_failed(&self, reason: &str) -> Halt {
        error!(target: LOG, channel = %self.name, node = self.core.raft_id(),
            "Stopping the channel: cannot write its blocks: {reason}");
        Halt::Failed(reason.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quiescent_channel_defers_one_heartbeat_per_consenter() {
        let (clock, clock_control) = Clock::manual(0);
        let heartbeats = DeferredHeartbeats {
            clock,
            may_defer: AtomicBool::new(false),
            waiting: Mutex::default(),
        };
        let heartbeat = Bytes::from_static(&[0x08, 8, 0x10, 2]);
        let (vote, empty) = (Bytes::from_static(&[0x08, 5, 0x10, 2]), Bytes::new());
        assert!(!heartbeats.try_defer(1, &heartbeat, &empty));
        heartbeats.may_defer.store(true, Ordering::Relaxed);
        assert!(!heartbeats.try_defer(1, &vote, &empty));
        let long = Bytes::from(vec![0; MAX_DEFERRED_HEARTBEAT_BYTES]);
        assert!(!heartbeats.try_defer(1, &heartbeat, &long));
        assert!(heartbeats.try_defer(1, &heartbeat, &empty));
        clock_control.advance(Duration::from_millis(30));
        assert!(!heartbeats.try_defer(1, &heartbeat, &empty));
        assert!(heartbeats.try_defer(2, &heartbeat, &empty));
        let arrived = |waiting: &Heartbeat| (waiting.from, waiting.arrived.monotonic);
        let arrived: Vec<_> = heartbeats.waiting().iter().map(arrived).collect();
        assert_eq!(arrived[1].1, arrived[0].1 + Duration::from_millis(30));
    }
}
