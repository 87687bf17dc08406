//! What runs out by itself, shown in time: until when our certificates count, and how long the consensus log is.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::Log;
use quorate_identity::UnixTime;
use quorate_runtime::{Clock, Tasks};

use crate::metrics::Upkeep;

/// How often the log is measured.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Shows when certificates expire; of several in one role, the first.
pub(crate) fn show_certificates(certificates: &[(&'static str, UnixTime)], metrics: &Upkeep) {
    let mut first: BTreeMap<&str, i64> = BTreeMap::new();
    for (role, UnixTime(end)) in certificates {
        let known = first.entry(role).or_insert(*end);
        *known = (*known).min(*end);
    }
    for (role, end) in first {
        metrics.certificate_expiration.with([role]).set(end);
    }
}

/// Shows how long the log is, until `tasks` are asked to stop.
pub(crate) fn measure_log(log: &Log, metrics: &Upkeep, clock: &Clock, tasks: &Tasks) {
    let (log, metrics, clock) = (log.clone(), metrics.clone(), clock.clone());
    let shutdown = tasks.shutdown().clone();
    let gauge = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    tasks.spawn("measurement of the consensus log", async move {
        loop {
            let usage = log.usage();
            metrics.log_bytes.set(gauge(usage.bytes));
            metrics.log_needed_bytes.set(gauge(usage.needed));
            tokio::select! {
                () = shutdown.requested() => return,
                () = clock.sleep(LOG_INTERVAL) => {}
            }
        }
    });
}
