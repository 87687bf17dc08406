//! One byte stream, carried as numbered segments with credit-based flow control.
//!
//! Nothing is retransmitted. Any irregularity ends the stream, as a reset ends a TCP connection.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, split};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::message::{Content, Id, MAX_CHUNK_BYTES, Message, Segment};

/// Maximum number of chunks that are sent but not yet consumed, in each direction. It limits what
/// a stream can accumulate in the broker.
pub(super) const WINDOW: u64 = 16;
/// Maximum interval between two segments. Heartbeats are numbered, so they reveal a lost chunk.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The time after which a stream that receives nothing is reset. The broker does not report that
/// the other process has died.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why a stream was reset.
#[derive(Debug, thiserror::Error)]
enum ResetError {
    #[error("a message was lost, repeated or reordered")]
    Sequence,
    #[error("the other end violated the flow control")]
    FlowControl,
    #[error("nothing was received for {SILENCE_TIMEOUT:?}")]
    Silence,
    #[error("the other end has reset it")]
    Remote,
    #[error("this end has closed it")]
    Local,
}

/// One end of a stream.
pub(super) struct Stream {
    id: Id,
    /// The inbox of the other end.
    to: String,
    outgoing: mpsc::Sender<(String, Message)>,
    sent: Progress,
    received: Progress,
    /// The received chunks that the local reader has not consumed yet.
    pending: VecDeque<Vec<u8>>,
    /// The value of `received.consumed` in the last sent segment.
    reported: u64,
    last_sent: Instant,
}

/// The state of one direction of a stream.
#[derive(Default)]
struct Progress {
    segments: u64,
    chunks: u64,
    consumed: u64,
    finished: bool,
}

impl Progress {
    fn accepts_chunk(&self) -> bool {
        !self.finished && self.chunks - self.consumed < WINDOW
    }
}

impl Stream {
    pub(super) fn new(id: Id, to: String, outgoing: mpsc::Sender<(String, Message)>) -> Self {
        Self {
            id,
            to,
            outgoing,
            sent: Progress::default(),
            received: Progress::default(),
            pending: VecDeque::new(),
            reported: 0,
            last_sent: Instant::now(),
        }
    }

    /// Sends `first`, and then relays between `local` and the other end until the stream ends.
    /// Returns the stream's id.
    ///
    /// Silence is measured against `uptime`, which advances only while the broker delivers
    /// messages. A brief stall thus causes no resets, whose TLS handshakes would add to the load.
    pub(super) async fn run(
        mut self,
        first: Option<Message>,
        local: DuplexStream,
        incoming: mpsc::Receiver<Segment>,
        uptime: watch::Receiver<Duration>,
    ) -> Id {
        if let Some(first) = first {
            self.publish(first).await;
        }
        if let Err(error) = self.relay(local, incoming, uptime).await {
            tracing::debug!("a stream through the broker was reset: {error}");
            if !matches!(error, ResetError::Remote) {
                self.send(Content::Reset).await;
            }
        }
        self.id
    }

    async fn relay(
        &mut self,
        local: DuplexStream,
        mut incoming: mpsc::Receiver<Segment>,
        mut uptime: watch::Receiver<Duration>,
    ) -> Result<(), ResetError> {
        let (mut reader, mut writer) = split(local);
        let mut buffer = vec![0; MAX_CHUNK_BYTES];
        let mut deadline = *uptime.borrow() + SILENCE_TIMEOUT;
        loop {
            // Once both directions have finished, the other end may be gone.
            let is_open = !(self.sent.finished && self.received.finished);
            if self.received.finished && self.pending.is_empty() {
                writer.shutdown().await.map_err(|_| ResetError::Local)?;
                if !is_open {
                    return Ok(());
                }
            }
            let chunk = self.pending.front().map_or(&[][..], Vec::as_slice);
            tokio::select! {
                biased;
                segment = incoming.recv(), if is_open => {
                    // The session closes the channel if it overflows or the stream is reopened.
                    self.receive(segment.ok_or(ResetError::Sequence)?)?;
                    deadline = *uptime.borrow() + SILENCE_TIMEOUT;
                }
                written = writer.write(chunk), if !chunk.is_empty() => {
                    self.consume(written.map_err(|_| ResetError::Local)?);
                    if self.received.consumed - self.reported >= WINDOW / 2 {
                        self.send(Content::Heartbeat).await;
                    }
                }
                read = reader.read(&mut buffer), if self.sent.accepts_chunk() => {
                    let length = read.map_err(|_| ResetError::Local)?;
                    if length == 0 {
                        self.sent.finished = true;
                        self.send(Content::Finish).await;
                    } else {
                        self.sent.chunks += 1;
                        self.send(Content::Chunk(buffer[..length].to_vec())).await;
                    }
                }
                Ok(()) = uptime.changed(), if is_open => {
                    if *uptime.borrow() > deadline {
                        return Err(ResetError::Silence);
                    }
                }
                () = sleep_until(self.last_sent + HEARTBEAT_INTERVAL), if is_open => {
                    self.send(Content::Heartbeat).await;
                }
            }
        }
    }

    fn receive(&mut self, segment: Segment) -> Result<(), ResetError> {
        if segment.sequence != self.received.segments {
            return Err(ResetError::Sequence);
        }
        if !(self.sent.consumed..=self.sent.chunks).contains(&segment.consumed) {
            return Err(ResetError::FlowControl);
        }
        self.received.segments += 1;
        self.sent.consumed = segment.consumed;
        match segment.content {
            Content::Heartbeat => {}
            Content::Chunk(chunk) if self.received.accepts_chunk() => {
                self.received.chunks += 1;
                self.pending.push_back(chunk);
            }
            Content::Chunk(_) => return Err(ResetError::FlowControl),
            Content::Finish => self.received.finished = true,
            Content::Reset => return Err(ResetError::Remote),
        }
        Ok(())
    }

    /// Removes `length` bytes from the oldest pending chunk.
    fn consume(&mut self, length: usize) {
        if let Some(chunk) = self.pending.front_mut() {
            chunk.drain(..length);
            if chunk.is_empty() {
                self.pending.pop_front();
                self.received.consumed += 1;
            }
        }
    }

    async fn send(&mut self, content: Content) {
        let segment =
            Segment { sequence: self.sent.segments, consumed: self.received.consumed, content };
        self.sent.segments += 1;
        self.reported = self.received.consumed;
        let stream = self.id;
        self.publish(Message::Segment { stream, segment }).await;
    }

    async fn publish(&mut self, message: Message) {
        // The send fails only if the session has ended, which drops this stream.
        let _ = self.outgoing.send((self.to.clone(), message)).await;
        self.last_sent = Instant::now();
    }
}
