//! A small HTTP/1.1 server for endpoints that we offer ourselves: bounded in connections, bounded in patience, and its
//! tasks have an owner.
//!
//! What is served is an [`axum::Router`] of the caller's. Load balancers probe these ports with bare TCP connections;
//! such a connection ends without a word in the log.
//!
//! Who does not serve plain TCP takes [`Places`] and [`serve_connection`] instead of [`Server`], and has the same
//! bounds.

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

/// Connections of one endpoint, at most. When one more comes, the one that has been there longest is closed.
pub const MAX_CONNECTIONS: usize = 256;

/// How long a client may take to send the head of a request, the first one or the next one on the same connection.
pub const HEADER_PATIENCE: Duration = Duration::from_secs(10);

/// How long a request under way may go on after stopping was requested.
const DRAIN: Duration = Duration::from_secs(5);

/// The pause after an accept has failed, which means that the process is out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The port cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("the {endpoint} cannot listen on {address}")]
pub struct BindError {
    /// What wanted to listen, such as `operations endpoint`.
    pub endpoint: String,
    /// Where, as configured.
    pub address: String,
    /// Why not.
    #[source]
    pub source: io::Error,
}

/// A port that is open but not yet served.
pub struct Server {
    endpoint: String,
    listener: TcpListener,
    address: SocketAddr,
}

impl Server {
    /// Opens `address` (`host:port`; port 0 takes a free one) for what log lines call `endpoint`.
    ///
    /// # Errors
    /// The address cannot be resolved or is taken.
    pub async fn bind(endpoint: &str, address: &str) -> Result<Self, BindError> {
        let failed = |source| BindError {
            endpoint: endpoint.to_owned(),
            address: address.to_owned(),
            source,
        };
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        let local = listener.local_addr().map_err(failed)?;
        Ok(Self {
            endpoint: endpoint.to_owned(),
            listener,
            address: local,
        })
    }

    /// The address that was opened, with the real port.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves `router` until the owner stops. A request that is under way then is finished, within a bound; an idle
    /// connection is closed.
    pub fn serve(self, tasks: &Tasks, router: Router) {
        let owner = tasks.child(&self.endpoint);
        let connections = owner.clone();
        owner.spawn_essential("accept", async move {
            let mut places = Places::default();
            let shutdown = connections.shutdown().clone();
            loop {
                let accepted = tokio::select! {
                    () = shutdown.requested() => return,
                    accepted = self.listener.accept() => accepted,
                };
                match accepted {
                    Ok((stream, peer)) => {
                        let served = serve_connection(stream, router.clone(), shutdown.clone());
                        let served = places.admit(served);
                        let owner = connections.clone();
                        connections.spawn(format!("connection from {peer}"), async move {
                            if let Err(reason) = served.await {
                                // Probes and vanished clients: their business, not ours.
                                tracing::debug!(%peer, reason, "a connection ended early");
                            }
                            // Without an owner it would be cut off as soon as nobody is accepted any more.
                            drop(owner);
                        });
                    }
                    Err(error) => {
                        tracing::warn!(endpoint = %self.endpoint, %error, "a connection could not be accepted");
                        tokio::time::sleep(ACCEPT_PAUSE).await;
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

/// The connections of one endpoint: [`MAX_CONNECTIONS`], of which the oldest gives way to a new one.
///
/// Waiting until one of them ends would not do. Clients that read nothing of what they are answered, or ask again and
/// again, would keep health checks out, and an orchestrator kills a process whose health it cannot see.
#[derive(Debug, Default)]
pub struct Places {
    /// Who came first is at the front; who has left has dropped the other end.
    taken: VecDeque<oneshot::Sender<()>>,
}

impl Places {
    /// Gives `connection` a place. It has to be awaited, and is dropped halfway, with an error, when its place is
    /// needed.
    pub fn admit<F>(&mut self, connection: F) -> impl Future<Output = Result<(), String>> + use<F>
    where
        F: Future<Output = Result<(), String>>,
    {
        if self.taken.len() >= MAX_CONNECTIONS {
            self.taken.retain(|place| !place.is_closed());
        }
        if self.taken.len() >= MAX_CONNECTIONS
            && let Some(oldest) = self.taken.pop_front()
        {
            // Fails if it has left in this moment.
            let _ = oldest.send(());
        }
        let (place, needed) = oneshot::channel();
        self.taken.push_back(place);
        async move {
            tokio::select! {
                ended = connection => ended,
                // An error means that nobody is admitted any more: then who is there may finish.
                Ok(()) = needed => Err("its place was needed for a new one".to_owned()),
            }
        }
    }
}

/// Serves `router` on one connection until its client leaves, or until stopping is requested: a request that is under
/// way then is finished, within a bound.
///
/// # Errors
/// Why the connection has ended early. That is the client's business: for the log at most.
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
        .header_read_timeout(HEADER_PATIENCE)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    tokio::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = shutdown.requested() => {
            connection.as_mut().graceful_shutdown();
            match timeout(DRAIN, connection.as_mut()).await {
                Ok(ended) => ended,
                Err(_) => return Err("it did not end when we did".to_owned()),
            }
        }
    };
    ended.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;
    use tokio::sync::Notify;

    use super::*;

    async fn ask(address: SocketAddr, path: &str) -> TcpStream {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    #[tokio::test]
    async fn who_comes_when_all_places_are_taken_gets_the_oldest_one() {
        let tasks = Tasks::new("test");
        let server = Server::bind("endpoint", "127.0.0.1:0").await.unwrap();
        let address = server.address();
        let router = Router::new()
            .route("/", get(|| async { "here" }))
            .route("/never", get(std::future::pending::<()>));
        server.serve(&tasks, router);
        let mut held = Vec::new();
        for _ in 0..MAX_CONNECTIONS {
            held.push(ask(address, "/never").await);
        }
        let mut answer = String::new();
        let mut new = ask(address, "/").await;
        let read = timeout(HEADER_PATIENCE * 3, new.read_to_string(&mut answer)).await;
        read.expect("the new one is served").unwrap();
        assert!(answer.ends_with("here"), "{answer}");
        assert_eq!(held[0].read(&mut [0]).await.unwrap_or(0), 0, "it is closed");
    }

    #[tokio::test]
    async fn a_request_that_is_under_way_is_answered_after_stopping_was_requested() {
        let tasks = Tasks::new("test");
        let server = Server::bind("endpoint", "127.0.0.1:0").await.unwrap();
        let address = server.address();
        let (begun, finish) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let (seen, permitted) = (Arc::clone(&begun), Arc::clone(&finish));
        let answer = move || async move {
            seen.notify_one();
            permitted.notified().await;
            "here"
        };
        server.serve(&tasks, Router::new().route("/", get(answer)));
        let mut client = ask(address, "/").await;
        begun.notified().await;
        tasks.shutdown().request("test");
        while tasks.running().iter().any(|task| task.ends_with("accept")) {
            tokio::task::yield_now().await;
        }
        finish.notify_one();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.ends_with("here"), "{answer}");
    }
}
