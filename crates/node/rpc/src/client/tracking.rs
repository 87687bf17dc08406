//! Streams that outlive their connection.
//!
//! A tracker knows the place of the last update it gave out. When the connection is lost it opens
//! the stream anew from that place, on whichever instance answers, so the application sees neither
//! gap nor repetition.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::time::Duration;

use futures::future::try_join_all;
use quorate_identity::X500Name;
use quorate_ledger::vault::Cursor;
use tokio::time::sleep;
use tonic::{Response, Status, Streaming};

use super::connection::{Stub, jittered};
use super::{Client, ClientError, Failure, RETRY_PAUSE_MAX, RETRY_PAUSE_MIN, bad_answer};
use crate::api::{
    FlowId, FlowState, FlowStatus, FlowUpdates, NetworkMapChange, NodeInfo, VaultUpdate,
};
use crate::error::ErrorCode;
use crate::method::Method;
use crate::wire::{WireError, proto};

const VAULT_TRACK: Method = Method::VaultTrack;
/// Flows whose ends are asked for at once. After a takeover there may be thousands, and meanwhile the stream is not read.
const ENDS_AT_ONCE: usize = 64;

/// Where the updates begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrackFrom {
    /// After this update.
    Cursor(Cursor),
    /// With what is recorded after the call.
    Now,
}

/// Begins a stream at a place.
type Begin<P, M> = fn(Stub, P) -> Pin<Box<dyn Future<Output = Begun<M>> + Send>>;
type Begun<M> = Result<Response<Streaming<M>>, Status>;

/// A stream of the node's that is opened anew whenever it ends.
struct Feed<P, M> {
    client: Client,
    method: Method,
    begin: Begin<P, M>,
    stream: Option<Streaming<M>>,
    /// The stream has begun anew, and no message of it has been read yet.
    fresh: bool,
    pause: Duration,
}

impl<P: Copy, M> Feed<P, M> {
    async fn open(
        client: Client,
        method: Method,
        begin: Begin<P, M>,
        place: P,
    ) -> Result<Self, ClientError> {
        let call = client.call_of(method);
        let stream = client.exchange(call, |stub, _| begin(stub, place)).await?;
        Ok(Self::new(client, method, begin, stream))
    }

    fn new(client: Client, method: Method, begin: Begin<P, M>, stream: Streaming<M>) -> Self {
        Self {
            client,
            method,
            begin,
            stream: Some(stream),
            fresh: true,
            pause: RETRY_PAUSE_MIN,
        }
    }

    /// The next message; waits as long as it takes, over any number of reconnections, each of which begins at `place`. An
    /// error means that the node refuses to go on. Dropping the call halfway loses nothing.
    async fn message(&mut self, place: P) -> Result<M, ClientError> {
        loop {
            let Some(stream) = &mut self.stream else {
                self.reopen(place).await?;
                continue;
            };
            match stream.message().await {
                Ok(Some(message)) => {
                    self.pause = RETRY_PAUSE_MIN;
                    return Ok(message);
                }
                Ok(None) => self.stream = None,
                Err(status) => {
                    self.stream = None;
                    refusal(&self.client, self.method, &status)?;
                }
            }
        }
    }

    async fn reopen(&mut self, place: P) -> Result<(), ClientError> {
        pause(&mut self.pause).await;
        let stub = connected(&self.client, self.method).await?;
        match (self.begin)(stub, place).await {
            Ok(response) => {
                self.stream = Some(response.into_inner());
                self.fresh = true;
            }
            Err(status) => refusal(&self.client, self.method, &status)?,
        }
        Ok(())
    }

    /// What a message says.
    fn read<T: TryFrom<M, Error = WireError>>(&self, message: M) -> Result<T, ClientError> {
        let call = self.client.call_of(self.method);
        T::try_from(message).map_err(|source| bad_answer(call, source))
    }
}

/// Updates of the vault, one after the other. See [`Client::vault_track`].
pub struct VaultTracker {
    feed: Feed<Option<Cursor>, proto::VaultUpdate>,
    position: Option<Cursor>,
}

impl std::fmt::Debug for VaultTracker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("VaultTracker")
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}

impl VaultTracker {
    pub(super) async fn open(client: Client, from: TrackFrom) -> Result<Self, ClientError> {
        let position = match from {
            TrackFrom::Cursor(cursor) => Some(cursor),
            TrackFrom::Now => None,
        };
        let call = client.call_of(VAULT_TRACK);
        // The node's first message tells the position: once it is here, nothing can be missed.
        let (stream, position) = client
            .exchange(call, |mut stub, _| async move {
                let mut stream = stub.vault_track(request(position)).await?.into_inner();
                let first = stream.message().await?;
                let first = first.ok_or_else(|| Status::unavailable("the stream ended at once"))?;
                Ok(Response::new((stream, Cursor(first.cursor))))
            })
            .await?;
        let begin: Begin<_, _> =
            |mut stub, position| Box::pin(async move { stub.vault_track(request(position)).await });
        Ok(Self {
            feed: Feed::new(client, VAULT_TRACK, begin, stream),
            position: Some(position),
        })
    }

    /// The place of the last update that was given out: to continue from there after a restart.
    pub fn cursor(&self) -> Option<Cursor> {
        self.position
    }

    /// The next update; waits as long as it takes, over any number of reconnections. An error
    /// means that the node refuses to go on, for example because the user has lost the
    /// permission. Dropping the call halfway loses nothing.
    pub async fn next(&mut self) -> Result<VaultUpdate, ClientError> {
        loop {
            let message = self.feed.message(self.position).await?;
            let cursor = Cursor(message.cursor);
            let seen = self.position.is_some_and(|position| cursor <= position);
            if message.position_only || seen {
                continue;
            }
            let update = self.feed.read(message)?;
            self.position = Some(cursor);
            return Ok(update);
        }
    }
}

fn request(position: Option<Cursor>) -> proto::VaultTrackRequest {
    proto::VaultTrackRequest {
        cursor: position.map_or(0, |cursor| cursor.0),
        from_now: position.is_none(),
    }
}

/// The flows of a node and their changes. See [`Client::watch_flows`].
pub struct FlowWatcher {
    feed: Feed<u64, proto::FlowUpdates>,
    /// Of the last update that has come as a whole.
    cursor: u64,
    /// What has come of the next one.
    part: Vec<FlowStatus>,
    /// Flows that have not ended, as they were told last.
    running: BTreeMap<FlowId, FlowStatus>,
    waiting: VecDeque<FlowStatus>,
    /// Flows whose ends nobody has told, as they were told last.
    lost: VecDeque<FlowStatus>,
}

impl std::fmt::Debug for FlowWatcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FlowWatcher").finish_non_exhaustive()
    }
}

impl FlowWatcher {
    pub(super) async fn open(client: Client) -> Result<Self, ClientError> {
        let begin: Begin<_, _> = |mut stub, cursor| {
            Box::pin(async move { stub.watch_flows(proto::WatchFlowsRequest { cursor }).await })
        };
        Ok(Self {
            feed: Feed::open(client, Method::StateMachinesFeed, begin, 0).await?,
            cursor: 0,
            part: Vec::new(),
            running: BTreeMap::new(),
            waiting: VecDeque::new(),
            lost: VecDeque::new(),
        })
    }

    /// The next flow that is new or changed, as it stands: first every flow that has not ended,
    /// then changes. Intermediate states may be skipped. Dropping the call halfway loses nothing.
    ///
    /// The end of each flow that was told of is told, too, whoever started the flow. As long as the
    /// same instance answers, and this is called often enough, so is that of every other flow. After
    /// a takeover, a restart or a long pause all flows come again that have not ended, and then those
    /// that have ended meanwhile: how, if the node still knows (it keeps results under client ids),
    /// or else as [`FlowState::Gone`]. Only a flow that has begun and ended in between is missing.
    ///
    /// A result of more than about 1 MiB is left out.
    pub async fn next(&mut self) -> Result<FlowStatus, ClientError> {
        loop {
            if let Some(flow) = self.waiting.pop_front() {
                return Ok(flow);
            }
            if !self.lost.is_empty() {
                let some = self.lost.iter().take(ENDS_AT_ONCE).cloned();
                let ends = some.map(|flow| end_of(self.feed.client.clone(), flow));
                let ends = try_join_all(ends).await?;
                self.lost.drain(..ends.len());
                self.waiting.extend(ends);
                continue;
            }
            let message = self.feed.message(self.cursor).await?;
            if std::mem::take(&mut self.feed.fresh) {
                // The rest of what had begun to come will not.
                self.part.clear();
            }
            let more = message.more;
            let update: FlowUpdates = self.feed.read(message)?;
            self.part.extend(update.flows);
            if !more {
                self.cursor = update.cursor;
                self.take(update.all);
            }
        }
    }

    /// Takes note of an update that has come as a whole; whether it is of `all` flows that have not ended.
    fn take(&mut self, all: bool) {
        let flows = std::mem::take(&mut self.part);
        let mut before = match all {
            true => std::mem::take(&mut self.running),
            false => BTreeMap::new(),
        };
        for flow in &flows {
            before.remove(&flow.flow_id);
            if flow.state.ended() {
                self.running.remove(&flow.flow_id);
            } else {
                self.running.insert(flow.flow_id.clone(), flow.clone());
            }
        }
        self.lost.extend(before.into_values());
        self.waiting.extend(flows);
    }
}

/// How a flow has ended, as far as the node knows and tells this user.
async fn end_of(client: Client, flow: FlowStatus) -> Result<FlowStatus, ClientError> {
    loop {
        let error = match client.flow_in_short(flow.flow_id.clone()).await {
            Ok(end) => return Ok(end),
            Err(error) => error,
        };
        match error.code() {
            Some(ErrorCode::NotFound | ErrorCode::PermissionDenied) => {
                let state = FlowState::Gone;
                return Ok(FlowStatus { state, ..flow });
            }
            // To ask again does no harm.
            Some(ErrorCode::TimedOut) => {}
            _ if error.retryable() => {}
            _ => return Err(error),
        }
    }
}

/// The network map of a node and its changes. See [`Client::watch_network_map`].
pub struct NetworkMapWatcher {
    feed: Feed<(), proto::NetworkMap>,
    known: BTreeMap<X500Name, NodeInfo>,
    waiting: VecDeque<NetworkMapChange>,
}

impl std::fmt::Debug for NetworkMapWatcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NetworkMapWatcher").finish_non_exhaustive()
    }
}

impl NetworkMapWatcher {
    pub(super) async fn open(client: Client) -> Result<Self, ClientError> {
        let begin: Begin<_, _> =
            |mut stub, ()| Box::pin(async move { stub.watch_network_map(proto::Empty {}).await });
        Ok(Self {
            feed: Feed::open(client, Method::NetworkMapFeed, begin, ()).await?,
            known: BTreeMap::new(),
            waiting: VecDeque::new(),
        })
    }

    /// The next change: first an addition for every node that there is, then what happens. After a
    /// reconnection it goes on with what is different now. Dropping the call halfway loses nothing.
    pub async fn next(&mut self) -> Result<NetworkMapChange, ClientError> {
        loop {
            if let Some(change) = self.waiting.pop_front() {
                return Ok(change);
            }
            let message = self.feed.message(()).await?;
            let nodes = self.feed.read(message)?;
            self.compare(nodes);
        }
    }

    /// Finds out what is different in a map from what is known.
    fn compare(&mut self, nodes: Vec<NodeInfo>) {
        let mut former = std::mem::take(&mut self.known);
        for node in nodes {
            let Some(identity) = node.legal_identities.first() else {
                continue;
            };
            let name = identity.party.name.clone();
            match former.remove(&name) {
                Some(previous_node) if previous_node == node => {}
                Some(previous_node) => self.waiting.push_back(NetworkMapChange::Modified {
                    node: node.clone(),
                    previous_node,
                }),
                None => self
                    .waiting
                    .push_back(NetworkMapChange::Added { node: node.clone() }),
            }
            self.known.insert(name, node);
        }
        let removed = former.into_values();
        self.waiting
            .extend(removed.map(|node| NetworkMapChange::Removed { node }));
    }
}

async fn pause(pause: &mut Duration) {
    sleep(jittered(*pause)).await;
    *pause = (*pause * 2).min(RETRY_PAUSE_MAX);
}

/// A connection, however long it takes, unless the node refuses this client.
async fn connected(client: &Client, method: Method) -> Result<Stub, ClientError> {
    loop {
        match client.link_up(&client.call_of(method)).await {
            Err(ClientError::Unreachable { .. }) => {}
            other => return other,
        }
    }
}

/// Whether a stream's end is a refusal for good; a passing one is not an error.
fn refusal(client: &Client, method: Method, status: &Status) -> Result<(), ClientError> {
    match Failure::of(status) {
        Failure::Answered(error) if !error.retryable => Err(ClientError::Refused {
            method: method.name(),
            error,
        }),
        Failure::Answered(error) => {
            if error.code == ErrorCode::NotReady {
                client.inner.move_on.notify_one();
            }
            Ok(())
        }
        Failure::Lost(_) => Ok(()),
    }
}
