//! Discovery and streams on one broker, for as long as the connection to it lasts. AMQP is left to
//! `connection`.
//!
//! The bridge control protocol keeps no state in the broker. A bridge broadcasts a `QueueQuery`
//! every second, and each active instance responds with a `QueueSnapshot`. An instance that becomes
//! active broadcasts a `BridgeRequest`, so that it need not wait for the next query.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use quorate_identity::X500Name;
use quorate_runtime::{Entropy, Shutdown};
use tokio::io::{DuplexStream, duplex};
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval};

use super::message::{Id, Instance, MAX_CHUNK_BYTES, Message, Segment};
use super::stream::{Stream, WINDOW};
use crate::transport::BoxStream;

/// The interval between two probes, and between two queries of a bridge.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of streams through one broker.
const MAX_STREAMS: usize = 4096;
/// Capacity in messages of each queue between a session and its AMQP links.
const QUEUE_CAPACITY: usize = 256;
/// Maximum number of segments that wait for one stream: a window of chunks, and heartbeats.
const MAX_QUEUED_SEGMENTS: usize = 4 * WINDOW as usize;

/// What this process does on its brokers.
#[derive(Clone)]
pub(super) enum Role {
    /// Only tests that the brokers are usable.
    Standby,
    /// Accepts streams, for as long as `accepted` has a receiver.
    Instance { id: Id, name: X500Name, accepted: mpsc::Sender<(BoxStream, SocketAddr)> },
    /// Queries for instances.
    Bridge { announced: mpsc::Sender<(Instance, SessionHandle)> },
}

/// Opens streams in a session.
#[derive(Clone)]
pub(super) struct SessionHandle {
    pub(super) broker: SocketAddr,
    requests: mpsc::Sender<(Instance, DuplexStream)>,
}

impl SessionHandle {
    pub(super) async fn open(&self, instance: Instance) -> io::Result<BoxStream> {
        let (near, far) = duplex(MAX_CHUNK_BYTES);
        let requested = self.requests.send((instance, far)).await;
        requested.map_err(|_| io::Error::other("the connection to the broker is lost"))?;
        Ok(Box::new(near))
    }

    pub(super) async fn closed(&self) {
        self.requests.closed().await;
    }
}

/// The messages that a session sends, each with its destination address.
pub(super) struct Outgoing {
    control: mpsc::Receiver<(String, Message)>,
    segments: mpsc::Receiver<(String, Message)>,
}

impl Outgoing {
    /// Returns control messages first, so that busy streams do not make routes expire.
    pub(super) async fn next(&mut self) -> Option<(String, Message)> {
        tokio::select! {
            biased;
            message = self.control.recv() => message,
            message = self.segments.recv() => message,
        }
    }
}

/// Owns the streams through one broker. Dropping it ends them all.
pub(super) struct Session {
    handle: SessionHandle,
    inbox: String,
    control_address: String,
    role: watch::Receiver<Role>,
    entropy: Entropy,
    /// Whether an echo has returned in the current query interval.
    has_echo: bool,
    /// The time for which the broker has delivered messages: the sum of the query intervals in
    /// which an echo has returned.
    uptime: watch::Sender<Duration>,
    incoming: mpsc::Receiver<Message>,
    requests: mpsc::Receiver<(Instance, DuplexStream)>,
    control: mpsc::Sender<(String, Message)>,
    segments: mpsc::Sender<(String, Message)>,
    streams: BTreeMap<Id, mpsc::Sender<Segment>>,
    running: FuturesUnordered<BoxFuture<'static, Id>>,
}

impl Session {
    /// Returns a session, the queue for the messages that it receives, and those that it sends.
    pub(super) fn new(
        broker: SocketAddr,
        inbox: String,
        control_address: String,
        role: watch::Receiver<Role>,
        entropy: Entropy,
    ) -> (Self, mpsc::Sender<Message>, Outgoing) {
        let (deliver, incoming) = mpsc::channel(QUEUE_CAPACITY);
        let (request, requests) = mpsc::channel(QUEUE_CAPACITY);
        let (control, control_queue) = mpsc::channel(QUEUE_CAPACITY);
        let (segments, segment_queue) = mpsc::channel(QUEUE_CAPACITY);
        let session = Self {
            handle: SessionHandle { broker, requests: request },
            inbox,
            control_address,
            role,
            entropy,
            has_echo: false,
            uptime: watch::Sender::default(),
            incoming,
            requests,
            control,
            segments,
            streams: BTreeMap::new(),
            running: FuturesUnordered::new(),
        };
        let outgoing = Outgoing { control: control_queue, segments: segment_queue };
        (session, deliver, outgoing)
    }

    /// Runs until shutdown is requested and all streams have ended.
    pub(super) async fn run(mut self, shutdown: &Shutdown) {
        let mut queries = interval(QUERY_INTERVAL);
        queries.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.role.mark_changed();
        loop {
            tokio::select! {
                // Streams come before new messages, so that their queues do not overflow.
                biased;
                Some(id) = self.running.next() => drop(self.streams.remove(&id)),
                () = shutdown.requested(), if self.running.is_empty() => return,
                Ok(()) = self.role.changed() => {
                    if let Some(instance) = self.active_instance() {
                        self.send(&self.control_address, Message::BridgeRequest(instance));
                    }
                    queries.reset_immediately();
                }
                _ = queries.tick() => self.probe_and_query(),
                Some((instance, local)) = self.requests.recv() => self.open(instance, local),
                Some(message) = self.incoming.recv() => self.receive(message),
            }
        }
    }

    fn probe_and_query(&mut self) {
        if std::mem::take(&mut self.has_echo) {
            self.uptime.send_modify(|uptime| *uptime += QUERY_INTERVAL);
        }
        self.send(&self.inbox, Message::Echo);
        let reply_to = self.inbox.clone();
        let broadcast = match *self.role.borrow() {
            Role::Bridge { .. } => Message::QueueQuery { reply_to },
            Role::Standby | Role::Instance { .. } => Message::Probe,
        };
        self.send(&self.control_address, broadcast);
    }

    fn receive(&mut self, message: Message) {
        match message {
            Message::Probe => {}
            Message::Echo => self.has_echo = true,
            Message::QueueQuery { reply_to } => {
                if let Some(instance) = self.active_instance() {
                    self.send(&reply_to, Message::QueueSnapshot(instance));
                }
            }
            Message::QueueSnapshot(instance) | Message::BridgeRequest(instance) => {
                if let Role::Bridge { announced } = &*self.role.borrow() {
                    // The next query repeats an announcement that is dropped here.
                    let _ = announced.try_send((instance, self.handle.clone()));
                }
            }
            Message::Open { stream, instance, reply_to } => self.accept(stream, instance, reply_to),
            Message::Segment { stream, segment } => {
                // The other end of an unknown stream times out, so it needs no response.
                let queue = self.streams.get(&stream);
                if queue.is_some_and(|queue| queue.try_send(segment).is_err()) {
                    self.streams.remove(&stream);
                }
            }
        }
    }

    fn active_instance(&self) -> Option<Instance> {
        match &*self.role.borrow() {
            Role::Instance { id, name, accepted } if !accepted.is_closed() => {
                Some(Instance { id: *id, name: name.clone(), inbox: self.inbox.clone() })
            }
            _ => None,
        }
    }

    fn open(&mut self, instance: Instance, local: DuplexStream) {
        let stream = self.entropy.bytes();
        let open = Message::Open { stream, instance: instance.id, reply_to: self.inbox.clone() };
        self.start_stream(stream, instance.inbox, Some(open), local);
    }

    fn accept(&mut self, stream: Id, instance: Id, reply_to: String) {
        if self.streams.remove(&stream).is_some() {
            // The broker has repeated a message, which resets the stream.
            return;
        }
        let (near, far) = duplex(MAX_CHUNK_BYTES);
        let connection = (Box::new(near) as BoxStream, self.handle.broker);
        let is_accepted = match &*self.role.borrow() {
            Role::Instance { id, accepted, .. } => {
                *id == instance && accepted.try_send(connection).is_ok()
            }
            Role::Standby | Role::Bridge { .. } => false,
        };
        if is_accepted {
            self.start_stream(stream, reply_to, None, far);
        }
    }

    fn start_stream(&mut self, id: Id, to: String, first: Option<Message>, local: DuplexStream) {
        if self.running.len() >= MAX_STREAMS {
            tracing::warn!("rejected a stream: {MAX_STREAMS} streams through the broker are open");
            return;
        }
        let (queue, incoming) = mpsc::channel(MAX_QUEUED_SEGMENTS);
        self.streams.insert(id, queue);
        let stream = Stream::new(id, to, self.segments.clone());
        let relaying = stream.run(first, local, incoming, self.uptime.subscribe());
        self.running.push(relaying.boxed());
    }

    /// Queues a control message, or drops it if the queue is full. All of them are repeated.
    fn send(&self, to: &str, message: Message) {
        let _ = self.control.try_send((to.to_owned(), message));
    }
}
