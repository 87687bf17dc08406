//! Describes a policy as a human-readable tree that shows which required signatures are present.

use std::fmt;
use std::sync::Arc;

use super::PolicyNode;
use crate::msp::Identity;

/// A node in the tree of signatures that a policy requires, and whether it is satisfied. It is a
/// whole policy, an n-out-of rule within a policy, or a single signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Requirement {
    /// The policy path (`/Channel/Orderer/Admins`) or the principal that must sign
    /// (`OrdererMSP.admin`). Empty for an n-out-of rule within a policy.
    pub name: String,
    /// How many of the nested requirements in `parts` must be met to satisfy this requirement.
    pub required: usize,
    /// The sub-policies or rules that make up this requirement. Empty if it is a single signature.
    pub parts: Vec<Requirement>,
    /// Whether the available signatures satisfy this requirement.
    pub satisfied: bool,
}

impl Requirement {
    pub(super) fn signature_of(name: String, satisfied: bool) -> Self {
        Self { name, required: 1, parts: Vec::new(), satisfied }
    }

    pub(super) fn out_of(name: String, required: usize, parts: Vec<Self>) -> Self {
        let satisfied = parts.iter().filter(|part| part.satisfied).count() >= required;
        Self { name, required, parts, satisfied }
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, depth: usize) -> fmt::Result {
        let mark = if self.satisfied { '+' } else { '-' };
        let indent = 2 * depth;
        write!(f, "{:indent$}{mark} {}", "", self.name)?;
        let separator = if self.name.is_empty() { "" } else { ": " };
        // A rule with a single required signature is shown as that signature.
        if let [only] = &self.parts[..]
            && only.parts.is_empty()
            && self.required == 1
        {
            return writeln!(f, "{separator}a signature of {}", only.name);
        }
        if self.parts.is_empty() {
            return f.write_str("\n");
        }
        let satisfied = self.parts.iter().filter(|part| part.satisfied).count();
        let required = self.required;
        let parts = self.parts.len();
        writeln!(f, "{separator}{required} of {parts} required, {satisfied} satisfied")?;
        self.parts.iter().try_for_each(|part| part.write(f, depth + 1))
    }
}

/// Writes one line per requirement, marked `+` if it is satisfied and `-` if not, with nested
/// requirements indented.
impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write(f, 0)
    }
}

impl PolicyNode {
    pub(super) fn requirement(&self, name: String, signers: &[Arc<Identity>]) -> Requirement {
        match self {
            Self::Signature(policy) => policy.requirement(name, signers),
            Self::ImplicitMeta(policy) => {
                let parts = policy.parts.iter().map(|(path, part)| match part {
                    Some(part) => part.requirement(path.clone(), signers),
                    None => {
                        Requirement::signature_of(format!("{path}, which does not exist"), false)
                    }
                });
                Requirement::out_of(name, policy.required, parts.collect())
            }
        }
    }
}
