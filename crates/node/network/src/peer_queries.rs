//! Typed queries between members of the network.
//!
//! A query is a request and a response on the P2P port. It touches no queue, so it also works on a
//! database that was rolled back. A query may be executed more than once, which must do no
//! harm. Connections and concurrency limits are left to `quorate-messaging`.
//!
//! Declare a query by implementing [`PeerQuery`], serve it with [`QueryRouter::register`], and send
//! it with [`PeerClient::ask`]. A request is the Borsh encoding of the query's name followed by
//! that of the query.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use futures::future::BoxFuture;
use quorate_identity::X500Name;
use quorate_messaging::{QueryClient, QueryHandler};
use quorate_runtime::tasks::{error_chain, lock};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::map::{NetworkSnapshot, look_up};

/// The maximum length in characters of a peer's reason for refusing a query.
const MAX_REASON_CHARS: usize = 500;
/// The bytes that a [`Reply`] may need in addition to the response. It covers a refusal.
const REPLY_OVERHEAD_BYTES: usize = 4 * MAX_REASON_CHARS + 8;

/// A request that one member sends to another.
///
/// The encoded request is limited to [`quorate_messaging::MAX_QUERY_BYTES`], and the response to
/// the network's maximum message size plus 16 KiB.
pub trait PeerQuery: BorshSerialize + BorshDeserialize + Send + 'static {
    /// Identifies the query on the wire. A query whose encoding changes needs a new name.
    const NAME: &'static str;
    /// The maximum size of the encoded response, if less than the network's limit. Set it for a
    /// query that is sent to many peers at once.
    const MAX_RESPONSE_BYTES: usize = usize::MAX;
    /// The data that the peer returns.
    type Response: BorshSerialize + BorshDeserialize + Send + 'static;
}

/// Checks that a peer is reachable and has this node in its network map. Every node serves it.
#[derive(Debug, Clone, Copy, BorshSerialize, BorshDeserialize)]
pub struct Ping;

impl PeerQuery for Ping {
    const NAME: &'static str = "ping";
    const MAX_RESPONSE_BYTES: usize = 0;
    type Response = ();
}

/// The reason why a query handler returns no response.
#[derive(Debug, thiserror::Error)]
pub enum QueryFailure {
    /// The request is invalid or not permitted. The text is sent to the peer.
    #[error("{0}")]
    Refused(String),
    /// This node cannot respond at the moment. The cause is logged, and is not sent to the peer.
    #[error(transparent)]
    Internal(Box<dyn Error + Send + Sync>),
}

impl QueryFailure {
    /// Creates a refusal whose `reason` is sent to the peer.
    pub fn refused(reason: impl Into<String>) -> Self {
        Self::Refused(reason.into())
    }

    /// Creates a failure whose cause is only logged.
    pub fn internal(cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Internal(cause.into())
    }
}

impl From<quorate_storage::Error> for QueryFailure {
    fn from(error: quorate_storage::Error) -> Self {
        Self::internal(error)
    }
}

impl From<quorate_storage::CommitError> for QueryFailure {
    fn from(error: quorate_storage::CommitError) -> Self {
        Self::internal(error)
    }
}

/// The reason why [`PeerClient::ask`] returns no response. The text does not name the peer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum QueryError {
    /// The peer cannot be reached, or the connection failed.
    #[error(transparent)]
    Connection(#[from] quorate_messaging::QueryError),
    /// The peer did not respond in time.
    #[error("the peer did not respond within {0:?}")]
    Timeout(Duration),
    /// The peer refused the query, for the reason that it gave.
    #[error("the peer refused the query: {0}")]
    Refused(String),
    /// The peer does not serve this query.
    #[error(
        "the peer does not serve the query `{0}`; it may be recovering, or run an older release"
    )]
    Unsupported(&'static str),
    /// The peer failed to produce a response, for example because its database is unavailable.
    #[error("the peer cannot respond at the moment; its log gives the reason")]
    Unavailable,
    /// The request cannot be encoded, or the response cannot be decoded.
    #[error("the query or the peer's response is malformed")]
    Malformed(#[from] std::io::Error),
}

/// The wire format of the result of a query.
#[derive(BorshSerialize, BorshDeserialize)]
pub(crate) enum Reply<R> {
    Response(R),
    Refused(String),
    Unsupported,
    Unavailable,
}

impl<R: BorshSerialize> Reply<R> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        borsh::to_vec(self).unwrap_or_else(|_| Reply::<()>::Unavailable.encode())
    }
}

pub(crate) fn decode_reply<Q: PeerQuery>(reply: &[u8]) -> Result<Q::Response, QueryError> {
    match borsh::from_slice::<Reply<Q::Response>>(reply)? {
        Reply::Response(response) => Ok(response),
        Reply::Refused(reason) => {
            let printable = reason.chars().filter(|c| !c.is_control());
            let reason = printable.take(MAX_REASON_CHARS).collect();
            Err(QueryError::Refused(reason))
        }
        Reply::Unsupported => Err(QueryError::Unsupported(Q::NAME)),
        Reply::Unavailable => Err(QueryError::Unavailable),
    }
}

pub(crate) fn refusal(reason: &str) -> Vec<u8> {
    Reply::<()>::Refused(reason.chars().take(MAX_REASON_CHARS).collect()).encode()
}

/// Turns an encoded query from a peer into an encoded [`Reply`].
type Handler = Arc<dyn Fn(X500Name, &[u8]) -> BoxFuture<'static, Vec<u8>> + Send + Sync>;

/// A set of query handlers, by query name.
#[derive(Default)]
pub struct QueryRouter {
    handlers: BTreeMap<&'static str, Handler>,
}

impl QueryRouter {
    /// Creates a router without handlers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Serves the query `Q` with `handler`, which receives the legal name of the calling node. Only
    /// nodes in the network map reach the handler. Its future may be dropped at any time.
    ///
    /// The future must own its data, as in
    /// `move |peer, query: Q| respond(store.clone(), peer, query)`.
    pub fn register<Q, F>(&mut self, handler: impl Fn(X500Name, Q) -> F + Send + Sync + 'static)
    where
        Q: PeerQuery,
        F: Future<Output = Result<Q::Response, QueryFailure>> + Send + 'static,
    {
        let handler = move |peer: X500Name, request: &[u8]| -> BoxFuture<'static, Vec<u8>> {
            let Ok(query) = borsh::from_slice::<Q>(request) else {
                return Box::pin(async { refusal("the query is malformed") });
            };
            let responding = handler(peer.clone(), query);
            Box::pin(async move {
                match responding.await {
                    Ok(response) => Reply::Response(response).encode(),
                    Err(QueryFailure::Refused(reason)) => refusal(&reason),
                    Err(QueryFailure::Internal(error)) => {
                        let error = error_chain(error.as_ref());
                        tracing::warn!(%peer, query = Q::NAME, error, "cannot respond to a query");
                        Reply::<()>::Unavailable.encode()
                    }
                }
            })
        };
        self.handlers.insert(Q::NAME, Arc::new(handler));
    }

    /// Makes the handlers that are registered so far wait until `ready` is true.
    pub fn delay_until(&mut self, ready: &watch::Receiver<bool>) {
        for handler in self.handlers.values_mut() {
            let inner = Arc::clone(handler);
            let ready = ready.clone();
            let delayed = move |peer: X500Name, request: &[u8]| -> BoxFuture<'static, Vec<u8>> {
                let responding = inner(peer, request);
                let mut ready = ready.clone();
                Box::pin(async move {
                    if ready.wait_for(|ready| *ready).await.is_err() {
                        return Reply::<()>::Unavailable.encode();
                    }
                    responding.await
                })
            };
            *handler = Arc::new(delayed);
        }
    }
}

/// Passes the queries of members to their handlers.
pub struct QueryServer {
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    router: Mutex<QueryRouter>,
}

impl QueryServer {
    /// Creates a server that serves [`Ping`] and the queries of `router`.
    pub fn new(
        network: watch::Receiver<Arc<NetworkSnapshot>>,
        mut router: QueryRouter,
    ) -> Arc<Self> {
        router.register(|_, _: Ping| async { Ok(()) });
        let router = Mutex::new(router);
        Arc::new(Self { network, router })
    }

    /// Also serves the queries of `router`.
    pub fn extend(&self, router: QueryRouter) {
        lock(&self.router).handlers.extend(router.handlers);
    }
}

impl QueryHandler for QueryServer {
    fn respond(&self, from: X500Name, request: Vec<u8>, limit: usize) -> BoxFuture<'_, Vec<u8>> {
        Box::pin(async move {
            look_up(&self.network, std::slice::from_ref(&from)).await;
            if self.network.borrow().node(&from).is_none() {
                return refusal(&format!(
                    "{from} is not in its network map; its operator needs the nodeInfo file, \
                     unless a network map service lists the node"
                ));
            }
            let mut query = request.as_slice();
            let Ok(name) = String::deserialize(&mut query) else {
                return refusal("the query is malformed");
            };
            let handler = lock(&self.router).handlers.get(name.as_str()).cloned();
            let Some(handler) = handler else {
                return Reply::<()>::Unsupported.encode();
            };
            let reply = handler(from, query).await;
            match reply.len() {
                size if size > limit => {
                    refusal(&format!("the response has {size} bytes, and the limit is {limit}"))
                }
                _ => reply,
            }
        })
    }
}

/// The queries that are waiting for a response. Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct PendingQueries(Arc<Mutex<Vec<Weak<PendingQuery>>>>);

#[derive(Debug)]
struct PendingQuery {
    peer: X500Name,
    sent: Instant,
}

impl PendingQueries {
    /// Lists a query until the returned value is dropped.
    fn add(&self, peer: &X500Name) -> Arc<PendingQuery> {
        let peer = peer.clone();
        let sent = Instant::now();
        let query = Arc::new(PendingQuery { peer, sent });
        let mut queries = lock(&self.0);
        queries.retain(|query| query.strong_count() > 0);
        queries.push(Arc::downgrade(&query));
        query
    }

    /// Returns the peers that have left a query unanswered for at least `delay`.
    pub fn overdue(&self, delay: Duration) -> BTreeSet<X500Name> {
        let queries = lock(&self.0);
        let pending = queries.iter().filter_map(Weak::upgrade);
        let overdue = pending.filter(|query| query.sent.elapsed() >= delay);
        overdue.map(|query| query.peer.clone()).collect()
    }
}

/// Sends queries to other members. Cheap to clone. It does not keep messaging alive.
#[derive(Clone)]
pub struct PeerClient {
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// Set once the P2P port is open.
    transport: Arc<OnceLock<(QueryClient, Weak<QueryServer>)>>,
    pending: OnceLock<PendingQueries>,
}

impl PeerClient {
    /// Creates a client whose queries fail until [`PeerClient::connect`] is called.
    pub fn new(network: watch::Receiver<Arc<NetworkSnapshot>>) -> Self {
        Self { network, transport: Arc::default(), pending: OnceLock::new() }
    }

    /// Lists this client's queries in `pending` from now on. Only the first call has an effect.
    pub fn track(&self, pending: &PendingQueries) {
        let _ = self.pending.set(pending.clone());
    }

    /// Sends queries through `client`, and those for this node itself to `server`.
    pub fn connect(&self, client: QueryClient, server: &Arc<QueryServer>) {
        let _ = self.transport.set((client, Arc::downgrade(server)));
    }

    /// Sends `query` to a node, or to any provider of a service such as a notary. Each address is
    /// tried once. A query for this node or one of its services is served locally.
    /// Cancellation-safe.
    ///
    /// # Errors
    /// Returns a [`QueryError`] if no valid response arrives within `timeout`.
    pub async fn ask<Q: PeerQuery>(
        &self,
        peer: &X500Name,
        query: Q,
        timeout: Duration,
    ) -> Result<Q::Response, QueryError> {
        let request = borsh::to_vec(&(Q::NAME, query))?;
        let limit = Q::MAX_RESPONSE_BYTES.saturating_add(REPLY_OVERHEAD_BYTES);
        let _listed = self.pending.get().map(|pending| pending.add(peer));
        // The box keeps the TLS handshake's large state out of the caller's future.
        let exchange = Box::pin(self.exchange(peer, request, limit));
        let reply = tokio::time::timeout(timeout, exchange).await;
        let reply = reply.map_err(|_| QueryError::Timeout(timeout))??;
        decode_reply::<Q>(&reply)
    }

    async fn exchange(
        &self,
        peer: &X500Name,
        request: Vec<u8>,
        limit: usize,
    ) -> Result<Vec<u8>, quorate_messaging::QueryError> {
        let not_running = quorate_messaging::QueryError::not_running;
        let (client, server) = self.transport.get().ok_or_else(not_running)?;
        let network = Arc::clone(&self.network.borrow());
        let own_name = network.own().identities[0].name();
        if network.can_act_for(own_name, peer) {
            let server = server.upgrade().ok_or_else(not_running)?;
            return Ok(server.respond(own_name.clone(), request, limit).await);
        }
        let addresses = network.addresses(peer);
        client.ask(peer, &addresses, &request, limit).await
    }
}
