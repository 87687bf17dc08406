//! The inputs and outputs of the [`Channel`](super::Channel) state machine.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_blockstore::StoredBlock;
use quorate_consensus::{RaftId, Snapshot, WalWrite};
use quorate_fabric::BlockNumber;
use quorate_fabric::config::{ChannelConfig, CreatedChannel};
use quorate_identity::UnixTime;

use super::consenters::Member;
use super::peer::{ForwardError, Transaction};
use super::{Submission, SubmitError};

/// The current time, as passed to a channel's state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time since an arbitrary point in the past.
    pub monotonic: Duration,
    /// Wall-clock time, used to check certificate validity.
    pub wall: UnixTime,
}

/// Identifies a message submitted for ordering, so that its response reaches the waiting submitter.
/// Tickets are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// Identifies a transaction that is being forwarded to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ForwardId(pub u64);

/// An input to the channel state machine.
#[derive(Debug)]
pub enum Event {
    /// New messages to order. Send this event only while
    /// [`Channel::accepts_submissions`](super::Channel::accepts_submissions) is true.
    Submit(Vec<(Ticket, Submission)>),
    /// Another consenter sent a consensus message.
    Message {
        /// The Raft ID of the consenter that sent the message, as authenticated by the transport.
        from: RaftId,
        /// The encoded Raft message that another consenter sent.
        payload: Bytes,
        /// The encoded `ClusterMetadata` attached to the message. May be empty.
        metadata: Bytes,
    },
    /// The WAL write with this number, and all earlier writes, have become durable.
    Written(u64),
    /// The result of forwarding a transaction to the leader ([`Action::Forward`]). Success means
    /// that the leader accepted the transaction or, if the leader sends no responses, that the
    /// connection took it.
    Forwarded(ForwardId, Result<(), ForwardError>),
    /// Some or all of the blocks requested by [`Action::FetchBlocks`], verified and in order.
    BlocksFetched(Vec<StoredBlock>),
    /// The other orderers have a configuration block, with this number, that does not list this
    /// orderer as a consenter.
    Evicted(BlockNumber),
    /// The newest configuration block of the other orderers has this number and lists this orderer
    /// as a consenter.
    StillMember(BlockNumber),
    /// The shared WAL is too large and this channel uses more than its share. Carries the newest
    /// block, from which the channel takes a snapshot.
    WalTooLarge(Arc<StoredBlock>),
    /// The result of [`Action::WatchPeer`]: the consenter with this Raft ID is disconnected and
    /// reconnecting failed.
    PeerUnreachable(RaftId),
    /// Another consenter rejected this orderer as a non-member of the channel. Either of the two
    /// may be missing recent blocks.
    RejectedAsNonMember,
    /// The complete list of consenters that still present their certificates from before a
    /// rotation.
    StaleCertificates(Vec<RaftId>),
    /// The result of [`Action::Compare`] if the ledger's block differs from the committed block.
    Forked {
        /// The number of the block at which the local ledger differs from the committed chain.
        number: BlockNumber,
        /// The header hash of the differing block in the local ledger.
        stored: [u8; 32],
        /// The header hash of the block that Raft committed.
        committed: [u8; 32],
    },
    /// The process is shutting down. The channel rejects new submissions from clients, and the
    /// process may exit once
    /// [`Channel::is_ready_for_shutdown`](super::Channel::is_ready_for_shutdown) is true.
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
        /// The number of the block to compare between the local ledger and the Raft log.
        number: BlockNumber,
        /// The header hash of the block that Raft committed.
        hash: [u8; 32],
    },
    /// Make all appended blocks durable before performing the following actions.
    SyncBlocks,
    /// Append to the WAL. If the write has a number, send [`Event::Written`] when it is durable.
    Persist {
        /// The write's sequence number, returned in [`Event::Written`], or `None` for no such
        /// event.
        number: Option<u64>,
        /// The Raft state to append to the WAL.
        write: WalWrite,
    },
    /// Save a Raft snapshot as a file that operators can inspect.
    SaveSnapshot(Snapshot),
    /// Send a consensus message. Delivery is best effort.
    Send {
        /// The Raft ID of the consenter to which the Raft message is sent.
        to: RaftId,
        /// The encoded Raft message, split into chunks.
        payload: Vec<Bytes>,
        /// The encoded `ClusterMetadata` to attach to the Raft message. May be empty.
        metadata: Bytes,
    },
    /// Forward a transaction to the leader, and report the result with [`Event::Forwarded`].
    Forward {
        /// Identifies the forwarded transaction in the resulting [`Event::Forwarded`].
        id: ForwardId,
        /// The Raft ID of the leader to which the transaction is forwarded.
        to: RaftId,
        /// The transaction that this follower forwards to the leader.
        transaction: Transaction,
    },
    /// Send the success or failure of a submitted message to its waiting submitter.
    Reply(Ticket, Result<(), SubmitError>),
    /// Publish the Raft ID of the new leader, or [`RaftId::NONE`] if there is no leader.
    PublishLeader(RaftId),
    /// Keep a connection to a consenter, and send [`Event::PeerUnreachable`] once if connecting
    /// fails for the whole `timeout`. Replaces any earlier watch.
    WatchPeer {
        /// The consenter to watch, if any. A follower watches the leader, and the leader watches a
        /// consenter that it is removing.
        peer: Option<RaftId>,
        /// How long connection attempts must fail before the consenter counts as unreachable.
        timeout: Duration,
    },
    /// Publish the new configuration and consenters, against which Broadcast and Deliver requests
    /// are validated. This action precedes the block that changes the state.
    PublishView(View),
    /// Replace the set of consenters with which this orderer exchanges the channel's messages.
    SetMembers(Vec<Member>),
    /// Fetch the blocks `first..=last` from other orderers, verify them, and deliver them with
    /// [`Event::BlocksFetched`]. Retry until this succeeds.
    FetchBlocks {
        /// The number of the first block that the ledger lacks.
        first: BlockNumber,
        /// The number of the last block to fetch from other orderers.
        last: BlockNumber,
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
    /// The channel stopped because this orderer is no longer one of its consenters.
    Removed,
    /// This orderer was removed by a block that its ledger lacks, at or below this block number.
    /// Other orderers reported the removal, or the Raft group committed it during a catch-up.
    Evicted(BlockNumber),
    /// Another consenter addressed this orderer by this different Raft ID. This happens if the
    /// orderer missed being removed and added again.
    WrongId(RaftId),
    /// The channel stopped because it could not sign a committed block. It can restart from its
    /// WAL when the signing key is available again.
    SigningFailed(String),
    /// The channel stopped because of a failure that needs an operator's attention.
    Failed(String),
}

/// The channel state against which Broadcast and Deliver requests are validated.
#[derive(Debug, Clone)]
pub struct View {
    /// The current channel configuration.
    pub config: Arc<ChannelConfig>,
    /// The consenters' Raft IDs, in configuration order.
    pub consenters: Arc<[RaftId]>,
    /// The Raft IDs of the consenters that have recently responded to the leader.
    pub active: Arc<[RaftId]>,
}
