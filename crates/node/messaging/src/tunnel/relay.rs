//! Relays one peer's traffic between two connections in a firewall float or bridge.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::time::{sleep, timeout};

use crate::amqp::frame_guard::FrameGuard;
use crate::transport::Stream;

/// Minimum buffer space in bytes for one read from a connection that the firewall relays.
const CHUNK_BYTES: usize = 16 * 1024;
/// How long the firewall keeps relaying a connection in one direction after the other direction has
/// closed, so that a graceful close can finish.
const LINGER: Duration = Duration::from_secs(3);
/// Timeout for a read or write on a relayed connection. AMQP peers send heartbeats every few
/// seconds, so a connection that is idle for this long is dead or malicious.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The traffic volume of a relayed connection and the reason why it closed.
#[derive(Debug)]
pub(crate) struct RelaySummary {
    /// The number of bytes that the firewall received from the peer and relayed.
    pub(crate) received: u64,
    /// The number of bytes that the firewall relayed to the peer.
    pub(crate) sent: u64,
    pub(crate) reason: String,
}

/// Relays bytes in both directions until one side closes or `lifetime` expires. `guard` validates
/// each AMQP frame from `peer` before it is forwarded to `inside`, towards the node.
pub(crate) async fn relay(
    peer: impl Stream,
    inside: impl Stream,
    guard: FrameGuard,
    lifetime: Option<Duration>,
) -> RelaySummary {
    let (mut from_peer, mut to_peer) = split(peer);
    let (mut from_inside, mut to_inside) = split(inside);
    let mut received = 0;
    let mut sent = 0;
    let reason = {
        let inward = copy(&mut from_peer, &mut to_inside, Some(guard), &mut received);
        let outward = copy(&mut from_inside, &mut to_peer, None, &mut sent);
        tokio::pin!(inward, outward);
        let describe_close = |side: &str, outcome: io::Result<()>| match outcome {
            Ok(()) => format!("{side} has closed the connection"),
            Err(error) => format!("{side}: {error}"),
        };
        let expired = async {
            match lifetime {
                Some(lifetime) => sleep(lifetime).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            outcome = &mut inward => {
                if outcome.is_ok() {
                    let _ = timeout(LINGER, outward).await;
                }
                describe_close("the peer", outcome)
            }
            outcome = &mut outward => {
                if outcome.is_ok() {
                    let _ = timeout(LINGER, inward).await;
                }
                describe_close("the internal side", outcome)
            }
            () = expired => "the connection reached its maximum lifetime".to_owned(),
        }
    };
    RelaySummary { received, sent, reason }
}

async fn read_with_timeout(
    from: &mut (impl AsyncRead + Unpin),
    buffer: &mut Vec<u8>,
) -> io::Result<usize> {
    buffer.reserve(CHUNK_BYTES);
    timeout(IDLE_TIMEOUT, from.read_buf(buffer))
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for data"))?
}

/// Writes and flushes `bytes`. A side that stops reading is treated as dead after the idle timeout.
async fn write_with_timeout(to: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    let write = async {
        to.write_all(bytes).await?;
        to.flush().await
    };
    timeout(IDLE_TIMEOUT, write)
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "timed out writing data"))?
}

/// Copies bytes until `from` closes. With a `guard`, forwards only complete, valid AMQP frames.
async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    mut guard: Option<FrameGuard>,
    count: &mut u64,
) -> io::Result<()> {
    // The buffer holds at most one incomplete frame plus the latest read.
    let mut buffer = Vec::new();
    loop {
        if read_with_timeout(from, &mut buffer).await? == 0 {
            return to.shutdown().await;
        }
        let valid_len = match &mut guard {
            None => buffer.len(),
            Some(guard) => guard.check(&mut buffer)?,
        };
        write_with_timeout(to, &buffer[..valid_len]).await?;
        *count += valid_len as u64;
        buffer.drain(..valid_len);
    }
}
