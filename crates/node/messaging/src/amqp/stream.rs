//! The stream wrapper between TLS and the AMQP library.
//!
//! The library takes ownership of the stream and drives it from its own tasks. This wrapper retains
//! control over it. A [`StreamMonitor`] can abort the connection immediately, whatever the library
//! is waiting for. It also tracks when data last arrived, which detects a dead peer even while the
//! library is blocked on a write. All input passes through the [`FrameGuard`] before the library
//! receives it.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::task::AtomicWaker;
use quorate_runtime::tasks::lock;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::frame_guard::{FrameGuard, ReadAhead, Side, is_close_frame};
use crate::transport::BoxStream;

/// Number of bytes per read from a TLS stream, which is the size of one TLS record.
const READ_CHUNK_BYTES: usize = 16 * 1024;

/// The most input that is buffered while a connection waits for the peer's close frame.
const MAX_CLOSING_BYTES: usize = 1024 * 1024;

/// A handle for monitoring and aborting a stream that the AMQP library owns. Dropping it aborts the
/// connection.
pub(crate) struct StreamMonitor {
    state: Arc<SharedState>,
}

/// Reads the time since data last arrived on a stream, without keeping the stream open.
pub(crate) struct IdleClock(Arc<SharedState>);

impl IdleClock {
    /// Returns the time since data last arrived. Returns zero while backpressure suspends reading,
    /// because nothing can arrive then.
    pub(crate) fn idle_time(&self) -> Duration {
        if self.0.read_ahead.is_full() {
            return Duration::ZERO;
        }
        let last_read = Duration::from_millis(self.0.last_read_millis.load(Ordering::Relaxed));
        self.0.started.elapsed().saturating_sub(last_read)
    }
}

struct SharedState {
    started: Instant,
    /// The time of the last received data, in milliseconds after `started`.
    last_read_millis: AtomicU64,
    aborted: AtomicBool,
    reader: AtomicWaker,
    writer: AtomicWaker,
    read_ahead: Arc<ReadAhead>,
    /// The first read error, which is more informative than the AMQP library's resulting error.
    failure: Mutex<Option<String>>,
}

impl StreamMonitor {
    /// Aborts the connection immediately. The AMQP library's tasks get an I/O error and exit.
    pub(crate) fn abort(&self) {
        self.state.aborted.store(true, Ordering::Release);
        self.state.reader.wake();
        self.state.writer.wake();
    }

    /// Returns the time since data last arrived. See [`IdleClock::idle_time`].
    pub(crate) fn idle_time(&self) -> Duration {
        self.idle_clock().idle_time()
    }

    pub(crate) fn idle_clock(&self) -> IdleClock {
        IdleClock(Arc::clone(&self.state))
    }

    /// Records that a message was consumed from the AMQP library, which may allow reading to
    /// resume.
    pub(crate) fn message_consumed(&self) {
        let full = self.state.read_ahead.is_full();
        self.state.read_ahead.take();
        if full {
            self.state.reader.wake();
        }
    }

    /// Returns the read error or protocol violation that broke the stream, if any.
    pub(crate) fn failure(&self) -> Option<String> {
        lock(&self.state.failure).clone()
    }
}

impl Drop for StreamMonitor {
    fn drop(&mut self) {
        self.abort();
    }
}

/// The TLS stream that is given to the AMQP library. It validates every incoming frame.
pub(crate) struct GuardedStream {
    tls: BoxStream,
    side: Side,
    guard: FrameGuard,
    /// The input buffer. The bytes from `consumed` to `checked` are validated and ready for the
    /// AMQP library, and the rest is an incomplete AMQP frame.
    buffer: Vec<u8>,
    consumed: usize,
    checked: usize,
    has_sent_close: bool,
    state: Arc<SharedState>,
}

impl GuardedStream {
    /// Wraps an established TLS connection, and returns a stream that validates incoming AMQP
    /// frames and a handle that can abort it.
    pub(crate) fn new(tls: BoxStream, side: Side, max_message: u64) -> (Self, StreamMonitor) {
        let read_ahead = Arc::new(ReadAhead::default());
        let state = Arc::new(SharedState {
            started: Instant::now(),
            last_read_millis: AtomicU64::new(0),
            aborted: AtomicBool::new(false),
            reader: AtomicWaker::new(),
            writer: AtomicWaker::new(),
            read_ahead: read_ahead.clone(),
            failure: Mutex::default(),
        });
        let stream = Self {
            tls,
            side,
            guard: FrameGuard::new(side, max_message, read_ahead),
            buffer: Vec::new(),
            consumed: 0,
            checked: 0,
            has_sent_close: false,
            state: state.clone(),
        };
        (stream, StreamMonitor { state })
    }

    /// Validates the first bytes of the stream, which the caller has already read, and makes them
    /// available for reading.
    pub(crate) fn unread(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.buffer.extend_from_slice(bytes);
        self.checked = self.guard.check(&mut self.buffer)?;
        Ok(())
    }

    /// Reads and validates more input. Returns `false` at the end of the stream.
    fn poll_fill(&mut self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        self.buffer.drain(..self.consumed);
        self.checked -= self.consumed;
        self.consumed = 0;
        let mut chunk = [0; READ_CHUNK_BYTES];
        let mut read = ReadBuf::new(&mut chunk);
        ready!(Pin::new(&mut self.tls).poll_read(context, &mut read))
            .map_err(|error| self.record_failure(error))?;
        if read.filled().is_empty() {
            if self.buffer.len() == self.checked {
                return Poll::Ready(Ok(false));
            }
            let error = io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the connection closed in the middle of a frame",
            );
            return Poll::Ready(Err(self.record_failure(error)));
        }
        let millis = self.state.started.elapsed().as_millis();
        let millis = u64::try_from(millis).unwrap_or(u64::MAX);
        self.state.last_read_millis.store(millis, Ordering::Relaxed);
        self.buffer.extend_from_slice(read.filled());
        let checked = self.guard.check(&mut self.buffer[self.checked..]);
        self.checked += checked.map_err(|violation| self.record_failure(violation.into()))?;
        Poll::Ready(Ok(true))
    }

    /// Passes on the result of a write. The AMQP library does not read while a write is pending, so
    /// a sender reads ahead then. Otherwise a slow link would make the receiver appear silent.
    fn read_while_blocked<T>(
        &mut self,
        context: &mut Context<'_>,
        written: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if written.is_pending() && self.side == Side::Sender {
            while self.buffer.len() - self.consumed < READ_CHUNK_BYTES
                && self.poll_fill(context)? == Poll::Ready(true)
            {}
        }
        written
    }

    /// Waits for the peer's close frame, if ours has been sent. The AMQP library would wait for it
    /// in a busy loop, so its flush must not return before.
    fn poll_closed(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.has_sent_close
            && !self.guard.is_closed()
            && self.buffer.len() < MAX_CLOSING_BYTES
            && ready!(self.poll_fill(context))?
        {}
        Poll::Ready(Ok(()))
    }

    fn record_failure(&self, error: io::Error) -> io::Error {
        lock(&self.state.failure).get_or_insert_with(|| error.to_string());
        error
    }

    /// Registers `waker` and then checks whether the connection was aborted. In this order, no
    /// wake-up is missed.
    fn check_aborted(&self, waker: &AtomicWaker, context: &Context<'_>) -> io::Result<()> {
        waker.register(context.waker());
        if self.state.aborted.load(Ordering::Acquire) {
            let kind = io::ErrorKind::ConnectionAborted;
            return Err(io::Error::new(kind, "the connection was aborted"));
        }
        Ok(())
    }
}

impl AsyncRead for GuardedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_aborted(&this.state.reader, context)?;
        loop {
            if this.consumed < this.checked {
                let length = out.remaining().min(this.checked - this.consumed);
                out.put_slice(&this.buffer[this.consumed..this.consumed + length]);
                this.consumed += length;
                return Poll::Ready(Ok(()));
            }
            if this.state.read_ahead.is_full() {
                return Poll::Pending;
            }
            if !ready!(this.poll_fill(context))? {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl AsyncWrite for GuardedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.check_aborted(&this.state.writer, context)?;
        this.has_sent_close |= is_close_frame(bytes);
        let written = Pin::new(&mut this.tls).poll_write(context, bytes);
        this.read_while_blocked(context, written)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_aborted(&this.state.writer, context)?;
        let flushed = Pin::new(&mut this.tls).poll_flush(context);
        ready!(this.read_while_blocked(context, flushed))?;
        this.poll_closed(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_aborted(&this.state.writer, context)?;
        Pin::new(&mut this.tls).poll_shutdown(context)
    }
}

impl fmt::Debug for GuardedStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GuardedStream").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncWriteExt as _, DuplexStream};

    use super::*;

    const HEADER: &[u8] = b"AMQP\x00\x01\x00\x00";
    const OPEN: &[u8] = b"\0\0\0\x11\x02\0\0\0\x00\x53\x10\xc0\x04\x01\xa1\x01x";
    const CLOSE: &[u8] = b"\0\0\0\x0c\x02\0\0\0\x00\x53\x18\x45";
    const HEARTBEAT: &[u8] = b"\0\0\0\x08\x02\0\0\0";

    /// Returns a stream that has sent its close frame, and the peer's end of it.
    async fn closing() -> (GuardedStream, StreamMonitor, DuplexStream) {
        let (ours, mut peer) = tokio::io::duplex(4 * MAX_CLOSING_BYTES);
        let (mut stream, monitor) = GuardedStream::new(Box::new(ours), Side::Sender, 1_000);
        peer.write_all(&[HEADER, OPEN].concat()).await.unwrap();
        stream.write_all(CLOSE).await.unwrap();
        assert!(stream.flush().now_or_never().is_none(), "the library would poll in a loop");
        (stream, monitor, peer)
    }

    #[tokio::test]
    async fn closing_waits_for_the_close_frame_of_the_peer() {
        let (mut stream, _monitor, mut peer) = closing().await;
        peer.write_all(CLOSE).await.unwrap();
        stream.flush().await.unwrap();
    }

    #[tokio::test]
    async fn closing_with_a_silent_peer_can_be_aborted() {
        let (mut stream, monitor, _peer) = closing().await;
        let (flushed, ()) = tokio::join!(biased; stream.flush(), async { monitor.abort() });
        assert_eq!(flushed.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
    }

    #[tokio::test]
    async fn closing_buffers_only_a_part_of_a_flood() {
        let (mut stream, _monitor, mut peer) = closing().await;
        peer.write_all(&HEARTBEAT.repeat(3 * MAX_CLOSING_BYTES / HEARTBEAT.len())).await.unwrap();
        stream.flush().await.unwrap();
        assert!(stream.buffer.len() < MAX_CLOSING_BYTES + READ_CHUNK_BYTES);
    }
}
