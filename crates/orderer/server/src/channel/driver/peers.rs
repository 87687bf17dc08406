//! Connects a channel to the cluster transport, and turns the transport's results into events.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{FuturesUnordered, StreamExt as _};
use quorate_consensus::RaftId;

use super::await_optional;
use crate::channel::consenters::Member;
use crate::channel::events::{Event, ForwardId};
use crate::channel::peer::{ForwardError, Transaction};

/// Interval at which a channel checks whether other consenters have rejected this orderer as a
/// non-member, and which of them still use their TLS certificates from before a rotation.
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A channel's connection to its other consenters.
pub trait Peers: Send + Sync + 'static {
    /// Replaces the channel's consenter set in the transport. `members` includes this orderer.
    fn connect(&self, members: Vec<Member>);

    /// Sends a consensus message, given in chunks, with best-effort delivery. Never blocks.
    fn send(&self, to: RaftId, payload: Vec<Bytes>, metadata: Bytes);

    /// Keeps a connection to consenter `id`, and resolves when connecting has failed for the whole
    /// `timeout`.
    fn wait_unreachable(&self, id: RaftId, timeout: Duration) -> BoxFuture<'static, ()>;

    /// Returns whether another consenter has rejected this orderer as a non-member since the last
    /// call.
    fn take_non_member_rejection(&self) -> bool {
        false
    }

    /// Returns the Raft IDs of the consenters that have not yet presented their new certificates
    /// after a rotation.
    fn rotated(&self) -> Vec<RaftId> {
        Vec::new()
    }

    /// Returns whether consenter `to` validates forwarded transactions and responds to each of
    /// them.
    fn validates_forwarded(&self, to: RaftId) -> bool;

    /// Forwards a transaction to consenter `to`. Resolves when that consenter has accepted it or,
    /// if the consenter sends no responses, when the connection has taken it.
    ///
    /// An unvalidated transaction is sent only to a consenter that validates it. A transaction
    /// restricted to a term is sent only to a consenter that enforces the restriction.
    fn forward(
        &self,
        to: RaftId,
        transaction: Transaction,
    ) -> BoxFuture<'static, Result<(), ForwardError>>;
}

/// A channel's access to its other consenters, with its running forwards and the watched peer.
pub(super) struct PeerLink {
    peers: Arc<dyn Peers>,
    forwards: FuturesUnordered<BoxFuture<'static, Event>>,
    /// Resolves when connections to the watched consenter keep failing.
    peer_watch: Option<BoxFuture<'static, Event>>,
    /// The consenters last reported to the channel as still using pre-rotation TLS certificates.
    rotated: Vec<RaftId>,
    next_poll: Duration,
}

impl PeerLink {
    pub(super) fn new(peers: Arc<dyn Peers>) -> Self {
        Self {
            peers,
            forwards: FuturesUnordered::new(),
            peer_watch: None,
            rotated: Vec::new(),
            next_poll: Duration::ZERO,
        }
    }

    pub(super) fn transport(&self) -> &dyn Peers {
        self.peers.as_ref()
    }

    pub(super) fn forward(&mut self, id: ForwardId, to: RaftId, transaction: Transaction) {
        let forward = self.peers.forward(to, transaction);
        let event = forward.map(move |result| Event::Forwarded(id, result));
        self.forwards.push(event.boxed());
    }

    pub(super) fn watch(&mut self, peer: Option<RaftId>, timeout: Duration) {
        self.peer_watch = peer.map(|peer| {
            let unreachable = self.peers.wait_unreachable(peer, timeout);
            let event = unreachable.map(move |()| Event::PeerUnreachable(peer));
            event.boxed()
        });
    }

    /// Waits until forwarding a transaction to the leader completes or the watched peer becomes
    /// unreachable. Cancellation-safe.
    pub(super) async fn next_event(&mut self) -> Event {
        tokio::select! {
            Some(forwarded) = self.forwards.next() => forwarded,
            unreachable = await_optional(self.peer_watch.as_mut()) => {
                self.peer_watch = None;
                unreachable
            }
        }
    }

    /// Returns the result of forwarding a transaction to the leader, if one is already available.
    pub(super) fn completed_forward(&mut self) -> Option<Event> {
        self.forwards.next().now_or_never().flatten()
    }

    /// Returns events for consenters that have newly rejected this orderer as a non-member, and for
    /// changes in which consenters still use pre-rotation certificates. Polls the transport at most
    /// once per [`PEER_POLL_INTERVAL`].
    pub(super) fn poll(&mut self, now: Duration) -> Vec<Event> {
        let mut events = Vec::new();
        if now < self.next_poll {
            return events;
        }
        self.next_poll = now + PEER_POLL_INTERVAL;
        if self.peers.take_non_member_rejection() {
            events.push(Event::RejectedAsNonMember);
        }
        let rotated = self.peers.rotated();
        if rotated != self.rotated {
            self.rotated.clone_from(&rotated);
            events.push(Event::StaleCertificates(rotated));
        }
        events
    }
}
