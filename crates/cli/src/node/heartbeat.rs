//! Sends a node's heartbeats to systemd's watchdog.
//!
//! A node sends heartbeats while its self-check passes, while it is on standby (even without its
//! database), and for a limited time while it starts or stops. Without systemd, this module does
//! nothing.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use quorate_node::control::NodeControl;
use quorate_runtime::{Clock, Tasks};
use sd_notify::NotifyState;

use super::health::NodeHealth;
use crate::service::{notify_systemd, or_pending};

/// How long a node may be starting or stopping before it stops sending watchdog heartbeats.
const TRANSITION_TIMEOUT: Duration = Duration::from_secs(300);

/// Number of heartbeats per systemd watchdog interval. Three allow for one late and one lost
/// heartbeat.
const HEARTBEATS_PER_INTERVAL: u32 = 3;

/// Spawns a task that sends watchdog heartbeats while the node is healthy and notifies systemd when
/// shutdown starts.
pub(super) fn spawn(control: NodeControl, clock: Clock, tasks: &Tasks) {
    let period = sd_notify::watchdog_enabled()
        .map(|interval| interval / HEARTBEATS_PER_INTERVAL)
        .filter(|period| !period.is_zero());
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("service manager", async move {
        let mut policy = HeartbeatPolicy::default();
        loop {
            tokio::select! {
                () = shutdown.requested() => break,
                () = or_pending(period.map(tokio::time::sleep)) => {}
            }
            let response = tokio::select! {
                () = shutdown.requested() => break,
                response = control.check_health(&clock) => response,
            };
            match policy.allow(Instant::now(), response.into()) {
                Ok(()) => notify_systemd(&[NotifyState::Watchdog]),
                Err(error) => {
                    let why = error.to_string();
                    tracing::error!(
                        why,
                        "withholding the heartbeat from the service manager's watchdog"
                    );
                }
            }
        }
        let reason = shutdown.reason().unwrap_or_default();
        let status = format!("stopping: {reason}");
        notify_systemd(&[NotifyState::Stopping, NotifyState::Status(&status)]);
    });
}

/// Decides which health check results permit a watchdog heartbeat.
#[derive(Debug, Default)]
struct HeartbeatPolicy {
    /// When the node began its current start or stop, as first observed. `None` at other times.
    transitioning_since: Option<Instant>,
}

impl HeartbeatPolicy {
    fn allow(&mut self, now: Instant, health: NodeHealth) -> Result<()> {
        match health {
            // Restarting a standby would not make its database reachable.
            NodeHealth::Healthy | NodeHealth::Blocked(_) => {
                self.transitioning_since = None;
                Ok(())
            }
            NodeHealth::Transitioning => {
                let since = *self.transitioning_since.get_or_insert(now);
                ensure!(
                    now.saturating_duration_since(since) < TRANSITION_TIMEOUT,
                    "the node has been starting or stopping for more than {TRANSITION_TIMEOUT:?}"
                );
                Ok(())
            }
            NodeHealth::Failed(why) => bail!(why),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_requires_health_or_recent_transition() {
        let mut policy = HeartbeatPolicy::default();
        let now = Instant::now();
        let later = now + TRANSITION_TIMEOUT;
        assert!(policy.allow(now, NodeHealth::Transitioning).is_ok());
        let failed = NodeHealth::Failed("stuck".to_owned());
        assert!(policy.allow(now, failed).is_err());
        assert!(policy.allow(later, NodeHealth::Transitioning).is_err());
        let blocked = NodeHealth::Blocked("the database is unreachable".to_owned());
        assert!(policy.allow(later, blocked).is_ok());
        assert!(policy.allow(later, NodeHealth::Healthy).is_ok());
        assert!(policy.allow(later, NodeHealth::Transitioning).is_ok());
    }
}
