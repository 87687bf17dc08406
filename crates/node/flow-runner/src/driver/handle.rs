//! The handle through which other components send commands to the flow driver and query flows.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use quorate_flow::{
    AccountScope, Checkpoint, Commitments, Envelope, FlowId, FlowStart, FlowStatus, FlowView,
    HostError, InboxId, MessageError, NetworkView, Origin, PartitionSet, Reply, ScopedClientId,
    SessionMessage, StoredHeader, TraceContext,
};
use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use quorate_ledger::TxId;
use quorate_runtime::{Clock, Tasks};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

use super::starts::{StartError, StartRequest, StartedFlow};
use crate::change_log::FlowChangeLog;

/// The maximum number of commands queued for the flow driver.
const QUEUE_CAPACITY: usize = 8_192;

/// The maximum total size, in bytes, of the P2P messages queued for the flow driver. Beyond it,
/// senders wait (backpressure). A single message may exceed it.
const MAX_QUEUED_BYTES: usize = 32 * 1024 * 1024;

/// The number of messages that may wait for their flows to be restored. Beyond it, senders wait.
pub(super) const MAX_PARKED_MESSAGES: usize = 100_000;

/// Whether the flows of all adopted partitions are restored.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Restoration {
    Complete,
    InProgress,
    /// In progress, and [`MAX_PARKED_MESSAGES`] is reached.
    Congested,
}

/// An action that an operator applies to one flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OperatorAction {
    /// Kills the flow even if it has [`Commitments`].
    Kill,
    Pause,
    Retry,
}

/// The reason why a checkpoint or message could not be read for a flow.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    #[error("the record that the flow needs is no longer in the database")]
    Missing,
    #[error(transparent)]
    Store(quorate_storage::Error),
    #[error(transparent)]
    Decode(#[from] MessageError),
}

/// The code hash of each contract, by name.
type ContractCodes = std::collections::BTreeMap<String, quorate_identity::SecureHash>;

pub(super) enum DriverCommand {
    Start(StartRequest),
    CountScheduled(String, oneshot::Sender<usize>),
    Deliver {
        inbox: InboxId,
        envelope: Envelope,
        /// Counts the message against the byte limit of the flow driver's queue until dropped.
        _budget_permit: OwnedSemaphorePermit,
    },
    Restore(Vec<Checkpoint>, oneshot::Sender<()>),
    Expect(Vec<(FlowId, String, Origin)>, oneshot::Sender<()>),
    RestoreHeaders {
        headers: Vec<StoredHeader>,
        missing: Vec<FlowId>,
        done: oneshot::Sender<()>,
    },
    HostResult {
        flow: FlowId,
        sequence: u32,
        result: Result<Reply, HostError>,
    },
    Loaded {
        flow: FlowId,
        result: Result<Box<Checkpoint>, ReadError>,
        _permit: OwnedSemaphorePermit,
    },
    Fetched {
        flow: FlowId,
        inbox: InboxId,
        result: Result<Box<Envelope>, ReadError>,
        _permit: OwnedSemaphorePermit,
    },
    BeginAdoption(PartitionSet),
    FinishAdoption(PartitionSet, oneshot::Sender<()>),
    Release(PartitionSet, oneshot::Sender<()>),
    OperatorAction {
        flow: FlowId,
        action: OperatorAction,
        reply: oneshot::Sender<bool>,
    },
    /// Kills a flow unless it has commitments. The driver checks and kills in one step, so that the
    /// flow cannot request notarisation in between.
    KillIfUncommitted(FlowId, oneshot::Sender<Result<bool, Commitments>>),
    ActiveTransactions(oneshot::Sender<HashSet<TxId>>),
    SetDraining(bool),
    SetNetworkView(Arc<NetworkView>),
    SetApplications(Arc<quorate_flow::FlowRegistry>, ContractCodes, oneshot::Sender<()>),
    SetUnavailableWorkers(BTreeSet<X500Name>),
    AwaitsAnyWorker(Vec<X500Name>, oneshot::Sender<bool>),
    /// Requests all unfinished flows, and the flow change log position that they reflect.
    Snapshot(oneshot::Sender<(u64, Vec<FlowView>)>),
    Hospital(oneshot::Sender<Vec<FlowView>>),
    Views(Vec<FlowId>, oneshot::Sender<Vec<FlowView>>),
    Statuses(oneshot::Sender<Vec<(FlowId, FlowStatus, Timestamp)>>),
    FindByClientId(ScopedClientId, oneshot::Sender<Option<FlowId>>),
}

/// A handle to the flow driver. Cheap to clone.
#[derive(Clone)]
pub struct DriverHandle {
    pub(super) commands: mpsc::Sender<DriverCommand>,
    /// Limits the total size of the queued messages, with one permit per byte.
    byte_budget: Arc<Semaphore>,
    pub(super) changes: Arc<FlowChangeLog>,
    running: watch::Receiver<usize>,
    restoration: watch::Receiver<Restoration>,
    partitions: watch::Receiver<PartitionSet>,
    tasks: Tasks,
}

impl DriverHandle {
    /// Sends a command to the flow driver. The command is dropped if the driver has stopped.
    async fn send(&self, command: DriverCommand) {
        let _ = self.commands.send(command).await;
    }

    /// Sends a command to the flow driver and awaits the reply. Returns `None` if it has stopped.
    async fn request<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> DriverCommand,
    ) -> Option<T> {
        let (reply, response) = oneshot::channel();
        self.send(command(reply)).await;
        response.await.ok()
    }

    /// Starts a flow and waits until the start is durable. With a `scope`, the flow acts only for those
    /// accounts. `parent` becomes the parent of its trace span.
    pub async fn start(
        &self,
        start: FlowStart,
        scope: Option<AccountScope>,
        parent: Option<TraceContext>,
    ) -> Result<StartedFlow, StartError> {
        let command = |reply| DriverCommand::Start(StartRequest { start, scope, parent, reply });
        self.request(command).await.ok_or(StartError::Stopping)?
    }

    /// Returns the number of this instance's unfinished scheduled flows that are named `class`.
    pub(crate) async fn count_scheduled(&self, class: &str) -> Result<usize, StartError> {
        self.wait_until_restored().await;
        let command = |reply| DriverCommand::CountScheduled(class.to_owned(), reply);
        self.request(command).await.ok_or(StartError::Stopping)
    }

    /// Starts to accept the flows and messages of `partitions`, but suspends their timers. An
    /// earlier [`release`](Self::release) of them must have returned.
    pub async fn begin_adoption(&self, partitions: PartitionSet) {
        self.send(DriverCommand::BeginAdoption(partitions)).await;
    }

    /// Restores flows from their stored checkpoints. All flows of a partition must be restored
    /// or [expected](Self::expect_flows) before its first message is delivered.
    pub async fn restore(&self, flows: Vec<Checkpoint>) {
        // Wait for each batch, so that the checkpoints are not all queued in memory at once.
        self.request(|done| DriverCommand::Restore(flows, done)).await;
    }

    /// Announces stored flows by their id, class and origin. Each must later be passed to
    /// [`Self::restore`] or [`Self::restore_headers`].
    pub async fn expect_flows(&self, flows: Vec<(FlowId, String, Origin)>) {
        self.request(|done| DriverCommand::Expect(flows, done)).await;
    }

    /// Restores expected flows without their journals, and forgets those that are `missing`.
    pub async fn restore_headers(&self, headers: Vec<StoredHeader>, missing: Vec<FlowId>) {
        let command = |done| DriverCommand::RestoreHeaders { headers, missing, done };
        self.request(command).await;
    }

    /// Waits until all expected flows are restored or the driver has stopped. Cancellation-safe.
    ///
    /// The methods that concern all flows or change a flow wait for this themselves. The others
    /// treat a flow that is not restored yet like a flow of another instance.
    pub async fn wait_until_restored(&self) {
        self.wait_for(|state| state == Restoration::Complete).await;
    }

    async fn wait_for(&self, is_reached: fn(Restoration) -> bool) {
        let mut restoration = self.restoration.clone();
        let _ = restoration.wait_for(|state| is_reached(*state)).await;
    }

    /// Notifies the flow driver that all stored messages of `partitions` have been delivered. Their
    /// timers may now fire, and new flows may start in them.
    pub async fn finish_adoption(&self, partitions: PartitionSet) {
        let command = |done| DriverCommand::FinishAdoption(partitions, done);
        self.request(command).await;
    }

    /// Stops and forgets the flows in `partitions`. Returns when none of their commits, requests or
    /// reads is in progress, or when the driver has stopped. If the future is dropped, the release
    /// may still take place.
    pub async fn release(&self, partitions: PartitionSet) {
        let command = |done| DriverCommand::Release(partitions, done);
        self.request(command).await;
    }

    /// Returns a watch channel with the partitions that are fully adopted and not being released.
    pub fn partitions(&self) -> watch::Receiver<PartitionSet> {
        self.partitions.clone()
    }

    /// Passes a received P2P message, which is in the inbox or buffered, to the flow driver.
    pub(crate) async fn deliver(&self, inbox: InboxId, envelope: Envelope) {
        match envelope.body {
            // A reset concerns all flows of its partition. The peer's later messages wait behind it.
            SessionMessage::Reset => self.wait_until_restored().await,
            _ => self.wait_for(|state| state != Restoration::Congested).await,
        }
        let size = envelope.body.size().clamp(1, MAX_QUEUED_BYTES);
        let byte_budget = Arc::clone(&self.byte_budget)
            .acquire_many_owned(u32::try_from(size).unwrap_or(u32::MAX));
        let Ok(_budget_permit) = byte_budget.await else {
            return;
        };
        let message = DriverCommand::Deliver { inbox, envelope, _budget_permit };
        // If the driver has stopped, the message stays in the inbox.
        self.send(message).await;
    }

    /// Kills, pauses or retries a flow. Returns `false` if no such flow is running.
    pub(crate) async fn apply_action(&self, flow: FlowId, action: OperatorAction) -> bool {
        self.wait_until_restored().await;
        let command = |reply| DriverCommand::OperatorAction { flow, action, reply };
        self.request(command).await.unwrap_or(false)
    }

    /// Kills a flow. Returns `false` if no such flow is running.
    ///
    /// # Errors
    /// Returns the transactions that killing the flow would not undo, and leaves the flow alone.
    pub(crate) async fn kill_if_uncommitted(&self, flow: FlowId) -> Result<bool, Commitments> {
        self.wait_until_restored().await;
        let command = |reply| DriverCommand::KillIfUncommitted(flow, reply);
        self.request(command).await.unwrap_or(Ok(false))
    }

    /// Returns the transactions that flows are working on, without paused and hospitalised flows.
    pub(crate) async fn active_transactions(&self) -> HashSet<TxId> {
        self.wait_until_restored().await;
        let active = self.request(DriverCommand::ActiveTransactions);
        active.await.unwrap_or_default()
    }

    /// Turns flow draining mode on or off. While on, clients and peers cannot start flows.
    pub async fn set_draining(&self, draining: bool) {
        self.send(DriverCommand::SetDraining(draining)).await;
    }

    /// Replaces the network map and parameters that flows see.
    pub async fn set_network_view(&self, network_view: Arc<NetworkView>) {
        self.send(DriverCommand::SetNetworkView(network_view)).await;
    }

    /// Replaces the flows and the contract codes, and returns when the state machine uses them.
    pub async fn set_applications(
        &self,
        registry: Arc<quorate_flow::FlowRegistry>,
        contracts: ContractCodes,
    ) {
        let (reply, applied) = oneshot::channel();
        self.send(DriverCommand::SetApplications(registry, contracts, reply)).await;
        // The driver drops the sender if it stops.
        let _ = applied.await;
    }

    /// Replaces the set of notary workers that flows avoid.
    pub(crate) async fn set_unavailable_workers(&self, workers: BTreeSet<X500Name>) {
        self.send(DriverCommand::SetUnavailableWorkers(workers)).await;
    }

    /// Returns true if a flow is waiting for one of these notary workers, or to retry one of them.
    pub(crate) async fn awaits_any_worker(&self, workers: Vec<X500Name>) -> bool {
        let command = |reply| DriverCommand::AwaitsAnyWorker(workers, reply);
        self.request(command).await.unwrap_or(false)
    }

    /// Returns all unfinished flows and the flow change log position that they reflect, or `None`
    /// if the flow driver has stopped.
    pub async fn snapshot(&self) -> Option<(u64, Vec<FlowView>)> {
        self.wait_until_restored().await;
        self.request(DriverCommand::Snapshot).await
    }

    /// Returns all unfinished flows.
    pub(crate) async fn views(&self) -> Vec<FlowView> {
        self.snapshot().await.unwrap_or_default().1
    }

    /// Returns the flows that are hospitalised or are retrying a failed operation.
    pub(crate) async fn hospital_views(&self) -> Vec<FlowView> {
        self.wait_until_restored().await;
        self.request(DriverCommand::Hospital).await.unwrap_or_default()
    }

    /// Returns the status of each unfinished flow and the time at which it entered that status.
    pub async fn statuses(&self) -> Vec<(FlowId, FlowStatus, Timestamp)> {
        self.wait_until_restored().await;
        let statuses = self.request(DriverCommand::Statuses).await;
        statuses.unwrap_or_default()
    }

    /// Returns the current status of each of `flows`, omitting those that have finished.
    pub(crate) async fn views_of(&self, flows: Vec<FlowId>) -> Vec<FlowView> {
        let command = |reply| DriverCommand::Views(flows, reply);
        self.request(command).await.unwrap_or_default()
    }

    /// Returns the current status of a flow, or `None` if it is unknown or has finished.
    pub async fn view(&self, flow: FlowId) -> Option<FlowView> {
        self.views_of(vec![flow]).await.pop()
    }

    /// Returns the running flow that has this client id.
    pub async fn find_by_client_id(&self, client_id: &ScopedClientId) -> Option<FlowId> {
        let command = |reply| DriverCommand::FindByClientId(client_id.clone(), reply);
        self.request(command).await.flatten()
    }

    /// Returns whether the flow driver task still processes commands.
    pub async fn is_responsive(&self) -> bool {
        let command = |reply| DriverCommand::Views(Vec::new(), reply);
        self.request(command).await.is_some()
    }

    /// Returns the in-memory log of recent flow status changes.
    pub fn changes(&self) -> &FlowChangeLog {
        &self.changes
    }

    /// Returns the task group that lives as long as the flow driver.
    pub fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    /// Returns a watch channel that holds the current number of unfinished flows.
    pub fn running(&self) -> watch::Receiver<usize> {
        self.running.clone()
    }
}

/// The receiving end of the channel from [`DriverHandle`] to the [`FlowDriver`](super::FlowDriver).
///
/// It is created before the driver, because the message router needs the handle and the driver
/// needs the router.
pub struct CommandChannel {
    pub(super) commands: mpsc::Receiver<DriverCommand>,
    pub running: watch::Sender<usize>,
    pub(super) restoration: watch::Sender<Restoration>,
    pub partitions: watch::Sender<PartitionSet>,
    pub flows: DriverHandle,
}

/// Creates a driver handle and the receiving end to pass to
/// [`FlowDriver::new`](super::FlowDriver::new).
pub fn command_channel(clock: &Clock, tasks: &Tasks) -> (DriverHandle, CommandChannel) {
    let (sender, commands) = mpsc::channel(QUEUE_CAPACITY);
    let (running, running_watch) = watch::channel(0);
    let restoration = watch::Sender::new(Restoration::Complete);
    let partitions = watch::Sender::new(PartitionSet::EMPTY);
    let process_start = u64::try_from(clock.now_micros()).unwrap_or(1);
    let flows = DriverHandle {
        commands: sender,
        byte_budget: Arc::new(Semaphore::new(MAX_QUEUED_BYTES)),
        changes: Arc::new(FlowChangeLog::starting_after(process_start)),
        running: running_watch,
        restoration: restoration.subscribe(),
        partitions: partitions.subscribe(),
        tasks: tasks.clone(),
    };
    let channel =
        CommandChannel { commands, running, restoration, partitions, flows: flows.clone() };
    (flows, channel)
}
