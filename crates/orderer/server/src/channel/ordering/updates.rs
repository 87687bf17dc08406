//! Tracks pending configuration updates.
//!
//! Each update waits for its turn, and a follower forwards it repeatedly until its block commits. A
//! leader transfers leadership before ordering an update that removes it or rotates its
//! certificate.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::{MembershipChange, RaftId};
use quorate_fabric::envelope::RawEnvelope;

use super::{Context, ORDERING_TIMEOUT, OUTCOME_UNKNOWN};
use crate::channel::checks::{self, Rejection};
use crate::channel::events::Ticket;
use crate::channel::label::log;
use crate::channel::outbox::Outbox;
use crate::channel::peer::Transaction;
use crate::channel::{Submission, consenters};

/// Maximum number of configuration updates waiting for their block to commit.
const MAX_CONFIG_UPDATES: usize = 32;

/// How many election timeouts a leader spends on transferring leadership before it orders its own
/// removal or rotation itself.
const TRANSFER_ELECTION_TIMEOUTS: u32 = 3;

/// Identifies a pending channel configuration update. IDs increase in arrival order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UpdateId(u64);

/// The configuration updates whose submitters wait for a block.
#[derive(Debug, Default)]
pub(super) struct ConfigUpdates {
    pending: BTreeMap<UpdateId, PendingUpdate>,
    last_id: u64,
    transfer: Option<LeadershipTransfer>,
}

#[derive(Debug)]
struct PendingUpdate {
    envelope: RawEnvelope,
    validated_at: Option<u64>,
    /// The bytes that identify the update, regardless of which orderer wrapped it in a `CONFIG`
    /// envelope.
    update: Vec<u8>,
    /// The submitters to respond to. There are several if other orderers forwarded the same update.
    tickets: Vec<Ticket>,
    deadline: Duration,
    stage: Stage,
    /// Whether the leadership transfer timed out, so that this leader orders the update itself.
    skip_transfer: bool,
}

/// The progress of a pending configuration update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The configuration update waits to be proposed to Raft or forwarded to the leader.
    Queued,
    /// The update was forwarded to the leader, and is forwarded again at the given time.
    Forwarded(Duration),
    /// The update removes this leader or rotates its certificate, so leadership is being
    /// transferred first.
    AwaitingTransfer,
    /// This orderer has proposed the update's block to Raft, and waits for it to commit.
    InFlight,
}

#[derive(Debug)]
struct LeadershipTransfer {
    update: UpdateId,
    deadline: Duration,
    next_attempt: Duration,
    tried: Vec<RaftId>,
}

impl ConfigUpdates {
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether this leader is transferring leadership because a pending configuration
    /// update removes it or rotates its certificate.
    pub(super) fn is_transferring(&self) -> bool {
        self.transfer.is_some()
    }

    pub(super) fn accept(&mut self, ticket: Ticket, submission: Submission, cx: &mut Context<'_>) {
        let update = match checks::extract_config(&submission.envelope) {
            Ok(config) => consenters::last_update(&config).0,
            Err(rejection) => return cx.outbox.reply([ticket], Err(rejection.into())),
        };
        // A follower forwards the same update repeatedly until its block commits.
        if let Some(existing) = self.pending.values_mut().find(|existing| {
            existing.update == update && existing.tickets.len() < MAX_CONFIG_UPDATES
        }) {
            return existing.tickets.push(ticket);
        }
        if self.pending.len() >= MAX_CONFIG_UPDATES {
            let text = "too many configuration updates are pending: retry when some are committed";
            return cx.outbox.reply_unavailable([ticket], text);
        }
        self.last_id += 1;
        let pending = PendingUpdate {
            envelope: submission.envelope,
            validated_at: submission.validated_at,
            update,
            tickets: vec![ticket],
            deadline: cx.now.monotonic + ORDERING_TIMEOUT,
            stage: Stage::Queued,
            skip_transfer: false,
        };
        self.pending.insert(UpdateId(self.last_id), pending);
    }

    /// Returns the oldest queued update that is valid under the current configuration, and rejects
    /// the invalid updates before it. The update stays queued.
    pub(super) fn next_queued(&mut self, cx: &mut Context<'_>) -> Option<(UpdateId, Transaction)> {
        loop {
            let mut pending = self.pending.iter_mut();
            let (&id, update) = pending.find(|(_, update)| update.stage == Stage::Queued)?;
            let Err(rejection) = update.revalidate(cx) else {
                let transaction = Transaction {
                    validated_at: update.validated_at,
                    term: None,
                    envelope: update.envelope.encoded().clone(),
                };
                return Some((id, transaction));
            };
            log!(warn, cx.label, "Failed to order message: bad config message: {rejection}");
            cx.counters.proposal_failures += 1;
            cx.outbox.reply(self.pending.remove(&id)?.tickets, Err(rejection.into()));
        }
    }

    /// Drops an update that cannot be proposed, and responds to its submitters with `reason`.
    pub(super) fn reject(&mut self, id: UpdateId, reason: &str, outbox: &mut Outbox) {
        if let Some(update) = self.pending.remove(&id) {
            outbox.reply_unavailable(update.tickets, reason);
        }
    }

    pub(super) fn mark_proposed(&mut self, id: UpdateId) {
        self.set_stage(id, Stage::InFlight);
    }

    /// Records that a configuration update was forwarded to the leader. Unless it commits, it is
    /// queued again at `retry_at`.
    pub(super) fn mark_forwarded(&mut self, id: UpdateId, retry_at: Duration) {
        self.set_stage(id, Stage::Forwarded(retry_at));
    }

    fn set_stage(&mut self, id: UpdateId, stage: Stage) {
        if let Some(update) = self.pending.get_mut(&id) {
            update.stage = stage;
        }
    }

    /// Schedules a configuration update that could not be forwarded for a retry at the next tick.
    pub(super) fn on_forward_failed(&mut self, id: UpdateId, now: Duration) {
        if let Some(update) = self.pending.get_mut(&id)
            && let Stage::Forwarded(retry_at) = &mut update.stage
        {
            *retry_at = now;
        }
    }

    pub(super) fn requeue_forwarded(&mut self) {
        self.requeue_if(|stage| matches!(stage, Stage::Forwarded(_)));
    }

    /// Ends any leadership transfer, and queues all pending configuration updates for the next
    /// leader.
    pub(super) fn stop_leading(&mut self) {
        self.transfer = None;
        self.requeue_if(|_| true);
    }

    fn requeue_if(&mut self, predicate: impl Fn(Stage) -> bool) {
        for update in self.pending.values_mut() {
            if predicate(update.stage) {
                update.stage = Stage::Queued;
            }
        }
    }

    /// Responds to the submitters of an update whose block has committed.
    pub(super) fn on_committed(&mut self, update: &[u8], outbox: &mut Outbox) {
        outbox.reply(self.remove_if(|pending| pending.update == update), Ok(()));
        // The other pending updates may now be invalid. Requeue them so that their submitters learn
        // this now, not at the next forwarding attempt.
        self.requeue_forwarded();
    }

    /// Returns the consenter that should take over before update `id` is ordered, if the update
    /// removes this leader or rotates its certificate.
    pub(super) fn required_transferee(&self, id: UpdateId, cx: &Context<'_>) -> Option<RaftId> {
        let update = self.pending.get(&id);
        let update = update.filter(|update| !update.skip_transfer)?;
        let config = checks::config_envelope(&update.envelope).ok()?;
        let metadata = checks::consensus_metadata(&config)?;
        let change = cx.chain.consenters().change(&metadata).ok()?;
        let rotated = change.rotated == Some(cx.label.raft_id());
        let removed = change.membership == Some(MembershipChange::Remove(cx.label.raft_id()));
        if !rotated && !removed {
            return None;
        }
        let transferee = cx.activity.pick_transferee(&cx.group.status(), &[])?;
        let finding = if rotated {
            "Detected certificate rotation of our node"
        } else {
            "Detected eviction of ourselves from the configuration"
        };
        log!(info, cx.label, "{finding}");
        Some(transferee)
    }

    /// Transfers leadership to `transferee`, and delays configuration update `id` meanwhile.
    pub(super) fn start_transfer(
        &mut self,
        id: UpdateId,
        transferee: RaftId,
        cx: &mut Context<'_>,
    ) {
        let now = cx.now.monotonic;
        let election_timeout = cx.chain.timing().election_timeout();
        self.set_stage(id, Stage::AwaitingTransfer);
        self.transfer = Some(LeadershipTransfer {
            update: id,
            deadline: now + election_timeout.saturating_mul(TRANSFER_ELECTION_TIMEOUTS),
            next_attempt: now + election_timeout,
            tried: vec![transferee],
        });
        log!(info, cx.label, "Transferring leadership to {transferee}");
        cx.group.transfer_leader(transferee);
    }

    /// Continues the leadership transfer, queues forwarded updates again, and reports an unknown
    /// outcome for updates that have timed out.
    pub(super) fn tick(&mut self, cx: &mut Context<'_>) {
        let now = cx.now.monotonic;
        self.continue_transfer(cx);
        self.requeue_if(|stage| matches!(stage, Stage::Forwarded(retry_at) if retry_at <= now));
        let expired =
            self.remove_if(|update| update.deadline <= now && update.stage != Stage::InFlight);
        cx.outbox.reply_unavailable(expired, OUTCOME_UNKNOWN);
        self.transfer.take_if(|transfer| !self.pending.contains_key(&transfer.update));
    }

    fn continue_transfer(&mut self, cx: &mut Context<'_>) {
        let now = cx.now.monotonic;
        if let Some(transfer) = self.transfer.take_if(|transfer| transfer.deadline <= now) {
            log!(
                warn,
                cx.label,
                "No consenter took over leadership, so this leader orders the update that \
                 removes it"
            );
            if let Some(update) = self.pending.get_mut(&transfer.update) {
                update.skip_transfer = true;
                update.stage = Stage::Queued;
            }
        } else if let Some(transfer) = &mut self.transfer
            && transfer.next_attempt <= now
        {
            transfer.next_attempt = now + cx.chain.timing().election_timeout();
            let status = cx.group.status();
            let untried = cx.activity.pick_transferee(&status, &transfer.tried);
            if let Some(next) = untried.or_else(|| cx.activity.pick_transferee(&status, &[])) {
                transfer.tried.push(next);
                cx.group.transfer_leader(next);
            }
        }
    }

    /// Drops all pending configuration updates, and returns their submitters' tickets.
    pub(super) fn drain(&mut self) -> Vec<Ticket> {
        self.remove_if(|_| true)
    }

    /// Removes the configuration updates that match `predicate`, and returns the tickets of their
    /// waiting submitters, oldest update first.
    fn remove_if(&mut self, predicate: impl Fn(&PendingUpdate) -> bool) -> Vec<Ticket> {
        let removed = self.pending.extract_if(.., |_, update| predicate(&*update));
        removed.flat_map(|(_, update)| update.tickets).collect()
    }
}

impl PendingUpdate {
    /// Validates the update unless it was validated against the current configuration.
    fn revalidate(&mut self, cx: &Context<'_>) -> Result<(), Rejection> {
        // Creating a channel does not advance the system channel's configuration sequence, so check
        // for duplicates every time.
        cx.chain.check_not_duplicate(&self.envelope)?;
        let sequence = cx.chain.config().sequence();
        match self.validated_at {
            Some(validated_at) if validated_at >= sequence => return Ok(()),
            Some(validated_at) => log!(
                warn,
                cx.label,
                "Config message was validated against {validated_at}, although current config \
                 seq has advanced ({sequence})"
            ),
            None => {}
        }
        let active = cx.activity.active();
        let now = cx.now.wall;
        self.envelope = cx.chain.revalidate_config(&self.envelope, active, now)?;
        self.validated_at = Some(sequence);
        Ok(())
    }
}
