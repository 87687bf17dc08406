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

use super::frame_guard::{FrameGuard, ReadAhead, Side};
use crate::transport::BoxStream;

/// Number of bytes per read from a TLS stream, which is the size of one TLS record.
const READ_CHUNK_BYTES: usize = 16 * 1024;

/// A handle for monitoring and aborting a stream that the AMQP library owns. Dropping it aborts the
/// connection.
pub(crate) struct StreamMonitor {
    state: Arc<SharedState>,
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

    /// Returns the time since data last arrived. Returns zero while backpressure suspends reading,
    /// because nothing can arrive then.
    pub(crate) fn idle_time(&self) -> Duration {
        if self.state.read_ahead.is_full() {
            return Duration::ZERO;
        }
        let last_read = Duration::from_millis(self.state.last_read_millis.load(Ordering::Relaxed));
        self.state.started.elapsed().saturating_sub(last_read)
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
    guard: FrameGuard,
    /// The input buffer. The bytes from `consumed` to `checked` are validated and ready for the
    /// AMQP library, and the rest is an incomplete AMQP frame.
    buffer: Vec<u8>,
    consumed: usize,
    checked: usize,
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
            guard: FrameGuard::new(side, max_message, read_ahead),
            buffer: Vec::new(),
            consumed: 0,
            checked: 0,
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
            this.buffer.drain(..this.checked);
            (this.consumed, this.checked) = (0, 0);
            let mut chunk = [0; READ_CHUNK_BYTES];
            let mut read = ReadBuf::new(&mut chunk);
            ready!(Pin::new(&mut this.tls).poll_read(context, &mut read))
                .map_err(|error| this.record_failure(error))?;
            if read.filled().is_empty() {
                if this.buffer.is_empty() {
                    return Poll::Ready(Ok(()));
                }
                let error = io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the connection closed in the middle of a frame",
                );
                return Poll::Ready(Err(this.record_failure(error)));
            }
            let millis = this.state.started.elapsed().as_millis();
            let millis = u64::try_from(millis).unwrap_or(u64::MAX);
            this.state.last_read_millis.store(millis, Ordering::Relaxed);
            this.buffer.extend_from_slice(read.filled());
            let checked = this.guard.check(&mut this.buffer);
            this.checked = checked.map_err(|violation| this.record_failure(violation.into()))?;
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
        Pin::new(&mut this.tls).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.check_aborted(&this.state.writer, context)?;
        Pin::new(&mut this.tls).poll_flush(context)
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
