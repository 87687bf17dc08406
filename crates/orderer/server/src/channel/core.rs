//! The ordering protocol of one channel, as a deterministic state machine without I/O.
//!
//! A [`Channel`] takes events ([`Channel::handle`]) and the current time, and returns actions
//! ([`Channel::actions`]). The same events always produce the same actions. The driver must perform
//! the actions *in order*, also across calls. This ensures that a block is appended before its
//! submitters get a response, and that blocks are durable before the WAL discards their entries.
//!
//! A driver repeats these steps:
//!
//! 1. Wait for an event or for [`Channel::deadline`]. Offer submissions only while
//!    [`Channel::accepts_submissions`] is true.
//! 2. Call [`Channel::handle`] for every available event, and [`Channel::handle_time`] when time
//!    has passed.
//! 3. Call [`Channel::actions`] and perform the result. Send [`Event::Written`] when a write is
//!    durable.
//!
//! This module holds the state, the timers and the loop that turns Raft's `Ready` into actions.
//! Sibling modules turn submissions into proposals, apply committed entries, and hand over
//! leadership when the leader's process exits.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_blockstore::StoredBlock;
use quorate_consensus::{
    CommittedEntry, CommittedKind, Group, GroupError, GroupState, Ready, Role, Snapshot, WalWrite,
    eraftpb,
};
use quorate_fabric::block;
use quorate_fabric::config::duration::GoDuration;
use quorate_fabric::config::raft_config::{self, RaftOptions};
use quorate_fabric::config::{ChannelConfig, ConfigError, CreatedChannel};
use quorate_fabric::msp::Signer;
use quorate_fabric::raftpb;
use quorate_identity::UnixTime;
use quorate_runtime::entropy::Entropy;
use tracing::{debug, error, info, warn};

use super::activity::ActivityTracker;
use super::applying::CatchUp;
use super::consenters::{Consenters, ConsentersError, first_candidate};
use super::failover::FailoverState;
use super::ordering::OrderingState;
use super::{Submission, SubmitError};
use crate::channel::assembly::Tip;
use crate::channel::checks::ValidationRules;
use crate::channel::{ForwardError, Member, Transaction};

/// The log target, which is the name of Fabric's logger for the same messages.
pub(super) const LOG: &str = "orderer.consensus.etcdraft";

/// Upper limit on the tick interval, so that no multiple of a tick overflows the clock.
const MAX_TICK_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// Interval between repeated eviction checks while the channel has no leader.
const SUSPICION_INTERVAL: Duration = Duration::from_secs(10);

/// Ticks to wait for responses to a vote request before this orderer suspects its own eviction.
const VOTE_TIMEOUT_TICKS: u32 = 2;

/// Minimum number of heartbeat intervals that must fit into a follower's election timeout for
/// leadership to be stable.
const MIN_HEARTBEATS_PER_ELECTION_TIMEOUT: u32 = 5;

/// Interval between error logs about a lost WAL, until a leader has restored the entries.
const WAL_LOSS_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The current time, as passed to the state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time since an arbitrary point in the past.
    pub monotonic: Duration,
    /// Wall-clock time, used to check certificate validity.
    pub wall: UnixTime,
}

/// Identifies a submission so that its response reaches the waiting submitter. Tickets are never
/// reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// Identifies a transaction that is being forwarded to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ForwardId(pub u64);

/// An input to the channel state machine.
#[derive(Debug)]
pub enum Event {
    /// New submissions. Send this event only while [`Channel::accepts_submissions`] is true.
    Submit(Vec<(Ticket, Submission)>),
    /// Another consenter sent a consensus message.
    Message {
        /// The sender's Raft ID, as authenticated by the transport.
        from: u64,
        /// The encoded Raft message.
        payload: Bytes,
        /// The encoded `ClusterMetadata` attached to the message. May be empty.
        metadata: Bytes,
    },
    /// The WAL write with this number and all earlier writes are durable.
    Written(u64),
    /// The result of [`Action::Forward`]. Success means that the leader accepted the transaction
    /// or, if the leader sends no responses, that the connection took it.
    Forwarded(ForwardId, Result<(), ForwardError>),
    /// Some or all of the blocks requested by [`Action::CatchUp`], verified and in order.
    Pulled(Vec<StoredBlock>),
    /// The other orderers have a configuration block, with this number, that does not list this
    /// orderer as a consenter.
    Evicted(u64),
    /// The newest configuration block of the other orderers has this number and lists this orderer
    /// as a consenter.
    StillMember(u64),
    /// The shared WAL is too large and this channel uses more than its share. Carries the newest
    /// block, from which the channel takes a snapshot.
    WalTooLarge(Arc<StoredBlock>),
    /// The result of [`Action::Watch`]: the consenter with this Raft ID is disconnected and
    /// reconnecting failed.
    PeerUnreachable(u64),
    /// Another consenter rejected this orderer as a non-member of the channel. Either of the two
    /// may be missing recent blocks.
    RejectedAsNonMember,
    /// The complete list of consenters that still present their certificates from before a
    /// rotation.
    Rotated(Vec<u64>),
    /// The result of [`Action::Compare`] if the ledger's block differs from the committed block.
    Forked {
        /// The block number.
        number: u64,
        /// The header hash of the block in the ledger.
        stored: [u8; 32],
        /// The header hash of the committed block.
        committed: [u8; 32],
    },
    /// The process is shutting down. The channel accepts no new submissions, and the process may
    /// exit once [`Channel::is_ready_for_shutdown`] is true.
    PrepareShutdown,
}

/// An output of the channel state machine, which the driver must perform.
#[derive(Debug)]
pub enum Action {
    /// Append the block to the ledger and make it readable at once.
    Append(StoredBlock),
    /// Create a channel before its creation block is appended. The new channel must be running,
    /// with a durable genesis block, before the next action is performed.
    ///
    /// A channel that already has blocks is left unchanged. The action may be repeated after a
    /// crash, and another orderer implementation may have ordered two creation requests for one
    /// channel.
    CreateChannel(Box<CreatedChannel>),
    /// Compare a committed block with the ledger's existing block of the same number. Send
    /// [`Event::Forked`] if they differ.
    Compare {
        /// The block number.
        number: u64,
        /// The header hash of the committed block.
        hash: [u8; 32],
    },
    /// Make all appended blocks durable before performing the following actions.
    SyncBlocks,
    /// Append to the WAL. If the write has a number, send [`Event::Written`] when it is durable.
    Persist {
        /// The number to return in [`Event::Written`], or `None` if no event is expected.
        number: Option<u64>,
        /// The Raft state to write.
        write: WalWrite,
    },
    /// Save the snapshot as a file that operators can inspect.
    SaveSnapshot(Snapshot),
    /// Send a consensus message. Delivery is best effort.
    Send {
        /// The recipient's Raft ID.
        to: u64,
        /// The encoded Raft message, split into chunks.
        payload: Vec<Bytes>,
        /// The encoded `ClusterMetadata` to attach. May be empty.
        metadata: Bytes,
    },
    /// Forward a transaction to the leader, and report the result with [`Event::Forwarded`].
    Forward {
        /// The ID to return in [`Event::Forwarded`].
        id: ForwardId,
        /// The leader's Raft ID.
        to: u64,
        /// The transaction to forward.
        transaction: Transaction,
    },
    /// Send the response to a submission.
    Reply(Ticket, Result<(), SubmitError>),
    /// Publish the Raft ID of the new leader, or 0 if there is no leader.
    Leader(u64),
    /// Keep a connection to the leader, and send [`Event::PeerUnreachable`] once if connecting
    /// fails for the whole `timeout`. Replaces any earlier watch.
    Watch {
        /// The leader's Raft ID, or `None` if there is no leader or this orderer is the leader.
        leader: Option<u64>,
        /// How long connection attempts must fail before the leader counts as unreachable.
        timeout: Duration,
    },
    /// Publish the new state against which messages and readers are validated. This action precedes
    /// the block that changes the state.
    View(View),
    /// Replace the channel's members in the cluster transport.
    Connect(Vec<Member>),
    /// Fetch the blocks `first..=last` from other orderers, verify them, and deliver them with
    /// [`Event::Pulled`]. Retry until this succeeds.
    CatchUp {
        /// The number of the first block that the ledger lacks.
        first: u64,
        /// The number of the last block to fetch.
        last: u64,
    },
    /// The channel has had no leader for this duration. Ask the other orderers whether this orderer
    /// is still a consenter, and send [`Event::Evicted`] or [`Event::StillMember`] if one of them
    /// knows.
    SuspectEviction(Duration),
    /// Stop the channel. It ignores all further events.
    Halt(Halt),
}

/// The reason why a channel stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Halt {
    /// This orderer is no longer a consenter.
    Removed,
    /// This orderer was removed by a block that its ledger lacks, at or below this block number.
    /// Other orderers reported the removal, or the Raft group committed it during a catch-up.
    Evicted(u64),
    /// Another consenter addressed this orderer by this different Raft ID. This happens if the
    /// orderer missed being removed and added again.
    WrongId(u64),
    /// A failure that needs an operator's attention.
    Failed(String),
}

/// The channel state against which messages are validated.
#[derive(Debug, Clone)]
pub struct View {
    /// The current channel configuration.
    pub config: Arc<ChannelConfig>,
    /// The consenters' Raft IDs, in configuration order.
    pub consenters: Arc<[u64]>,
    /// The Raft IDs of the active consenters.
    pub active: Arc<[u64]>,
}

/// The current values of a channel's metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Gauges {
    /// The number of consenters.
    pub cluster_size: u64,
    /// Whether this orderer is the leader.
    pub is_leader: bool,
    /// The number of active consenters.
    pub active_nodes: u64,
    /// The number of the newest block.
    pub committed_block_number: u64,
    /// The block number of the newest snapshot.
    pub snapshot_block_number: u64,
    /// The number of leader changes since the channel started.
    pub leader_changes: u64,
    /// The number of messages that could not be ordered since the channel started.
    pub proposal_failures: u64,
    /// The number of normal messages received from clients or other orderers since the channel
    /// started.
    pub normal_proposals_received: u64,
    /// The number of configuration updates received since the channel started.
    pub config_proposals_received: u64,
}

/// The initial state and the dependencies of a [`Channel`].
pub struct ChannelSetup {
    /// This orderer's Raft ID.
    pub raft_id: u64,
    /// The channel configuration in effect at the newest block.
    pub config: Arc<ChannelConfig>,
    /// The newest block in the ledger.
    pub newest: Arc<StoredBlock>,
    /// The number of the current configuration block.
    pub last_config: u64,
    /// The total size in bytes of the Raft entries after the newest snapshot.
    pub bytes_since_snapshot: u64,
    /// The block number of the newest snapshot, or 0 if there is none.
    pub snapshot_block: u64,
    /// The Raft group, which is newly created, recovered from the WAL, or about to join.
    pub group: Group,
    /// Whether the Raft group is newly created, rather than recovered or joining.
    pub is_new_group: bool,
    /// Signs blocks and configuration envelopes.
    pub signer: Arc<dyn Signer>,
    /// The source of nonces and jitter.
    pub entropy: Entropy,
    /// The rules with which messages are revalidated.
    pub rules: ValidationRules,
    /// The value of `Consensus.TickIntervalOverride`, which replaces the channel's tick interval.
    pub tick_override: Option<Duration>,
    /// The value of `Consensus.EvictionSuspicion`: how long the channel may be leaderless before
    /// this orderer checks whether it was evicted.
    pub eviction_suspicion: Duration,
    /// For a system channel, the names of the existing channels, which cannot be created again.
    pub channels: BTreeSet<String>,
}

/// An error in constructing a [`Channel`].
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// The Raft options in the channel configuration are invalid.
    #[error("the channel configuration has invalid Raft options")]
    Options(#[from] ConfigError),
    /// The block metadata and the configuration disagree on the consenters.
    #[error("cannot determine the channel's consenter set")]
    Consenters(#[from] ConsentersError),
    /// The metadata of the newest block cannot be decoded.
    #[error("cannot read the metadata of the newest block")]
    Metadata(#[from] block::BlockError),
}

/// The state machine of one channel on a consenter.
pub struct Channel {
    pub(super) name: String,
    pub(super) raft_id: u64,
    pub(super) config: Arc<ChannelConfig>,
    pub(super) options: raft_config::RaftOptions,
    pub(super) consenters: Consenters,
    pub(super) group: Group,
    pub(super) signer: Arc<dyn Signer>,
    pub(super) entropy: Entropy,
    pub(super) rules: ValidationRules,

    pub(super) tip: Tip,
    pub(super) last_config: u64,
    /// The `raft_index` in the newest block's metadata. As in Fabric, a block that writes
    /// `ConsensusType` repeats the index of the previous block.
    pub(super) raft_index: u64,
    pub(super) applied: u64,
    /// The number of the newest block that Raft has delivered as committed since the channel
    /// started. The ledger may be ahead of it.
    pub(super) last_committed_block: u64,
    pub(super) bytes_since_snapshot: u64,
    pub(super) catch_up: Option<CatchUp>,
    /// Votes and acknowledgements that must not be sent until the WAL write with the given number
    /// is durable.
    send_after_write: VecDeque<(u64, Vec<eraftpb::Message>)>,

    pub(super) role: Role,
    pub(super) ordering: OrderingState,
    pub(super) activity: ActivityTracker,
    pub(super) failover: FailoverState,

    pub(super) now: Now,
    pub(super) tick: Duration,
    next_tick: Duration,
    quiescent: bool,
    /// Ticks until this member campaigns. Set only for the first candidate of a new group or the
    /// sole member, until a leader is known.
    campaign_in: Option<u32>,
    /// The earliest time of the next log message about a lost WAL, which every heartbeat would
    /// otherwise trigger.
    next_loss_report: Duration,
    /// The earliest time of the next log message about waiting for admission to the Raft group.
    next_admission_report: Duration,
    leaderless_since: Option<Duration>,
    next_suspicion: Duration,
    /// Whether this member has campaigned during the current leaderless period. It does so once
    /// before suspecting its eviction.
    has_requested_votes: bool,
    eviction_suspicion: Duration,

    /// For a system channel, the channels that existed at startup and those that its blocks have
    /// created since.
    pub(super) channels: BTreeSet<String>,

    pub(super) gauges: Gauges,
    pub(super) halted: bool,
    /// Committed entries whose application [`Channel::urgent_actions`] has deferred.
    unapplied: Vec<CommittedEntry>,
    pub(super) pending_actions: Vec<Action>,
}

impl Channel {
    /// Creates the state machine at time `now`. The first [`Channel::actions`] configure the
    /// transport and publish the initial [`View`].
    ///
    /// # Errors
    /// Returns an error if the Raft options are invalid, or if the consenter set cannot be derived
    /// from the newest block.
    pub fn new(setup: ChannelSetup, now: Now) -> Result<Self, SetupError> {
        let config = setup.config;
        let options = raft_config::options(config.raft_metadata())?;
        let newest = setup.newest.block();
        let metadata = block::consenter_metadata(&newest)?;
        let consenters = Consenters::new(metadata.as_ref(), config.raft_metadata())?;
        let raft_index = metadata.map_or(0, |metadata| metadata.raft_index);
        let name = config.channel_id().to_owned();
        let tick = setup.tick_override.unwrap_or(options.tick_interval);
        let tick = tick.min(MAX_TICK_INTERVAL);
        let effective = RaftOptions {
            tick_interval: tick,
            ..options
        };
        if setup.tick_override.is_some() {
            info!(target: LOG, channel = %name, node = setup.raft_id,
                "TickIntervalOverride is set, overriding channel configuration tick interval to {}", GoDuration::from(tick));
            if let Some(mismatch) = timing_mismatch(&effective, &options) {
                warn!(target: LOG, channel = %name, node = setup.raft_id,
                    "With Consensus.TickIntervalOverride, {mismatch}. Set the same override \
                     on all orderers, or on none");
            }
        }
        for danger in effective.warnings() {
            warn!(target: LOG, channel = %name, node = setup.raft_id, "In this channel {danger}");
        }
        let is_first_candidate =
            setup.is_new_group && first_candidate(&name, consenters.count()) == setup.raft_id;
        if is_first_candidate {
            info!(target: LOG, channel = %name, node = setup.raft_id, "This node is picked to start campaign");
        }
        let mut group = setup.group;
        let status = group.status();
        // A sole member need not wait for an election timeout.
        let is_sole_member = matches!(&status.members[..], [only] if only.id == setup.raft_id);
        if is_sole_member {
            group.campaign();
        }
        let mut channel = Self {
            raft_id: setup.raft_id,
            tip: Tip::from_block(&setup.newest),
            last_config: setup.last_config,
            raft_index,
            applied: status.applied,
            last_committed_block: 0,
            bytes_since_snapshot: setup.bytes_since_snapshot,
            catch_up: None,
            send_after_write: VecDeque::new(),
            role: Role {
                leader: 0,
                state: GroupState::Follower,
            },
            ordering: OrderingState::new(config.batch_size()),
            activity: ActivityTracker::default(),
            failover: FailoverState::default(),
            now,
            tick,
            next_tick: next_tick(now.monotonic, tick),
            quiescent: false,
            campaign_in: (is_first_candidate || is_sole_member)
                .then_some(options.heartbeat_tick.saturating_mul(2).max(1)),
            next_loss_report: Duration::ZERO,
            next_admission_report: Duration::ZERO,
            leaderless_since: Some(now.monotonic),
            next_suspicion: now.monotonic + setup.eviction_suspicion,
            has_requested_votes: false,
            eviction_suspicion: setup.eviction_suspicion,
            channels: setup.channels,
            gauges: Gauges {
                committed_block_number: setup.newest.number(),
                snapshot_block_number: setup.snapshot_block,
                ..Gauges::default()
            },
            halted: false,
            unapplied: Vec::new(),
            pending_actions: Vec::new(),
            name,
            config,
            options,
            consenters,
            group,
            signer: setup.signer,
            entropy: setup.entropy,
            rules: setup.rules,
        };
        channel
            .pending_actions
            .push(Action::Connect(channel.consenters.members()));
        channel.publish_view();
        // The WAL may hold a snapshot whose blocks were not fetched before the last shutdown.
        if let Some(snapshot) = channel.group.snapshot().cloned() {
            channel.apply_snapshot(&snapshot);
        }
        Ok(channel)
    }

    /// Returns this orderer's Raft ID.
    pub fn raft_id(&self) -> u64 {
        self.raft_id
    }

    /// Returns the leader's Raft ID, or 0 if no leader is known.
    pub fn leader(&self) -> u64 {
        self.role.leader
    }

    /// Returns the number and hash of the newest block that was committed and passed to the driver
    /// for appending.
    pub fn tip(&self) -> Tip {
        self.tip
    }

    /// Returns whether this orderer lost the channel's WAL and no leader has restored the entries
    /// yet.
    pub fn is_recovering(&self) -> bool {
        self.group.is_recovering()
    }

    /// Returns the current values of the channel's metrics.
    pub fn gauges(&self) -> Gauges {
        Gauges {
            cluster_size: u64::try_from(self.consenters.count()).unwrap_or(u64::MAX),
            is_leader: self.role.state == GroupState::Leader,
            active_nodes: u64::try_from(self.activity.active().len()).unwrap_or(u64::MAX),
            committed_block_number: self.tip.number,
            ..self.gauges
        }
    }

    /// Returns whether a snapshot would free more than `bytes` bytes of the WAL.
    pub fn wal_usage_exceeds(&self, bytes: u64) -> bool {
        let covered = self.group.snapshot().map_or(0, |snapshot| snapshot.index);
        self.bytes_since_snapshot > bytes && self.catch_up.is_none() && self.applied > covered
    }

    /// Returns whether the channel has stopped.
    pub fn is_halted(&self) -> bool {
        self.halted
    }

    /// Returns whether the channel has a leader and, at the last tick, no member was known to lag.
    /// Heartbeats then only prove liveness, so they can wait until the next tick.
    pub fn is_quiescent(&self) -> bool {
        self.quiescent && self.role.leader != 0
    }

    /// Returns the monotonic time by which [`Channel::handle_time`] must be called.
    pub fn deadline(&self) -> Duration {
        let others = [self.ordering.batch_deadline, self.failover.deadline()];
        others.into_iter().flatten().fold(self.next_tick, Ord::min)
    }

    /// Processes an event. Its effects are returned by [`Channel::actions`]. For a deferred event,
    /// `now` may be its arrival time.
    pub fn handle(&mut self, now: Now, event: Event) {
        self.now = Now {
            monotonic: now.monotonic.max(self.now.monotonic),
            ..now
        };
        if self.halted {
            return;
        }
        match event {
            Event::Submit(submissions) => {
                for (ticket, submission) in submissions {
                    self.submit(ticket, submission);
                }
            }
            Event::Message {
                from,
                payload,
                metadata,
            } => self.step(from, &payload, &metadata),
            Event::Written(number) => {
                self.group.persisted(number);
                while self
                    .send_after_write
                    .front()
                    .is_some_and(|(write_number, _)| *write_number <= number)
                {
                    if let Some((_, messages)) = self.send_after_write.pop_front() {
                        self.send(messages);
                    }
                }
            }
            Event::Forwarded(id, result) => self.on_forward_result(id, result),
            Event::Pulled(blocks) => self.on_blocks_pulled(blocks),
            Event::Evicted(number) => {
                // Ignore the result if a leader appeared while the other orderers were being
                // queried.
                if self.role.leader == 0 {
                    warn!(target: LOG, channel = %self.name, node = self.raft_id,
                        "Detected our own eviction from the channel in block [{number}]");
                    self.halt(Halt::Evicted(number));
                }
            }
            Event::StillMember(number) => self.on_membership_confirmed(number),
            Event::WalTooLarge(newest) => self.force_snapshot(&newest),
            Event::PeerUnreachable(consenter) => self.on_leader_unreachable(consenter),
            Event::RejectedAsNonMember => self.on_rejected_as_non_member(),
            Event::Rotated(ids) => self.activity.set_excluded(ids),
            Event::Forked {
                number,
                stored,
                committed,
            } => self.halt_on_fork(number, &stored, &committed),
            Event::PrepareShutdown => self.prepare_shutdown(),
        }
    }

    /// Advances time, which runs Raft ticks and batch timeouts that are due. Calling this early is
    /// harmless.
    pub fn handle_time(&mut self, now: Now) {
        self.now = now;
        if self.halted {
            return;
        }
        if self
            .ordering
            .batch_deadline
            .is_some_and(|deadline| deadline <= now.monotonic)
        {
            self.on_batch_timeout();
        }
        self.run_failover_timers();
        if self.next_tick <= now.monotonic {
            // Skip the ticks that were missed while the process was stalled. Running them all at
            // once would make the leader look silent although its messages are merely unread.
            self.next_tick = next_tick(now.monotonic, self.tick);
            self.on_tick();
        }
    }

    /// Returns all actions that are due, in the order in which they must be performed.
    pub fn actions(&mut self) -> Vec<Action> {
        self.pump();
        while self.has_more_actions() {
            self.pump();
        }
        std::mem::take(&mut self.pending_actions)
    }

    /// Returns the actions that are known before committed blocks are signed, so that network and
    /// disk I/O can overlap with signing. If [`Channel::has_more_actions`] is then true, call
    /// [`Channel::actions`] before submitting more.
    pub(super) fn urgent_actions(&mut self) -> Vec<Action> {
        self.pump();
        std::mem::take(&mut self.pending_actions)
    }

    pub(super) fn has_more_actions(&self) -> bool {
        !self.unapplied.is_empty()
    }

    fn on_tick(&mut self) {
        self.group.tick();
        if let Some(ticks_left) = self.campaign_in {
            self.campaign_in = match (self.role.leader, ticks_left) {
                (0, 1) => {
                    self.group.campaign();
                    Some(self.options.heartbeat_tick.saturating_mul(2).max(1))
                }
                (0, ticks_left) => Some(ticks_left - 1),
                _ => None,
            };
        }
        let status = self.group.status();
        let is_leader = status.role.state == GroupState::Leader;
        let lagging = status
            .members
            .iter()
            .any(|member| member.id != status.id && member.matched < status.last);
        self.quiescent = status.applied == status.last && !(is_leader && lagging);
        let awaited = self.group.probe_term(self.consenters.ids()).to_vec();
        if !awaited.is_empty() {
            // The awaited members may have been removed by blocks that this ledger lacks.
            self.next_suspicion = self
                .next_suspicion
                .min(self.now.monotonic + SUSPICION_INTERVAL);
        }
        if !awaited.is_empty() || status.members.is_empty() {
            self.report_not_admitted(&awaited);
        }
        let previous = self.activity.active().to_vec();
        if let Some(active) = self.activity.observe(&status) {
            debug!(target: LOG, channel = %self.name, node = self.raft_id,
                "Current active nodes in cluster are: {}", format_ids(active));
        }
        if previous != self.activity.active() {
            self.publish_view();
        }
        self.check_eviction_suspicion();
        self.ordering_tick();
    }

    /// Logs an error if this consenter has waited too long to be admitted to the Raft group.
    ///
    /// A consenter without a WAL waits until the `awaited` members report their term and a leader
    /// admits it. If no consenter has a WAL, as when all Fabric orderers are replaced at once, they
    /// all wait forever.
    fn report_not_admitted(&mut self, awaited: &[u64]) {
        let now = self.now.monotonic;
        let timeout = if awaited.is_empty() {
            WAL_LOSS_REPORT_INTERVAL
        } else {
            SUSPICION_INTERVAL
        };
        let is_overdue = self
            .leaderless_since
            .is_some_and(|since| now.saturating_sub(since) >= timeout);
        if !is_overdue || now < self.next_admission_report {
            return;
        }
        self.next_admission_report = now + WAL_LOSS_REPORT_INTERVAL;
        let reason = match awaited {
            [] => String::new(),
            _ => format!(
                ": without its WAL, it follows no leader until half of the consenters have \
                 reported their term, and consenters {} have not",
                format_ids(awaited)
            ),
        };
        error!(target: LOG, channel = %self.name, node = self.raft_id,
            "No leader has admitted this orderer to the Raft group of channel {}{reason}. \
             Start the orderers that have served the channel until now. If all of them ran \
             Fabric, whose WAL Quorate does not read, start a new Raft group on all of them \
             with `quorate orderer restore --begin-at`", self.name);
    }

    /// Starts an eviction check if the channel has been leaderless for so long that this orderer
    /// may have been removed without being notified.
    fn check_eviction_suspicion(&mut self) {
        let Some(since) = self.leaderless_since else {
            return;
        };
        let now = self.now.monotonic;
        if now < self.next_suspicion {
            return;
        }
        if !self.has_requested_votes {
            // Campaign first, so that the other consenters see at least one message from this
            // orderer. If they have removed it, they reject the message and log the rejection.
            self.has_requested_votes = true;
            self.group.campaign();
            self.next_suspicion = now + self.tick.saturating_mul(VOTE_TIMEOUT_TICKS);
            return;
        }
        let leaderless = now.saturating_sub(since);
        self.next_suspicion = now + SUSPICION_INTERVAL.min(self.eviction_suspicion);
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "Suspecting our own eviction from the channel for {}", GoDuration::from(leaderless));
        self.pending_actions
            .push(Action::SuspectEviction(leaderless));
    }

    /// Handles another consenter's rejection of this orderer as a non-member.
    ///
    /// While there is a leader, the rejection is ignored, because the leader replicates all
    /// changes. Without a leader, the eviction check runs at once instead of after
    /// `Consensus.EvictionSuspicion`.
    fn on_rejected_as_non_member(&mut self) {
        if self.role.leader != 0 {
            return;
        }
        if !self.consenters.contains(self.raft_id) {
            // The ledger has the block that removes this orderer, and the rejection shows that the
            // membership change is committed.
            info!(target: LOG, channel = %self.name, node = self.raft_id,
                "This node is being removed from replica set");
            self.halt(Halt::Removed);
            return;
        }
        let now = self.now.monotonic;
        if self.next_suspicion > now + SUSPICION_INTERVAL {
            self.next_suspicion = now;
        }
    }

    /// Handles the confirmation that configuration block `number` lists this orderer, and fetches
    /// that block if the ledger lacks it.
    ///
    /// Consenters may have been added while this orderer was down. Their messages are rejected
    /// until the ledger has the blocks that list them.
    fn on_membership_confirmed(&mut self, number: u64) {
        if self.role.leader != 0 {
            return;
        }
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "Cannot confirm our own eviction from the channel, our certificate was found in config block with sequence {number}");
        if number > self.tip.number && self.catch_up.is_none() {
            self.fetch_up_to(number);
        }
    }

    fn step(&mut self, from: u64, payload: &Bytes, metadata: &Bytes) {
        let message = match raftpb::decode_message(payload) {
            Ok(message) => message,
            Err(error) => {
                warn!(target: LOG, channel = %self.name, node = self.raft_id,
                    "Rejected a consensus message from node {from}: {error}");
                return;
            }
        };
        if message.from != from {
            warn!(target: LOG, channel = %self.name, node = self.raft_id,
                "Rejected a consensus message that claims to be from node {} but was sent by \
                 node {from}", message.from);
            return;
        }
        if message.to != self.raft_id {
            warn!(target: LOG, channel = %self.name, node = self.raft_id,
                "Received msg to {}, my ID is probably wrong due to out of date, cowardly halting", message.to);
            self.halt(Halt::WrongId(message.to));
            return;
        }
        self.observe_message(&message);
        match self.group.step(message) {
            Ok(()) => {}
            Err(lost @ GroupError::WalLost { .. }) => {
                if self.now.monotonic >= self.next_loss_report {
                    self.next_loss_report = self.now.monotonic + WAL_LOSS_REPORT_INTERVAL;
                    error!(target: LOG, channel = %self.name, node = self.raft_id,
                        "The WAL of channel {} in Consensus.WALDir is not what it was when \
                         this orderer acknowledged entries: {lost}", self.name);
                }
            }
            Err(error) => debug!(target: LOG, channel = %self.name, node = self.raft_id,
                "Dropped a consensus message from node {from}: {error}"),
        }
        if !metadata.is_empty() && from == self.role.leader {
            let previous = self.activity.active().to_vec();
            match self.activity.update_from_leader(metadata) {
                // The leader resends an unchanged active set every few ticks.
                Ok(active) if *active == previous => {}
                Ok(_) => self.publish_view(),
                Err(error) => warn!(target: LOG, channel = %self.name, node = self.raft_id,
                    "Cannot decode the leader's cluster metadata: {error}"),
            }
        }
    }

    /// Applies deferred entries, then turns Raft's `Ready` into actions until there is no more work
    /// or an entry is committed. After a commit, a leader proposes once more.
    fn pump(&mut self) {
        self.apply_committed();
        while self.unapplied.is_empty() && self.process_ready() {}
        if self.unapplied_block_count() > 0 && self.can_order() {
            // The committed blocks no longer count against `MaxInflightBlocks`.
            self.process_ready();
        }
    }

    /// Processes waiting messages and one `Ready` of the Raft group. Returns whether there was a
    /// `Ready`.
    fn process_ready(&mut self) -> bool {
        if self.halted {
            return false;
        }
        self.process_pending();
        match self.group.ready() {
            Ok(Some(ready)) => {
                self.handle_ready(ready);
                true
            }
            Ok(None) => false,
            Err(error) => {
                self.group_failed(&error);
                false
            }
        }
    }

    /// Returns the number of blocks that are committed but not yet applied.
    pub(super) fn unapplied_block_count(&self) -> usize {
        let is_block = |entry: &&CommittedEntry| matches!(entry.kind, CommittedKind::Data(_));
        self.unapplied.iter().filter(is_block).count()
    }

    fn handle_ready(&mut self, ready: Ready) {
        if let Some(role) = ready.role {
            self.change_role(role);
        }
        self.send(ready.send);
        if let Some(snapshot) = &ready.snapshot {
            self.pending_actions
                .push(Action::SaveSnapshot(snapshot.clone()));
        }
        if let Some(write) = ready.write {
            self.pending_actions.push(Action::Persist {
                number: Some(ready.number),
                write,
            });
            self.send_after_write
                .push_back((ready.number, ready.send_after_write));
        } else {
            self.send(ready.send_after_write);
        }
        if let Some(snapshot) = ready.snapshot {
            self.apply_snapshot(&snapshot);
        }
        self.unapplied.extend(ready.committed);
    }

    fn apply_committed(&mut self) {
        for committed in std::mem::take(&mut self.unapplied) {
            if self.halted {
                return;
            }
            // During a catch-up, blocks must wait for the missing blocks before them. Membership
            // changes cannot wait, because Raft relies on them from this point.
            match committed.kind {
                CommittedKind::MembershipChange { .. } => self.apply(committed),
                CommittedKind::Data(_) | CommittedKind::Empty => self.apply_or_buffer(committed),
            }
        }
    }

    fn change_role(&mut self, role: Role) {
        let previous = std::mem::replace(&mut self.role, role);
        if previous.leader != role.leader {
            info!(target: LOG, channel = %self.name, node = self.raft_id,
                "Raft leader changed: {} -> {}", previous.leader, role.leader);
            self.gauges.leader_changes += 1;
            self.pending_actions.push(Action::Leader(role.leader));
            self.reset_failover();
            if role.leader != 0 {
                self.shorten_waits_after_election();
            }
        }
        if role.leader == 0 {
            if self.leaderless_since.is_none() {
                self.leaderless_since = Some(self.now.monotonic);
                self.next_suspicion = self.now.monotonic + self.eviction_suspicion;
                if self.consenters.count() <= 2 {
                    warn!(target: LOG, channel = %self.name, node = self.raft_id,
                        "No leader is present, cluster size is {}", self.consenters.count());
                }
            }
        } else {
            self.leaderless_since = None;
            self.has_requested_votes = false;
            self.campaign_in = None;
        }
        let was_leader = previous.state == GroupState::Leader;
        let is_leader = role.state == GroupState::Leader;
        if was_leader && !is_leader {
            self.stop_leading();
        }
        if is_leader && !was_leader {
            self.start_leading();
        }
        if previous.leader != role.leader {
            self.resume_forwarding();
        }
    }

    pub(super) fn send(&mut self, messages: Vec<eraftpb::Message>) {
        for message in messages {
            let to = message.to;
            let snapshot = message.msg_type == eraftpb::MessageType::MsgSnapshot;
            let payload = raftpb::encode_message_chunks(&message);
            let metadata = self.activity.take_metadata(to);
            self.pending_actions.push(Action::Send {
                to,
                payload,
                metadata,
            });
            if snapshot {
                // The transport does not confirm delivery, so report success. If the snapshot was
                // lost, the follower rejects the next append and Raft sends a snapshot again.
                self.group.report_snapshot(to, true);
            }
        }
    }

    fn publish_view(&mut self) {
        let view = self.view(&self.config, &self.consenters);
        self.pending_actions.push(Action::View(view));
    }

    /// Builds the [`View`] for the given configuration and consenter set.
    pub(super) fn view(&self, config: &Arc<ChannelConfig>, consenters: &Consenters) -> View {
        View {
            config: config.clone(),
            consenters: consenters.ids().into(),
            active: self.activity.active().into(),
        }
    }

    pub(super) fn halt(&mut self, halt: Halt) {
        if self.halted {
            return;
        }
        self.halted = true;
        self.fail_all_pending();
        self.pending_actions.push(Action::Halt(halt));
    }

    pub(super) fn fail(&mut self, reason: String) {
        error!(target: LOG, channel = %self.name, node = self.raft_id, "Stopping the channel: {reason}");
        self.halt(Halt::Failed(reason));
    }

    fn group_failed(&mut self, error: &GroupError) {
        self.fail(format!("the Raft group failed: {error}"));
    }
}

/// Returns the time of the next tick, aligned to a multiple of `tick`.
///
/// All channels of a process thus tick together. With a thousand channels, the process wakes up and
/// writes to each peer twice per second instead of two thousand times.
fn next_tick(now: Duration, tick: Duration) -> Duration {
    let since = now.as_nanos().checked_rem(tick.as_nanos()).unwrap_or(0);
    now + tick.saturating_sub(Duration::from_nanos(u64::try_from(since).unwrap_or(0)))
}

/// Describes why leadership would be unstable if this orderer uses the tick settings `ours` and the
/// other orderers use `theirs`. Returns `None` if the settings are compatible.
pub(super) fn timing_mismatch(ours: &RaftOptions, theirs: &RaftOptions) -> Option<String> {
    let ticks = |options: &RaftOptions, count: u32| {
        let tick = options.tick_interval.min(MAX_TICK_INTERVAL);
        tick.saturating_mul(count)
    };
    let election_timeout = |options: &RaftOptions| ticks(options, options.election_tick);
    let heartbeat = |options: &RaftOptions| ticks(options, options.heartbeat_tick);
    let is_stable = |follower: &RaftOptions, leader: &RaftOptions| {
        election_timeout(follower)
            >= heartbeat(leader).saturating_mul(MIN_HEARTBEATS_PER_ELECTION_TIMEOUT)
    };
    if !is_stable(ours, theirs) {
        Some(format!(
            "this orderer's election timeout is {}, but the other orderers send a heartbeat \
             every {}, so leadership would be unstable",
            GoDuration::from(election_timeout(ours)),
            GoDuration::from(heartbeat(theirs))
        ))
    } else if !is_stable(theirs, ours) {
        Some(format!(
            "this orderer sends a heartbeat every {} as leader, but the other orderers' \
             election timeout is {}, so it could not stay leader",
            GoDuration::from(heartbeat(ours)),
            GoDuration::from(election_timeout(theirs))
        ))
    } else {
        None
    }
}

/// Formats Raft IDs as Fabric's log messages do: `[1 2 3]`.
pub(super) fn format_ids(ids: &[u64]) -> String {
    let ids: Vec<String> = ids.iter().map(u64::to_string).collect();
    format!("[{}]", ids.join(" "))
}

/// Returns the last Raft index that is certainly applied to a ledger that ends with block `newest`.
/// A recovered group resumes after this index. Later entries may have been applied too, and are
/// skipped when Raft delivers them again.
///
/// # Errors
/// Returns an error if the block's metadata cannot be decoded.
pub fn applied_index(newest: &StoredBlock) -> Result<u64, block::BlockError> {
    Ok(block::consenter_metadata(&newest.block())?.map_or(0, |metadata| metadata.raft_index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_tick_mismatch_is_reported() {
        let options = RaftOptions {
            tick_interval: Duration::from_millis(500),
            election_tick: 10,
            heartbeat_tick: 1,
            max_inflight_blocks: 5,
            snapshot_interval_size: 16 << 20,
        };
        for (millis, mismatch) in [
            (20, Some("this orderer's election timeout is 200ms")),
            (250, None),
            (500, None),
            (1_000, None),
            (5_000, Some("every 5s as leader")),
        ] {
            let ours = RaftOptions {
                tick_interval: Duration::from_millis(millis),
                ..options
            };
            let found = timing_mismatch(&ours, &options);
            match (found, mismatch) {
                (None, None) => {}
                (Some(found), Some(expected)) => assert!(found.contains(expected), "{found}"),
                (found, _) => unreachable!("{millis} ms: {found:?}"),
            }
        }
    }
}
