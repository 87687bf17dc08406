//! Shows what a benchmark is doing. Progress goes to standard error, so that standard output holds
//! only the report.

use std::time::Duration;

use tokio::time::{Instant, interval};

/// The time between two progress lines of one phase.
const INTERVAL: Duration = Duration::from_secs(5);

/// Announces a phase that reports no further progress.
pub(super) fn announce(phase: &str) {
    eprintln!("... {phase}");
}

/// Runs `work`, and shows the text that `describe` returns at its start and then at intervals.
pub(super) async fn during<T>(describe: impl Fn() -> String, work: impl Future<Output = T>) -> T {
    let mut work = Box::pin(work);
    let mut ticks = interval(INTERVAL);
    let started_at = Instant::now();
    announce(&describe());
    ticks.reset();
    loop {
        tokio::select! {
            output = &mut work => return output,
            _ = ticks.tick() => {
                announce(&format!("{} ({} s so far)", describe(), started_at.elapsed().as_secs()));
            }
        }
    }
}

/// Waits for a phase of a fixed `duration` to end.
pub(super) async fn wait(phase: &str, duration: Duration) {
    if !duration.is_zero() {
        let describe = || format!("{phase} for {} s", duration.as_secs());
        during(describe, tokio::time::sleep(duration)).await;
    }
}
