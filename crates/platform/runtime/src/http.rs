//! A small HTTP/1.1 server with a connection limit, timeouts and graceful shutdown.
//!
//! The caller supplies an [`axum::Router`]. Load balancers probe these ports with bare TCP
//! connections, so connections that close early are logged only at debug level.
//!
//! To get the same limits on a transport other than plain TCP, use [`ConnectionLimiter`] and
//! [`serve_connection`] instead of [`Server`].

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::{Shutdown, Tasks};

/// The maximum number of open connections per endpoint. At the limit, a new connection evicts the
/// oldest one.
pub const MAX_CONNECTIONS: usize = 256;

/// The time allowed for a client to send the headers of each request on a connection.
pub const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The time allowed for an in-flight request to finish after shutdown is requested.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay after a failed `accept`, which usually means that the process has run out of file
/// descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The error returned when an HTTP endpoint cannot bind its address.
#[derive(Debug, thiserror::Error)]
#[error("the {endpoint} cannot listen on {address}")]
pub struct BindError {
    /// The name of the endpoint, such as `operations endpoint`.
    pub endpoint: String,
    /// The configured listen address.
    pub address: String,
    /// The I/O error from resolving or binding the address.
    #[source]
    pub source: io::Error,
}

/// An HTTP server that has bound its port but is not yet accepting connections.
pub struct Server {
    endpoint: String,
    listener: TcpListener,
    address: SocketAddr,
}

impl Server {
    /// Binds `address` (`host:port`, where port 0 selects a free port). `endpoint` names the server
    /// in logs and errors.
    ///
    /// # Errors
    /// Returns an error if the address cannot be resolved or is in use.
    pub async fn bind(endpoint: &str, address: &str) -> Result<Self, BindError> {
        let bind_error = |source| BindError {
            endpoint: endpoint.to_owned(),
            address: address.to_owned(),
            source,
        };
        let listener = TcpListener::bind(address).await.map_err(bind_error)?;
        let local = listener.local_addr().map_err(bind_error)?;
        Ok(Self {
            endpoint: endpoint.to_owned(),
            listener,
            address: local,
        })
    }

    /// Returns the bound address, including the port that was actually assigned.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves `router` in the background until `tasks` shuts down. On shutdown, idle connections
    /// are closed and in-flight requests get a limited time to finish.
    pub fn serve(self, tasks: &Tasks, router: Router) {
        let owner = tasks.child(&self.endpoint);
        let connections = owner.clone();
        owner.spawn_essential("accept", async move {
            let mut limiter = ConnectionLimiter::default();
            let shutdown = connections.shutdown().clone();
            loop {
                let accepted = tokio::select! {
                    () = shutdown.requested() => return,
                    accepted = self.listener.accept() => accepted,
                };
                match accepted {
                    Ok((stream, peer)) => {
                        let connection_future = serve_connection(stream, router.clone(), shutdown.clone());
                        let connection_future = limiter.admit(connection_future);
                        let owner = connections.clone();
                        connections.spawn(format!("connection from {peer}"), async move {
                            if let Err(reason) = connection_future.await {
                                // Health probes and disconnecting clients are normal, so log only
                                // at debug level.
                                tracing::debug!(%peer, reason, "HTTP connection closed early");
                            }
                            // Keep the task group alive until here. Otherwise this task would be
                            // aborted as soon as the accept loop exits.
                            drop(owner);
                        });
                    }
                    Err(error) => {
                        tracing::warn!(endpoint = %self.endpoint, %error, "cannot accept a connection");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
        });
    }
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server")
            .field("endpoint", &self.endpoint)
            .field("address", &self.address)
            .finish()
    }
}

/// Limits an endpoint to [`MAX_CONNECTIONS`] connections by evicting the oldest one when a new one
/// arrives.
///
/// Waiting for a free slot would let clients that never read their responses, or keep sending
/// requests, block health checks. An orchestrator would then kill the process.
#[derive(Debug, Default)]
pub struct ConnectionLimiter {
    /// One eviction signal per connection, oldest first. A finished connection has dropped its
    /// receiver.
    evict_senders: VecDeque<oneshot::Sender<()>>,
}

impl ConnectionLimiter {
    /// Registers `connection` and returns a future that drives it, which the caller must await. If
    /// the connection is evicted, the future drops it and returns an error.
    pub fn admit<F>(&mut self, connection: F) -> impl Future<Output = Result<(), String>> + use<F>
    where
        F: Future<Output = Result<(), String>>,
    {
        if self.evict_senders.len() >= MAX_CONNECTIONS {
            self.evict_senders
                .retain(|evict_sender| !evict_sender.is_closed());
        }
        if self.evict_senders.len() >= MAX_CONNECTIONS
            && let Some(oldest) = self.evict_senders.pop_front()
        {
            // Sending fails if the connection has just closed, which is harmless.
            let _ = oldest.send(());
        }
        let (evict_sender, evicted) = oneshot::channel();
        self.evict_senders.push_back(evict_sender);
        async move {
            tokio::select! {
                result = connection => result,
                // A receive error means that the limiter was dropped. Existing connections may then
                // finish normally.
                Ok(()) = evicted => Err("evicted by a new connection: the connection limit is reached".to_owned()),
            }
        }
    }
}

/// Serves `router` on one connection until the client disconnects or shutdown is requested. On
/// shutdown, an in-flight request gets a limited time to finish.
///
/// # Errors
/// Returns the reason if the connection closes abnormally. The client is usually the cause, so
/// callers should only log the error.
pub async fn serve_connection<S>(
    stream: S,
    router: Router,
    shutdown: Shutdown,
) -> Result<(), String>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    tokio::pin!(connection);
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = shutdown.requested() => {
            connection.as_mut().graceful_shutdown();
            match timeout(DRAIN_TIMEOUT, connection.as_mut()).await {
                Ok(result) => result,
                Err(_) => return Err("the request did not finish within the shutdown timeout".to_owned()),
            }
        }
    };
    result.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio::sync::Notify;

    use super::*;

    async fn send_request(address: SocketAddr, path: &str) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    #[tokio::test]
    async fn new_connection_evicts_oldest_at_limit() {
        let tasks = Tasks::new("test");
        let server = Server::bind("endpoint", "127.0.0.1:0").await.unwrap();
        let address = server.address();
        let router = Router::new()
            .route("/", get(|| async { "here" }))
            .route("/never", get(std::future::pending::<()>));
        server.serve(&tasks, router);
        let mut open_streams = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            open_streams.push(send_request(address, "/never").await);
        }
        let mut response = String::new();
        let mut new_stream = send_request(address, "/").await;
        let read = timeout(
            HEADER_READ_TIMEOUT * 3,
            new_stream.read_to_string(&mut response),
        )
        .await;
        read.expect("the new connection is served").unwrap();
        assert!(response.ends_with("here"), "{response}");
        assert_eq!(
            open_streams[0].read(&mut [0]).await.unwrap_or(0),
            0,
            "the oldest connection must be closed"
        );
    }

    #[tokio::test]
    async fn in_flight_request_completes_during_shutdown() {
        let tasks = Tasks::new("test");
        let server = Server::bind("endpoint", "127.0.0.1:0").await.unwrap();
        let address = server.address();
        let (started, finish) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let (started_signal, finish_signal) = (Arc::clone(&started), Arc::clone(&finish));
        let respond = move || async move {
            started_signal.notify_one();
            finish_signal.notified().await;
            "here"
        };
        server.serve(&tasks, Router::new().route("/", get(respond)));
        let mut client = send_request(address, "/").await;
        started.notified().await;
        tasks.shutdown().request("test");
        while tasks.running().iter().any(|task| task.ends_with("accept")) {
            tokio::task::yield_now().await;
        }
        finish.notify_one();
        let mut respond = String::new();
        client.read_to_string(&mut respond).await.unwrap();
        assert!(respond.ends_with("here"), "{respond}");
    }
}
