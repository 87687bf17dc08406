//! A TCP proxy that simulates a network fault for the connections of one process.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProxyMode {
    /// The proxy forwards all traffic.
    Open,
    /// Traffic stalls without an error, and is delivered when the proxy opens again.
    Stalled,
    /// Existing connections are dropped, and new ones are closed immediately.
    Cut,
}

/// A proxy from one local port to another. It stops listening when dropped.
#[derive(Debug)]
pub(crate) struct FaultProxy {
    mode: watch::Sender<ProxyMode>,
    task: JoinHandle<()>,
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl FaultProxy {
    pub(crate) async fn start(port: u16, target: u16) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        let target = SocketAddr::from((Ipv4Addr::LOCALHOST, target));
        let (mode, state) = watch::channel(ProxyMode::Open);
        let task = tokio::spawn(async move {
            loop {
                // Accept errors are transient: no file descriptors are left, or the client has
                // disconnected.
                let Ok((caller, _)) = listener.accept().await else {
                    continue;
                };
                // Connection failures are expected, so the result is ignored.
                tokio::spawn(proxy_connection(caller, target, state.clone()));
            }
        });
        Ok(Self { mode, task })
    }

    pub(crate) fn set(&self, mode: ProxyMode) {
        self.mode.send_replace(mode);
    }
}

async fn proxy_connection(
    caller: TcpStream,
    target: SocketAddr,
    mut state: watch::Receiver<ProxyMode>,
) -> io::Result<()> {
    wait_until_open(&mut state).await?;
    let called = TcpStream::connect(target).await?;
    caller.set_nodelay(true)?;
    called.set_nodelay(true)?;
    let (from_caller, to_caller) = caller.into_split();
    let (from_called, to_called) = called.into_split();
    // An error in either direction closes both. A half-close does not.
    tokio::try_join!(
        forward(from_caller, to_called, state.clone()),
        forward(from_called, to_caller, state)
    )?;
    Ok(())
}

async fn forward(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    mut state: watch::Receiver<ProxyMode>,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        wait_until_open(&mut state).await?;
        let read = tokio::select! {
            read = from.read(&mut buffer) => read?,
            _ = state.changed() => continue,
        };
        wait_until_open(&mut state).await?;
        if read == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..read]).await?;
    }
}

/// Waits while the proxy is stalled. Fails if it then cuts connections or has been dropped.
async fn wait_until_open(state: &mut watch::Receiver<ProxyMode>) -> io::Result<()> {
    match state.wait_for(|mode| *mode != ProxyMode::Stalled).await {
        Ok(mode) if *mode == ProxyMode::Open => Ok(()),
        _ => Err(io::ErrorKind::ConnectionReset.into()),
    }
}
