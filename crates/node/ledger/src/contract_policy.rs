//! The contract code that a node's operator or the network operator trusts or has retired.
//!
//! A node applies both policies: either can trust code, and either can retire it.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::SecureHash;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{ledger_transaction::LedgerTransaction, state::ContractRef, time::Timestamp};

/// The application name of the node's own flows and contracts. No package can have it.
pub const PLATFORM_APP: &str = "quorate";

/// Maximum length of a package's application name, in bytes.
pub const MAX_APP_NAME_BYTES: usize = 24;

/// Maximum number of retired codes in one policy.
const MAX_RETIRED: usize = 256;

/// Maximum total number of trusted codes and signers in one policy.
const MAX_TRUSTED: usize = 4_096;

/// Returns whether a package can have this application name.
pub fn is_valid_app_name(name: &str) -> bool {
    name.len() <= MAX_APP_NAME_BYTES
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.bytes().all(|c| matches!(c, b'a'..=b'z' | b'0'..=b'9'))
        && name != PLATFORM_APP
}

/// Returns the application that owns the name of a contract, state type or flow, such as `cash` for
/// `cash.Payment`. Returns an empty string for a name without a dot.
pub fn app_of(name: &str) -> &str {
    name.split_once('.').map_or("", |(app, _)| app)
}

/// Lists of trusted and retired contract code.
#[derive(
    Clone,
    Default,
    PartialEq,
    Eq,
    Debug,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(default, deny_unknown_fields)]
pub struct ContractPolicy {
    /// The modules that a node may fetch from peers and run, by application name.
    pub trusted: BTreeMap<String, TrustedCode>,
    /// The codes that new transactions must not use, except to upgrade from them.
    pub retired: Vec<Retirement>,
}

/// The trusted contract modules of one application.
#[derive(
    Clone,
    Default,
    PartialEq,
    Eq,
    Debug,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(default, deny_unknown_fields)]
pub struct TrustedCode {
    /// The hashes of trusted modules.
    pub codes: BTreeSet<SecureHash>,
    /// The fingerprints of the keys whose signature on a package makes its module trusted.
    pub signers: BTreeSet<SecureHash>,
}

/// The retirement of one contract code.
#[derive(
    Clone,
    PartialEq,
    Eq,
    Debug,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Retirement {
    /// The hash of the retired code.
    pub code: SecureHash,
    /// An upgrade from the code is invalid, even in a backchain, if its time window starts after
    /// this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade_deadline: Option<Timestamp>,
    /// Whether every transaction with the code is refused, including backchains and upgrades.
    #[serde(default)]
    pub refuse_history: bool,
}

/// The reason why a [`ContractPolicy`] is invalid.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PolicyError {
    /// A list is too long.
    #[error(
        "at most {MAX_TRUSTED} trusted codes and signers and {MAX_RETIRED} retired codes can be listed"
    )]
    TooLong,
    /// A key of `trusted` cannot be the name of a package.
    #[error(
        "{0:?} cannot be trusted: no package can have this name; use the lower-case name that \
         `quorate app inspect` shows"
    )]
    AppName(String),
    /// An entry of `trusted` is empty. Holds the application's name.
    #[error("the trusted application {0:?} needs `codes` or `signers`")]
    Empty(String),
}

/// The way in which a transaction violates a [`Retirement`].
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RetirementError {
    /// A new transaction uses the contract.
    #[error(
        "contract {} with code {} is retired; install a later version, and move its states there \
         with the flow quorate.UpgradeContract", .0.name, .0.code
    )]
    Retired(ContractRef),
    /// An upgrade from the contract is too late. Holds the deadline.
    #[error(
        "contract {name} with code {code} is retired, and upgrades from it ended at {1}; its \
         states must be issued again", name = .0.name, code = .0.code
    )]
    Deadline(ContractRef, Timestamp),
    /// No transaction may use the contract.
    #[error(
        "contract {} with code {} is retired and its history is refused; states that descend from \
         it must be issued again", .0.name, .0.code
    )]
    Refused(ContractRef),
}

impl ContractPolicy {
    /// Returns true if the policy neither trusts nor retires anything.
    pub fn is_empty(&self) -> bool {
        self.trusted.is_empty() && self.retired.is_empty()
    }

    /// Checks the application names and the lengths of the lists.
    pub fn validate(&self) -> Result<(), PolicyError> {
        let mut count = 0;
        for (app, trusted) in &self.trusted {
            if !is_valid_app_name(app) {
                return Err(PolicyError::AppName(app.clone()));
            }
            match trusted.codes.len() + trusted.signers.len() {
                0 => return Err(PolicyError::Empty(app.clone())),
                listed => count += listed,
            }
        }
        match count > MAX_TRUSTED || self.retired.len() > MAX_RETIRED {
            true => Err(PolicyError::TooLong),
            false => Ok(()),
        }
    }

    /// Describes each entry in one line, for an operator who reviews network parameters.
    pub fn describe(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (app, TrustedCode { codes, signers }) in &self.trusted {
            lines.extend(codes.iter().map(|it| format!("Trusted for {app}: code {it}")));
            lines.extend(signers.iter().map(|it| format!("Trusted for {app}: signer {it}")));
        }
        for retired in &self.retired {
            let detail = match retired.upgrade_deadline {
                _ if retired.refuse_history => ", history refused".to_owned(),
                Some(deadline) => format!(", upgrades until {deadline}"),
                None => String::new(),
            };
            lines.push(format!("Retired: code {}{detail}", retired.code));
        }
        lines
    }
}

impl Retirement {
    /// Retires `code` without restricting upgrades from it or its history.
    pub fn new(code: SecureHash) -> Self {
        Self { code, upgrade_deadline: None, refuse_history: false }
    }

    /// Checks a transaction against the retirement. `is_new` is false for a transaction that may
    /// predate it, such as one in a backchain.
    pub fn check(&self, tx: &LedgerTransaction, is_new: bool) -> Result<(), RetirementError> {
        let is_upgrade = tx.wire().is_contract_upgrade();
        let inputs = tx.inputs().iter().map(|it| (&it.state, is_upgrade));
        let others = tx.references().iter().map(|it| &it.state).chain(tx.outputs());
        let states = inputs.chain(others.map(|state| (state, false)));
        for (state, is_upgraded) in states.filter(|(it, _)| it.contract.code == self.code) {
            let contract = || state.contract.clone();
            if self.refuse_history {
                return Err(RetirementError::Refused(contract()));
            }
            if is_new && !is_upgraded {
                return Err(RetirementError::Retired(contract()));
            }
            // The start is compared, so that every upgrade before the deadline stays valid.
            let start = tx.time_window().and_then(|window| window.from());
            if let Some(deadline) = self.upgrade_deadline.filter(|_| is_upgraded)
                && start.is_none_or(|start| start > deadline)
            {
                return Err(RetirementError::Deadline(contract(), deadline));
            }
        }
        Ok(())
    }
}
