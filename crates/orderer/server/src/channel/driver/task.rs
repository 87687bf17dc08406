//! Starts a channel's task, and runs its event loop.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_blockstore::{BlockStore, StoreError};
use quorate_consensus::snapshots::SnapshotFiles;
use quorate_consensus::{GroupId, RaftId, Wal, WalError};
use quorate_fabric::config::CreatedChannel;
use quorate_runtime::tasks::{TaskFailure, error_chain};
use quorate_runtime::{Clock, Shutdown, Tasks};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::fetcher::{BlockFetcher, Fetched, Fetcher};
use super::handle::{ChannelHandle, ControlRequest, Publisher};
use super::inbox::{Inbox, inbox};
use super::ledger::{LedgerError, LedgerWriter};
use super::metrics::ChannelMetrics;
use super::now;
use super::peers::{PeerLink, Peers};
use super::submissions::{Submissions, submissions};
use super::wal::RaftStateWriter;
use crate::channel::events::{Action, Event, Halt};
use crate::channel::label::{Label, log};
use crate::channel::leaders::LeaderPeriod;
use crate::channel::setup::{ChannelSetup, SetupError};
use crate::channel::state_machine::Channel;
use crate::channel::status::{Gauges, RaftStatus};

/// Limits the channels that sign blocks at the same time. A channel that waits for an HSM occupies
/// one of the runtime's 512 blocking threads, and the runtime stalls if none is left.
static SIGNING_PERMITS: Semaphore = Semaphore::const_new(128);

/// Creates the channels that the blocks of a system channel request.
pub trait ChannelCreator: Send + Sync + 'static {
    /// Makes the new channel's genesis block durable and starts the channel. A channel that already
    /// has blocks is left unchanged.
    ///
    /// Dropping the future may leave the genesis block on disk without the channel being started.
    fn create(&self, channel: CreatedChannel)
    -> BoxFuture<'static, Result<(), CreateChannelError>>;
}

/// The reason why a channel that a system channel block requests could not be created.
#[derive(Debug, thiserror::Error)]
pub enum CreateChannelError {
    /// The new channel's genesis block could not be written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The task that writes the genesis block panicked.
    #[error(transparent)]
    Task(#[from] TaskFailure),
    /// The orderer is shutting down and starts no more channels.
    #[error("the orderer is stopping")]
    Stopping,
    /// The channel whose block requests the creation is not run as a system channel.
    #[error("cannot create a channel through a channel that was not started as a system channel")]
    NotSystemChannel,
}

/// The dependencies that [`start`] needs to run a channel.
pub struct ChannelStart {
    /// The initial state of the channel's ordering state machine.
    pub setup: ChannelSetup,
    /// The block store that holds the channel's ledger.
    pub store: BlockStore,
    /// The WAL that all channels share.
    pub log: Wal,
    /// The ID of the channel's Raft group in the WAL.
    pub group: GroupId,
    /// The directory in which the channel's Raft snapshot files are saved.
    pub snapshots: SnapshotFiles,
    /// The connection to the channel's other consenters.
    pub peers: Arc<dyn Peers>,
    /// Fetches missing blocks from other orderers.
    pub replication: Arc<dyn BlockFetcher>,
    /// Creates the channels that blocks request. Set only for a system channel.
    pub creator: Option<Arc<dyn ChannelCreator>>,
    /// The source of time for the channel's Raft ticks and timeouts.
    pub clock: Clock,
    /// The metrics that the channel updates.
    pub metrics: ChannelMetrics,
    /// Called when the Raft group's first WAL write is durable. Until then the group has sent no
    /// vote or acknowledgement.
    pub on_first_write: Option<Box<dyn FnOnce() + Send>>,
}

/// Starts the driver task of a channel.
///
/// The task exits when the channel halts ([`ChannelHandle::halted`] gives the reason) or when
/// `tasks` is stopped. Aborting the task loses no message that was acknowledged under `Quorate.Ack:
/// committed`.
///
/// # Errors
/// Returns an error if the Raft options are invalid, or if the consenter set cannot be derived from
/// the newest block.
pub fn start(start: ChannelStart, tasks: &Tasks) -> Result<ChannelHandle, SetupError> {
    let config = start.setup.config.clone();
    let label = Label::new(config.channel_id(), start.setup.raft_id);
    let clock = start.clock;
    let core = Channel::new(start.setup, now(&clock))?;
    let (submission_sender, submissions) = submissions();
    let (inbox_sender, inbox) = inbox(clock.clone());
    let store = start.store.clone();
    let peers = start.peers.clone();
    let (handle, publisher, control) =
        ChannelHandle::new(label.clone(), config, store, peers, submission_sender, inbox_sender);
    publisher.set_recovering(core.is_recovering());
    let driver = Driver {
        label,
        core,
        shutdown: tasks.shutdown().clone(),
        publisher,
        control,
        shutdown_waiter: None,
        submissions,
        inbox,
        peers: PeerLink::new(start.peers),
        fetcher: Fetcher::new(start.replication),
        ledger: LedgerWriter::new(start.store),
        raft_state: RaftStateWriter::new(
            start.log,
            start.group,
            start.snapshots,
            clock.clone(),
            start.on_first_write,
        ),
        creator: start.creator,
        metrics: start.metrics,
        recorded: Gauges::default(),
        clock,
    };
    tasks.spawn(format!("channel {}", handle.id()), async move {
        driver.run().await;
        Ok::<(), !>(())
    });
    Ok(handle)
}

/// The reason why the task that runs a channel exits.
enum Stop {
    ShutdownRequested,
    Halted(Halt),
    WalFailed(WalError),
    LedgerFailed(LedgerError),
    /// The channel with this name could not be created.
    CreationFailed(String, CreateChannelError),
}

struct Driver {
    label: Label,
    core: Channel,
    clock: Clock,
    shutdown: Shutdown,
    publisher: Publisher,
    control: mpsc::Receiver<ControlRequest>,
    /// Notified when the channel is ready for the process to exit.
    shutdown_waiter: Option<oneshot::Sender<()>>,
    submissions: Submissions,
    inbox: Inbox,
    peers: PeerLink,
    fetcher: Fetcher,
    ledger: LedgerWriter,
    raft_state: RaftStateWriter,
    creator: Option<Arc<dyn ChannelCreator>>,
    metrics: ChannelMetrics,
    /// The channel's metric values at the last export, from which counter increments are computed.
    recorded: Gauges,
}

impl Driver {
    async fn run(mut self) {
        let Err(stop) = self.run_until_stopped().await;
        if let Some(halt) = self.report(stop) {
            self.publisher.set_halted(halt);
        }
        self.metrics.remove(self.label.channel());
    }

    /// Logs the cause if the channel's task failed, and returns the stop reason to publish.
    fn report(&self, stop: Stop) -> Option<Halt> {
        let reason = match stop {
            Stop::ShutdownRequested => return None,
            Stop::Halted(halt) => return Some(halt),
            Stop::WalFailed(error) => {
                log!(error, self.label, "Stopping the channel because a WAL write failed: {error}");
                error.to_string()
            }
            Stop::LedgerFailed(error) => {
                let reason = error_chain(&error);
                log!(error, self.label, "Stopping the channel: cannot write its blocks: {reason}");
                reason
            }
            Stop::CreationFailed(name, error) => {
                let reason = format!("cannot create channel {name}: {}", error_chain(&error));
                log!(error, self.label, "Stopping the channel: {reason}");
                reason
            }
        };
        Some(Halt::Failed(reason))
    }

    async fn run_until_stopped(&mut self) -> Result<!, Stop> {
        let mut messages = Vec::new();
        loop {
            for event in self.peers.poll(self.clock.monotonic()) {
                self.handle_event(event);
            }
            // Perform all pending actions before waiting for the next event.
            self.perform_actions().await?;
            if self.core.is_ready_for_shutdown()
                && self.submissions.is_empty()
                && let Some(shutdown_waiter) = self.shutdown_waiter.take()
            {
                // The requester may no longer be waiting.
                let _ = shutdown_waiter.send(());
            }
            self.enforce_wal_share();
            // Update the progress even while no blocks arrive.
            if self.fetcher.is_fetching() {
                self.update_progress();
            }
            let wait = self.core.deadline().saturating_sub(self.clock.monotonic());
            let accepts = self.core.accepts_submissions();
            self.inbox.set_defer_heartbeats(self.core.is_quiescent());
            tokio::select! {
                () = self.shutdown.requested() => return Err(Stop::ShutdownRequested),
                written = self.raft_state.written() => {
                    self.handle_event(Event::Written(written.map_err(Stop::WalFailed)?));
                }
                true = self.inbox.receive(&mut messages) => {
                    for message in messages.drain(..) {
                        self.handle_event(self.inbox.release(message));
                    }
                }
                Some(event) = self.submissions.receive(), if accepts => self.handle_event(event),
                Some(request) = self.control.recv() => self.on_control_request(request),
                event = self.peers.next_event() => {
                    self.handle_event(event);
                    // The leader sends responses in batches, so drain all that are ready in one
                    // iteration.
                    while let Some(event) = self.peers.completed_forward() {
                        self.handle_event(event);
                    }
                }
                synced = self.ledger.synced() => synced.map_err(Stop::LedgerFailed)?,
                fetched = self.fetcher.next() => self.on_fetched(fetched),
                () = self.clock.sleep(wait) => {}
            }
            // Deliver deferred heartbeats first, or the tick would count the leader as silent.
            self.flush_heartbeats();
            self.core.handle_time(now(&self.clock));
        }
    }

    fn handle_event(&mut self, event: Event) {
        // Deferred heartbeats arrived before this event.
        self.flush_heartbeats();
        self.core.handle(now(&self.clock), event);
    }

    fn flush_heartbeats(&mut self) {
        for (arrived, heartbeat) in self.inbox.take_heartbeats() {
            self.core.handle(arrived, heartbeat);
        }
    }

    fn on_control_request(&mut self, request: ControlRequest) {
        match request {
            ControlRequest::Status(reply) => {
                // The requester may no longer be waiting.
                let _ = reply.send(RaftStatus {
                    progress: self.fetcher.progress(),
                    ..self.core.raft_status()
                });
            }
            ControlRequest::PrepareShutdown(reply) => {
                self.shutdown_waiter = Some(reply);
                self.handle_event(Event::PrepareShutdown);
            }
        }
    }

    fn on_fetched(&mut self, fetched: Fetched) {
        match fetched {
            Fetched::Blocks { blocks, last } => {
                self.handle_event(Event::BlocksFetched(blocks));
                self.update_progress();
                let next = self.core.tip().number + 1;
                if next <= last && !self.core.is_halted() {
                    self.fetcher.fetch(next, last);
                }
            }
            Fetched::Membership(Some(event)) => self.handle_event(event),
            Fetched::Membership(None) => {}
        }
    }

    fn update_progress(&mut self) {
        let now = self.clock.monotonic();
        let height = self.core.tip().number + 1;
        self.fetcher.update_progress(now, height, &self.label, &self.metrics);
    }

    /// Requests a snapshot if the shared WAL is too large and this channel uses more than its share
    /// of it. The resulting actions are performed in the next loop iteration, at most one tick
    /// later.
    fn enforce_wal_share(&mut self) {
        if let Some(share) = self.raft_state.quota()
            && self.core.wal_usage_exceeds(share)
            && let Some(newest) = self.ledger.newest()
        {
            self.handle_event(Event::WalTooLarge(newest));
        }
    }

    /// Performs, in order, the I/O that the channel's state machine has requested.
    async fn perform_actions(&mut self) -> Result<(), Stop> {
        let urgent = self.core.urgent_actions();
        self.perform_batch(urgent).await?;
        if self.core.has_more_actions() {
            // The sender tasks were woken on this thread. Let them run before block signing
            // occupies it.
            tokio::task::yield_now().await;
            let permit = SIGNING_PERMITS.acquire().await;
            let rest = self.core.actions();
            drop(permit);
            self.perform_batch(rest).await?;
        }
        Ok(())
    }

    async fn perform_batch(&mut self, actions: Vec<Action>) -> Result<(), Stop> {
        let mut halt = None;
        // Publish the flag before any new leader, because readiness requires both a leader and a
        // complete WAL.
        self.publisher.set_recovering(self.core.is_recovering());
        self.publisher.set_divergence(self.core.divergence());
        for action in actions {
            match action {
                Action::Append(block) => self.ledger.append(&block).map_err(Stop::LedgerFailed)?,
                Action::CreateChannel(created) => self.create_channel(*created).await?,
                Action::Compare { number, hash } => {
                    if let Some(forked) = self.ledger.compare(number, hash).await {
                        self.handle_event(forked);
                    }
                }
                Action::SyncBlocks => self.ledger.sync().await.map_err(Stop::LedgerFailed)?,
                Action::Persist { number, write } => {
                    self.raft_state.persist(number, write, &self.label, &self.metrics);
                }
                Action::SaveSnapshot(snapshot) => {
                    self.raft_state.save_snapshot(snapshot, &self.label, &self.metrics).await;
                }
                Action::Send { to, payload, metadata } => {
                    self.peers.transport().send(to, payload, metadata)
                }
                Action::Forward { id, to, transaction } => self.peers.forward(id, to, transaction),
                Action::Reply(ticket, result) => self.submissions.reply(ticket, result),
                Action::PublishLeader(leader) => self.publish_leader(leader),
                Action::WatchPeer { peer, timeout } => self.peers.watch(peer, timeout),
                Action::PublishView(view) => self.publisher.set_view(view),
                Action::SetMembers(members) => self.peers.transport().connect(members),
                Action::FetchBlocks { first, last } => self.fetcher.fetch(first, last),
                Action::SuspectEviction(_) => self.fetcher.check_membership(),
                Action::Halt(reason) => halt = Some(reason),
            }
        }
        let channel = self.label.channel();
        for duration in self.core.fill_durations() {
            self.metrics.observe_block_fill(channel, duration);
        }
        let gauges = self.core.gauges();
        self.metrics.record(channel, &self.recorded, &gauges);
        self.recorded = gauges;
        halt.map_or(Ok(()), |halt| Err(Stop::Halted(halt)))
    }

    fn publish_leader(&self, leader: RaftId) {
        let now = self.clock.now_micros();
        let next = (leader != RaftId::NONE).then(|| {
            let raft = self.core.raft_status();
            let member = raft.consenters.iter().find(|member| member.id == leader);
            let address = member.map(|member| member.address()).unwrap_or_default();
            LeaderPeriod {
                leader,
                address: address.into(),
                term: raft.status.term,
                start: now,
                end: None,
            }
        });
        // Most of a failover is the time to detect the failure, so the gap must include that time.
        let ended = self.core.previous_leader_end();
        let elapsed = self.clock.monotonic().saturating_sub(ended).as_micros();
        let end = now.saturating_sub(i64::try_from(elapsed).unwrap_or(i64::MAX));
        self.publisher.record_leader(end, next);
        self.publisher.set_leader(leader);
    }

    /// Creates the channel that a system channel block requests. The block is appended afterwards.
    async fn create_channel(&mut self, created: CreatedChannel) -> Result<(), Stop> {
        let name = created.channel_id.clone();
        let Some(creator) = &self.creator else {
            let error = CreateChannelError::NotSystemChannel;
            return Err(Stop::CreationFailed(name, error));
        };
        tokio::select! {
            result = creator.create(created) => {
                result.map_err(|error| Stop::CreationFailed(name, error))
            }
            // The registrar starts the new channel, but it may be waiting for this task to stop.
            () = self.shutdown.requested() => Err(Stop::ShutdownRequested),
        }
    }
}
