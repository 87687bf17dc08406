//! Channel policies, which define the signatures required to authorise an operation.
//!
//! [`Policies`] is the tree of all policies in a channel configuration. Evaluation verifies each
//! signature once ([`verified_identities`]) and then matches the signers against the policy. Fabric
//! verifies the signatures again for every sub-policy, with the same result, because all
//! sub-policies use the same MSPs.
//!
//! The error messages match Fabric's, because clients see them.

mod requirement;
mod signature;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;

use crate::msp::{GO_PROTO_MALFORMED, Identity, Membership};
use crate::proto::common::implicit_meta_policy::Rule;
use crate::proto::common::policy::PolicyType;
use crate::proto::common::{ConfigGroup, ImplicitMetaPolicy};
pub use requirement::Requirement;
use signature::SignaturePolicy;

/// A signature, the signed bytes and the claimed signer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignedData {
    /// The bytes over which the signature was made.
    pub data: Bytes,
    /// The signer's encoded `SerializedIdentity`.
    pub identity: Bytes,
    /// The claimed signer's signature over the bytes in `data`.
    pub signature: Bytes,
}

/// The reason why a policy is invalid or not satisfied. The messages match Fabric's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PolicyError {
    /// The policy definition is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The signatures do not satisfy a signature policy.
    #[error("signature set did not satisfy policy")]
    Unsatisfied,
    /// Too few sub-policies of an implicit meta policy are satisfied.
    #[error(
        "implicit policy evaluation failed - {satisfied} sub-policies were satisfied, but this \
         policy requires {required} of the '{sub_policy}' sub-policies to be satisfied"
    )]
    TooFewSatisfied {
        /// The number of the implicit meta policy's sub-policies that the signatures satisfy.
        satisfied: usize,
        /// The number of sub-policies that the implicit meta policy requires to be satisfied.
        required: usize,
        /// The name of the sub-policies, such as `Writers`.
        sub_policy: String,
    },
}

/// The maximum number of invalid signatures that are verified per identity in one signature set.
/// Verification is expensive, and a sender could otherwise fill a whole message with invalid
/// signatures.
const MAX_INVALID_SIGNATURES: usize = 8;

/// Verifies a set of signatures and returns the identities whose signature is valid, without
/// duplicates and in input order.
///
/// The identities are not validated against their MSP, which happens when principals are matched.
/// The signatures are consumed one at a time, because each often carries a copy of the same large
/// message.
#[must_use]
pub fn verified_identities(
    membership: &Membership,
    signatures: impl IntoIterator<Item = SignedData>,
) -> Vec<Arc<Identity>> {
    let mut signers: Vec<Arc<Identity>> = Vec::new();
    // Counts the failed verifications per identity. A valid signature sets the count to the limit,
    // so that the identity's further signatures are skipped.
    let mut attempts_by_identity: BTreeMap<(String, String), usize> = BTreeMap::new();
    for signed in signatures {
        let Ok(identity) = membership.identity(&signed.identity) else {
            continue;
        };
        let identity_key = (identity.msp_id().to_owned(), identity.id().to_owned());
        let attempts = attempts_by_identity.entry(identity_key).or_default();
        // The limit is checked before verifying, so that repeating a signature cannot be used for
        // denial of service.
        if *attempts == MAX_INVALID_SIGNATURES {
            continue;
        }
        if identity.verify(&signed.data, &signed.signature).is_ok() {
            *attempts = MAX_INVALID_SIGNATURES;
            signers.push(identity);
        } else {
            *attempts += 1;
        }
    }
    signers
}

/// The policies of a configuration group and its sub-groups, by path. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Policies {
    membership: Arc<Membership>,
    manager: Arc<PolicyManager>,
}

#[derive(Debug)]
struct PolicyManager {
    /// The path of the group, such as `Channel/Application`.
    path: String,
    policies: BTreeMap<String, Arc<PolicyNode>>,
    managers: BTreeMap<String, Arc<PolicyManager>>,
}

/// A compiled policy, ready for evaluation. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Policy {
    membership: Arc<Membership>,
    node: Arc<PolicyNode>,
}

#[derive(Debug)]
enum PolicyNode {
    Signature(SignaturePolicy),
    ImplicitMeta(ImplicitPolicy),
}

#[derive(Debug)]
struct ImplicitPolicy {
    name: String,
    required: usize,
    /// For each sub-group that an implicit meta policy covers, the path and definition of its
    /// sub-policy. The policy is `None`, and never satisfied, if the sub-group does not define it.
    parts: Vec<(String, Option<Arc<PolicyNode>>)>,
}

impl Policies {
    /// Compiles all policies of a configuration group and its sub-groups. `root` is the name of the
    /// group, normally `Channel`.
    ///
    /// # Errors
    /// Returns an error that names the malformed policy.
    pub fn new(
        root: &str,
        group: &ConfigGroup,
        membership: Arc<Membership>,
    ) -> Result<Self, PolicyError> {
        Ok(Self { membership, manager: Arc::new(PolicyManager::read(root.to_owned(), group)?) })
    }

    /// Returns the policy at an absolute path (`/Channel/Application/Writers`) or at a path
    /// relative to this group (`Application/Writers`).
    #[must_use]
    pub fn get(&self, path: &str) -> Option<Policy> {
        Some(Policy { membership: self.membership.clone(), node: self.manager.get(path)?.clone() })
    }

    /// Returns the policies of the sub-group at `path`, relative to this group.
    #[must_use]
    pub fn manager(&self, path: &[&str]) -> Option<Self> {
        let mut manager = &self.manager;
        for name in path {
            manager = manager.managers.get(*name)?;
        }
        Some(Self { membership: self.membership.clone(), manager: manager.clone() })
    }

    /// Returns the path of this configuration group, without a leading slash.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.manager.path
    }

    /// Returns the MSPs that these policies use to resolve identities.
    #[must_use]
    pub fn membership(&self) -> &Arc<Membership> {
        &self.membership
    }
}

impl PolicyManager {
    fn read(path: String, group: &ConfigGroup) -> Result<Self, PolicyError> {
        let mut managers = BTreeMap::new();
        for (name, group) in &group.groups {
            let manager = Self::read(format!("{path}/{name}"), group)?;
            managers.insert(name.clone(), Arc::new(manager));
        }
        let mut policies = BTreeMap::new();
        for (name, config) in &group.policies {
            let invalid =
                |text: String| PolicyError::Invalid(format!("policy {name} at path {path} {text}"));
            let Some(policy) = &config.policy else {
                return Err(invalid("was nil".to_owned()));
            };
            let node = match PolicyType::try_from(policy.r#type) {
                Ok(PolicyType::ImplicitMeta) => ImplicitPolicy::read(&policy.value, &managers)
                    .map(PolicyNode::ImplicitMeta)
                    .map_err(|_| {
                        PolicyError::Invalid(format!(
                            "implicit policy {name} at path {path} did not compile: \
                             Error unmarshalling to ImplicitMetaPolicy: {GO_PROTO_MALFORMED}"
                        ))
                    })?,
                Ok(PolicyType::Signature) => SignaturePolicy::read(&policy.value)
                    .map(PolicyNode::Signature)
                    .map_err(|reason| invalid(format!("did not compile: {reason}")))?,
                Ok(PolicyType::Unknown | PolicyType::Msp) | Err(_) => {
                    let number = policy.r#type;
                    return Err(invalid(format!("has unknown policy type: {number}")));
                }
            };
            policies.insert(name.clone(), Arc::new(node));
        }
        Ok(Self { path, policies, managers })
    }

    fn get(&self, path: &str) -> Option<&Arc<PolicyNode>> {
        let relative = match path.strip_prefix('/') {
            Some(absolute) => absolute.strip_prefix(self.path.as_str())?.strip_prefix('/')?,
            None => path,
        };
        self.get_relative(relative)
    }

    fn get_relative(&self, relative: &str) -> Option<&Arc<PolicyNode>> {
        match relative.split_once('/') {
            Some((group, rest)) => self.managers.get(group)?.get_relative(rest),
            None => self.policies.get(relative),
        }
    }
}

impl ImplicitPolicy {
    fn read(
        bytes: &[u8],
        managers: &BTreeMap<String, Arc<PolicyManager>>,
    ) -> Result<Self, prost::DecodeError> {
        let definition = ImplicitMetaPolicy::decode(bytes)?;
        let parts: Vec<_> = managers
            .values()
            .map(|manager| {
                let path = format!("/{}/{}", manager.path, definition.sub_policy);
                (path, manager.get(&definition.sub_policy).cloned())
            })
            .collect();
        let required = match Rule::try_from(definition.rule) {
            // A group without sub-groups requires no signatures.
            Ok(_) if parts.is_empty() => 0,
            Ok(Rule::Any) => 1,
            Ok(Rule::All) => parts.len(),
            Ok(Rule::Majority) => parts.len() / 2 + 1,
            // Fabric treats an unknown rule as requiring no sub-policies. Such a rule is a mistake
            // or an attack, so here it is never satisfied.
            Err(_) => parts.len() + 1,
        };
        Ok(Self { name: definition.sub_policy, required, parts })
    }

    /// Counts the satisfied sub-policies of an implicit meta policy, stopping once the required
    /// number is reached.
    fn count_satisfied(&self, signers: &[Arc<Identity>]) -> usize {
        let defined = self.parts.iter().filter_map(|(_, part)| part.as_ref());
        let satisfied = defined.filter(|part| part.is_satisfied(signers));
        satisfied.take(self.required).count()
    }
}

impl PolicyNode {
    fn is_satisfied(&self, signers: &[Arc<Identity>]) -> bool {
        match self {
            Self::Signature(policy) => policy.is_satisfied(signers),
            Self::ImplicitMeta(policy) => policy.count_satisfied(signers) >= policy.required,
        }
    }
}

impl Policy {
    /// Returns the MSPs that this policy uses to resolve identities.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Checks that the signatures satisfy the policy. Invalid signatures are skipped, and each
    /// identity counts only once.
    ///
    /// # Errors
    /// Returns an error if the policy is not satisfied.
    pub fn evaluate(&self, signatures: &[SignedData]) -> Result<(), PolicyError> {
        let signers = verified_identities(&self.membership, signatures.iter().cloned());
        self.evaluate_identities(&signers)
    }

    /// Describes which signatures the policy requires and which of them `signers` provide. `name`
    /// labels the policy in the result.
    #[must_use]
    pub fn requirement(&self, name: &str, signers: &[Arc<Identity>]) -> Requirement {
        self.node.requirement(name.to_owned(), signers)
    }

    /// Like [`Policy::evaluate`], for signers whose signatures are already verified. This avoids
    /// repeated verification when several policies are evaluated against the same signatures.
    ///
    /// # Errors
    /// Returns an error if the policy is not satisfied.
    pub fn evaluate_identities(&self, signers: &[Arc<Identity>]) -> Result<(), PolicyError> {
        match &*self.node {
            PolicyNode::Signature(policy) if policy.is_satisfied(signers) => Ok(()),
            PolicyNode::Signature(_) => Err(PolicyError::Unsatisfied),
            PolicyNode::ImplicitMeta(policy) => {
                let satisfied = policy.count_satisfied(signers);
                if satisfied >= policy.required {
                    return Ok(());
                }
                Err(PolicyError::TooFewSatisfied {
                    satisfied,
                    required: policy.required,
                    sub_policy: policy.name.clone(),
                })
            }
        }
    }
}
