//! The applications that an instance runs.

use quorate_identity::SecureHash;
use quorate_ledger::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The applications of the responding instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct InstalledApps {
    /// The applications in the binary, followed by the packages by name and version.
    pub apps: Vec<InstalledApp>,
    /// The packages that the instance cannot use. Only an active instance reads `cordapps/`.
    pub rejected: Vec<RejectedPackage>,
}

/// One version of an application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct InstalledApp {
    /// The application's name, such as `cash`.
    pub name: String,
    /// The version number, which increases with each release.
    pub version: u32,
    /// Whether new flows use this version.
    pub status: AppStatus,
    /// The hash of the package. It is absent if the application is linked into the binary.
    pub package: Option<SecureHash>,
    /// The hash of the package's contract module, if it has one.
    pub contract_code: Option<SecureHash>,
    /// The hashes of the keys that have signed the package.
    pub signers: Vec<SecureHash>,
    /// The deadline for contract upgrades with which the package was retired.
    pub upgrade_deadline: Option<Timestamp>,
    /// What the operator has granted to the package. An application in the binary is not restricted.
    pub grants: Option<AppGrants>,
}

/// What the flows of a package may do beyond using the states of their own application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AppGrants {
    /// The applications whose states they may read.
    pub read: Vec<String>,
    /// The applications whose states they may also create and spend.
    pub sign: Vec<String>,
    /// Whether they may sign a transaction whose states are hidden from the node.
    pub sign_tear_offs: bool,
    /// Whether they may use the stored attachments.
    pub attachments: bool,
    /// Whether they may use all of the node's fresh keys.
    pub fresh_keys: bool,
}

/// What a version of an application is used for. Running flows finish in every status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AppStatus {
    /// New flows use this version.
    Current,
    /// A later version or a package has replaced it. Its contracts remain usable.
    Superseded,
    /// An operator has retired it.
    Retired,
}

/// A package that an instance has not installed or cannot load.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RejectedPackage {
    /// The name of the file in `cordapps/`, or a description of the package in the database.
    pub file: String,
    /// The hash of the package, if it can be decoded.
    pub package: Option<SecureHash>,
    /// The cause and the remedy.
    pub reason: String,
}
