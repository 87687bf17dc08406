//! A timeout that does not blame the database for time in which this process did not run.

use std::time::Duration;

/// The most that one pause of the process counts towards a timeout.
const TICK: Duration = Duration::from_millis(100);

/// Awaits `work`, or returns `None` once the process has run for `limit`. Time in which it is
/// suspended or waits for a CPU does not count. It is cancellation-safe if `work` is.
pub fn timeout_while_running<F: Future>(
    limit: Duration,
    work: F,
) -> impl Future<Output = Option<F::Output>> {
    // An `async fn` would reserve the space for a large future twice.
    let mut work = Box::pin(work);
    async move {
        let mut remaining = limit;
        while !remaining.is_zero() {
            let tick = remaining.min(TICK);
            if let Ok(output) = tokio::time::timeout(tick, &mut work).await {
                return Some(output);
            }
            remaining -= tick;
        }
        None
    }
}
