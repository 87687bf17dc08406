//! Reviews a configuration update before it is submitted: whether it applies to the current
//! configuration, which configuration results, which policies must be satisfied, and who has
//! signed. Start with [`ChannelConfig::review`].

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use prost_types::Timestamp;

use super::error::{Context, decode, reject};
use super::update::{parse_signed_update, signed_data};
use super::{ChannelConfig, ConfigError, ParsedConfig};
use crate::envelope::{self, EnvelopeParts, RawEnvelope};
use crate::msp::{Identity, SignError, Signer};
use crate::policy::{Policy, Requirement, verified_identities};
use crate::proto::common::{ChannelHeader, ConfigUpdate, ConfigUpdateEnvelope, HeaderType};
use crate::proto::msp::SerializedIdentity;

/// The result of reviewing a configuration update that has not been submitted to an orderer yet.
#[derive(Debug)]
pub struct UpdateReview {
    /// The configuration that results from the update. It is valid and allowed to replace the
    /// current configuration.
    pub next: ChannelConfig,
    /// The policies that must authorise the configuration update, each with a changed group, value
    /// or policy that requires it.
    pub policy_checks: Vec<PolicyCheck>,
    /// The signers of the update, in the order of their signatures.
    pub signers: Vec<UpdateSigner>,
}

impl UpdateReview {
    /// Returns whether the update's signatures satisfy all required policies.
    #[must_use]
    pub fn is_authorised(&self) -> bool {
        self.policy_checks.iter().all(|check| check.requirement.satisfied)
    }
}

/// The evaluation of one policy against the signatures of a configuration update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyCheck {
    /// The path of the first changed configuration element that has this policy as its
    /// `mod_policy`, in the form used by error messages: `[Value]  /Channel/Orderer/BatchSize`.
    pub element: String,
    /// The signatures that the policy requires, and which of them are present.
    pub requirement: Requirement,
}

/// An identity that has signed a configuration update.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateSigner {
    /// The MSP ID that the signature claims.
    pub msp_id: String,
    /// The subject of the signer's certificate.
    pub subject: String,
    /// The reason why the signature is not accepted, or `None` if it is valid.
    pub rejection_reason: Option<String>,
}

impl ChannelConfig {
    /// Validates a configuration update as an orderer would, except that missing signatures are
    /// reported in the result and are not an error.
    ///
    /// # Errors
    /// Returns the error that an orderer would return if the update does not apply to this
    /// configuration or results in an invalid one.
    pub fn review(&self, signed: &ConfigUpdateEnvelope) -> Result<UpdateReview, ConfigError> {
        let update: ConfigUpdate = decode(&signed.config_update)?;
        let verified = verified_identities(self.membership(), signed_data(signed)?);
        let mut policy_checks = Vec::new();
        let elements = self.update_elements(&update, || {
            Ok(|key: &str, path: &str, policy: &Policy| {
                policy_checks.push(PolicyCheck {
                    element: key.to_owned(),
                    requirement: policy.requirement(path, &verified),
                });
                Ok(())
            })
        })?;
        let next = ParsedConfig::new(self.channel_id(), self.next_config(&elements)?)?
            .into_supported()
            .context("config update is not compatible")?;
        self.check_successor(&next)?;
        let signers = signed_data(signed)?
            .map(|signature| self.describe_signer(&signature.identity, &verified))
            .collect();
        Ok(UpdateReview { next, policy_checks, signers })
    }

    fn describe_signer(&self, creator: &Bytes, verified: &[Arc<Identity>]) -> UpdateSigner {
        match self.membership().identity(creator) {
            Err(error) => {
                let serialized = SerializedIdentity::decode(creator.clone());
                UpdateSigner {
                    msp_id: serialized.unwrap_or_default().mspid,
                    subject: "?".to_owned(),
                    rejection_reason: Some(error.to_string()),
                }
            }
            Ok(identity) => {
                let is_verified = verified.iter().any(|other| other.id() == identity.id());
                let rejection_reason = match identity.validate() {
                    Err(error) => Some(error.to_string()),
                    Ok(()) if !is_verified => {
                        Some("the signature does not match this update".to_owned())
                    }
                    Ok(()) => None,
                };
                UpdateSigner {
                    msp_id: identity.msp_id().to_owned(),
                    subject: identity.certificate().subject().to_string(),
                    rejection_reason,
                }
            }
        }
    }
}

/// Merges the signatures of several copies of one configuration update, so that each organisation
/// can sign its own copy of the file. Duplicate signatures are dropped.
///
/// # Errors
/// Returns an error if the copies contain different updates, or if there are no copies.
pub fn merge_signatures(
    copies: impl IntoIterator<Item = ConfigUpdateEnvelope>,
) -> Result<ConfigUpdateEnvelope, ConfigError> {
    let mut copies = copies.into_iter();
    let Some(mut merged) = copies.next() else {
        return reject("cannot merge signatures: no update was given");
    };
    for copy in copies {
        if merged.config_update != copy.config_update {
            return reject(
                "cannot merge signatures over different updates: all signers must sign \
                 copies of the same update",
            );
        }
        for signature in copy.signatures {
            if !merged.signatures.contains(&signature) {
                merged.signatures.push(signature);
            }
        }
    }
    Ok(merged)
}

/// Parses a CONFIG_UPDATE message and returns its channel name and the signed update.
///
/// # Errors
/// Returns an error if the envelope is not a valid CONFIG_UPDATE message.
pub fn parse_config_update(
    envelope: &RawEnvelope,
) -> Result<(String, ConfigUpdateEnvelope), ConfigError> {
    let signed = parse_signed_update(envelope)?;
    let parts =
        EnvelopeParts::parse(envelope).map_err(|error| ConfigError::new(error.to_string()))?;
    Ok((parts.channel_header.channel_id, signed))
}

/// Builds and signs the CONFIG_UPDATE message for an update, in the form that is stored in files
/// and submitted to orderers. `timestamp` is in seconds since the Unix epoch. The sender must not
/// have used `nonce` before.
///
/// # Errors
/// Returns an error if the sender's key cannot be used.
pub fn config_update_message(
    channel_id: &str,
    signed: &ConfigUpdateEnvelope,
    timestamp: i64,
    nonce: &[u8],
    sender: &dyn Signer,
) -> Result<RawEnvelope, SignError> {
    let header = ChannelHeader {
        r#type: HeaderType::ConfigUpdate as i32,
        timestamp: Some(Timestamp { seconds: timestamp, nanos: 0 }),
        channel_id: channel_id.to_owned(),
        ..ChannelHeader::default()
    };
    envelope::sign(&header, signed.encode_to_vec(), nonce, sender)
}
