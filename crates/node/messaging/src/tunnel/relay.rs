//! Relays one peer's traffic between two connections in a firewall float or bridge.
//!
//! The traffic is encrypted end to end. Until the node's [`HandshakeReport`], the relay follows the
//! boundaries of the node's TLS records, to find that frame. Afterwards it only copies bytes.

use std::io;
use std::time::Duration;

use quorate_runtime::tasks::error_chain;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::time::{sleep, timeout};

use super::frame::{FrameError, HandshakeReport, read_frame, write_frame};
use crate::transport::{BoxStream, sanitise};

/// Maximum size in bytes of one read from a connection that the firewall relays.
const CHUNK_BYTES: usize = 32 * 1024;
/// The header of a TLS record: content type, version and length (RFC 8446, section 5.1).
const RECORD_HEADER_BYTES: usize = 5;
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

/// One connection between a peer, or the float in front of it, and the inside of the firewall.
pub(crate) struct Relay {
    peer: BoxStream,
    inside: BoxStream,
    received: u64,
    sent: u64,
}

impl Relay {
    pub(crate) fn new(peer: BoxStream, inside: BoxStream) -> Self {
        Self { peer, inside, received: 0, sent: 0 }
    }

    /// Passes on bytes that were read from the peer.
    pub(crate) async fn send_inward(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.received += bytes.len() as u64;
        write_with_timeout(&mut self.inside, bytes).await
    }

    /// Relays the TLS handshake, and returns the node's report. The caller must set a timeout. The
    /// relay is unusable if the future is dropped.
    pub(crate) async fn handshake(&mut self) -> HandshakeReport {
        match self.relay_until_report().await {
            Ok(report) => report.map_err(|reason| sanitise(&reason)),
            Err(error) => Err(format!("the node ended the TLS handshake: {}", error_chain(&error))),
        }
    }

    async fn relay_until_report(&mut self) -> Result<HandshakeReport, FrameError> {
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut is_peer_open = true;
        loop {
            tokio::select! {
                biased;
                first = self.inside.read_u8() => match first? {
                    0 => return read_frame(&mut [0_u8].as_slice().chain(&mut self.inside)).await,
                    content_type => self.send_record_outward(content_type).await?,
                },
                read = self.peer.read(&mut buffer), if is_peer_open => {
                    // After a failure, the node's report still gives the best reason.
                    let length = read.unwrap_or(0);
                    if length == 0 || self.send_inward(&buffer[..length]).await.is_err() {
                        is_peer_open = false;
                        let _ = self.inside.shutdown().await;
                    }
                }
            }
        }
    }

    /// Reads the rest of one of the node's TLS records, and passes the record on.
    async fn send_record_outward(&mut self, content_type: u8) -> io::Result<()> {
        let mut record = vec![content_type; RECORD_HEADER_BYTES];
        self.inside.read_exact(&mut record[1..]).await?;
        let length = u16::from_be_bytes([record[3], record[4]]);
        record.resize(RECORD_HEADER_BYTES + usize::from(length), 0);
        self.inside.read_exact(&mut record[RECORD_HEADER_BYTES..]).await?;
        self.sent += record.len() as u64;
        // The next read from the peer fails too.
        let _ = write_with_timeout(&mut self.peer, &record).await;
        Ok(())
    }

    /// Passes the node's report on to a float. The next read notices a failure.
    pub(crate) async fn report_to_float(&mut self, report: &HandshakeReport) {
        let _ = timeout(IDLE_TIMEOUT, write_frame(&mut self.peer, report)).await;
    }

    /// Relays bytes in both directions until one side closes or `lifetime` expires.
    pub(crate) async fn run(self, lifetime: Option<Duration>) -> RelaySummary {
        let Self { peer, inside, mut received, mut sent } = self;
        let (mut from_peer, mut to_peer) = split(peer);
        let (mut from_inside, mut to_inside) = split(inside);
        let reason = {
            let inward = copy(&mut from_peer, &mut to_inside, &mut received);
            let outward = copy(&mut from_inside, &mut to_peer, &mut sent);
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

/// Copies bytes until `from` closes.
async fn copy(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    count: &mut u64,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let length = timeout(IDLE_TIMEOUT, from.read(&mut buffer))
            .await
            .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for data"))??;
        if length == 0 {
            return to.shutdown().await;
        }
        write_with_timeout(to, &buffer[..length]).await?;
        *count += length as u64;
    }
}
