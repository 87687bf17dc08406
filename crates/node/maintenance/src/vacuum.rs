//! Schedules the vacuums of the node's tables. The store decides which tables need one.

use std::time::Duration;

use quorate_runtime::Clock;
use quorate_runtime::tasks::error_chain;

use super::TableCleaner;

/// The shortest pause between vacuums. On a busy node, dead rows accumulate for about this long.
const MIN_PAUSE: Duration = Duration::from_secs(2);

/// The longest pause between vacuums. Without it, one vacuum that waited for an unavailable
/// database would postpone the next for a long time.
const MAX_PAUSE: Duration = Duration::from_secs(120);

/// A pause is this many times as long as the vacuum before it. This limits the cost while
/// an old snapshot, such as that of a backup, prevents the removal of dead rows.
const PAUSE_FACTOR: u32 = 20;

impl TableCleaner {
    /// Vacuums the tables that need it, until the node stops.
    pub async fn vacuum_tables(self, clock: Clock) {
        let repeat = async {
            let mut pause = MIN_PAUSE;
            loop {
                clock.sleep(pause).await;
                let started = clock.monotonic();
                if let Err(error) = self.store.vacuum().await {
                    // Autovacuum still runs, and the writer reports database outages.
                    tracing::debug!(error = error_chain(&error), "cannot vacuum tables");
                }
                let elapsed = clock.monotonic().saturating_sub(started);
                pause = (elapsed * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
            }
        };
        self.shutdown.run(repeat).await;
    }
}
