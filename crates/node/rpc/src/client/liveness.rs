//! Observes when a connection last received data, which the HTTP/2 library does not reveal.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::timeout;

/// Records when one connection last received data.
#[derive(Default)]
pub(super) struct Liveness {
    /// Whether any data has arrived. It notifies on every read.
    received: watch::Sender<bool>,
    uploads: AtomicUsize,
    aborted: AtomicBool,
    task: AtomicWaker,
}

/// Marks an upload as in progress until it is dropped.
pub(super) struct Upload(Arc<Liveness>);

impl Drop for Upload {
    fn drop(&mut self) {
        self.0.uploads.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Liveness {
    /// Waits until the server has sent its first bytes.
    pub(super) async fn first_read(&self) {
        let _ = self.received.subscribe().wait_for(|any| *any).await;
    }

    /// Waits until more data arrives.
    pub(super) async fn next_read(&self) {
        let _ = self.received.subscribe().changed().await;
    }

    /// Waits until nothing has arrived for `limit`. Silence during an upload does not count,
    /// because on a slow link the pings wait behind its data.
    pub(super) async fn silence(&self, limit: Duration) {
        while timeout(limit, self.next_read()).await.is_ok()
            || self.uploads.load(Ordering::Relaxed) > 0
        {}
    }

    pub(super) fn begin_upload(self: &Arc<Self>) -> Upload {
        self.uploads.fetch_add(1, Ordering::Relaxed);
        Upload(Arc::clone(self))
    }

    /// Breaks the connection, so that its calls fail now instead of at the keep-alive timeout.
    pub(super) fn abort(&self) {
        self.aborted.store(true, Ordering::Release);
        self.task.wake();
    }

    fn check_aborted(&self, context: &Context<'_>) -> io::Result<()> {
        // In this order, no wake-up is missed.
        self.task.register(context.waker());
        if self.aborted.load(Ordering::Acquire) {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        Ok(())
    }
}

/// A byte stream that reports to a [`Liveness`]. One task must drive both directions.
pub(super) struct ObservedStream<S> {
    pub(super) stream: S,
    pub(super) liveness: Arc<Liveness>,
}

impl<S: AsyncRead + Unpin> AsyncRead for ObservedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.liveness.check_aborted(context)?;
        let before = out.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, out))?;
        if out.filled().len() > before {
            self.liveness.received.send_replace(true);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ObservedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.liveness.check_aborted(context)?;
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.liveness.check_aborted(context)?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.liveness.check_aborted(context)?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
