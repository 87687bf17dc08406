//! Update streams that resume after a reconnection.
//!
//! A tracker remembers the position of the last update that it returned. When the connection is
//! lost, it reopens the stream from that position on whichever instance is available, so the
//! application sees no gaps or duplicates.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;

use futures::future::try_join_all;
use quorate_identity::X500Name;
use tonic::{Response, Status, Streaming};

use crate::api::{
    FlowId, FlowState, FlowStatus, FlowUpdates, NetworkMapChange, NodeInfo, VaultCursor,
    VaultUpdate,
};
use crate::client::{AttemptError, Client, ClientError, Stub, back_off, invalid_response};
use crate::error::ErrorCode;
use crate::methods::Method;
use crate::wire::{self, Wire, proto};

const VAULT_TRACK: Method = Method::VaultTrack;
/// The maximum number of concurrent queries for the outcomes of finished flows. A failover can
/// leave thousands to query, and the update stream is not read in the meantime.
const MAX_CONCURRENT_OUTCOME_QUERIES: usize = 64;

/// The starting point of a stream of vault updates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrackFrom {
    /// The stream starts after the vault update with this cursor.
    Cursor(VaultCursor),
    /// The stream starts with the first vault update that is recorded after it is opened.
    Now,
}

impl Client {
    /// Returns a stream of vault updates that starts at `from`, without gaps or duplicates across
    /// reconnections and failovers. To resume after the application restarts, store the cursor of
    /// the last processed update.
    pub async fn vault_track(&self, from: TrackFrom) -> Result<VaultTracker, ClientError> {
        VaultTracker::open(self.clone(), from).await
    }

    /// Returns a stream of all current flows and their later changes. The stream resumes after a
    /// reconnection.
    pub async fn watch_flows(&self) -> Result<FlowWatcher, ClientError> {
        let open_stream: OpenStream<_, _> = |stub, cursor| {
            Box::pin(async move {
                stub.generated().watch_flows(proto::WatchFlowsRequest { cursor }).await
            })
        };
        let method = Method::StateMachinesFeed;
        Ok(FlowWatcher {
            feed: ResumableStream::open(self.clone(), method, open_stream, 0).await?,
            cursor: 0,
            partial_update: Vec::new(),
            running: BTreeMap::new(),
            pending: VecDeque::new(),
            missing_outcomes: VecDeque::new(),
        })
    }

    /// Returns a stream of the current network map entries and their later changes.
    pub async fn watch_network_map(&self) -> Result<NetworkMapWatcher, ClientError> {
        let open_stream: OpenStream<_, _> = |stub, ()| {
            Box::pin(async move { stub.generated().watch_network_map(proto::Empty {}).await })
        };
        let method = Method::NetworkMapFeed;
        Ok(NetworkMapWatcher {
            feed: ResumableStream::open(self.clone(), method, open_stream, ()).await?,
            known: BTreeMap::new(),
            pending: VecDeque::new(),
        })
    }
}

/// A function that opens a server stream at a given position.
type OpenStream<P, M> = fn(Stub, P) -> Pin<Box<dyn Future<Output = OpenStreamResult<M>> + Send>>;
type OpenStreamResult<M> = Result<Response<Streaming<M>>, Status>;

/// A server stream that is reopened automatically whenever it ends.
struct ResumableStream<P, M> {
    client: Client,
    method: Method,
    open_stream: OpenStream<P, M>,
    stream: Option<Streaming<M>>,
    /// Whether the gRPC stream has been opened or reopened since its reader last cleared this flag.
    is_fresh: bool,
    /// How many times the gRPC stream has been reopened since its last message.
    retries: usize,
}

impl<P: Copy, M> ResumableStream<P, M> {
    async fn open(
        client: Client,
        method: Method,
        open_stream: OpenStream<P, M>,
        position: P,
    ) -> Result<Self, ClientError> {
        let call = method.call_spec(&client);
        let stream = client.call_with_retry(call, |stub, _| open_stream(stub, position)).await?;
        Ok(Self::new(client, method, open_stream, stream))
    }

    fn new(
        client: Client,
        method: Method,
        open_stream: OpenStream<P, M>,
        stream: Streaming<M>,
    ) -> Self {
        Self { client, method, open_stream, stream: Some(stream), is_fresh: true, retries: 0 }
    }

    /// Waits indefinitely for the next message, reopening the stream at `position` as often as
    /// needed. Fails if the node returns a permanent error. Cancellation-safe.
    async fn next_message(&mut self, position: P) -> Result<M, ClientError> {
        loop {
            let Some(stream) = &mut self.stream else {
                self.reopen(position).await?;
                continue;
            };
            match stream.message().await {
                Ok(Some(message)) => {
                    self.retries = 0;
                    return Ok(message);
                }
                Ok(None) => self.stream = None,
                Err(status) => {
                    self.stream = None;
                    check_stream_error(&self.client, self.method, &status)?;
                }
            }
        }
    }

    async fn reopen(&mut self, position: P) -> Result<(), ClientError> {
        back_off(&mut self.retries).await;
        let stub = wait_until_connected(&self.client, self.method).await?;
        match (self.open_stream)(stub, position).await {
            Ok(response) => {
                self.stream = Some(response.into_inner());
                self.is_fresh = true;
            }
            Err(status) => check_stream_error(&self.client, self.method, &status)?,
        }
        Ok(())
    }

    /// Converts a protobuf message to its API type.
    fn decode_message<T: Wire<M>>(&self, message: M) -> Result<T, ClientError> {
        let call = self.method.call_spec(&self.client);
        wire::decode(message).map_err(|source| invalid_response(call, source))
    }
}

/// An ordered stream of vault updates, created by [`Client::vault_track`].
pub struct VaultTracker {
    feed: ResumableStream<Option<VaultCursor>, proto::VaultUpdate>,
    position: Option<VaultCursor>,
}

impl std::fmt::Debug for VaultTracker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VaultTracker").field("position", &self.position).finish_non_exhaustive()
    }
}

impl VaultTracker {
    async fn open(client: Client, from: TrackFrom) -> Result<Self, ClientError> {
        let position = match from {
            TrackFrom::Cursor(cursor) => Some(cursor),
            TrackFrom::Now => None,
        };
        let call = VAULT_TRACK.call_spec(&client);
        // The node's first message carries the starting position. Once it has arrived, no update
        // can be missed.
        let (stream, position) = client
            .call_with_retry(call, |stub, _| async move {
                let mut stream =
                    stub.generated().vault_track(track_request(position)).await?.into_inner();
                let first = stream.message().await?;
                let first = first.ok_or_else(|| {
                    Status::unavailable("the vault update stream closed before its first message")
                })?;
                let start =
                    VaultCursor::new(first.incarnation, first.cursor).with_revision(first.revision);
                Ok(Response::new((stream, start)))
            })
            .await?;
        let open_stream: OpenStream<_, _> = |stub, position| {
            Box::pin(async move { stub.generated().vault_track(track_request(position)).await })
        };
        Ok(Self {
            feed: ResumableStream::new(client, VAULT_TRACK, open_stream, stream),
            position: Some(position),
        })
    }

    /// Returns the cursor of the last vault update returned, from which an application can resume
    /// after a restart.
    pub fn cursor(&self) -> Option<VaultCursor> {
        self.position
    }

    /// Waits indefinitely for the next vault update, reconnecting as often as needed. Fails if the
    /// node returns a permanent error, for example because the user has lost the permission.
    /// After a restore of the node's database, or if archiving has changed the unread updates, the error
    /// is [`ErrorCode::StaleCursor`], and the application must query the vault again. Cancellation-safe.
    pub async fn next(&mut self) -> Result<VaultUpdate, ClientError> {
        loop {
            let message = self.feed.next_message(self.position).await?;
            let cursor = VaultCursor::new(message.incarnation, message.cursor)
                .with_revision(message.revision);
            let is_duplicate = self.position.is_some_and(|last| cursor.position <= last.position);
            if message.position_only || is_duplicate {
                continue;
            }
            let update = self.feed.decode_message(message)?;
            self.position = Some(cursor);
            return Ok(update);
        }
    }
}

fn track_request(position: Option<VaultCursor>) -> proto::VaultTrackRequest {
    proto::VaultTrackRequest {
        cursor: position.map_or(0, |cursor| cursor.position),
        incarnation: position.map_or(0, |cursor| cursor.incarnation),
        revision: position.map_or(0, |cursor| cursor.revision),
        from_now: position.is_none(),
    }
}

/// A stream of a node's flows and their status changes, created by [`Client::watch_flows`].
pub struct FlowWatcher {
    feed: ResumableStream<u64, proto::FlowUpdates>,
    /// The node's change log position after the last completely received update of flow statuses.
    cursor: u64,
    /// The flows received so far for an update that spans several messages.
    partial_update: Vec<FlowStatus>,
    /// The last reported status of each unfinished flow.
    running: BTreeMap<FlowId, FlowStatus>,
    pending: VecDeque<FlowStatus>,
    /// The last known status of each flow that has finished but whose outcome must still be
    /// queried.
    missing_outcomes: VecDeque<FlowStatus>,
}

impl std::fmt::Debug for FlowWatcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FlowWatcher").finish_non_exhaustive()
    }
}

impl FlowWatcher {
    /// Returns the status of the next new or changed flow. All unfinished flows are returned first,
    /// followed by changes. Intermediate states may be skipped. Cancellation-safe.
    ///
    /// Every flow that has been reported is also reported when it finishes, regardless of which
    /// user started it. While the caller keeps up, the completion of every other flow is reported
    /// too. In hot-warm and hot-hot, this also holds when the stream moves to another instance.
    ///
    /// After a long delay, or a failover or restart in hot-cold, all unfinished flows are returned
    /// again, followed by the flows that finished in the meantime. Those have their outcome if the
    /// node still stores it under a client id, and the state [`FlowState::Gone`] otherwise. Only
    /// flows that both started and finished during the gap are missed.
    ///
    /// Results larger than about 1 MiB are omitted.
    pub async fn next(&mut self) -> Result<FlowStatus, ClientError> {
        loop {
            if let Some(flow) = self.pending.pop_front() {
                return Ok(flow);
            }
            if !self.missing_outcomes.is_empty() {
                let flows = self.missing_outcomes.iter();
                let batch = flows.take(MAX_CONCURRENT_OUTCOME_QUERIES).cloned();
                let outcomes = batch.map(|flow| query_outcome(self.feed.client.clone(), flow));
                let outcomes = try_join_all(outcomes).await?;
                self.missing_outcomes.drain(..outcomes.len());
                self.pending.extend(outcomes);
                continue;
            }
            let message = self.feed.next_message(self.cursor).await?;
            if std::mem::take(&mut self.feed.is_fresh) {
                // The stream was reopened, so the rest of a partial update will never arrive.
                self.partial_update.clear();
            }
            let has_more = message.more;
            let update: FlowUpdates = self.feed.decode_message(message)?;
            self.partial_update.extend(update.flows);
            if !has_more {
                self.cursor = update.cursor;
                self.apply_update(update.all);
            }
        }
    }

    /// Applies a completely received update of flow statuses. `is_full_snapshot` means that the
    /// update lists all unfinished flows.
    fn apply_update(&mut self, is_full_snapshot: bool) {
        let flows = std::mem::take(&mut self.partial_update);
        let mut previously_running = match is_full_snapshot {
            true => std::mem::take(&mut self.running),
            false => BTreeMap::new(),
        };
        for flow in &flows {
            previously_running.remove(&flow.flow_id);
            if flow.state.is_finished() {
                self.running.remove(&flow.flow_id);
            } else {
                self.running.insert(flow.flow_id.clone(), flow.clone());
            }
        }
        self.missing_outcomes.extend(previously_running.into_values());
        self.pending.extend(flows);
    }
}

/// Queries the outcome of a finished flow. Returns the state [`FlowState::Gone`] if the node no
/// longer has it or this user may not see it.
async fn query_outcome(client: Client, flow: FlowStatus) -> Result<FlowStatus, ClientError> {
    let mut retries = 0;
    loop {
        let error = match client.flow_summary(flow.flow_id.clone()).await {
            Ok(outcome) => return Ok(outcome),
            Err(error) => error,
        };
        match error.code() {
            Some(ErrorCode::NotFound | ErrorCode::PermissionDenied) => {
                let state = FlowState::Gone;
                return Ok(FlowStatus { state, ..flow });
            }
            // The query is idempotent, so retry it.
            Some(ErrorCode::TimedOut) => {}
            _ if error.is_retryable() => {}
            _ => return Err(error),
        }
        back_off(&mut retries).await;
    }
}

/// A stream of changes to a node's network map, created by [`Client::watch_network_map`].
pub struct NetworkMapWatcher {
    feed: ResumableStream<(), proto::NetworkMap>,
    known: BTreeMap<X500Name, NodeInfo>,
    pending: VecDeque<NetworkMapChange>,
}

impl std::fmt::Debug for NetworkMapWatcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NetworkMapWatcher").finish_non_exhaustive()
    }
}

impl NetworkMapWatcher {
    /// Waits for the next change to the network map. Every existing node is first reported as
    /// added. After a reconnection, the differences from the last known map are reported.
    /// Cancellation-safe.
    pub async fn next(&mut self) -> Result<NetworkMapChange, ClientError> {
        loop {
            if let Some(change) = self.pending.pop_front() {
                return Ok(change);
            }
            let message = self.feed.next_message(()).await?;
            let nodes = self.feed.decode_message(message)?;
            self.diff_and_update(nodes);
        }
    }

    /// Queues the differences between `nodes` and the last known map, and stores `nodes` as the
    /// known map.
    fn diff_and_update(&mut self, nodes: Vec<NodeInfo>) {
        let mut previous = std::mem::take(&mut self.known);
        for node in nodes {
            let Some(identity) = node.legal_identities.first() else {
                continue;
            };
            let name = identity.party.name.clone();
            match previous.remove(&name) {
                Some(previous_node) if previous_node == node => {}
                Some(previous_node) => self
                    .pending
                    .push_back(NetworkMapChange::Modified { node: node.clone(), previous_node }),
                None => self.pending.push_back(NetworkMapChange::Added { node: node.clone() }),
            }
            self.known.insert(name, node);
        }
        let removed = previous.into_values();
        self.pending.extend(removed.map(|node| NetworkMapChange::Removed { node }));
    }
}

/// Waits indefinitely for a connection to the node. Fails only if the node rejects this client.
async fn wait_until_connected(client: &Client, method: Method) -> Result<Stub, ClientError> {
    let mut retries = 0;
    loop {
        match client.wait_for_connection(&method.call_spec(client)).await {
            // This error comes at once if the connection task has stopped.
            Err(ClientError::Unreachable { .. }) => back_off(&mut retries).await,
            other => return other,
        }
    }
}

/// Returns an error if the gRPC `status` is a permanent rejection, and `Ok` if the stream should be
/// reopened.
fn check_stream_error(client: &Client, method: Method, status: &Status) -> Result<(), ClientError> {
    match AttemptError::from_status(status) {
        AttemptError::Rejected(error) if !error.retryable => {
            Err(ClientError::Rejected { method: method.name(), error })
        }
        AttemptError::Rejected(error) => {
            if error.code == ErrorCode::NotReady {
                client.switch_address();
            }
            Ok(())
        }
        AttemptError::ResponseLost(_) => Ok(()),
    }
}
