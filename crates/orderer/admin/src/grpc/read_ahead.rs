//! A read-ahead buffer between a TCP socket and the TLS layer.
//!
//! The TLS library reads 4 KiB at a time, so a full TLS record takes four system calls.
//! [`ReadAheadStream`] reads up to [`READ_AHEAD_BYTES`] in one call and serves smaller reads from
//! its buffer. The buffer is freed whenever it is empty, so idle connections use no extra memory.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// The maximum number of bytes read in one system call, which equals four full TLS records.
const READ_AHEAD_BYTES: usize = 64 * 1024;

/// A TCP stream with a read-ahead buffer.
#[derive(Debug)]
pub struct ReadAheadStream {
    tcp: TcpStream,
    /// The bytes read from the socket but not yet consumed. Holds no allocation while empty.
    buffer: BytesMut,
}

impl ReadAheadStream {
    /// Wraps a connected TCP socket with an empty read-ahead buffer.
    pub fn new(tcp: TcpStream) -> Self {
        Self { tcp, buffer: BytesMut::new() }
    }
}

impl AsyncRead for ReadAheadStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        target: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.buffer.is_empty() {
            if target.remaining() >= READ_AHEAD_BYTES {
                return Pin::new(&mut this.tcp).poll_read(context, target);
            }
            // Allocate the buffer only once the socket is readable.
            ready!(this.tcp.poll_read_ready(context))?;
            let mut buffer = BytesMut::with_capacity(READ_AHEAD_BYTES);
            // Unlike `try_read_buf`, `read_buf` clears the readiness flag after a short read, which
            // saves a system call.
            ready!(pin!(this.tcp.read_buf(&mut buffer)).poll(context))?;
            this.buffer = buffer;
        }
        let count = this.buffer.len().min(target.remaining());
        target.put_slice(&this.buffer[..count]);
        this.buffer.advance(count);
        if this.buffer.is_empty() {
            this.buffer = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ReadAheadStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn reads_of_any_size_return_all_bytes_in_order() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let sent: Vec<u8> = (0..200_000u32).map(|index| (index % 251) as u8).collect();
        let address = listener.local_addr().unwrap();
        let sending = async {
            let mut tcp = TcpStream::connect(address).await.unwrap();
            tcp.write_all(&sent).await.unwrap();
        };
        let reading = async {
            let mut stream = ReadAheadStream::new(listener.accept().await.unwrap().0);
            let mut received = Vec::new();
            for size in [1, 4096, 5, 40_000, 16 * 1024 + 5].into_iter().cycle() {
                let mut chunk = vec![0; size];
                let count = stream.read(&mut chunk).await.unwrap();
                if count == 0 {
                    break;
                }
                received.extend_from_slice(&chunk[..count]);
            }
            assert_eq!(stream.buffer.capacity(), 0);
            received
        };
        let ((), received) = tokio::join!(sending, reading);
        assert_eq!(received, sent);
    }
}
