//! The results of the methods that only the control socket serves.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_identity::X500Name;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::overview::NodeWarning;

/// The role of an instance, and its readiness report.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct InstanceReport {
    /// `active`, `standby`, `read-only`, `quarantined`, `starting` or `stopping`.
    pub role: String,
    /// The readiness report, as served at `/readyz`.
    pub report: Value,
}

impl InstanceReport {
    /// The field that names the instance. It is absent until the instance has a role.
    pub const INSTANCE_KEY: &str = "instance";
    /// The field that is set after an operator's handover, while no instance is active.
    pub const HANDED_OVER_KEY: &str = "handedOver";
    /// The field that is set while the instance waits for its flows before it stops.
    pub const STOPS_WHEN_DRAINED_KEY: &str = "stopsWhenDrained";
    /// The field that gives the milliseconds until the instance may become active again.
    pub const TAKEOVER_IN_KEY: &str = "takeoverInMillis";

    /// Returns the instance's name, once it has had a role.
    pub fn instance(&self) -> Option<&str> {
        self.report[Self::INSTANCE_KEY].as_str()
    }

    /// Returns the generation of the last lease that the instance has held or seen.
    pub fn generation(&self) -> Option<u64> {
        self.report["generation"].as_u64()
    }

    /// Returns a warning for the operator if the instance handed over the active role and no other
    /// instance has taken it.
    pub fn no_active_instance_notice(&self) -> Option<String> {
        self.report.get(Self::HANDED_OVER_KEY)?;
        let delay_millis = self.report[Self::TAKEOVER_IN_KEY].as_u64()?;
        Some(format!(
            "NO INSTANCE IS ACTIVE: unless another instance takes over, this one becomes \
             active again in {} s, or after `quorate node promote`",
            delay_millis.div_ceil(1_000)
        ))
    }
}

/// The outcome of an instance's self-check.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct HealthCheck {
    /// Whether the instance is healthy.
    pub ok: bool,
    /// What was checked, or why the check failed.
    pub message: String,
    /// The instance's role after the check, as in [`InstanceReport`].
    pub role: String,
    /// The readiness report after the check.
    pub report: Value,
    /// Set if the only failure is that this worker of a notary cluster does not sign, which a
    /// restart would not change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notary_worker: Option<NotaryWorkerStatus>,
    /// All warnings of the node's overview, with details that only a local operator may see.
    #[serde(default)]
    pub warnings: Vec<NodeWarning>,
}

/// The data that the operations endpoint serves, which may be disabled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MonitoringSnapshot {
    /// `OK` or the failure of each health check, by component.
    pub health: BTreeMap<String, String>,
    /// All metrics, in the Prometheus text format.
    pub metrics: String,
}

/// The result of checking one peer or notary worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PingResult {
    /// The legal name of the node that was checked.
    pub node: X500Name,
    /// The notary that was asked to sign, or `None` for a round trip to a peer.
    pub notary: Option<X500Name>,
    /// The duration of the check.
    pub elapsed: Duration,
    /// The reason why the check failed, or `None` if it succeeded.
    pub failure: Option<String>,
}

/// The status of a notary cluster's worker, as `quorate notary status` prints it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NotaryWorkerStatus {
    /// Whether the worker signs.
    pub serving: bool,
    /// Why the worker does not sign, with the error code.
    pub reason: Option<String>,
    /// The number of the last block that the worker has applied.
    pub block: Option<u64>,
    /// The number of blocks that the channel is known to have.
    pub log_height: u64,
    /// The number of pages in the history of spent states.
    pub pages: u64,
    /// The digest of those pages, in hexadecimal. Workers with equal `pages` have equal digests.
    pub digest: String,
    /// Why the worker decides no transaction that has a time window.
    pub clock_problem: Option<String>,
}
