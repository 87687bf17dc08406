//! Reports rejected connections and messages to both the operator and the client.

use std::fmt::Display;
use std::sync::Mutex;
use std::time::Duration;

use quorate_runtime::tasks::lock;
use tokio::io::{self, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};
use tonic::Status;

/// The number of lines that a [`LogLimiter`] allows in each [`LOG_WINDOW`].
const MAX_LINES_PER_WINDOW: u64 = 20;
const LOG_WINDOW: Duration = Duration::from_secs(10);

/// How long the server waits for more data from a rejected client.
pub(super) const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of bytes that are discarded from a rejected connection.
const MAX_LINGER_BYTES: u64 = 2 << 20;

/// Limits the rate of a log line that unauthenticated clients can cause.
pub(crate) struct LogLimiter {
    /// The start of the current window, and the number of events in it.
    window: Mutex<Option<(Instant, u64)>>,
}

impl LogLimiter {
    pub(crate) const fn new() -> Self {
        Self { window: Mutex::new(None) }
    }

    /// Counts an event. Returns `None` if it must not be logged, and otherwise a suffix for the
    /// line, which is empty unless earlier lines were suppressed.
    pub(crate) fn admit(&self) -> Option<String> {
        let mut window = lock(&self.window);
        let ended = window.take_if(|(start, _)| start.elapsed() >= LOG_WINDOW);
        let suppressed = ended.map_or(0, |(_, count)| count.saturating_sub(MAX_LINES_PER_WINDOW));
        let (_, count) = window.get_or_insert_with(|| (Instant::now(), 0));
        *count += 1;
        (*count <= MAX_LINES_PER_WINDOW).then(|| match suppressed {
            0 => String::new(),
            _ => format!(" ({suppressed} similar lines were suppressed)"),
        })
    }
}

/// Closes a rejected connection after draining it. Closing a socket with unread data resets the
/// connection, possibly before the client has read the TLS alert or the response.
pub(super) async fn linger(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let draining = async move {
        stream.shutdown().await?;
        io::copy(&mut stream.take(MAX_LINGER_BYTES), &mut io::sink()).await
    };
    // The connection is closed in any case.
    let _ = timeout(LINGER_TIMEOUT, draining).await;
}

/// Logs tonic's `OUT_OF_RANGE` error for an oversized request, and returns the status that Go's
/// gRPC library sends instead.
pub(crate) fn oversized_message(error: &Status, client: impl Display) -> Status {
    static LIMITER: LogLimiter = LogLimiter::new();
    // tonic reports the size and the limit only in its message.
    let words = error.message().split(' ');
    let sizes: Vec<_> = words.filter(|word| word.parse::<u64>().is_ok()).collect();
    let reason = format!("grpc: received message larger than max ({})", sizes.join(" vs. "));
    if let Some(suppressed) = LIMITER.admit() {
        tracing::warn!(target: "comm.grpc.server",
            "Error reading from {client}: {reason}; General.MaxRecvMsgSize is the limit for \
             clients and consenters{suppressed}");
    }
    Status::resource_exhausted(reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn suppressed_lines_are_counted_in_the_next_window() {
        let limiter = LogLimiter::new();
        assert_eq!((0..50).filter_map(|_| limiter.admit()).count(), 20);
        tokio::time::advance(LOG_WINDOW).await;
        assert_eq!(limiter.admit().unwrap(), " (30 similar lines were suppressed)");
        assert_eq!(limiter.admit().unwrap(), "");
    }
}
