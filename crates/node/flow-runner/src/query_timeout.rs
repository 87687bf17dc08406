//! The timeouts of the queries without which a flow cannot continue.
//!
//! A timeout discards the query's connection. With a fixed timeout, a node whose connections open
//! too slowly would repeat the handshake for ever, and add to the load that made it slow.

use std::time::Duration;

/// The longest timeout. An attempt on a dead connection delays flows for this long.
const MAX_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the timeout for the next attempt, given how long the last one took to succeed or fail.
pub(crate) fn next_timeout(minimum: Duration, elapsed: Duration) -> Duration {
    (2 * elapsed).min(MAX_TIMEOUT).max(minimum)
}
