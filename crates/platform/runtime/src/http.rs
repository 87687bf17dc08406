//! A small HTTP/1.1 server with a connection limit, timeouts and graceful shutdown.
//!
//! The caller supplies an [`axum::Router`]. Load balancers probe these ports with bare TCP
//! connections, so connections that close early are logged only at debug level.
//!
//! Use [`serve`] for plain TCP, [`serve_with`] to add a handshake such as TLS, and
//! [`serve_admitted`] to also choose which connection is evicted.

use std::future::ready;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use axum::{Extension, Router};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tower::Layer as _;

use crate::listener::{Listener, Slot, Slots};
use crate::{Shutdown, Tasks};

/// The maximum number of open connections per endpoint. At the limit, a new connection evicts an
/// older one, so that clients that never read their responses cannot block health checks.
pub const MAX_CONNECTIONS: usize = 256;

/// The time allowed for a client to send the headers of each request on a connection.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The time allowed for an in-flight request to finish after shutdown is requested.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves `router` in the background until `tasks` shuts down. On shutdown, idle connections are
/// closed and in-flight requests get a limited time to finish.
pub fn serve(listener: Listener, tasks: &Tasks, router: Router) {
    serve_with(listener, tasks, move |tcp| ready(Some((tcp, router.clone()))));
}

/// Like [`serve`], but first runs `handshake` on each connection. It returns the stream and the
/// router for that connection, or `None` to close it. It must apply its own timeout.
pub fn serve_with<S, F>(
    listener: Listener,
    tasks: &Tasks,
    handshake: impl Fn(TcpStream) -> F + Send + 'static,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = Option<(S, Router)>> + Send + 'static,
{
    let slots = Slots::new(MAX_CONNECTIONS);
    let admit = move |tcp, peer: SocketAddr| (slots.acquire_for(peer.ip()), handshake(tcp));
    serve_admitted(listener, tasks, admit);
}

/// Like [`serve_with`], but the caller limits the connections. `admit` returns a connection's slot
/// and its handshake.
pub fn serve_admitted<T, S, F>(
    listener: Listener,
    tasks: &Tasks,
    admit: impl Fn(TcpStream, SocketAddr) -> (Slot<T>, F) + Send + 'static,
) where
    T: Send + 'static,
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = Option<(S, Router)>> + Send + 'static,
{
    let tasks = tasks.child(listener.endpoint());
    let owner = tasks.clone();
    let admit = move |tcp, peer: SocketAddr| {
        let (slot, handshake) = admit(tcp, peer);
        // Each connection keeps the task group alive. Otherwise its task would be aborted as soon
        // as the accept loop exits.
        let owner = owner.clone();
        Some(async move {
            let connection = Box::pin(serve_connection(handshake, peer, owner.shutdown()));
            match slot.run(connection).await {
                Ok(Ok(())) => {}
                Ok(Err(reason)) => tracing::debug!(%peer, %reason, "HTTP connection closed early"),
                Err(reason) => tracing::debug!(%peer, %reason, "HTTP connection closed early"),
            }
        })
    };
    tasks.spawn_essential("accept", listener.serve(tasks.clone(), admit));
}

/// A request extension with the remote address of the connection. A handshake's router may replace
/// it with the address that a proxy reports.
#[derive(Debug, Clone, Copy)]
pub struct ClientAddress(pub SocketAddr);

/// The reason why an HTTP connection closed abnormally. The client is usually the cause.
#[derive(Debug, thiserror::Error)]
enum ConnectionError {
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error("the HTTP request did not finish within the shutdown timeout")]
    DrainTimeout,
}

/// Serves one HTTP connection until the client disconnects or shutdown is requested.
async fn serve_connection<S>(
    handshake: impl Future<Output = Option<(S, Router)>>,
    peer: SocketAddr,
    shutdown: &Shutdown,
) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let Some((stream, router)) = shutdown.run(handshake).await.flatten() else {
        return Ok(());
    };
    // `Router::layer` would copy every route for each connection.
    let router = Extension(ClientAddress(peer)).layer(router);
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    let mut connection = pin!(connection);
    tokio::select! {
        result = connection.as_mut() => return Ok(result?),
        () = shutdown.requested() => connection.as_mut().graceful_shutdown(),
    }
    let drained = timeout(DRAIN_TIMEOUT, connection).await;
    Ok(drained.map_err(|_| ConnectionError::DrainTimeout)??)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;

    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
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
        let server = Listener::bind("endpoint", "127.0.0.1:0").await.unwrap();
        let address = server.address();
        let router = Router::new()
            .route("/", get(|| async { "here" }))
            .route("/never", get(std::future::pending::<()>));
        serve(server, &tasks, router);
        let mut open_streams = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            open_streams.push(send_request(address, "/never").await);
        }
        let mut response = String::new();
        let mut new_stream = send_request(address, "/").await;
        let read = timeout(HEADER_READ_TIMEOUT * 3, new_stream.read_to_string(&mut response)).await;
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
        let server = Listener::bind("endpoint", "127.0.0.1:0").await.unwrap();
        let address = server.address();
        let started = Arc::new(Notify::new());
        let finish = Arc::new(Notify::new());
        let started_signal = Arc::clone(&started);
        let finish_signal = Arc::clone(&finish);
        let respond = move || async move {
            started_signal.notify_one();
            finish_signal.notified().await;
            "here"
        };
        serve(server, &tasks, Router::new().route("/", get(respond)));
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
