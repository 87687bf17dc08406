//! A socket that can collect several writes into one, like `TCP_CORK` but in user space.
//!
//! The driver flushes every 8 KiB, and TLS after every record. A process that is stopped between
//! two of those writes would leave its transaction open on the server.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// Controls a [`CorkedSocket`] that the driver owns.
#[derive(Clone, Default)]
pub(super) struct Cork(Arc<AtomicBool>);

impl Cork {
    /// Holds back what `write` writes to the socket. The next flush sends it all.
    pub(super) fn hold<T>(&self, write: impl FnOnce() -> T) -> T {
        self.0.store(true, Ordering::Relaxed);
        let result = write();
        self.0.store(false, Ordering::Relaxed);
        result
    }

    fn is_holding(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

pub(super) struct CorkedSocket {
    tcp: TcpStream,
    cork: Cork,
    held: BytesMut,
}

impl CorkedSocket {
    pub(super) fn new(tcp: TcpStream, cork: Cork) -> Self {
        Self { tcp, cork, held: BytesMut::new() }
    }

    fn poll_send_held(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            match ready!(Pin::new(&mut self.tcp).poll_write(context, &self.held))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                sent => self.held.advance(sent),
            }
        }
        // One large batch must not keep its memory for the life of the connection.
        self.held = BytesMut::new();
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for CorkedSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_read(context, buffer)
    }
}

impl AsyncWrite for CorkedSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.cork.is_holding() {
            self.held.extend_from_slice(bytes);
            return Poll::Ready(Ok(bytes.len()));
        }
        ready!(self.poll_send_held(context))?;
        Pin::new(&mut self.tcp).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.cork.is_holding() {
            true => Poll::Ready(Ok(())),
            false => self.poll_send_held(context),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_held(context))?;
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}
