//! Access control for Deliver requests, evaluated at the start and again before each block.
//!
//! The client's signature is verified once per channel configuration. Certificate expiry is checked
//! for every block.

use quorate_fabric::config::{ChannelConfig, ConsensusState};
use quorate_fabric::msp;
use quorate_fabric::policy::SignedData;
use quorate_identity::UnixTime;

const READERS: &str = "/Channel/Readers";
/// The policy that controls read access while the channel is in maintenance mode.
const MAINTENANCE_READERS: &str = "/Channel/Orderer/Readers";

/// The reason why a client is denied read access. The reason is only logged: the client receives
/// just `FORBIDDEN`.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum AccessDeniedError {
    /// The client's certificate has expired. Operators' scripts match on this message.
    #[error("deliver client identity expired {seconds}s before")]
    Expired { seconds: i64 },
    #[error("could not find policy {0}")]
    NoPolicy(&'static str),
    #[error("the client's organisation is not an orderer organisation of the channel")]
    NotOrdererOrganisation,
    #[error("{0}")]
    Policy(String),
}

/// The state of one client's read authorisation for one channel.
#[derive(Debug)]
pub(super) struct AccessSession {
    signed: SignedData,
    /// The last second in which the client's certificate is valid. `None` if expiry checks are
    /// disabled, or if the client has no certificate (the policy then rejects it).
    expires_at: Option<UnixTime>,
    /// Whether only members of the channel's orderer organisations may read.
    orderers_only: bool,
    /// The channel's config sequence when the Deliver client last satisfied the readers policy.
    granted_sequence: Option<u64>,
}

impl AccessSession {
    pub(super) fn new(signed: SignedData, check_expiration: bool, orderers_only: bool) -> Self {
        let expires_at = || msp::expires_at(&signed.identity);
        Self {
            expires_at: check_expiration.then(expires_at).flatten(),
            signed,
            orderers_only,
            granted_sequence: None,
        }
    }

    /// Checks that the client may read the channel under `config` at time `now`, in microseconds
    /// since the Unix epoch.
    pub(super) fn evaluate(
        &mut self,
        config: &ChannelConfig,
        now: i64,
    ) -> Result<(), AccessDeniedError> {
        if let Some(UnixTime(expires_at)) = self.expires_at
            && now > expires_at.saturating_mul(1_000_000)
        {
            return Err(AccessDeniedError::Expired { seconds: now / 1_000_000 - expires_at });
        }
        let sequence = config.sequence();
        if self.granted_sequence >= Some(sequence) {
            return Ok(());
        }
        if self.orderers_only && !is_in_orderer_organisation(config, &self.signed.identity) {
            return Err(AccessDeniedError::NotOrdererOrganisation);
        }
        let policy_name = readers_policy(config);
        let policy =
            config.policies().get(policy_name).ok_or(AccessDeniedError::NoPolicy(policy_name))?;
        policy
            .evaluate(std::slice::from_ref(&self.signed))
            .map_err(|error| AccessDeniedError::Policy(error.to_string()))?;
        self.granted_sequence = Some(sequence);
        Ok(())
    }
}

/// Returns `true` if `identity` belongs to one of the channel's orderer organisations. The caller
/// must still authenticate the client by evaluating the readers policy.
fn is_in_orderer_organisation(config: &ChannelConfig, identity: &[u8]) -> bool {
    let mut organisations = config.orderer().organisations.values();
    config.membership().identity(identity).is_ok_and(|client| {
        organisations.any(|orderers| orderers.organisation.msp_id == client.msp_id())
    })
}

fn readers_policy(config: &ChannelConfig) -> &'static str {
    let migration = config.orderer().capabilities.consensus_type_migration();
    if migration && config.state() == ConsensusState::Maintenance {
        MAINTENANCE_READERS
    } else {
        READERS
    }
}
