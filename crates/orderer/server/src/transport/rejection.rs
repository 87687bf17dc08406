//! Reports rejected connections and messages to both the operator and the client.

use std::fmt::Display;
use std::sync::LazyLock;
use std::time::Duration;

use quorate_runtime::telemetry::LogLimiter;
use tokio::io::{self, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;
use tonic::Status;

/// How long the server waits for more data from a rejected client.
pub(super) const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of bytes that are discarded from a rejected connection.
const MAX_LINGER_BYTES: u64 = 2 << 20;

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
    static LIMITER: LazyLock<LogLimiter> = LazyLock::new(LogLimiter::default);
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
