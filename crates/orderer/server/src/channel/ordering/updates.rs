//! Tracks pending configuration updates.
//!
//! Each update waits for its turn, and a follower forwards it repeatedly until its block commits. A
//! leader transfers leadership before ordering an update that removes it or rotates its
//! certificate.

use std::time::Duration;

use quorate_consensus::MembershipChange;
use quorate_fabric::envelope::RawEnvelope;
use tracing::{debug, info, warn};

use super::forwarding::PendingForward;
use super::{MAX_CONFIG_UPDATES, MAX_FORWARDS, ORDERING_TIMEOUT};
use crate::channel::checks::{self, Rejection};
use crate::channel::core::{Action, Channel, LOG, Ticket};
use crate::channel::{Submission, Transaction, consenters};

/// How many election timeouts a leader spends on transferring leadership before it orders its own
/// removal or rotation itself.
const TRANSFER_ELECTION_TIMEOUTS: u32 = 3;

/// The progress of a pending configuration update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UpdateStage {
    /// The update is waiting to be proposed or forwarded.
    Queued,
    /// The update was forwarded to the leader, and is forwarded again at the given time.
    Forwarded(Duration),
    /// The update removes this leader or rotates its certificate, so leadership is being
    /// transferred first.
    AwaitingTransfer,
    /// This orderer has proposed the update.
    InFlight,
}

#[derive(Debug)]
pub(super) struct PendingUpdate {
    pub(super) key: u64,
    pub(super) envelope: RawEnvelope,
    pub(super) validated_at: Option<u64>,
    /// The bytes that identify the update, regardless of which orderer wrapped it in a `CONFIG`
    /// envelope.
    pub(super) update: Vec<u8>,
    /// The submitters to respond to. There are several if other orderers forwarded the same update.
    pub(super) tickets: Vec<Ticket>,
    pub(super) deadline: Duration,
    pub(super) stage: UpdateStage,
    /// Whether the leadership transfer timed out, so that this leader orders the update itself.
    pub(super) skip_transfer: bool,
}

#[derive(Debug)]
pub(super) struct LeadershipTransfer {
    pub(super) update: u64,
    pub(super) deadline: Duration,
    pub(super) next_attempt: Duration,
    pub(super) tried: Vec<u64>,
}

impl Channel {
    pub(super) fn accept_update(&mut self, ticket: Ticket, submission: Submission) {
        let update = match checks::extract_config(&submission.envelope) {
            Ok(config) => consenters::last_update(&config).0,
            Err(rejection) => return self.reply(Some(ticket), Err(rejection.into())),
        };
        // A follower forwards the same update repeatedly until its block commits.
        if let Some(existing) = self.ordering.updates.iter_mut().find(|existing| {
            existing.update == update && existing.tickets.len() < MAX_CONFIG_UPDATES
        }) {
            existing.tickets.push(ticket);
            return;
        }
        if self.ordering.updates.len() >= MAX_CONFIG_UPDATES {
            self.reply_unavailable(
                Some(ticket),
                "too many configuration updates are pending: retry when some are committed",
            );
            return;
        }
        self.ordering.next_update += 1;
        self.ordering.updates.push(PendingUpdate {
            key: self.ordering.next_update,
            envelope: submission.envelope,
            validated_at: submission.validated_at,
            update,
            tickets: vec![ticket],
            deadline: self.now.monotonic + ORDERING_TIMEOUT,
            stage: UpdateStage::Queued,
            skip_transfer: false,
        });
    }

    /// Revalidates the update at `index` if the configuration has changed. Returns `false` if the
    /// update was rejected and removed.
    fn revalidate_update(&mut self, index: usize) -> bool {
        let sequence = self.config.sequence();
        let Some(update) = self.ordering.updates.get_mut(index) else {
            return false;
        };
        // Creating a channel does not advance the system channel's configuration sequence, so check
        // for duplicates every time.
        if let Some(rejection) =
            checks::duplicate_creation_rejection(&update.envelope, &self.channels)
        {
            self.reject_update(index, &rejection);
            return false;
        }
        match update.validated_at {
            Some(validated_at) if validated_at >= sequence => return true,
            Some(validated_at) => {
                warn!(target: LOG, channel = %self.name, node = self.raft_id,
                    "Config message was validated against {validated_at}, although current config seq has advanced ({sequence})");
            }
            None => {}
        }
        let context = checks::UpdateContext {
            config: &self.config,
            consenters: self.consenters.ids(),
            active: self.activity.active(),
            signer: self.signer.as_ref(),
            entropy: &self.entropy,
        };
        match checks::revalidate_config(&context, &update.envelope, &self.rules, self.now.wall) {
            Ok(envelope) => {
                update.envelope = envelope;
                update.validated_at = Some(sequence);
                true
            }
            Err(rejection) => {
                self.reject_update(index, &rejection);
                false
            }
        }
    }

    fn reject_update(&mut self, index: usize, rejection: &Rejection) {
        warn!(target: LOG, channel = %self.name, node = self.raft_id,
            "Failed to order message: bad config message: {rejection}");
        self.gauges.proposal_failures += 1;
        let update = self.ordering.updates.remove(index);
        for ticket in update.tickets {
            self.reply(Some(ticket), Err(rejection.clone().into()));
        }
    }

    fn queued_update(&self) -> Option<usize> {
        self.ordering
            .updates
            .iter()
            .position(|update| update.stage == UpdateStage::Queued)
    }

    pub(super) fn order_updates(&mut self) {
        while self.can_order() {
            let Some(index) = self.queued_update() else {
                return;
            };
            if !self.revalidate_update(index) {
                continue;
            }
            if self.transfer_before_update(index) {
                return;
            }
            self.cut();
            if !self.can_order() {
                // The batch that was just cut reached `MaxInflightBlocks`.
                return;
            }
            let Some(update) = self.ordering.updates.get(index) else {
                return;
            };
            let envelope = update.envelope.encoded().clone();
            if self.propose(vec![envelope], Vec::new()).is_some() {
                return;
            }
            if let Some(update) = self.ordering.updates.get_mut(index) {
                update.stage = UpdateStage::InFlight;
            }
            if let Some(leading) = &mut self.ordering.leading {
                leading.config_in_flight = true;
            }
            debug!(target: LOG, channel = %self.name, node = self.raft_id,
                "Received config transaction, pause accepting transaction till it is committed");
        }
    }

    /// Starts a leadership transfer if the update at `index` removes this leader or rotates its
    /// certificate. Returns whether a transfer started.
    fn transfer_before_update(&mut self, index: usize) -> bool {
        let Some(update) = self.ordering.updates.get(index) else {
            return false;
        };
        if update.skip_transfer {
            return false;
        }
        let Ok(config) = checks::config_envelope(&update.envelope) else {
            return false;
        };
        let Some(change) = checks::consensus_metadata(&config)
            .and_then(|metadata| self.consenters.change(&metadata).ok())
        else {
            return false;
        };
        let rotated = change.rotated == Some(self.raft_id);
        let removed = change.membership == Some(MembershipChange::Remove(self.raft_id));
        if !rotated && !removed {
            return false;
        }
        let key = update.key;
        let Some(transferee) = self.pick_transferee(&[]) else {
            return false;
        };
        if rotated {
            info!(target: LOG, channel = %self.name, node = self.raft_id,
                "Detected certificate rotation of our node");
        } else {
            info!(target: LOG, channel = %self.name, node = self.raft_id,
                "Detected eviction of ourselves from the configuration");
        }
        // Propose the messages that arrived before the update while still leading.
        self.cut();
        let now = self.now.monotonic;
        let election_timeout = self.election_timeout();
        if let Some(update) = self.ordering.updates.get_mut(index) {
            update.stage = UpdateStage::AwaitingTransfer;
        }
        if let Some(leading) = &mut self.ordering.leading {
            leading.handover = Some(LeadershipTransfer {
                update: key,
                deadline: now + election_timeout.saturating_mul(TRANSFER_ELECTION_TIMEOUTS),
                next_attempt: now + election_timeout,
                tried: vec![transferee],
            });
        }
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "Transferring leadership to {transferee}");
        self.group.transfer_leader(transferee);
        true
    }

    /// Picks the best member for a leadership transfer, excluding `tried`. Prefers active members,
    /// then the longest replicated log.
    pub(in crate::channel) fn pick_transferee(&self, tried: &[u64]) -> Option<u64> {
        let status = self.group.status();
        status
            .members
            .iter()
            .filter(|member| member.id != self.raft_id && !tried.contains(&member.id))
            .max_by_key(|member| {
                (
                    member.recent_active || self.activity.active().contains(&member.id),
                    member.matched,
                    std::cmp::Reverse(member.id),
                )
            })
            .map(|member| member.id)
    }

    pub(super) fn forward_updates(&mut self) {
        while self.ordering.forwards.len() < MAX_FORWARDS {
            let Some(index) = self.queued_update() else {
                return;
            };
            if !self.revalidate_update(index) {
                continue;
            }
            let retry_at = self.now.monotonic + self.election_timeout();
            let to = self.role.leader;
            let Some(update) = self.ordering.updates.get_mut(index) else {
                return;
            };
            update.stage = UpdateStage::Forwarded(retry_at);
            let key = update.key;
            let transaction = Transaction {
                validated_at: update.validated_at,
                term: None,
                envelope: update.envelope.encoded().clone(),
            };
            let id = self.register_forward(PendingForward::Config(key));
            self.pending_actions.push(Action::Forward {
                id,
                to,
                transaction,
            });
        }
    }

    /// Responds to the submitters of a configuration update whose block has committed.
    pub(in crate::channel) fn on_update_committed(&mut self, update: &[u8]) {
        if let Some(leading) = &mut self.ordering.leading {
            leading.config_in_flight = false;
        }
        let mut tickets = Vec::new();
        self.ordering.updates.retain_mut(|pending| {
            let done = pending.update == update;
            if done {
                tickets.append(&mut pending.tickets);
            }
            !done
        });
        for ticket in tickets {
            self.reply(Some(ticket), Ok(()));
        }
        // The other pending updates may now be invalid. Requeue them so that their submitters learn
        // this now, not at the next forwarding attempt.
        for pending in &mut self.ordering.updates {
            if matches!(pending.stage, UpdateStage::Forwarded(_)) {
                pending.stage = UpdateStage::Queued;
            }
        }
    }

    pub(super) fn transfer_tick(&mut self) {
        let now = self.now.monotonic;
        let Some(handover) = self
            .ordering
            .leading
            .as_ref()
            .and_then(|leading| leading.handover.as_ref())
        else {
            return;
        };
        let key = handover.update;
        if now >= handover.deadline {
            warn!(target: LOG, channel = %self.name, node = self.raft_id,
                "No consenter took over leadership, so this leader orders the update that \
                 removes it");
            if let Some(leading) = &mut self.ordering.leading {
                leading.handover = None;
            }
            if let Some(update) = self
                .ordering
                .updates
                .iter_mut()
                .find(|update| update.key == key)
            {
                update.skip_transfer = true;
                update.stage = UpdateStage::Queued;
            }
            return;
        }
        if now < handover.next_attempt {
            return;
        }
        let transferee = self
            .pick_transferee(&handover.tried)
            .or_else(|| self.pick_transferee(&[]));
        let next_attempt = now + self.election_timeout();
        if let Some(leading) = &mut self.ordering.leading
            && let Some(handover) = &mut leading.handover
        {
            handover.next_attempt = next_attempt;
            handover.tried.extend(transferee);
        }
        if let Some(transferee) = transferee {
            self.group.transfer_leader(transferee);
        }
    }
}
