//! Writes the messages of `Context::log` to the node's log.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_flow::{FlowId, LogLevel};
use quorate_ledger::contract_policy::app_of;
use quorate_runtime::telemetry::LogLimiter;
use tracing::Level;

/// The component by which an operator sets the level of these messages.
const TARGET: &str = "app";

/// The maximum number of messages of one application in a [`PERIOD`]. It keeps a loop from occupying
/// the flow driver and the disk.
const MAX_MESSAGES: u64 = 5_000;
const PERIOD: Duration = Duration::from_secs(10);

/// The limiter of each application that has logged.
#[derive(Default)]
pub(super) struct AppLog(BTreeMap<String, LogLimiter>);

impl AppLog {
    pub(super) fn write(&mut self, flow: FlowId, class: &str, level: LogLevel, message: &str) {
        let limiter = self.0.entry(app_of(class).to_owned());
        let limiter = limiter.or_insert_with(|| LogLimiter::new(MAX_MESSAGES, PERIOD));
        // The level of a `tracing` event must be a constant.
        macro_rules! write_at {
            ($level:expr) => {
                if tracing::enabled!(target: TARGET, $level)
                    && let Some(suppressed) = limiter.admit()
                {
                    tracing::event!(target: TARGET, $level, %flow, class, "{message}{suppressed}");
                }
            };
        }
        match level {
            LogLevel::Debug => write_at!(Level::DEBUG),
            LogLevel::Info => write_at!(Level::INFO),
            LogLevel::Warn => write_at!(Level::WARN),
            LogLevel::Error => write_at!(Level::ERROR),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_testkit::log_capture::LogCapture;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn flood_does_not_silence_another_application() {
        let capture = LogCapture::start(|metadata| *metadata.level() == Level::WARN);
        let flow = FlowId::from_bytes([1; 16]);
        let mut log = AppLog::default();
        for _ in 0..2 * MAX_MESSAGES {
            log.write(flow, "notes.Write", LogLevel::Warn, "flood");
        }
        log.write(flow, "cash.Payment", LogLevel::Warn, "hello");
        let lines = capture.take();
        let (last, flood) = lines.split_last().unwrap();
        assert_eq!(flood.len() as u64, MAX_MESSAGES);
        assert!(last.contains("hello") && last.contains(&flow.to_string()), "{last}");
    }
}
