//! Implements the registrar's interfaces to the network services: Deliver, Broadcast, the cluster
//! service and the channel participation API.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::StreamExt as _;
use quorate_blockstore::{BlockStore, PruneSummary};
use quorate_consensus::RaftId;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::proto::common::Status;
use quorate_fabric::{BlockNumber, raftpb};
use quorate_orderer_admin::status::Progress;
use quorate_runtime::tasks::{blocking, error_chain};
use tokio::sync::watch;

use super::{ChannelRole, Consenter, Registrar};
use crate::api::broadcast::{self, ChannelLookup, SystemChannel, Unserved};
use crate::api::deliver;
use crate::api::participation::{
    AccessError, BlockId, ChannelInfo, ChannelList, JoinError, Participation, PruneError,
    RemoveError, UpdateError,
};
use crate::channel::SubmitError;
use crate::cluster::{Dispatch, ForwardedStream, OutcomeStream, StepError};

impl deliver::Channel for Consenter {
    fn config(&self) -> Arc<ChannelConfig> {
        self.handle.config()
    }

    fn store(&self) -> &BlockStore {
        self.handle.store()
    }

    fn outage(&self) -> watch::Receiver<bool> {
        self.outage.clone()
    }
}

impl deliver::Channels for Registrar {
    fn channel(&self, id: &str) -> Result<Arc<dyn deliver::Channel>, Status> {
        match self.role(id) {
            Some(ChannelRole::Consenter(consenter)) => Ok(consenter),
            Some(ChannelRole::Inactive(inactive)) => Ok(inactive),
            Some(ChannelRole::Failed { .. }) => Err(Status::ServiceUnavailable),
            // A follower that is still onboarding does not serve blocks, so that callers try a more
            // up-to-date orderer. The caller may be the follower itself, because its own address
            // can be among its sources.
            Some(ChannelRole::Follower(follower)) if !follower.state().onboarding => {
                Ok(Arc::new(follower))
            }
            Some(ChannelRole::Follower(_) | ChannelRole::Removing(_)) | None => {
                Err(Status::NotFound)
            }
        }
    }
}

impl broadcast::Channels for Registrar {
    fn find(&self, channel: &str) -> ChannelLookup {
        let table = self.table.load();
        let found = table.roles.get(channel);
        if let Some(ChannelRole::Consenter(consenter)) = found {
            return ChannelLookup::Served(consenter.handle.clone());
        }
        if let Some(role) = found
            && (table.system.is_some() || is_degraded(role))
        {
            return ChannelLookup::Unserved(unserved(channel, role));
        }
        let Some(system) = &table.system else {
            return ChannelLookup::NotServed;
        };
        ChannelLookup::Unknown(match table.roles.get(system) {
            Some(ChannelRole::Consenter(consenter)) => SystemChannel::Served {
                channel: consenter.handle.clone(),
                channels: u64::try_from(table.roles.len()).unwrap_or(u64::MAX),
            },
            Some(role) => SystemChannel::Unserved(unserved(system, role)),
            None => return ChannelLookup::NotServed,
        })
    }
}

impl Registrar {
    /// Returns whether this orderer should be a consenter of the channel but cannot order now,
    /// because it is still pulling blocks, its TLS certificate differs from the configured one, or
    /// the channel has failed.
    pub(crate) fn is_degraded(&self, channel: &str) -> bool {
        self.role(channel).is_some_and(|role| is_degraded(&role))
    }
}

/// Returns whether `role` means that this orderer should be a consenter but cannot order now.
/// Clients must then try another consenter, so they must not get `BAD_REQUEST`, the status for
/// unknown channels, which Fabric's gateway treats as final.
fn is_degraded(role: &ChannelRole) -> bool {
    match role {
        ChannelRole::Failed { .. } => true,
        ChannelRole::Follower(follower) if follower.state().is_member => true,
        _ => role.rotated_address().is_some(),
    }
}

/// Returns the configuration and error text with which Broadcast rejects messages to a channel that
/// this orderer does not order.
fn unserved(channel: &str, role: &ChannelRole) -> Unserved {
    match role {
        ChannelRole::Inactive(inactive) => inactive.unserved(),
        _ => Unserved { config: None, reason: format!("channel {channel} is not serviced by me") },
    }
}

impl Dispatch for Registrar {
    fn consensus(
        &self,
        channel: &str,
        from: RaftId,
        payload: Bytes,
        metadata: Bytes,
    ) -> Result<(), StepError> {
        let handle = self.consenter(channel).ok_or_else(|| unknown_channel(channel))?;
        // Check the encoding here, where the error can still be returned to the sender.
        let malformed = "failed to unmarshal StepRequest payload to Raft Message: unexpected EOF";
        raftpb::check_well_formed(&payload).map_err(|_| StepError(malformed.to_owned()))?;
        handle.step(from, payload, metadata);
        Ok(())
    }

    fn submit(&self, forwarded: ForwardedStream, is_acknowledged: bool) -> OutcomeStream {
        let registrar = self.clone();
        let envelopes = forwarded.map(move |forwarded| {
            // The sender's validation sequence is ignored: every transaction is revalidated.
            let forwarded = forwarded?;
            let channel = &forwarded.channel;
            let unknown = || SubmitError::Unavailable(unknown_channel(channel).0);
            let handle = registrar.consenter(channel).ok_or_else(unknown);
            Ok((handle, forwarded.term, forwarded.envelope))
        });
        let checker = &self.context.checker;
        checker.forwarded(envelopes, is_acknowledged).boxed()
    }
}

fn unknown_channel(channel: &str) -> StepError {
    StepError(format!("channel {channel} doesn't exist"))
}

impl Participation for Registrar {
    fn list(&self) -> ChannelList {
        let table = self.table.load();
        let names = table.roles.keys();
        ChannelList {
            system_channel: table.system.clone(),
            channels: names.filter(|name| table.system.as_ref() != Some(*name)).cloned().collect(),
        }
    }

    fn info(&self, channel: &str) -> Option<ChannelInfo> {
        Registrar::info(self, channel)
    }

    fn join(&self, block: Bytes) -> BoxFuture<'_, Result<ChannelInfo, JoinError>> {
        Box::pin(Registrar::join(self, block))
    }

    fn progress<'a>(&'a self, channel: &'a str) -> BoxFuture<'a, Option<Progress>> {
        Box::pin(async move {
            match self.role(channel)? {
                ChannelRole::Consenter(consenter) => consenter.handle.raft_status().await?.progress,
                ChannelRole::Follower(follower) => follower.state().progress,
                _ => None,
            }
        })
    }

    fn update(&self, envelope: Bytes) -> BoxFuture<'_, Result<ChannelInfo, UpdateError>> {
        Box::pin(self.update_channel(envelope))
    }

    fn fetch<'a>(
        &'a self,
        channel: &'a str,
        block: BlockId,
    ) -> BoxFuture<'a, Result<Bytes, AccessError>> {
        Box::pin(self.fetch_block(channel, block))
    }

    fn prune<'a>(
        &'a self,
        channel: &'a str,
        below: BlockNumber,
    ) -> BoxFuture<'a, Result<PruneSummary, PruneError>> {
        Box::pin(async move {
            let store = self.store(channel).ok_or(PruneError::ChannelNotExist)?;
            match blocking("prune channel", move || store.prune(below)).await {
                Ok(Ok(pruned)) => Ok(pruned),
                Ok(Err(error)) => Err(PruneError::Failed(error_chain(&error))),
                Err(failure) => Err(PruneError::Failed(failure.to_string())),
            }
        })
    }

    fn remove<'a>(&'a self, channel: &'a str) -> BoxFuture<'a, Result<(), RemoveError>> {
        Box::pin(Registrar::remove(self, channel))
    }
}
