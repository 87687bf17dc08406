//! Submits a signed channel configuration update and waits for it to take effect. The outcome is
//! read from the chain, because an orderer's acknowledgement does not mean that the update was
//! committed.

use std::time::Duration;

use quorate_blockstore::StoredBlock;
use quorate_fabric::BlockNumber;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::config::raft_config::{ConsenterChange, MembershipChange};
use quorate_runtime::tasks::error_chain;
use tokio::time::{Instant, sleep};

use super::proposal::{CurrentConfig, Proposal};
use super::{
    BlockRequest, ChannelSession, Event, Reconfiguration, ReconfigureError, Result, health,
};
use crate::deliver_client::{BlockSelector, DeliverError};

/// Poll interval while waiting for an update to take effect.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for fetching an orderer's configuration block while polling.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a configuration update with an unknown outcome is resubmitted. This is safe,
/// because an update cannot be applied twice.
const RESUBMIT_INTERVAL: Duration = Duration::from_secs(5);
/// How long a configuration update is retried while the orderers reject it because too few
/// consenters seem active. This covers one Raft election with default settings, after which the
/// orderers know which consenters are active.
const QUORUM_RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// Part of the error text with which an orderer rejects a change because too few consenters are
/// active.
const QUORUM_LOSS: &str = "configuration will result in quorum loss";

impl Reconfiguration<'_> {
    /// Submits the configuration update and returns the number of the block in which it took
    /// effect.
    pub(super) async fn submit(
        &self,
        current: &CurrentConfig,
        proposal: &Proposal,
        change: &MembershipChange,
        wait_for_all: bool,
    ) -> Result<BlockNumber> {
        let session = self.session;
        let target_sequence = proposal.review.next.sequence();
        let retained = retained_consenters(session, current, &proposal.review.next, change).await;
        let orderers = submission_order(current, &retained);
        self.send_with_quorum_retry(proposal, &orderers).await?;
        let mut submitted = Instant::now();
        let deadline = submitted + session.timeout;
        // Fabric orderers acknowledge an update before ordering it, and may lose it when the leader
        // changes.
        let (block, found) = loop {
            if let Some((block, found)) =
                find_committed_config(session, &orderers, target_sequence).await
            {
                if found.is_update_applied(&proposal.signed)? {
                    break (block, found);
                }
                // A concurrent update was committed. This update can still follow if the two do not
                // conflict.
                if found.review(&proposal.signed).is_err() {
                    return Err(ReconfigureError::Conflict { block });
                }
            }
            if Instant::now() > deadline {
                let timeout = session.timeout;
                return Err(ReconfigureError::NotCommitted { timeout });
            }
            if submitted.elapsed() > RESUBMIT_INTERVAL {
                submitted = Instant::now();
                // A rejection is not fatal here, because the earlier submission may have been
                // ordered in the meantime.
                if let Err(error) = self.send(proposal, &orderers).await {
                    self.emit(Event::ResubmitFailed(&error));
                }
            }
            sleep(POLL_INTERVAL).await;
        };
        self.emit(Event::Committed { block });
        if wait_for_all {
            wait_for_consenters(session, &retained, found.sequence(), deadline).await?;
            let names: Vec<&str> = retained.iter().map(|member| member.name.as_str()).collect();
            self.emit(Event::Propagated(&names));
        }
        Ok(block)
    }

    /// Submits the configuration update, retrying while the orderers reject it because too few
    /// consenters seem active for a quorum.
    ///
    /// Shortly after an election or a restart, the orderers underestimate the number of active
    /// consenters. Retrying is safe, because the consenters were just probed directly.
    async fn send_with_quorum_retry(&self, proposal: &Proposal, orderers: &[String]) -> Result<()> {
        let deadline = Instant::now() + self.session.timeout.min(QUORUM_RETRY_TIMEOUT);
        let mut warned = false;
        loop {
            let Err(error) = self.send(proposal, orderers).await else {
                return Ok(());
            };
            let is_quorum_rejection = matches!(
                &error,
                ReconfigureError::Rejected(DeliverError::BroadcastRejected { info, .. })
                    if info.contains(QUORUM_LOSS)
            );
            if !is_quorum_rejection || Instant::now() > deadline {
                return Err(error);
            }
            if !warned {
                self.emit(Event::WaitingForQuorum);
                warned = true;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Submits the configuration update to each orderer in turn until one accepts it. Also succeeds
    /// if an orderer may have accepted it without confirming. The caller learns the outcome from
    /// the chain.
    async fn send(&self, proposal: &Proposal, orderers: &[String]) -> Result<()> {
        let mut errors = Vec::new();
        let mut is_in_doubt = false;
        for address in orderers {
            let envelope = proposal.envelope(self.session)?;
            match self.session.submit(address, envelope).await {
                Ok(()) => return Ok(()),
                // All orderers would reject an invalid update, so stop here. The exception is when
                // an earlier attempt may have succeeded, because an update that is already applied
                // is rejected too.
                Err(
                    error @ DeliverError::BroadcastRejected {
                        status: "BAD_REQUEST" | "FORBIDDEN",
                        ..
                    },
                ) if !is_in_doubt => {
                    return Err(ReconfigureError::Rejected(error));
                }
                Err(error) => {
                    is_in_doubt |= matches!(
                        error,
                        DeliverError::BroadcastRejected { .. }
                            | DeliverError::CallFailed { .. }
                            | DeliverError::Timeout { .. }
                    );
                    errors.push(error);
                }
            }
        }
        if is_in_doubt {
            self.emit(Event::InDoubt(&errors));
            return Ok(());
        }
        Err(ReconfigureError::NotAccepted(errors))
    }
}

/// A consenter that is in the channel both before and after a configuration update.
struct RetainedConsenter {
    name: String,
    endpoint: String,
}

/// Returns the consenters that a configuration update neither removes nor gives new certificates.
/// One with new certificates may need a restart before it can apply the update.
async fn retained_consenters(
    session: &ChannelSession,
    current: &CurrentConfig,
    next: &ChannelConfig,
    change: &MembershipChange,
) -> Vec<RetainedConsenter> {
    let ids = current.raft.consenter_ids.iter();
    let leaving = match change.change {
        ConsenterChange::Removed(id) | ConsenterChange::Rotated(id) => Some(id),
        ConsenterChange::None | ConsenterChange::Added(_) => None,
    };
    let endpoints = health::client_endpoints(session, next).await;
    let before = current.config.raft_metadata().consenters.iter().zip(ids);
    before
        .filter(|(_, id)| Some(**id) != leaving)
        .filter_map(|(consenter, _)| {
            let client = &consenter.client_tls_cert;
            // Match by client certificate, because the update may change the address.
            let mut after = next.raft_metadata().consenters.iter().zip(&endpoints);
            let (after, endpoint) = after.find(|(member, _)| member.client_tls_cert == *client)?;
            Some(RetainedConsenter {
                name: health::cluster_address(after),
                endpoint: endpoint.clone(),
            })
        })
        .collect()
}

/// Returns the orderer endpoints to which a configuration update is submitted, in order: the
/// session's orderers that remain consenters after the update, the session's other orderers, then
/// all other remaining consenters.
fn submission_order(current: &CurrentConfig, retained: &[RetainedConsenter]) -> Vec<String> {
    let stays = |address: &String| retained.iter().any(|member| member.endpoint == *address);
    let mut orderers: Vec<String> = current.orderers.clone();
    orderers.sort_by_key(|address| !stays(address));
    for member in retained {
        if !orderers.contains(&member.endpoint) {
            orderers.push(member.endpoint.clone());
        }
    }
    orderers
}

/// Returns the block number and configuration from the first orderer whose configuration sequence
/// has reached `target_sequence`, if any.
async fn find_committed_config(
    session: &ChannelSession,
    orderers: &[String],
    target_sequence: u64,
) -> Option<(BlockNumber, ChannelConfig)> {
    for address in orderers {
        if let Ok(block) = poll_config(session, address).await
            && let Ok(config) = ChannelConfig::from_block(&block.block())
            && config.sequence() >= target_sequence
        {
            return Some((block.number(), config));
        }
    }
    None
}

async fn poll_config(session: &ChannelSession, address: &str) -> Result<StoredBlock, DeliverError> {
    let request = BlockRequest::best_effort(BlockSelector::Config);
    session.fetch_block(address, request, POLL_TIMEOUT).await
}

/// Waits until every consenter that stays in the channel has applied the update, that is, until its
/// configuration sequence number has reached `target_sequence`.
async fn wait_for_consenters(
    session: &ChannelSession,
    retained: &[RetainedConsenter],
    target_sequence: u64,
    deadline: Instant,
) -> Result<()> {
    for member in retained {
        loop {
            let reason = match poll_config(session, &member.endpoint).await {
                Ok(block) => match ChannelConfig::from_block(&block.block()) {
                    Ok(config) if config.sequence() >= target_sequence => break,
                    _ => format!("its newest configuration block is {}", block.number()),
                },
                Err(error) => error_chain(&error),
            };
            if Instant::now() > deadline {
                return Err(ReconfigureError::NotPropagated {
                    timeout: session.timeout,
                    address: member.name.clone(),
                    reason,
                });
            }
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}
