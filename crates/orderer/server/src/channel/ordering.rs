//! Turns submissions into Raft proposals: forwarding, batching, in-flight blocks, and retries after
//! a leader change.
//!
//! A leader orders messages only when it has applied its whole log, any membership change of the
//! previous leader is complete, and fewer than `MaxInflightBlocks` proposals are uncommitted.
//! Otherwise submissions wait in their queue.
//!
//! Unlike Fabric, a leader that loses leadership does not drop the messages it has accepted. Each
//! in-flight proposal is resolved when a block with its number commits. If that is a different
//! block, none of the later proposals can commit either, so their messages can go to the next
//! leader without being ordered twice. A configuration update may even go to several leaders,
//! because a second attempt no longer matches the configuration version. Messages that a follower
//! retains ([`Submission::term`]) are the exception: the follower retries them itself.
//!
//! A Fabric follower acknowledges a message as soon as it has sent it to the leader
//! ([`Submission::is_acknowledged`]). If such a message arrives after this orderer has lost
//! leadership, the orderer *relays* it: it holds the message and forwards it to the next leader.
//!
//! Start reading at [`Pipeline`], which moves messages between these parts:
//!
//! | Part | Owns |
//! |---|---|
//! | [`backlog`] | Submissions that cannot be accepted yet, and accepted messages to retry |
//! | [`batching`] | The leader's pending batch and its timeout |
//! | [`proposer`] | The leader's term and its blocks in flight |
//! | [`membership`] | The Raft membership change that the leader is proposing |
//! | [`forwarding`] | A follower's forwarded messages, and their submitters |
//! | [`updates`] | Pending configuration updates, and the leadership transfer that one may need |

mod backlog;
mod batching;
mod cutter;
mod forwarding;
mod membership;
mod pipeline;
mod proposer;
mod updates;

use std::time::Duration;

use quorate_consensus::{Group, LogIndex, RaftId, Term};
use quorate_fabric::envelope::RawEnvelope;

pub(super) use self::pipeline::Pipeline;
use super::activity::ActivityTracker;
use super::chain::Chain;
use super::events::{Now, Ticket};
use super::label::{Label, log};
use super::outbox::Outbox;
use super::status::Gauges;
use super::{Ack, Submission};

/// How long an accepted message is retried. After this time the orderer gives up and reports an
/// unknown outcome to the submitter.
const ORDERING_TIMEOUT: Duration = Duration::from_secs(60);

/// Fabric's error text for a stopped channel.
pub(super) const STOPPED: &str = "chain is stopped";

const OUTCOME_UNKNOWN: &str = "the message was submitted for ordering but has not appeared in a \
     block: its outcome is unknown";

/// The channel state that batching, proposing and forwarding of messages need at every step.
pub(super) struct Context<'a> {
    pub label: &'a Label,
    pub now: Now,
    /// The leader's Raft ID, or [`RaftId::NONE`] if there is no leader.
    pub leader: RaftId,
    /// Whether a new Raft leader is likely soon, because a failover or leadership transfer runs.
    pub expects_leader_soon: bool,
    pub is_shutting_down: bool,
    pub is_catching_up: bool,
    /// The Raft log index up to which all entries are applied to the ledger.
    pub applied: LogIndex,
    pub limit: ProposalLimit,
    pub chain: &'a Chain,
    pub activity: &'a ActivityTracker,
    pub group: &'a mut Group,
    pub counters: &'a mut Gauges,
    pub outbox: &'a mut Outbox,
}

/// Limits the number of blocks that a leader has in flight.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProposalLimit {
    /// The channel's `MaxInflightBlocks`, or 0 while the leader transfers leadership to shut down.
    pub max_uncommitted: usize,
    /// The number of blocks that are committed but not yet applied.
    pub committed: usize,
}

/// A normal (non-configuration) message that the channel has accepted for ordering.
#[derive(Debug)]
struct AcceptedMessage {
    envelope: RawEnvelope,
    /// The channel's config sequence at which the message was validated, or `None` if it is not yet
    /// validated.
    validated_at: Option<u64>,
    /// The only Raft term in which the message may be ordered. Set if the forwarding follower keeps
    /// a copy and resends it to the next leader itself.
    term: Option<Term>,
    ack: Ack,
    /// The ID that routes the response to the submitter, or `None` once the response is sent.
    ticket: Option<Ticket>,
    deadline: Duration,
}

impl AcceptedMessage {
    /// Accepts a submission and counts it in the channel's metrics.
    fn accept(submission: Submission, ticket: Option<Ticket>, cx: &mut Context<'_>) -> Self {
        cx.counters.normal_proposals_received += 1;
        Self {
            envelope: submission.envelope,
            validated_at: submission.validated_at,
            term: submission.term,
            ack: submission.ack,
            ticket,
            deadline: cx.now.monotonic + ORDERING_TIMEOUT,
        }
    }

    /// Validates the message unless it was validated against the current configuration. Returns
    /// `false` if the message is invalid, in which case its submitter has been notified.
    fn revalidate(&mut self, cx: &mut Context<'_>) -> bool {
        let sequence = cx.chain.config().sequence();
        match self.validated_at {
            Some(validated_at) if validated_at >= sequence => return true,
            Some(validated_at) => log!(
                warn,
                cx.label,
                "Normal message was validated against {validated_at}, although current config \
                 seq has advanced ({sequence})"
            ),
            None => {}
        }
        if let Err(rejection) = cx.chain.validate_normal(&self.envelope, cx.now.wall) {
            log!(warn, cx.label, "Failed to order message: bad normal message: {rejection}");
            cx.counters.proposal_failures += 1;
            cx.outbox.reply(self.ticket.take(), Err(rejection.into()));
            return false;
        }
        self.validated_at = Some(sequence);
        true
    }
}

/// Returns the IDs (tickets) of the submitters that still wait for a response to one of `messages`.
fn tickets(messages: impl IntoIterator<Item = AcceptedMessage>) -> impl Iterator<Item = Ticket> {
    messages.into_iter().filter_map(|message| message.ticket)
}
