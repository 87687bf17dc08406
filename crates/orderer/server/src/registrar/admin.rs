//! Updates a channel's configuration and reads its blocks for the admin endpoint.
//!
//! As in Fabric, an update must satisfy the channel's policies, but every client of the admin
//! endpoint may read blocks.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_fabric::envelope::{ChannelHeader, RawEnvelope, WireError};
use quorate_fabric::proto::common::{ConfigUpdate, ConfigUpdateEnvelope, HeaderType, Payload};
use quorate_runtime::tasks::{blocking, error_chain};
use tracing::{info, warn};

use super::{ChannelRole, LOG, Registrar};
use crate::api::participation::{AccessError, BlockId, ChannelInfo, UpdateError};
use crate::channel::{ChannelHandle, SubmitError};

/// How long an update waits for the leader to report the active consenters.
const ACTIVE_SET_TIMEOUT: Duration = Duration::from_secs(5);

impl Registrar {
    pub(super) async fn update_channel(&self, bytes: Bytes) -> Result<ChannelInfo, UpdateError> {
        let envelope = RawEnvelope::decode(bytes)
            .map_err(|error| UpdateError::NotAnEnvelope(error.to_string()))?;
        let name = updated_channel(&envelope)?;
        let channel = self.require_consenter(&name)?;
        // For a few ticks after an election no consenter counts as active, so that every membership
        // change would be rejected as a loss of quorum.
        let mut view = channel.view();
        tokio::select! {
            _ = view.wait_for(|view| !view.active.is_empty()) => {}
            () = self.context.clock.sleep(ACTIVE_SET_TIMEOUT) => {}
        }
        if let Err(error) = self.context.checker.submit_update(&channel, envelope).await {
            let stage = match error {
                SubmitError::Rejected(_) => "",
                SubmitError::Unavailable(_) => " with SERVICE_UNAVAILABLE: rejected by Configure",
            };
            let reason = format!("failed update config of channel {name}{stage}: {error}");
            warn!(target: LOG, channel = %name, "Rejecting an admin request: {reason}");
            return Err(AccessError::Failed(reason).into());
        }
        info!(target: LOG, channel = %name, "Updated channel {name} through the admin endpoint");
        Ok(self.info(&name).ok_or(AccessError::ChannelNotExist)?)
    }

    pub(super) async fn fetch_block(&self, name: &str, id: BlockId) -> Result<Bytes, AccessError> {
        let channel = self.require_consenter(name)?;
        // This orderer keeps ordering after its certificate is rotated, whereas Fabric's becomes a
        // follower. Scripts wait for this request to fail before they restart the orderer.
        if !self.context.is_member(&channel.config()) {
            return Err(AccessError::Failed(
                "the channel no longer lists this orderer's TLS certificate; restart the orderer \
                 with its new certificate, or fetch the block from another orderer"
                    .to_owned(),
            ));
        }
        let store = channel.store().clone();
        let number = match id {
            BlockId::Oldest => store.first_block(),
            BlockId::Newest => store.height().prev().unwrap_or_default(),
            BlockId::Config => store.last_config_number().unwrap_or_default(),
            BlockId::Number(number) => number,
        };
        let reason = match blocking("read a block", move || store.read(number)).await {
            Ok(Ok(Some(block))) => return Ok(block.encoded().clone()),
            Ok(Ok(None)) => format!("no such block number [{number}] in index"),
            Ok(Err(error)) => error_chain(&error),
            Err(failure) => error_chain(&failure),
        };
        Err(AccessError::Failed(reason))
    }

    fn require_consenter(&self, name: &str) -> Result<ChannelHandle, AccessError> {
        match self.role(name).ok_or(AccessError::ChannelNotExist)? {
            ChannelRole::Consenter(consenter) => Ok(consenter.handle.clone()),
            ChannelRole::Follower(_) | ChannelRole::Inactive(_) => Err(AccessError::Follower),
            ChannelRole::Removing(_) => Err(AccessError::PendingRemoval),
            ChannelRole::Failed { during_removal: true, .. } => Err(AccessError::RemovalFailed),
            ChannelRole::Failed { reason, .. } => {
                Err(AccessError::Failed(format!("channel {name} has failed: {reason}")))
            }
        }
    }
}

/// Returns the channel that the `ConfigUpdate` in `envelope` names. The errors are Fabric's.
fn updated_channel(envelope: &RawEnvelope) -> Result<String, UpdateError> {
    let invalid = |reason: &str| UpdateError::InvalidEnvelope(reason.to_owned());
    let payload =
        Payload::decode(envelope.payload().clone()).map_err(|_| invalid("bad payload"))?;
    let header = payload.header.unwrap_or_default().channel_header;
    if header.is_empty() {
        return Err(invalid("bad header"));
    }
    let header = ChannelHeader::decode(&header.into())
        .map_err(|_| invalid("could not unmarshall channel header"))?;
    if !header.has_type(HeaderType::ConfigUpdate) {
        return Err(invalid("bad type"));
    }
    if header.channel_id.is_empty() {
        return Err(invalid("empty channel id"));
    }
    let malformed = WireError::Malformed;
    let signed = ConfigUpdateEnvelope::decode(&payload.data[..]).map_err(|_| {
        invalid(&format!("error unmarshalling message for type CONFIG_UPDATE: {malformed}"))
    })?;
    let update = ConfigUpdate::decode(&signed.config_update[..]);
    Ok(update.map_err(|_| invalid(&malformed.to_string()))?.channel_id)
}
