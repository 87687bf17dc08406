//! Paces the vacuums of the node's tables.

use std::time::Duration;

use quorate_runtime::Clock;
use quorate_runtime::tasks::error_chain;

use super::TableCleaner;

/// The shortest pause between vacuums. A busy node keeps the dead rows of about this long.
const MIN_PAUSE: Duration = Duration::from_secs(2);

/// The longest pause. It follows a vacuum that has waited for an unavailable database.
const MAX_PAUSE: Duration = Duration::from_secs(120);

/// A pause is this many times as long as the vacuum before it. This limits the cost while
/// an old snapshot, such as that of a backup, prevents the removal of dead rows.
const PAUSE_FACTOR: u32 = 20;

impl TableCleaner {
    /// Vacuums the tables that need it, until the node stops.
    pub(crate) async fn vacuum_tables(self, clock: Clock) {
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
