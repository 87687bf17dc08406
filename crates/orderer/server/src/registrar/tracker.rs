//! Detects that this orderer was added as a consenter to a channel that it does not serve.
//!
//! With a system channel, an orderer does not follow the channels of which it is not a consenter,
//! so it would not see the change. The tracker therefore polls the other orderers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_fabric::config::ChannelConfig;
use tracing::{debug, info};

use super::onboarding::{self, format_names};
use super::task::RegistrarRequest;
use super::{ChannelRole, Registrar};
use crate::api::deliver::Channel as _;

const LOG: &str = "orderer.common.onboarding";

/// The delay before this orderer first asks the others whether it was added to a channel, and the
/// minimum interval between such polls.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The orderer polls the channels that it does not serve to learn whether it was added. The
/// interval is the time since that set of channels last changed, divided by this value. A recently
/// added channel is thus polled more often than one that has been inactive for hours.
const POLL_INTERVAL_DIVISOR: u32 = 10;

impl Registrar {
    /// Polls other orderers to learn whether this one was added to a channel that it does not
    /// serve. Runs for as long as there is a system channel.
    pub(super) async fn track_inactive_channels(self) {
        let clock = self.context.clock.clone();
        let mut tracked = BTreeSet::new();
        let mut since = clock.monotonic();
        loop {
            let unchanged_for = clock.monotonic().saturating_sub(since);
            let interval = poll_interval(unchanged_for, self.context.refresh_interval);
            clock.sleep(interval).await;
            let Some((system, channels)) = self.tracked_channels() else {
                return;
            };
            if channels != tracked {
                since = clock.monotonic();
                tracked = channels;
            }
            if tracked.is_empty() {
                debug!(target: LOG, "No inactive chains to try to replicate");
                continue;
            }
            let names: Vec<String> = tracked.iter().cloned().collect();
            info!(target: LOG, "Found {} inactive chains: {}", names.len(), format_names(&names));
            for name in names {
                let sources = system.orderer_endpoints();
                if onboarding::probe(&self.context, &name, sources).await {
                    let request = RegistrarRequest::MaybeMember(name);
                    // The receiver is gone if the process is shutting down.
                    let _ = self.requests.send(request).await;
                }
            }
        }
    }

    /// Returns the system channel's configuration and the names of the inactive channels to poll.
    fn tracked_channels(&self) -> Option<(Arc<ChannelConfig>, BTreeSet<String>)> {
        let table = self.table.load();
        let system = match table.roles.get(table.system.as_ref()?)? {
            ChannelRole::Consenter(consenter) => consenter.handle.config(),
            ChannelRole::Inactive(inactive) => inactive.config(),
            // Only the system channel supplies the addresses to poll.
            _ => return None,
        };
        let tracked = table.roles.iter().filter_map(|(name, role)| match role {
            ChannelRole::Inactive(inactive) if inactive.is_tracked() => Some(name.clone()),
            _ => None,
        });
        Some((system, tracked.collect()))
    }
}

/// Returns the interval between checks whether this orderer was added to a channel, after the set
/// of channels to check has been unchanged for `unchanged_for`.
fn poll_interval(unchanged_for: Duration, max_interval: Duration) -> Duration {
    (unchanged_for / POLL_INTERVAL_DIVISOR).max(MIN_POLL_INTERVAL).min(max_interval)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn poll_interval_grows_while_nothing_changes() {
        let second = Duration::from_secs(1);
        let minute = Duration::from_secs(60);
        let max_interval = 5 * minute;
        assert_eq!(poll_interval(Duration::ZERO, max_interval), 10 * second);
        assert_eq!(poll_interval(minute, max_interval), 10 * second);
        assert_eq!(poll_interval(10 * minute, max_interval), minute);
        assert_eq!(poll_interval(600 * minute, max_interval), max_interval);
        assert_eq!(poll_interval(Duration::ZERO, second), second);
    }
}
