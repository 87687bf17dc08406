//! Communication between orderers: the client and the server of `Cluster.Step`.
//!
//! A [`Transport`] knows the consenters of every channel. It sends consensus messages and forwards
//! transactions. Its server ([`Transport::service`]) authenticates callers by the public key of
//! their TLS certificate and passes their messages to a [`Dispatch`]. The channel interprets
//! consensus messages, the registrar tracks which channels exist, and the listener accepts
//! connections.
//!
//! Fabric's protocol has no response to a forwarded transaction: a Fabric follower validates before
//! forwarding, and the leader trusts it. A Quorate leader validates the transaction itself and
//! responds if the stream's headers request it ([`EXTENSION_HEADER`]). The follower can then skip
//! validation and return the leader's response to its client. With a Fabric peer, both client and
//! server behave as Fabric does.
//!
//! All channels share one connection per address and public key. On it, each channel opens one
//! stream for consensus messages and one for transactions, on first use. Between Quorate orderers
//! the heartbeats of all channels share one stream, so an idle channel costs only a table entry.

mod connection;
mod expiry;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod service;
mod stream;
#[cfg(test)]
pub(crate) mod tests;
mod wire;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use quorate_consensus::{RaftId, Term};
use quorate_fabric::config::duration::GoDuration;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::Status;
use quorate_fabric::raftpb::is_heartbeat;
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::{ClientTls, public_key};
use quorate_orderer_admin::grpc::Destination;
use quorate_runtime::tasks::lock;
use quorate_runtime::{Clock, Entropy, Tasks};
use tokio::time::Instant;

pub(crate) use expiry::track_expiry;
pub(crate) use service::StepService;

use crate::channel::checks::Rejection;
use crate::channel::{ForwardError, Member, SubmitError, Transaction};
use crate::config;
use crate::metrics::{self, OrdererMetrics};
use crate::transport::grpc::StreamMetrics;
use connection::{Connection, Dialler, LOG};
use stream::{SendError, SendQueue, StreamKind};

/// The gRPC header with which an orderer requests a Quorate extension of a `Cluster.Step` stream,
/// such as a response to each transaction. The server confirms by returning the same header.
pub(crate) const EXTENSION_HEADER: &str = "quorate-answers";

/// The gRPC header value with which an orderer asks another to respond to each forwarded
/// transaction.
const TRANSACTIONS: &str = "transactions";

/// The gRPC header value with which an orderer requests one `Cluster.Step` stream for the Raft
/// heartbeats of all channels. A rejected heartbeat does not end that stream.
const HEARTBEATS: &str = "heartbeats";

/// How long a consenter may keep using its previous certificates after a rotation.
///
/// This is long enough to update many channels before the consenter restarts, and short enough that
/// a compromised key soon stops working.
pub(crate) const ROTATION_OVERLAP: Duration = Duration::from_secs(60 * 60);

/// How long the streams to a removed consenter stay open, so that the last messages can inform it
/// that its removal is committed.
const REMOVAL_DRAIN_PERIOD: Duration = Duration::from_secs(2);

/// Fabric's error text for a caller that is not a consenter of the channel.
const NOT_AUTHORIZED: &str = "certificate extracted from TLS connection isn't authorized";

/// The rejection of another orderer's request. The stream ends with this text and gRPC status 2
/// (`UNKNOWN`).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct StepError(pub String);

/// Receives the messages that other orderers send.
pub(crate) trait Dispatch: Send + Sync + 'static {
    /// Delivers a consensus message from consenter `from`. Must not block.
    ///
    /// # Errors
    /// Returns an error if the message is rejected, which ends the sender's stream.
    fn consensus(
        &self,
        channel: &str,
        from: RaftId,
        payload: Bytes,
        metadata: Bytes,
    ) -> Result<(), StepError>;

    /// Submits the transactions that another orderer forwards on one stream, and returns their
    /// outcomes in the same order.
    ///
    /// An error in the input stream is passed on and ends the output stream. `is_acknowledged` is
    /// set if the sender, like Fabric's orderer, acknowledges transactions when it forwards them.
    fn submit(&self, forwarded: ForwardedStream, is_acknowledged: bool) -> OutcomeStream;
}

/// A transaction received from another consenter of the channel.
#[derive(Debug)]
pub(crate) struct Forwarded {
    /// The name of the channel to which the forwarded transaction was submitted.
    pub channel: String,
    /// The Raft ID of the consenter that forwarded the transaction.
    #[cfg_attr(not(test), expect(dead_code, reason = "only the protocol tests check it"))]
    pub from: RaftId,
    /// The configuration sequence at which the sender claims to have validated the transaction.
    #[cfg_attr(not(test), expect(dead_code, reason = "only the protocol tests check it"))]
    pub last_validation_seq: u64,
    /// The only Raft term in which the transaction may be ordered, see [`Transaction::term`].
    pub term: Option<Term>,
    /// The forwarded transaction, as its client signed it.
    pub envelope: RawEnvelope,
}

/// The transactions received from another orderer on one stream. An error means that the stream
/// broke.
pub(crate) type ForwardedStream = BoxStream<'static, Result<Forwarded, tonic::Status>>;

/// The results of the transactions that another orderer forwarded on one stream, in order.
pub(crate) type OutcomeStream = BoxStream<'static, Result<Result<(), SubmitError>, tonic::Status>>;

/// The transport settings from `General.Cluster`, and the message size limit.
#[derive(Debug, Clone)]
pub(crate) struct TransportOptions {
    /// `SendBufferSize`: the capacity of each stream's send queue, in messages.
    pub send_buffer_size: usize,
    /// `DialTimeout`: the timeout for establishing a connection.
    pub dial_timeout: Duration,
    /// `RPCTimeout`: how long a message may wait in a stream's send queue.
    pub rpc_timeout: Duration,
    /// `CertExpirationWarningThreshold`: how long before a peer's certificate expires the warnings
    /// start.
    pub certificate_warning: Duration,
    /// The maximum size of a message to or from another orderer, in bytes.
    pub max_message_size: usize,
}

impl Default for TransportOptions {
    fn default() -> Self {
        Self {
            send_buffer_size: 100,
            dial_timeout: Duration::from_secs(5),
            rpc_timeout: Duration::from_secs(7),
            certificate_warning: Duration::from_secs(7 * 24 * 60 * 60),
            max_message_size: 100 * 1024 * 1024,
        }
    }
}

impl TransportOptions {
    /// Extracts the transport settings from the `General` section of the orderer configuration.
    #[must_use]
    pub(crate) fn from_config(general: &config::General) -> Self {
        let cluster = &general.cluster;
        Self {
            send_buffer_size: usize::try_from(cluster.send_buffer_size).unwrap_or(usize::MAX),
            dial_timeout: cluster.dial_timeout,
            rpc_timeout: cluster.rpc_timeout,
            certificate_warning: cluster.cert_expiration_warning_threshold,
            max_message_size: usize::try_from(general.max_recv_msg_size).unwrap_or(usize::MAX),
        }
    }
}

/// The reason why a message's destination channel or consenter is unknown, in Fabric's words.
#[derive(Debug, thiserror::Error)]
enum LookupError {
    #[error("channel {0} doesn't exist")]
    Channel(String),
    #[error("node {0} doesn't exist in channel {1}'s membership")]
    Member(RaftId, String),
}

/// The outcome of sending a Raft message to another consenter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SendOutcome {
    /// The message is in the send queue, behind earlier messages. It may still be lost.
    Queued,
    /// This message or earlier messages to the same consenter were lost. The consenter should be
    /// reported to Raft as unreachable.
    Lost,
    /// The message was lost because the peer rejects this orderer as a non-member of the channel.
    RejectedAsNonMember,
}

/// The cluster transport, which communicates with the consenters of all channels. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Transport {
    core: Arc<TransportState>,
}

/// The state shared by the sending and the receiving side of orderer-to-orderer communication.
struct TransportState {
    context: Arc<TransportContext>,
    channels: RwLock<HashMap<String, Arc<ChannelMembers>>>,
    routes: Mutex<BTreeMap<Destination, Weak<Route>>>,
}

/// The connection and the heartbeat stream to another orderer, shared by all channels.
struct Route {
    connection: Arc<Connection>,
    heartbeats: SendQueue,
}

/// The options, metrics and connection settings that all streams to other orderers use.
struct TransportContext {
    options: TransportOptions,
    metrics: metrics::Cluster,
    steps: StreamMetrics,
    clock: Clock,
    dialler: Arc<Dialler>,
}

/// The consenters of one channel, indexed for sending and for authentication.
#[derive(Clone, Default)]
struct ChannelMembers {
    by_id: BTreeMap<RaftId, Arc<RemoteConsenter>>,
    by_client_key: HashMap<Vec<u8>, RaftId>,
    /// The consenters' TLS public keys from the channel configuration, by Raft ID.
    keys: BTreeMap<RaftId, ConsenterKeys>,
    /// The consenters whose certificates were rotated and that have not presented the new ones yet.
    overlaps: BTreeMap<RaftId, RotationOverlap>,
}

/// The public keys of a consenter's client and server certificates.
#[derive(Clone, PartialEq, Eq)]
struct ConsenterKeys {
    client: Vec<u8>,
    server: Vec<u8>,
}

/// The period after a rotation during which a consenter's previous keys are accepted too.
///
/// Without it, the consenter would be cut off between the configuration update and its restart,
/// which would reduce the cluster's fault tolerance.
#[derive(Clone)]
struct RotationOverlap {
    previous: ConsenterKeys,
    until: Instant,
}

impl ChannelMembers {
    /// Returns the period, if any, in which a consenter's previous TLS keys stay accepted when
    /// `member` is configured with `keys`. There is none if the address changes too, because the
    /// holder of the previous keys is then a different host.
    fn overlap(
        &self,
        member: &Member,
        keys: &ConsenterKeys,
        now: Instant,
    ) -> Option<RotationOverlap> {
        let destination = &self.by_id.get(&member.id)?.destination;
        if (&destination.host, destination.port) != (&member.host, member.port) {
            return None;
        }
        let previous_keys = self.keys.get(&member.id)?;
        if previous_keys == keys {
            let ongoing = self.overlaps.get(&member.id)?;
            return (now < ongoing.until).then(|| ongoing.clone());
        }
        Some(RotationOverlap { previous: previous_keys.clone(), until: now + ROTATION_OVERLAP })
    }

    /// Returns whether `client_key` differs from the configured client key of consenter `id`.
    fn is_previous_client_key(&self, id: RaftId, client_key: &[u8]) -> bool {
        self.keys.get(&id).is_some_and(|keys| keys.client != client_key)
    }

    /// Returns whether consenter `id` presents a server key other than its configured one. Returns
    /// `false` while it is not connected.
    fn presents_previous_server_key(&self, id: RaftId) -> bool {
        let remote = self.by_id.get(&id);
        let presented = remote.and_then(|remote| remote.route.connection.server_certificate());
        presented
            .zip(self.keys.get(&id))
            .is_some_and(|(presented, keys)| presented.public_key != keys.server)
    }
}

/// Returns whether a consenter other than `id` has a server certificate with the public key `key`.
fn is_server_key_of_other(members: &[Member], id: RaftId, key: &[u8]) -> bool {
    let mut others = members.iter().filter(|other| other.id != id);
    others.any(|other| public_key(&other.server_cert).is_ok_and(|other_key| other_key == key))
}

/// The send queues to one consenter of one channel.
struct RemoteConsenter {
    destination: Destination,
    route: Arc<Route>,
    consensus: SendQueue,
    transactions: SendQueue,
}

impl Transport {
    /// Creates a transport without channels, whose background tasks belong to `tasks`. Without
    /// `tls` it uses plain HTTP/2, and other orderers cannot authenticate it.
    #[must_use]
    pub(crate) fn new(
        options: TransportOptions,
        tls: Option<ClientTls>,
        clock: Clock,
        entropy: Entropy,
        metrics: &OrdererMetrics,
        tasks: &Tasks,
    ) -> Self {
        let steps = StreamMetrics::new(&metrics.grpc, "orderer_Cluster", "Step");
        let metrics = metrics.cluster.clone();
        let dialler = Dialler {
            tls,
            dial_timeout: options.dial_timeout,
            entropy,
            tasks: tasks.clone(),
            up: metrics.egress_tls_connection_count.clone(),
        };
        let context = Arc::new(TransportContext {
            options,
            metrics,
            steps,
            clock,
            dialler: Arc::new(dialler),
        });
        let core = Arc::new(TransportState {
            context,
            channels: RwLock::default(),
            routes: Mutex::default(),
        });
        Self { core }
    }

    /// Returns the gRPC service that passes other orderers' messages to `dispatch`.
    #[must_use]
    pub(crate) fn service(&self, dispatch: Arc<dyn Dispatch>) -> StepService {
        StepService { core: self.core.clone(), dispatch }
    }

    /// Replaces the consenters of a channel with `members`, which includes this orderer. Streams to
    /// unchanged consenters stay open, and unused connections are closed.
    ///
    /// After a rotation, a consenter's previous certificates are also accepted until it presents
    /// the new ones, for at most one hour. This does not apply if its address changed or if another
    /// consenter now uses those certificates.
    pub(crate) fn configure(&self, channel: &str, members: &[Member]) {
        self.configure_at(channel, members, Instant::now());
    }

    fn configure_at(&self, channel: &str, members: &[Member], time: Instant) {
        let core = &self.core;
        let previous_members = core.consenters(channel).unwrap_or_default();
        let mut updated = ChannelMembers::default();
        for member in members {
            let id = member.id;
            let endpoint = member.address();
            let client = public_key(&member.client_cert).inspect_err(|error| {
                tracing::error!(target: LOG, %channel,
                    "Cannot parse the client certificate of consenter {id}({endpoint}), so its \
                     requests will be rejected: {error}");
            });
            if let Ok(key) = &client {
                updated.by_client_key.insert(key.clone(), id);
            }
            let server = public_key(&member.server_cert).inspect_err(|error| {
                tracing::error!(target: LOG, %channel,
                    "Cannot parse the server certificate of consenter {id}({endpoint}), so no \
                     messages can be sent to it: {error}");
            });
            let Ok(server) = server else { continue };
            let mut destination = Destination {
                host: member.host.clone(),
                port: member.port,
                public_keys: vec![server.clone()],
            };
            if let Ok(client) = client {
                let keys = ConsenterKeys { client, server };
                // If another consenter now uses the previous key, it would receive messages that
                // are not meant for it.
                if let Some(overlap) = previous_members.overlap(member, &keys, time)
                    && !is_server_key_of_other(members, id, &overlap.previous.server)
                {
                    let previous_key = &overlap.previous.server;
                    if *previous_key != keys.server {
                        destination.public_keys.push(previous_key.clone());
                    }
                    updated.overlaps.insert(id, overlap);
                }
                updated.keys.insert(id, keys);
            }
            let remote = match previous_members.by_id.get(&id) {
                Some(same) if same.destination == destination => same.clone(),
                Some(_) => {
                    tracing::info!(target: LOG,
                        "Deactivating node {id} in channel {channel} with endpoint of {endpoint} \
                         due to a change of address or TLS certificate");
                    core.remote(channel, id, destination)
                }
                None => {
                    tracing::info!(target: LOG,
                        "Allocating a new stub for node {id} with endpoint of {endpoint} for \
                         channel {channel}");
                    core.remote(channel, id, destination)
                }
            };
            updated.by_id.insert(id, remote);
        }
        for (id, overlap) in &updated.overlaps {
            // A configured key takes precedence over another consenter's previous key.
            let key = overlap.previous.client.clone();
            updated.by_client_key.entry(key).or_insert(*id);
        }
        for (id, removed) in &previous_members.by_id {
            if !updated.by_id.contains_key(id) {
                tracing::info!(target: LOG,
                    "Deactivated node {id} who's endpoint is {} as it's removed from membership \
                     of channel {channel}", removed.destination);
                core.drain_removed(removed.clone());
            }
        }
        core.channels_mut().insert(channel.to_owned(), Arc::new(updated));
    }

    /// Removes a channel. Its streams end, and callers get an error that the channel does not
    /// exist.
    pub(crate) fn remove(&self, channel: &str) {
        self.core.channels_mut().remove(channel);
    }

    /// Returns the Raft IDs of the consenters whose certificates were rotated and that have not yet
    /// called with the new client certificate, or still present the previous server certificate.
    #[must_use]
    pub(crate) fn rotated(&self, channel: &str) -> Vec<RaftId> {
        let now = Instant::now();
        let consenters = self.core.consenters(channel).unwrap_or_default();
        let overlaps = consenters.overlaps.iter();
        overlaps
            .filter(|(id, overlap)| {
                now < overlap.until
                    && (consenters.is_previous_client_key(**id, &overlap.previous.client)
                        || consenters.presents_previous_server_key(**id))
            })
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns the expiry time of the server certificate that a consenter presents, or `None` while
    /// it is not connected. The certificate may differ from the configured one if it has the same
    /// key.
    #[must_use]
    pub(crate) fn peer_certificate_expiry(&self, channel: &str, id: RaftId) -> Option<UnixTime> {
        let remote = self.core.lookup(channel, id).ok()?;
        let server = remote.route.connection.server_certificate()?;
        Some(server.not_after)
    }

    /// Sends a consensus message. Never blocks, and drops the message if the queue is full, which
    /// Raft tolerates.
    pub(crate) fn send(
        &self,
        channel: &str,
        to: RaftId,
        payload: &[Bytes],
        metadata: &Bytes,
    ) -> SendOutcome {
        let result = match self.core.lookup(channel, to) {
            Ok(remote) => {
                let request = wire::encode_consensus(channel, payload, metadata);
                let is_heartbeat_message = payload.first().is_some_and(|first| is_heartbeat(first));
                if is_heartbeat_message && remote.route.heartbeats.try_send_if_supported(&request) {
                    return SendOutcome::Queued;
                }
                let result = remote.consensus.try_send(request);
                result.map_err(|error| error.to_string())
            }
            Err(error) => Err(error.to_string()),
        };
        let Err(error) = result else {
            return SendOutcome::Queued;
        };
        tracing::debug!(target: LOG, %channel, "Failed to send message to {to}: {error}");
        if error.contains(NOT_AUTHORIZED) {
            SendOutcome::RejectedAsNonMember
        } else {
            SendOutcome::Lost
        }
    }

    /// Keeps a connection to consenter `id`, and resolves when connecting has failed for the whole
    /// `timeout`.
    ///
    /// Never resolves if `id` is not a consenter. Call this again after [`Transport::configure`].
    pub(crate) async fn wait_unreachable(&self, channel: &str, id: RaftId, timeout: Duration) {
        let found = self.core.lookup(channel, id);
        // Hold only the connection, so that the consenter's streams can end when it is replaced.
        match found.map(|remote| remote.route.connection.clone()) {
            Ok(connection) => connection.wait_unreachable(timeout).await,
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns whether consenter `id` validates forwarded transactions and responds to them, which
    /// Quorate does and Fabric does not. Returns `false` unless a transaction stream is open.
    #[must_use]
    pub(crate) fn validates_forwarded(&self, channel: &str, id: RaftId) -> bool {
        let found = self.core.lookup(channel, id);
        found.is_ok_and(|remote| remote.transactions.supports_responses())
    }

    /// Forwards a transaction to consenter `to`. Resolves when that orderer has accepted it or, if
    /// the orderer sends no responses, when the connection has taken it.
    ///
    /// Success does not guarantee that the transaction is ordered. Dropping the future does not
    /// cancel the transaction.
    ///
    /// # Errors
    /// Returns an error if the transaction is rejected, cannot be sent, or gets no response within
    /// `rpc_timeout`.
    pub(crate) async fn submit(
        &self,
        channel: &str,
        to: RaftId,
        transaction: &Transaction,
    ) -> Result<(), ForwardError> {
        let found = self.core.lookup(channel, to);
        let remote = found.map_err(|error| ForwardError::Failed(error.to_string()))?;
        let timeout = self.core.context.options.rpc_timeout;
        let request = wire::encode_submit(channel, transaction);
        // Fabric's orderers neither validate forwarded transactions nor enforce term restrictions.
        let requires_response = transaction.validated_at.is_none() || transaction.term.is_some();
        let delivered = remote
            .transactions
            .send_and_wait(request, requires_response, Instant::now() + timeout)
            .await;
        delivered.map_err(|error| match error {
            SendError::Rejected(Rejection { status: Status::ServiceUnavailable, info }) => {
                ForwardError::Failed(info)
            }
            SendError::Rejected(rejection) => ForwardError::Rejected(rejection),
            SendError::ResponsesUnsupported => ForwardError::Unsupported,
            SendError::Timeout => ForwardError::Failed(format!(
                "timed out ({}) waiting on forwarding to {to}",
                GoDuration::from(timeout)
            )),
            other => ForwardError::Failed(other.to_string()),
        })
    }
}

impl TransportState {
    fn channels_mut(&self) -> RwLockWriteGuard<'_, HashMap<String, Arc<ChannelMembers>>> {
        self.channels.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn channels(&self) -> RwLockReadGuard<'_, HashMap<String, Arc<ChannelMembers>>> {
        self.channels.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn consenters(&self, channel: &str) -> Option<Arc<ChannelMembers>> {
        self.channels().get(channel).cloned()
    }

    /// Returns whether a TLS client's public key belongs to a consenter of any channel.
    fn is_known_client(&self, client_key: &[u8]) -> bool {
        self.channels().values().any(|consenters| consenters.by_client_key.contains_key(client_key))
    }

    /// Returns the Raft ID of the consenter with `client_key`, or the error that Fabric returns for
    /// such a caller.
    fn authenticate(&self, channel: &str, client_key: Option<&[u8]>) -> Result<RaftId, StepError> {
        self.authenticate_at(channel, client_key, Instant::now())
    }

    fn authenticate_at(
        &self,
        channel: &str,
        client_key: Option<&[u8]>,
        now: Instant,
    ) -> Result<RaftId, StepError> {
        let reject = |text: &str| Err(StepError(text.to_owned()));
        if channel.is_empty() {
            return reject("badly formatted message, cannot extract channel");
        }
        let Some(consenters) = self.consenters(channel) else {
            return Err(StepError(format!("channel {channel} doesn't exist")));
        };
        let Some(key) = client_key else {
            return reject("no TLS certificate sent");
        };
        let Some(id) = consenters.by_client_key.get(key).copied() else {
            return reject(NOT_AUTHORIZED);
        };
        if let Some(overlap) = consenters.overlaps.get(&id) {
            let presents_new_key = overlap.previous.client != key;
            let expired = now >= overlap.until;
            if presents_new_key || expired {
                self.end_overlap(channel, id);
            }
            if expired && consenters.is_previous_client_key(id, key) {
                return reject(NOT_AUTHORIZED);
            }
        }
        Ok(id)
    }

    /// Stops accepting the pre-rotation TLS certificates of consenter `id`.
    fn end_overlap(&self, channel: &str, id: RaftId) {
        let mut channels = self.channels_mut();
        let Some(current) = channels.get(channel) else {
            return;
        };
        let mut next = ChannelMembers::clone(current);
        let Some(RotationOverlap { previous, .. }) = next.overlaps.remove(&id) else {
            return;
        };
        if next.is_previous_client_key(id, &previous.client)
            && next.by_client_key.get(&previous.client) == Some(&id)
        {
            next.by_client_key.remove(&previous.client);
        }
        if let Some(remote) = next.by_id.get(&id)
            && remote.destination.public_keys.len() > 1
        {
            let mut destination = remote.destination.clone();
            destination.public_keys.truncate(1);
            next.by_id.insert(id, self.remote(channel, id, destination));
        }
        tracing::info!(target: LOG, %channel,
            "Only the new TLS certificate of node {id} is accepted from now on");
        channels.insert(channel.to_owned(), Arc::new(next));
    }

    fn lookup(&self, channel: &str, id: RaftId) -> Result<Arc<RemoteConsenter>, LookupError> {
        let consenters =
            self.consenters(channel).ok_or_else(|| LookupError::Channel(channel.to_owned()))?;
        let remote = consenters.by_id.get(&id).cloned();
        remote.ok_or_else(|| LookupError::Member(id, channel.to_owned()))
    }

    fn remote(&self, channel: &str, id: RaftId, destination: Destination) -> Arc<RemoteConsenter> {
        let route = self.route(&destination);
        let send_queue = |kind| {
            let connection = route.connection.clone();
            SendQueue::new(self.context.clone(), channel, id, kind, connection)
        };
        Arc::new(RemoteConsenter {
            consensus: send_queue(StreamKind::Consensus),
            transactions: send_queue(StreamKind::Transaction),
            route,
            destination,
        })
    }

    /// Keeps the streams to a removed consenter open for [`REMOVAL_DRAIN_PERIOD`], so that queued
    /// messages are still sent.
    fn drain_removed(&self, removed: Arc<RemoteConsenter>) {
        let tasks = &self.context.dialler.tasks;
        let shutdown = tasks.shutdown().clone();
        let name = format!("drain streams to {}", removed.destination);
        tasks.spawn(name, async move {
            tokio::select! {
                () = shutdown.requested() => {}
                () = tokio::time::sleep(REMOVAL_DRAIN_PERIOD) => {}
            }
            drop(removed);
        });
    }

    fn route(&self, destination: &Destination) -> Arc<Route> {
        let mut routes = lock(&self.routes);
        if let Some(open) = routes.get(destination).and_then(Weak::upgrade) {
            return open;
        }
        routes.retain(|_, route| route.strong_count() > 0);
        let dialler = self.context.dialler.clone();
        let connection = Arc::new(Connection::new(destination.clone(), dialler));
        let context = self.context.clone();
        let kind = StreamKind::Heartbeats;
        let heartbeats = SendQueue::new(context, "", RaftId::NONE, kind, connection.clone());
        let new = Arc::new(Route { connection, heartbeats });
        routes.insert(destination.clone(), Arc::downgrade(&new));
        new
    }
}
