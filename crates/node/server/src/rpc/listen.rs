//! Connections for both edges: bounded in number, with TLS if configured, and with patience for
//! neither slow handshakes nor those who do not read what they are sent. Strangers give way to
//! others. A load balancer's bare TCP probe costs nothing and says nothing in the log.

use std::collections::VecDeque;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::server::graceful::GracefulConnection;
use quorate_runtime::Tasks;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::access;

/// See [`ListenOptions::max_connections`].
const MAX_CONNECTIONS: usize = 1024;
/// See [`ListenOptions::unread_patience`].
const UNREAD_PATIENCE: Duration = Duration::from_secs(60);
/// Time for the TLS handshake.
const HANDSHAKE_PATIENCE: Duration = Duration::from_secs(10);
/// Time for the connection of a stranger to end in an orderly way when we do.
const FAREWELL_PATIENCE: Duration = Duration::from_secs(2);
/// The pause after an accept has failed, which means that the process is out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Where to listen, and on what terms.
#[derive(Clone)]
pub struct ListenOptions {
    /// `host:port`; port 0 takes a free one.
    pub address: String,
    /// The server's certificate, and whom it lets in.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// Connections at once, those in the TLS handshake among them. When one more comes, the one that
    /// has been there longest without a login is closed.
    pub max_connections: usize,
    /// How long a client may leave unread what it is sent, until its connection is closed.
    pub unread_patience: Duration,
}

impl ListenOptions {
    /// The terms on which a node listens.
    pub fn new(address: impl Into<String>, tls: Option<Arc<rustls::ServerConfig>>) -> Self {
        Self {
            address: address.into(),
            tls,
            max_connections: MAX_CONNECTIONS,
            unread_patience: UNREAD_PATIENCE,
        }
    }
}

/// The port cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("the {endpoint} cannot listen on {address}")]
pub struct BindError {
    /// What wanted to listen.
    pub endpoint: &'static str,
    /// Where, as configured.
    pub address: String,
    /// Why not.
    #[source]
    pub source: io::Error,
}

/// An open port.
pub(super) struct Port {
    listener: TcpListener,
    address: SocketAddr,
    tls: Option<TlsAcceptor>,
    places: Places,
}

/// The connections of a port, the oldest first.
///
/// If a new one had to wait until another one ends, whoever can reach the port could keep everybody
/// else out: a time limit would leave the places to those who come again and again.
struct Places {
    number: usize,
    /// Each is told when its place is needed; who has left has dropped the other end.
    taken: VecDeque<(access::Connection, oneshot::Sender<()>)>,
}

impl Places {
    /// A place for `connection`, which ends when the place is needed. There is none if all belong to
    /// connections on which somebody has logged in: these stay.
    fn take(&mut self, connection: &access::Connection) -> Option<oneshot::Receiver<()>> {
        if self.taken.len() >= self.number {
            self.taken.retain(|(_, needed)| !needed.is_closed());
        }
        if self.taken.len() >= self.number {
            let mut taken = self.taken.iter();
            let stranger = taken.position(|(connection, _)| !connection.has_logged_in())?;
            let (_, needed) = self.taken.remove(stranger)?;
            // Fails if it has left in this moment.
            let _ = needed.send(());
        }
        let (needed, place) = oneshot::channel();
        self.taken.push_back((connection.clone(), needed));
        Some(place)
    }
}

/// The bytes of a connection, with TLS or without.
pub(super) trait Wire: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Wire for T {}

impl Port {
    /// Opens the port. `protocols` are what TLS may negotiate above itself.
    pub(super) async fn open(
        endpoint: &'static str,
        options: &ListenOptions,
        protocols: &[&[u8]],
    ) -> Result<Self, BindError> {
        let failed = |source| BindError {
            endpoint,
            address: options.address.clone(),
            source,
        };
        let listener = TcpListener::bind(&options.address).await.map_err(failed)?;
        // Connections inherit it. The system counts from when a client has no room for more.
        #[cfg(target_os = "linux")]
        socket2::SockRef::from(&listener)
            .set_tcp_user_timeout(Some(options.unread_patience))
            .map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let tls = options.tls.as_ref().map(|config| {
            let mut config = rustls::ServerConfig::clone(config);
            config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
            TlsAcceptor::from(Arc::new(config))
        });
        Ok(Self {
            listener,
            address,
            tls,
            places: Places {
                number: options.max_connections,
                taken: VecDeque::new(),
            },
        })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves connections until the owner stops; requests that have begun by then are finished
    /// within the owner's patience. `speak` makes HTTP of the bytes of one.
    pub(super) fn serve<C>(
        mut self,
        tasks: &Tasks,
        speak: impl Fn(Box<dyn Wire>, access::Connection) -> C + Clone + Send + 'static,
    ) where
        C: GracefulConnection<Error = hyper::Error> + Send + 'static,
    {
        let owner = tasks.clone();
        // Accepting is waiting: it ends at once when the owner stops.
        tasks.spawn_essential("accept", async move {
            let shutdown = owner.shutdown().clone();
            loop {
                let accepted = tokio::select! {
                    () = shutdown.requested() => return,
                    accepted = self.listener.accept() => accepted,
                };
                let (stream, peer) = match accepted {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        tracing::warn!(%error, "a connection could not be accepted");
                        sleep(ACCEPT_PAUSE).await;
                        continue;
                    }
                };
                let connection = access::Connection::new(peer);
                let Some(needed) = self.places.take(&connection) else {
                    let most = self.places.number;
                    tracing::warn!(%peer, most, "no room for a connection: on all others users have logged in");
                    continue;
                };
                let tls = self.tls.clone();
                let attending = attend(stream, connection, tls, speak.clone(), owner.clone());
                owner.spawn(format!("connection from {peer}"), async move {
                    let ended = tokio::select! {
                        ended = attending => ended,
                        // An error means that nobody is accepted any more.
                        Ok(()) = needed => Err("its place was needed for a new one".into()),
                    };
                    if let Err(error) = ended {
                        // Probes and vanished clients: their business, not ours.
                        tracing::debug!(%peer, %error, "a connection ended early");
                    }
                });
            }
        });
    }
}

/// A connection from its handshake to its end. The owner is there as long as it has connections.
async fn attend<C>(
    stream: TcpStream,
    connection: access::Connection,
    tls: Option<TlsAcceptor>,
    speak: impl FnOnce(Box<dyn Wire>, access::Connection) -> C,
    owner: Tasks,
) -> Result<(), Box<dyn Error + Send + Sync>>
where
    C: GracefulConnection<Error = hyper::Error>,
{
    let shutdown = owner.shutdown();
    let stream = tokio::select! {
        () = shutdown.requested() => return Ok(()),
        greeted = greet(stream, tls.as_ref()) => greeted?,
    };
    let mut serving = pin!(speak(stream, connection.clone()));
    tokio::select! {
        ended = serving.as_mut() => return Ok(ended?),
        () = shutdown.requested() => {}
    }
    // HTTP/2 says which requests are not taken any more, so that none is lost.
    serving.as_mut().graceful_shutdown();
    tokio::select! {
        ended = serving.as_mut() => Ok(ended?),
        () = sleep(FAREWELL_PATIENCE), if !connection.has_logged_in() => Ok(()),
    }
}

async fn greet(stream: TcpStream, tls: Option<&TlsAcceptor>) -> io::Result<Box<dyn Wire>> {
    stream.set_nodelay(true)?;
    let Some(tls) = tls else {
        return Ok(Box::new(stream));
    };
    let stream = timeout(HANDSHAKE_PATIENCE, tls.accept(stream)).await??;
    Ok(Box::new(stream))
}
