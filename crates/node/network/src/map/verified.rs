//! Network parameters and proposals whose signatures have been verified.

use std::path::Path;

use quorate_identity::{SecureHash, TrustStore, UnixTime};
use quorate_ledger::network::{
    NetworkError, NetworkParameters, ParametersUpdate, SignedNetworkParameters,
    SignedParametersUpdate,
};

use super::files::{NetworkFileError, read_signed};

/// Verified network parameters together with their signed form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedParameters {
    /// The network parameters with their signature, as they are distributed to the nodes.
    pub signed: SignedNetworkParameters,
    /// The network parameters, decoded from their signed form.
    pub parameters: NetworkParameters,
}

/// A verified proposal to update the network parameters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParametersProposal {
    /// The proposed network parameters update with its signature, as it is distributed to the
    /// nodes in a file. `None` if the proposal comes from a network map service.
    pub signed: Option<SignedParametersUpdate>,
    /// The decoded network parameters proposal, with its description and deadline.
    pub update: ParametersUpdate,
    /// The proposed network parameters.
    pub parameters: NetworkParameters,
}

impl ParametersProposal {
    /// Returns the hash of the proposed parameters, which the operator uses to accept them.
    #[must_use]
    pub fn hash(&self) -> SecureHash {
        self.update.parameters.hash()
    }

    /// Reads and verifies a file with proposed network parameters.
    pub fn read(path: &Path, trust: &TrustStore, now: UnixTime) -> Result<Self, NetworkFileError> {
        let expected = "signed network parameters proposal";
        read_signed(path, expected, SignedParametersUpdate::decode, |signed| {
            Self::verify(signed, trust, now)
        })
    }

    /// Verifies a signed network parameters proposal against the trust root.
    pub(crate) fn verify(
        signed: SignedParametersUpdate,
        trust: &TrustStore,
        now: UnixTime,
    ) -> Result<Self, NetworkError> {
        let (update, parameters) = signed.verify(trust, now)?;
        Ok(Self { signed: Some(signed), update, parameters })
    }
}
