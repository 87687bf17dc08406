//! The rules for entering and leaving maintenance mode, and for changing the consensus type, which
//! is only allowed in that mode.

use super::error::{Context, reject};
use super::update::ProposedUpdate;
use super::{ChannelConfig, ConfigError, ConsensusState, ETCDRAFT, ORDERER_GROUP, ROOT_GROUP};
use crate::proto::common::ConfigUpdate;

/// The key of the orderer group value that holds the consensus type, its metadata and the
/// maintenance state.
const CONSENSUS_TYPE: &str = "ConsensusType";

impl ChannelConfig {
    /// Checks a configuration update against the maintenance mode rules. An update that enters or
    /// leaves maintenance mode must change nothing else, and the consensus type may only change in
    /// maintenance mode.
    ///
    /// Fabric also allows a change to `solo`, `kafka` or `BFT`. This orderer supports none of them
    /// and rejects such a change, which would halt the channel.
    ///
    /// # Errors
    /// Returns an error if the update breaks these rules. The message omits Fabric's prefix `config
    /// update for existing channel did not pass maintenance checks`.
    pub fn check_maintenance(&self, proposed: &ProposedUpdate) -> Result<(), ConfigError> {
        check_transition(self, proposed).context("config transaction inspection failed")
    }
}

fn check_transition(current: &ChannelConfig, proposed: &ProposedUpdate) -> Result<(), ConfigError> {
    let old = current.orderer();
    let new = proposed.next.orderer();
    let old_type = &old.consensus_type;
    let new_type = &new.consensus_type;
    let old_state = old.state.as_str();
    let new_state = new.state.as_str();

    if !old.capabilities.consensus_type_migration() {
        if new.state != ConsensusState::Normal {
            return reject(format!(
                "next config attempted to change ConsensusType.State to {new_state}, but \
                 capability is disabled"
            ));
        }
        if old_type != new_type {
            return reject(format!(
                "next config attempted to change ConsensusType.Type from {old_type} to \
                 {new_type}, but capability is disabled"
            ));
        }
        return Ok(());
    }

    if old.state != new.state {
        check_consensus_type_only(&proposed.update)?;
        let changing =
            format!("but ConsensusType.State is changing from {old_state} to {new_state}");
        if old_type != new_type {
            return reject(format!(
                "attempted to change ConsensusType.Type from {old_type} to {new_type}, {changing}"
            ));
        }
        if old.consensus_metadata != new.consensus_metadata {
            return reject(format!("attempted to change ConsensusType.Metadata, {changing}"));
        }
    }

    if old_type != new_type {
        let change = format!("attempted to change consensus type from {old_type} to {new_type}");
        for (which, state) in [("current", old.state), ("next", new.state)] {
            if state == ConsensusState::Normal {
                return reject(format!(
                    "{change}, but {which} config ConsensusType.State is not in maintenance mode"
                ));
            }
        }
        if new_type != ETCDRAFT {
            let message = format!("{change}, transition not supported");
            return reject(proposed.next.explain_consensus_type(message));
        }
    }
    Ok(())
}

/// Checks that the update writes only the orderer group's `ConsensusType` value.
fn check_consensus_type_only(update: &ConfigUpdate) -> Result<(), ConfigError> {
    let written = update.write_set.as_ref();
    let Some(written) = written.filter(|set| !set.groups.is_empty()) else {
        return reject("config update contains no changes");
    };
    if !written.values.is_empty() {
        return reject(format!("config update contains changes to values in group {ROOT_GROUP}"));
    }
    if written.groups.len() > 1 {
        return reject("config update contains changes to more than one group");
    }
    let Some(orderer) = written.groups.get(ORDERER_GROUP) else {
        return reject(format!("update does not contain the {ORDERER_GROUP} group"));
    };
    if !orderer.groups.is_empty() {
        return reject(format!(
            "config update contains changes to groups within the {ORDERER_GROUP} group"
        ));
    }
    if !orderer.values.contains_key(CONSENSUS_TYPE) {
        return reject(format!("config update does not contain the {CONSENSUS_TYPE} value"));
    }
    if orderer.values.len() > 1 {
        return reject(format!(
            "config update contain more then just the {CONSENSUS_TYPE} value in the \
             {ORDERER_GROUP} group"
        ));
    }
    Ok(())
}
