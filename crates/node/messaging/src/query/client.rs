//! Sends queries, and keeps their connections for reuse.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_identity::X500Name;
use quorate_runtime::tasks::lock;
use quorate_runtime::{Shutdown, Tasks};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

use super::{IDLE_TIMEOUT, MAX_QUERIES_PER_PEER};
use crate::context::Context;
use crate::outbound::dial::{DialError, connect_tls};
use crate::transport::query_frame::{MAX_QUERY_BYTES, QUERY_HEADER, read_frame, write_frame};
use crate::transport::{BoxStream, HostAndPort};
use crate::tunnel::hub::OpenError;

/// How long a connection attempt runs before the peer's next address is dialled in parallel.
const DIAL_STAGGER: Duration = Duration::from_millis(200);
/// The delay before a query is repeated because the peer is busy.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(250);
/// The poll interval while no firewall bridge is ready to dial.
const BRIDGE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long an unused connection is kept. The server keeps it for longer than twice this time.
const KEEP_IDLE: Duration = Duration::from_secs(IDLE_TIMEOUT.as_secs() / 3);

/// The reason why a query received no response.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct QueryError(Box<Failure>);

#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("this node's messaging is not running")]
    NotRunning,
    #[error("no address of the peer is known; check that its node info is in the network map")]
    NoAddress,
    #[error("the request has {0} bytes, and the limit is {MAX_QUERY_BYTES}")]
    TooLarge(usize),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("{0} does not accept queries; it may be stopping, or run an incompatible release")]
    NotAccepted(HostAndPort),
    #[error("the connection failed during the query")]
    Exchange(#[source] io::Error),
}

impl From<Failure> for QueryError {
    fn from(failure: Failure) -> Self {
        Self(Box::new(failure))
    }
}

impl QueryError {
    /// Creates the error for a query before messaging has started, or after it has stopped.
    pub fn not_running() -> Self {
        Self(Box::new(Failure::NotRunning))
    }

    /// Returns whether a server responded, but did not authenticate as the peer. A load balancer
    /// without a backend only closes the connection, which does not count.
    pub fn is_other_server(&self) -> bool {
        match &*self.0 {
            Failure::Dial(DialError::Tls(_, error)) => error.kind() == io::ErrorKind::InvalidData,
            failure => matches!(failure, Failure::Dial(DialError::WrongPeer { .. })),
        }
    }

    /// Returns whether this node's own messaging was not running, so that the peer was not asked.
    pub fn is_not_running(&self) -> bool {
        matches!(*self.0, Failure::NotRunning)
    }
}

/// The unused connections to each peer, with the time of their last use.
type Pool = Mutex<BTreeMap<X500Name, Vec<(BoxStream, Instant)>>>;

/// Sends queries to peers. It is cheap to clone, and does not keep the messaging service alive.
#[derive(Debug, Clone)]
pub struct QueryClient {
    context: Weak<Context>,
    pool: Weak<Pool>,
    shutdown: Shutdown,
}

impl QueryClient {
    /// Creates a client, and spawns the task that owns its unused connections.
    pub(crate) fn start(context: &Arc<Context>, tasks: &Tasks) -> Self {
        let pool = Arc::<Pool>::default();
        let shutdown = tasks.shutdown().clone();
        let client = Self {
            context: Arc::downgrade(context),
            pool: Arc::downgrade(&pool),
            shutdown: shutdown.clone(),
        };
        tasks.spawn("query connections", async move {
            while shutdown.run(sleep(KEEP_IDLE)).await.is_some() {
                lock(&pool).retain(|_, idle| {
                    idle.retain(|(_, used)| used.elapsed() < KEEP_IDLE);
                    !idle.is_empty()
                });
            }
        });
        client
    }

    /// Sends `request` to `peer` and returns its response of at most `limit` bytes. The maximum
    /// message size also applies. Each of `addresses` is tried once.
    ///
    /// The caller must set a timeout. This method is cancellation-safe.
    ///
    /// # Errors
    /// Returns an error if the peer cannot be reached, or does not return a valid frame.
    pub async fn ask(
        &self,
        peer: &X500Name,
        addresses: &[HostAndPort],
        request: &[u8],
        limit: usize,
    ) -> Result<Vec<u8>, QueryError> {
        let exchange = self.exchange(peer, addresses, request, limit);
        let result = self.shutdown.run(exchange).await;
        let result = result.unwrap_or(Err(Failure::NotRunning));
        result.map_err(|failure| QueryError(Box::new(failure)))
    }

    /// Connects to this node at `address`, as a peer would. Cancellation-safe.
    ///
    /// # Errors
    /// Returns an error unless an instance of this node responds there within `limit`.
    pub async fn probe_self(
        &self,
        address: &HostAndPort,
        limit: Duration,
    ) -> Result<(), QueryError> {
        let context = self.context.upgrade().ok_or_else(QueryError::not_running)?;
        let connecting = Box::pin(connect(&context, &context.options.own_name, address));
        let failure = match timeout(limit, connecting).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(failure)) => failure,
            Err(_) => DialError::Timeout(address.clone()).into(),
        };
        Err(QueryError(Box::new(failure)))
    }

    /// Opens a new connection to `peer` at any of `addresses`, and closes it again. The caller must
    /// set a timeout. Cancellation-safe.
    ///
    /// # Errors
    /// Returns an error unless the peer authenticates itself and accepts this node's certificate.
    pub async fn probe(
        &self,
        peer: &X500Name,
        addresses: &[HostAndPort],
    ) -> Result<(), QueryError> {
        let context = self.context.upgrade().ok_or_else(QueryError::not_running)?;
        Ok(Box::pin(connect_any(&context, peer, addresses)).await.map(drop)?)
    }

    async fn exchange(
        &self,
        peer: &X500Name,
        addresses: &[HostAndPort],
        request: &[u8],
        limit: usize,
    ) -> Result<Vec<u8>, Failure> {
        let context = self.context.upgrade().ok_or(Failure::NotRunning)?;
        let pool = self.pool.upgrade().ok_or(Failure::NotRunning)?;
        if request.len() > MAX_QUERY_BYTES {
            return Err(Failure::TooLarge(request.len()));
        }
        let limit = limit.min(context.options.max_response_bytes());
        loop {
            let idle = lock(&pool).get_mut(peer).and_then(Vec::pop);
            let is_reused = idle.is_some();
            let mut stream = match idle {
                Some((stream, _)) => stream,
                None => connect_any(&context, peer, addresses).await?,
            };
            match round_trip(&mut stream, request, limit).await {
                Ok(response) => {
                    let mut pool = lock(&pool);
                    let idle = pool.entry(peer.clone()).or_default();
                    if idle.len() < MAX_QUERIES_PER_PEER {
                        idle.push((stream, Instant::now()));
                    }
                    return Ok(response);
                }
                // The peer may have restarted since the connection was last used.
                Err(_) if is_reused => {}
                Err(error) => return Err(Failure::Exchange(error)),
            }
        }
    }
}

async fn round_trip(stream: &mut BoxStream, request: &[u8], limit: usize) -> io::Result<Vec<u8>> {
    loop {
        write_frame(stream, request).await?;
        let response = read_frame(stream, limit).await?;
        if !response.is_empty() {
            return Ok(response);
        }
        sleep(BUSY_RETRY_DELAY).await;
    }
}

/// Returns the first connection that succeeds. The next address is dialled as soon as an attempt
/// fails or is slow.
async fn connect_any(
    context: &Context,
    peer: &X500Name,
    addresses: &[HostAndPort],
) -> Result<BoxStream, Failure> {
    let mut untried = addresses.iter();
    let mut attempts = FuturesUnordered::new();
    let mut failure = Failure::NoAddress;
    loop {
        if let Some(address) = untried.next() {
            attempts.push(connect(context, peer, address));
        }
        match timeout(DIAL_STAGGER, attempts.next()).await {
            Ok(Some(Ok(stream))) => return Ok(stream),
            Ok(Some(Err(failed))) => failure = failed,
            Ok(None) => return Err(failure),
            Err(_) => {}
        }
    }
}

async fn connect(
    context: &Context,
    peer: &X500Name,
    address: &HostAndPort,
) -> Result<BoxStream, Failure> {
    let deadline = Instant::now() + context.options.connect_timeout;
    let mut stream = loop {
        let dialled = timeout(context.options.connect_timeout, connect_tls(context, peer, address));
        match dialled.await {
            Ok(Err(DialError::Firewall(_, OpenError::NoBridge))) if Instant::now() < deadline => {
                sleep(BRIDGE_POLL_INTERVAL).await;
            }
            Ok(dialled) => break dialled?,
            Err(_) => return Err(DialError::Timeout(address.clone()).into()),
        }
    };
    let greeted = timeout(context.options.connect_timeout, greet(&mut stream, address)).await;
    greeted.map_err(|_| DialError::Timeout(address.clone()))??;
    Ok(stream)
}

/// Exchanges the protocol headers. Only the server's header shows that it has accepted the client's
/// certificate.
pub(super) async fn greet(stream: &mut BoxStream, address: &HostAndPort) -> Result<(), Failure> {
    let mut header = [0; QUERY_HEADER.len()];
    let greeting = async {
        stream.write_all(&QUERY_HEADER).await?;
        stream.flush().await?;
        stream.read_exact(&mut header).await
    };
    match greeting.await {
        Ok(_) if header == QUERY_HEADER => Ok(()),
        _ => Err(Failure::NotAccepted(address.clone())),
    }
}
