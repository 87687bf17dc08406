//! Interprets a node's self-check, for `quorate node health`, `quorate watchdog` and systemd.

use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_node::control;
use quorate_rpc::api::{HealthCheck, NodeWarning};
use quorate_rpc::control::{ControlClient, ControlError};
use quorate_runtime::config::OnUnknownKeys;

use super::configuration::NodeLocation;
use super::control::query_node;

/// Timeout for a health check request. It exceeds the node's own self-check timeout.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(12);

/// The result of a node's health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NodeHealth {
    /// The node is active and working, or is a healthy standby.
    Healthy,
    /// The node reports that it is starting or stopping.
    Transitioning,
    /// The node cannot currently serve or take over, for example because its database is
    /// unreachable. It recovers by itself, so a restart would not help. Nor would it help a node
    /// whose database is quarantined.
    Blocked(String),
    /// The node failed its self-check or did not respond.
    Failed(String),
}

impl NodeHealth {
    /// Runs the self-check of the node in `base` through its control socket.
    pub(crate) async fn check(base: &Path, timeout: Duration) -> Self {
        let node = ControlClient::new(base);
        match tokio::time::timeout(timeout, node.check_health()).await {
            Ok(Ok(response)) => response.into(),
            Ok(Err(error)) => Self::Failed(error.to_string()),
            Err(_) => Self::Failed(format!("the node did not respond within {timeout:?}")),
        }
    }
}

impl From<HealthCheck> for NodeHealth {
    fn from(response: HealthCheck) -> Self {
        if response.ok {
            return Self::Healthy;
        }
        // A restart cannot end a database outage.
        let has_failure = response.report.get("failure").is_some();
        match response.role.as_str() {
            "active" | "read-only" if has_failure => Self::Blocked(response.message),
            // Nor can it restore a notary cluster's quorum, or repair a halted worker.
            "active" if response.notary_worker.is_some() => Self::Blocked(response.message),
            "starting" | "stopping" => Self::Transitioning,
            "standby" | control::QUARANTINED => Self::Blocked(response.message),
            _ => Self::Failed(response.message),
        }
    }
}

/// The Nagios plugin exit code for a warning.
const WARNING: u8 = 1;
const CRITICAL: u8 = 2;
const UNKNOWN: u8 = 3;

/// Prints a one-line health report and returns a Nagios plugin exit code: 0 if healthy, 1 if
/// starting, stopping, draining or left without a successor after handing over the active role, or
/// after an unacknowledged recovery, 2 if unhealthy and 3 if unknown. With `liveness`, the code is 0
/// unless the node is in transition or a restart could help.
pub(super) async fn run(location: &NodeLocation, liveness: bool, json: bool) -> ExitCode {
    let base = match location.base_dir_without_config() {
        Ok(base) => base,
        Err(error) if json => {
            show!("{:#}", to_json("UNKNOWN", None, &format!("{error:#}"), None));
            return ExitCode::from(UNKNOWN);
        }
        Err(error) => {
            show!("QUORATE UNKNOWN - {error:#}");
            return ExitCode::from(UNKNOWN);
        }
    };
    let node = ControlClient::new(&base);
    let response = query_node(node.check_health(), HEALTH_CHECK_TIMEOUT).await;
    let response = response.and_then(|outcome| Ok(outcome?));
    let name = display_name(location, &base, response.as_ref().ok());
    let (code, level, text) = match &response {
        Ok(response) => interpret(response.clone(), liveness),
        // Lacking permission to open the control socket does not mean that the node is unhealthy.
        Err(error) if is_permission_denied(error) => (UNKNOWN, "UNKNOWN", format!("{error:#}")),
        Err(error) => (CRITICAL, "CRITICAL", error.to_string()),
    };
    match json {
        true => show!("{:#}", to_json(level, Some(&name), &text, response.as_ref().ok())),
        false => show!("QUORATE {level} - {name}: {text}"),
    }
    ExitCode::from(code)
}

fn to_json(
    level: &str,
    name: Option<&str>,
    summary: &str,
    response: Option<&HealthCheck>,
) -> serde_json::Value {
    serde_json::json!({
        "status": level.to_ascii_lowercase(),
        "node": name,
        "summary": summary,
        "role": response.map(|it| &it.role),
        "warnings": response.map(|it| it.warnings.as_slice()).unwrap_or_default(),
        "report": response.map(|it| &it.report),
    })
}

/// Returns the exit code, the level and the text of the report for a node's response.
fn interpret(mut response: HealthCheck, liveness: bool) -> (u8, &'static str, String) {
    let is_recovery = |warning: &NodeWarning| warning.code == control::RECOVERY_WARNING;
    let warnings = std::mem::take(&mut response.warnings);
    let has_flag = |flag: &str| response.report.get(flag) == Some(&true.into());
    // A node that is draining or has handed over is healthy but accepts no new work.
    let idle = has_flag("draining") || has_flag("handedOver");
    let warns = idle || warnings.iter().any(is_recovery);
    let role = response.role.clone();
    let message = response.message.clone();
    let health = NodeHealth::from(response);
    let is_alive = matches!(health, NodeHealth::Healthy | NodeHealth::Blocked(_));
    let (code, level, text) = match health {
        NodeHealth::Healthy if warns => (WARNING, "WARNING", message),
        NodeHealth::Healthy => (0, "OK", format!("{role}, {message}")),
        NodeHealth::Transitioning => (WARNING, "WARNING", message),
        NodeHealth::Blocked(cause) => (CRITICAL, "CRITICAL", format!("{role}, {cause}")),
        NodeHealth::Failed(cause) => (CRITICAL, "CRITICAL", cause),
    };
    let mut parts = vec![text];
    for NodeWarning { code, message, remedy, .. } in warnings {
        let separator = if parts.last().is_some_and(|it| it.ends_with('.')) { "" } else { ";" };
        parts.push(format!("{separator} warning {code}: {message} {remedy}"));
    }
    (if liveness && is_alive { 0 } else { code }, level, parts.concat())
}

/// Returns the node's name for the health report. Uses the organisation reported by the node, then
/// the one in its configuration, and finally the base directory.
fn display_name(location: &NodeLocation, base: &Path, response: Option<&HealthCheck>) -> String {
    let reported =
        response.and_then(|response| response.report.get("node")?.as_str()?.parse().ok());
    let configured = || {
        let configuration = location.load_configuration(OnUnknownKeys::Ignore).ok()?;
        Some(configuration.my_legal_name)
    };
    reported
        .or_else(configured)
        .map_or_else(|| base.display().to_string(), |name: X500Name| name.organisation().to_owned())
}

fn is_permission_denied(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref::<ControlError>(),
        Some(ControlError::Unreachable { source, .. })
            if source.kind() == io::ErrorKind::PermissionDenied
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_warning_is_printed_and_only_a_recovery_changes_the_exit_code() {
        let warnings = ["stored-forgeries", control::RECOVERY_WARNING].map(
            |code| json!({ "code": code, "critical": false, "message": "Bad.", "remedy": "Act." }),
        );
        let report = |ok: bool, liveness| {
            let response = json!({
                "ok": ok, "message": "why", "role": "active", "report": {}, "warnings": warnings,
            });
            let (code, _, text) = interpret(serde_json::from_value(response).unwrap(), liveness);
            (code, text)
        };
        let forgeries = "warning stored-forgeries: Bad. Act.";
        let both = format!("why; {forgeries} warning recovery-unacknowledged: Bad. Act.");
        assert_eq!(report(true, true), (0, both.clone()));
        assert_eq!(report(true, false), (WARNING, both.clone()));
        assert_eq!(report(false, true), (CRITICAL, both.clone()));
        assert_eq!(report(false, false), (CRITICAL, both));

        let report = json!({ "failure": "no notary" });
        let blocked = json!({ "ok": false, "message": "why", "role": "active", "report": report });
        let code =
            |liveness| interpret(serde_json::from_value(blocked.clone()).unwrap(), liveness).0;
        assert_eq!([true, false].map(code), [0, CRITICAL]);
    }

    #[test]
    fn notary_worker_that_does_not_sign_is_not_restarted() {
        let mut response = json!({ "ok": false, "message": "why", "role": "active", "report": {} });
        let health = |response: &serde_json::Value| {
            NodeHealth::from(serde_json::from_value::<HealthCheck>(response.clone()).unwrap())
        };
        assert_eq!(health(&response), NodeHealth::Failed("why".to_owned()));
        response["notaryWorker"] =
            json!({ "serving": false, "logHeight": 0, "pages": 0, "digest": "" });
        assert_eq!(health(&response), NodeHealth::Blocked("why".to_owned()));
    }
}
