//! Closes open connections whose peer has been revoked since the TLS handshake.
//!
//! Every authenticated peer stream is registered here, whatever its direction, protocol and route.
//! The trust store is polled, because a CRL can also expire without any event.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::task::AtomicWaker;
use quorate_identity::CertificatePath;
use quorate_runtime::tasks::lock;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::security::Security;
use crate::transport::BoxStream;

/// How often the certificates of all open connections are checked against the CRLs.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The open connections with peers.
#[derive(Default)]
pub(crate) struct OpenConnections(Mutex<Vec<Weak<Connection>>>);

struct Connection {
    peer: CertificatePath,
    /// `None` after a failed check. Dropping the stream closes it even if no task polls it.
    stream: Mutex<Option<BoxStream>>,
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl OpenConnections {
    /// Wraps `stream` so that it is closed once `peer` fails the CRL check.
    pub(crate) fn register(&self, stream: BoxStream, peer: CertificatePath) -> BoxStream {
        let connection = Arc::new(Connection {
            peer,
            stream: Mutex::new(Some(stream)),
            reader: AtomicWaker::new(),
            writer: AtomicWaker::new(),
        });
        lock(&self.0).push(Arc::downgrade(&connection));
        Box::new(RevocableStream(connection))
    }

    /// Checks all connections periodically. Never returns, and is cancellation-safe.
    pub(crate) async fn enforce(&self, security: &Security) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            lock(&self.0).retain(|connection| {
                let Some(connection) = connection.upgrade() else {
                    return false;
                };
                let is_trusted = security.passes_crl_check(&connection.peer);
                if !is_trusted {
                    *lock(&connection.stream) = None;
                    connection.reader.wake();
                    connection.writer.wake();
                }
                is_trusted
            });
        }
    }
}

struct RevocableStream(Arc<Connection>);

impl RevocableStream {
    fn poll<T>(
        &self,
        waker: &AtomicWaker,
        cx: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut BoxStream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        waker.register(cx.waker());
        match lock(&self.0.stream).as_mut() {
            Some(stream) => operation(Pin::new(stream), cx),
            None => Poll::Ready(Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the peer's certificate failed the CRL check",
            ))),
        }
    }
}

impl AsyncRead for RevocableStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll(&self.0.reader, cx, |stream, cx| stream.poll_read(cx, buffer))
    }
}

impl AsyncWrite for RevocableStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll(&self.0.writer, cx, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(&self.0.writer, cx, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(&self.0.writer, cx, AsyncWrite::poll_shutdown)
    }
}
