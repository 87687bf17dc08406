//! Responds to a peer's queries on one connection.
//!
//! Memory is bounded across all peers. Each connection holds one request or one small response,
//! and the number of connections is limited. Large responses share a budget.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_identity::X500Name;
use quorate_runtime::tasks::lock;
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::{IDLE_TIMEOUT, MAX_QUERIES_PER_PEER};
use crate::transport::BoxStream;
use crate::transport::query_frame::{MAX_QUERY_BYTES, QUERY_HEADER, read_frame, write_frame};

/// Maximum number of responses that are being produced at a time, across all peers.
const MAX_RUNNING_QUERIES: usize = 16;
/// The memory for large responses that peers have not read yet, as a number of responses of the
/// maximum size. It exceeds what one peer can hold.
const RESPONSE_BUDGET: usize = 3 * MAX_QUERIES_PER_PEER;
/// The unit of the response budget. A smaller response is exempt, so that peers that do not read
/// their responses cannot block it.
const BUDGET_UNIT_BYTES: usize = 64 * 1024;
/// The time in which a response must be produced and sent.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// Produces the responses to queries from peers.
pub trait QueryHandler: Send + Sync + 'static {
    /// Returns the response to `request`, which must have between 1 and `limit` bytes. `from` is
    /// the legal name in the peer's TLS certificate.
    ///
    /// The same request may arrive more than once, and the future may be dropped at any time.
    fn respond(&self, from: X500Name, request: Vec<u8>, limit: usize) -> BoxFuture<'_, Vec<u8>>;
}

/// The handler, and the limits that all inbound query connections share.
pub(crate) struct QueryServer {
    handler: Arc<dyn QueryHandler>,
    max_response_bytes: usize,
    by_peer: Mutex<BTreeMap<X500Name, Weak<Semaphore>>>,
    running: Semaphore,
    budget: Semaphore,
}

impl fmt::Debug for QueryServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueryServer").finish_non_exhaustive()
    }
}

impl QueryServer {
    pub(crate) fn new(handler: Arc<dyn QueryHandler>, max_response_bytes: usize) -> Self {
        Self {
            handler,
            max_response_bytes,
            by_peer: Mutex::default(),
            running: Semaphore::new(MAX_RUNNING_QUERIES),
            budget: Semaphore::new(RESPONSE_BUDGET * (max_response_bytes / BUDGET_UNIT_BYTES)),
        }
    }

    /// Serves a connection whose protocol header has been read, until it fails or is idle.
    /// Cancellation-safe.
    pub(crate) async fn serve(&self, mut stream: BoxStream, peer: &X500Name) -> io::Result<()> {
        let slots = self.slots_of(peer);
        stream.write_all(&QUERY_HEADER).await?;
        stream.flush().await?;
        loop {
            let request = timeout(IDLE_TIMEOUT, read_frame(&mut stream, MAX_QUERY_BYTES)).await??;
            let responding = async {
                let _slot = slots.acquire().await;
                self.respond(&mut stream, peer, request).await
            };
            timeout(RESPONSE_TIMEOUT, responding).await??;
        }
    }

    async fn respond(
        &self,
        stream: &mut BoxStream,
        peer: &X500Name,
        request: Vec<u8>,
    ) -> io::Result<()> {
        let running = self.running.acquire().await;
        let limit = self.max_response_bytes;
        let mut response = self.handler.respond(peer.clone(), request, limit).await;
        response.shrink_to_fit();
        let units = u32::try_from(response.len() / BUDGET_UNIT_BYTES).map_err(io::Error::other)?;
        // Waiting for the budget would keep the response in memory, so the client retries instead.
        let reserved = self.budget.try_acquire_many(units);
        if reserved.is_err() {
            response = Vec::new();
        }
        drop(running);
        write_frame(stream, &response).await
    }

    /// Returns the concurrency limit that all query connections of `peer` share.
    fn slots_of(&self, peer: &X500Name) -> Arc<Semaphore> {
        let mut by_peer = lock(&self.by_peer);
        by_peer.retain(|_, slots| slots.strong_count() > 0);
        let known = by_peer.get(peer).and_then(Weak::upgrade);
        known.unwrap_or_else(|| {
            let slots = Arc::new(Semaphore::new(MAX_QUERIES_PER_PEER));
            by_peer.insert(peer.clone(), Arc::downgrade(&slots));
            slots
        })
    }
}
