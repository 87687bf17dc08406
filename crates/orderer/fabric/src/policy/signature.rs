//! Signature policies, which require signatures from n out of several principals.

use std::sync::Arc;

use prost::Message as _;

use super::requirement::Requirement;
use crate::msp::{GO_PROTO_MALFORMED, Identity, Principal};
use crate::proto::common::signature_policy::Type;
use crate::proto::common::{SignaturePolicy as Definition, SignaturePolicyEnvelope};

/// The reason why a signature policy is invalid. The messages match Fabric's.
#[derive(Debug, thiserror::Error)]
pub(super) enum SignaturePolicyError {
    #[error("Error unmarshalling to SignaturePolicy: {GO_PROTO_MALFORMED}")]
    Malformed(#[from] prost::DecodeError),
    #[error("This evaluator only understands messages of version 0, but version was {0}")]
    Version(i32),
    #[error("Empty policy element")]
    NoRule,
    #[error("identity index out of range, requested {index}, but identities length is {count}")]
    IndexOutOfRange { index: i32, count: usize },
    #[error("Unknown type: <nil>:<nil>")]
    RuleWithoutType,
}

#[derive(Debug)]
pub(super) struct SignaturePolicy {
    rule: Rule,
    principals: Vec<Principal>,
}

#[derive(Debug)]
enum Rule {
    /// Requires a signature from the principal at this index in the policy's list of principals.
    SignedBy(usize),
    /// Requires at least the given number of sub-rules to be satisfied. No signature counts for two
    /// sub-rules.
    OutOf(i32, Vec<Rule>),
}

impl SignaturePolicy {
    pub(super) fn read(bytes: &[u8]) -> Result<Self, SignaturePolicyError> {
        let envelope = SignaturePolicyEnvelope::decode(bytes)?;
        if envelope.version != 0 {
            return Err(SignaturePolicyError::Version(envelope.version));
        }
        let rule = envelope.rule.as_ref().ok_or(SignaturePolicyError::NoRule)?;
        Ok(Self {
            rule: Rule::read(rule, envelope.identities.len())?,
            principals: envelope.identities.iter().map(Principal::read).collect(),
        })
    }

    pub(super) fn is_satisfied(&self, signers: &[Arc<Identity>]) -> bool {
        let mut used = vec![false; signers.len()];
        self.is_rule_satisfied(&self.rule, signers, &mut used)
    }

    /// Describes which signatures the policy requires and which of them `signers` provide.
    pub(super) fn requirement(&self, name: String, signers: &[Arc<Identity>]) -> Requirement {
        let mut used = vec![false; signers.len()];
        Requirement { name, ..self.rule_requirement(&self.rule, signers, &mut used) }
    }

    fn rule_requirement(
        &self,
        rule: &Rule,
        signers: &[Arc<Identity>],
        used: &mut Vec<bool>,
    ) -> Requirement {
        match rule {
            Rule::SignedBy(index) => {
                let principal = &self.principals[*index];
                let satisfied = claim_signer(principal, signers, used);
                Requirement::signature_of(principal.to_string(), satisfied)
            }
            Rule::OutOf(required, rules) => {
                let mut parts = Vec::new();
                for rule in rules {
                    let mut tentative = used.clone();
                    let part = self.rule_requirement(rule, signers, &mut tentative);
                    if part.satisfied {
                        *used = tentative;
                    }
                    parts.push(part);
                }
                let required = usize::try_from(*required).unwrap_or_default();
                Requirement::out_of(String::new(), required, parts)
            }
        }
    }

    /// Evaluates a signature policy rule greedily, as Fabric does. Each signer is consumed by the
    /// first rule that matches it, without backtracking, so the order of the rules matters. Signers
    /// consumed by a rule that ends up unsatisfied are released.
    fn is_rule_satisfied(
        &self,
        rule: &Rule,
        signers: &[Arc<Identity>],
        used: &mut Vec<bool>,
    ) -> bool {
        match rule {
            Rule::SignedBy(index) => claim_signer(&self.principals[*index], signers, used),
            Rule::OutOf(required, rules) => {
                let mut satisfied = 0;
                for rule in rules {
                    let mut tentative = used.clone();
                    if self.is_rule_satisfied(rule, signers, &mut tentative) {
                        satisfied += 1;
                        *used = tentative;
                    }
                }
                satisfied >= *required
            }
        }
    }
}

/// Marks the first unused signer that matches `principal` as used. Returns whether there was one.
fn claim_signer(principal: &Principal, signers: &[Arc<Identity>], used: &mut [bool]) -> bool {
    let found = (0..signers.len()).find(|&index| !used[index] && signers[index].matches(principal));
    if let Some(index) = found {
        used[index] = true;
    }
    found.is_some()
}

impl Rule {
    fn read(definition: &Definition, principals: usize) -> Result<Self, SignaturePolicyError> {
        match &definition.r#type {
            Some(Type::SignedBy(index)) => usize::try_from(*index)
                .ok()
                .filter(|index| *index < principals)
                .map(Self::SignedBy)
                .ok_or(SignaturePolicyError::IndexOutOfRange { index: *index, count: principals }),
            Some(Type::NOutOf(out_of)) => {
                let rules = out_of.rules.iter().map(|rule| Self::read(rule, principals));
                Ok(Self::OutOf(out_of.n, rules.collect::<Result<_, _>>()?))
            }
            None => Err(SignaturePolicyError::RuleWithoutType),
        }
    }
}
