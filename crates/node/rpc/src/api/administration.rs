//! The types of `nodeConfiguration` and `auditLog`.

use quorate_ledger::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The configuration with which the responding instance has started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeConfiguration {
    /// The responding instance, as `machine:base_directory`.
    pub instance: String,
    /// The effective value of each key, sorted by key.
    pub settings: Vec<ConfigurationSetting>,
    /// Descriptions of the questionable settings.
    pub warnings: Vec<String>,
}

/// The effective value of one configuration key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ConfigurationSetting {
    /// The full key, such as `rpcSettings.address`.
    pub key: String,
    /// The value as text. A secret is replaced by a placeholder.
    pub value: String,
    /// The file position or the environment variable that has set the value. Absent for a default.
    pub source: Option<String>,
}

/// One page of the RPC audit log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AuditPage {
    /// Up to 100 records, newest first.
    pub records: Vec<AuditRecord>,
    /// The cursor of the next page, if there is one.
    pub next: Option<String>,
}

/// An RPC call, as recorded before it ran. It does not show whether the call succeeded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AuditRecord {
    /// The time of the record, by the database's clock.
    pub at: Timestamp,
    /// The user who made the call.
    pub user: String,
    /// The interface through which the call arrived.
    pub interface: String,
    /// The name of the method.
    pub action: String,
    /// A summary of the arguments. It never has those of a flow.
    pub parameters: String,
    /// Whether the user had the permission.
    pub allowed: bool,
}
