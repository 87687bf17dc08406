//! Rate limiting of log lines.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::tasks::lock;

/// Limits the rate of a log line that unauthenticated clients can cause.
#[derive(Debug)]
pub struct LogLimiter {
    max_lines: u64,
    period: Duration,
    /// The start of the current period, and the number of events in it.
    window: Mutex<Option<(Instant, u64)>>,
}

impl Default for LogLimiter {
    /// Allows 20 lines in 10 seconds, which suits a line that describes a single connection.
    fn default() -> Self {
        Self::new(20, Duration::from_secs(10))
    }
}

impl LogLimiter {
    /// Creates a limiter that allows `max_lines` in each `period`.
    pub fn new(max_lines: u64, period: Duration) -> Self {
        Self { max_lines, period, window: Mutex::new(None) }
    }

    /// Counts an event. Returns `None` if it must not be logged, and otherwise a suffix for the
    /// line, which is empty unless earlier lines were suppressed.
    pub fn admit(&self) -> Option<String> {
        let mut window = lock(&self.window);
        let ended = window.take_if(|(start, _)| start.elapsed() >= self.period);
        let suppressed = ended.map_or(0, |(_, count)| count.saturating_sub(self.max_lines));
        let (_, count) = window.get_or_insert_with(|| (Instant::now(), 0));
        *count += 1;
        (*count <= self.max_lines).then(|| match suppressed {
            0 => String::new(),
            _ => format!(" ({suppressed} similar lines were suppressed)"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn suppressed_lines_are_counted_in_the_next_window() {
        let limiter = LogLimiter::default();
        assert_eq!((0..50).filter_map(|_| limiter.admit()).count(), 20);
        tokio::time::advance(limiter.period).await;
        assert_eq!(limiter.admit().unwrap(), " (30 similar lines were suppressed)");
        assert_eq!(limiter.admit().unwrap(), "");
    }
}
