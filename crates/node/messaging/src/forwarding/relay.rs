//! Sends the messages of one inbound link to the instances that own their streams.
//!
//! A stream's messages must become durable in order. Each relay keeps that order for its own
//! messages, and [`Relays::forward`] refuses to change a route until the link has waited for them.

use std::collections::{BTreeMap, VecDeque};
use std::future::pending;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use futures::future::select_ok;
use futures::stream::poll_fn;
use futures::{FutureExt as _, StreamExt as _};
use quorate_identity::{PublicKey, server_name};
use quorate_runtime::tasks::error_chain;
use tokio::io::{AsyncReadExt, AsyncWriteExt, WriteHalf};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::TlsConnector;

use super::encode_batch;
use super::greeting::{ChannelBinding, greet_owner};
use crate::context::Context;
use crate::instances::{ForwardingOptions, OtherInstance, Target};
use crate::peers::{MAX_FORWARDED_BYTES, Peer};
use crate::queues::{DeliveryError, Durable, Incoming, PerStream};
use crate::transport::accept::with_readable_reason;
use crate::transport::{BoxStream, HostAndPort, connect_to_node};

/// An acknowledgement is overdue after this time, plus [`OWNER_COMMITS`] of this instance's commits.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_millis(250);

/// The commits that an owner may need for a batch: one in progress, one to store it, and a retry.
const OWNER_COMMITS: u32 = 3;

/// The limit of the time for those commits. A stuck commit here says nothing about the owner.
const MAX_COMMIT_ALLOWANCE: Duration = Duration::from_secs(3);

/// How long a new relay waits for its connection before it starts to store messages.
const FIRST_CONNECTION_WAIT: Duration = Duration::from_millis(50);

/// The delay before a relay replaces a connection that has ended.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// The part of a link's batch that belongs to one other instance.
struct RelayedBatch {
    messages: Vec<Incoming>,
    /// When the relay sent it, or until then when it was queued.
    sent_at: Instant,
    durable: oneshot::Sender<Result<(), DeliveryError>>,
    _budget: Arc<OwnedSemaphorePermit>,
}

/// A batch after [`Relays::forward`].
pub(crate) struct Routed {
    /// The messages that the caller must deliver.
    pub(crate) local: Vec<Incoming>,
    /// Resolve when the others are durable. The relays continue even if these are not polled.
    pub(crate) forwarded: Vec<Durable<'static>>,
}

impl Routed {
    pub(crate) fn local(local: Vec<Incoming>) -> Self {
        Self { local, forwarded: Vec::new() }
    }
}

/// Where a link delivers the messages of a stream.
#[derive(Clone, PartialEq, Eq)]
enum Destination {
    Local,
    /// The relay to the instance with this key.
    Relay(PublicKey),
}

impl Destination {
    fn of(target: Option<&Target>) -> Self {
        target.map_or(Self::Local, |target| Self::Relay(target.instance.key.clone()))
    }
}

/// The relays of one inbound link.
pub(crate) struct Relays<'a> {
    context: &'a Context,
    peer: &'a Peer,
    queues: BTreeMap<PublicKey, UnboundedSender<RelayedBatch>>,
    /// Where each stream may still have messages that are not durable.
    routes: PerStream<Option<Destination>>,
    created: UnboundedSender<Relay<'a>>,
}

impl<'a> Relays<'a> {
    /// Also returns the future that runs the relays. It ends after this value is dropped, and is not
    /// cancellation-safe.
    pub(crate) fn new(context: &'a Context, peer: &'a Peer) -> (Self, impl Future<Output = ()>) {
        let (created, mut relays) = unbounded_channel();
        let relays = poll_fn(move |task| relays.poll_recv(task));
        let running = relays.for_each_concurrent(None, |relay: Relay<'a>| relay.run().boxed());
        let routes = PerStream::default();
        (Self { context, peer, queues: BTreeMap::new(), routes, created }, running)
    }

    /// Queues those of `messages` that belong to other instances.
    ///
    /// # Errors
    /// Returns the messages if a stream has changed its owner, or the peer's budget is used up. Wait
    /// until all earlier batches are durable, and call [`Self::forward_after_drain`].
    pub(crate) fn forward(&mut self, messages: Vec<Incoming>) -> Result<Routed, Vec<Incoming>> {
        let Some(options) = &self.context.options.forwarding else {
            return Ok(Routed::local(messages));
        };
        let targets = self.context.instances.current();
        let target_of = |message: &Incoming| targets.iter().find(|it| it.owns(message.id.stream));
        let has_moved = |message: &Incoming| {
            let route = self.routes[message.id.stream].as_ref();
            route.is_some_and(|route| *route != Destination::of(target_of(message)))
        };
        let size = |it: &Incoming| it.body.len() + it.witness.as_ref().map_or(0, |it| it.len());
        let bytes: usize = messages.iter().filter(|it| target_of(it).is_some()).map(size).sum();
        let budget = self.peer.forwarding_budget.clone();
        let budget = match budget.try_acquire_many_owned(bytes.min(MAX_FORWARDED_BYTES) as u32) {
            Ok(permit) if !messages.iter().any(has_moved) => Arc::new(permit),
            _ => return Err(messages),
        };
        let mut routed = Routed::local(Vec::new());
        let mut parts: BTreeMap<&PublicKey, (&Target, Vec<Incoming>)> = BTreeMap::new();
        for message in messages {
            let target = target_of(&message);
            self.routes[message.id.stream] = Some(Destination::of(target));
            let Some(target) = target else {
                routed.local.push(message);
                continue;
            };
            parts.entry(&target.instance.key).or_insert((target, Vec::new())).1.push(message);
        }
        for (target, messages) in parts.into_values() {
            let (durable, outcome) = oneshot::channel();
            let sent_at = Instant::now();
            let batch = RelayedBatch { messages, sent_at, durable, _budget: budget.clone() };
            // A relay ends after an error, which fails this batch too.
            let _ = self.queue_of(target, options).send(batch);
            let failed = |_| Err(DeliveryError::temporary("an earlier message was not stored"));
            routed.forwarded.push(outcome.map(move |it| it.unwrap_or_else(failed)).boxed());
        }
        Ok(routed)
    }

    /// Like [`Self::forward`], once all earlier batches are durable. If the peer's other links have
    /// used up its budget, all messages are local.
    pub(crate) fn forward_after_drain(&mut self, messages: Vec<Incoming>) -> Routed {
        self.routes = PerStream::default();
        self.queues.retain(|key, _| self.context.instances.contains(key));
        self.forward(messages).unwrap_or_else(|messages| {
            for message in &messages {
                self.routes[message.id.stream] = Some(Destination::Local);
            }
            Routed::local(messages)
        })
    }

    fn queue_of(
        &mut self,
        target: &Target,
        options: &'a ForwardingOptions,
    ) -> &UnboundedSender<RelayedBatch> {
        self.queues.entry(target.instance.key.clone()).or_insert_with(|| {
            let (sender, queue) = unbounded_channel();
            let route =
                Route { context: self.context, options, peer: self.peer, target: target.clone() };
            let _ = self.created.send(Relay { route, queue, unacknowledged: VecDeque::new() });
            sender
        })
    }
}

/// The way from one peer to one other instance.
#[derive(Clone)]
struct Route<'a> {
    context: &'a Context,
    options: &'a ForwardingOptions,
    peer: &'a Peer,
    target: Target,
}

impl Route<'_> {
    /// Retries until it succeeds. Cancellation-safe.
    async fn connect(&self) -> BoxStream {
        loop {
            if let Some(retry_at) = self.retry_at() {
                sleep_until(retry_at).await;
            }
            let OtherInstance { key, addresses, .. } = &self.target.instance;
            if addresses.is_empty() || !self.context.instances.contains(key) {
                return pending().await;
            }
            let _dial = self.target.acquire_dial().await;
            // An earlier attempt may have failed during the wait.
            if self.retry_at().is_some() {
                continue;
            }
            let attempts = select_ok(addresses.iter().map(|it| self.dial(it).boxed()));
            match timeout(self.context.options.connect_timeout, attempts).await {
                Ok(Ok((stream, _))) => return stream,
                Ok(Err(error)) => self.target.record_failed_dial(&error_chain(&error)),
                Err(_) => self.target.record_failed_dial("the connection attempt timed out"),
            }
        }
    }

    fn retry_at(&self) -> Option<Instant> {
        self.target.retry_at(&self.peer.name)
    }

    async fn dial(&self, address: &HostAndPort) -> io::Result<BoxStream> {
        let own_name = &self.context.options.own_name;
        let tcp = connect_to_node(address).await.map_err(io::Error::other)?;
        let config = self.context.security.client_config(std::slice::from_ref(own_name));
        let tls = TlsConnector::from(config).connect(server_name(own_name), tcp).await;
        let tls = tls.map_err(with_readable_reason)?;
        let binding = ChannelBinding::of(tls.get_ref().1)?;
        let mut stream: BoxStream = Box::new(tls);
        let owner = &self.target.instance.key;
        greet_owner(&mut stream, &binding, &self.options.key, owner, &self.peer.name).await?;
        Ok(stream)
    }

    /// Returns when the acknowledgement of `batch` is overdue. Load on the whole node slows this
    /// instance's commits too, and storing the batch here would then gain nothing.
    fn deadline(&self, batch: &RelayedBatch) -> Instant {
        let commits = self.context.inbound.commit_latency() * OWNER_COMMITS;
        batch.sent_at + ACKNOWLEDGEMENT_TIMEOUT + commits.min(MAX_COMMIT_ALLOWANCE)
    }

    /// Delivers `batches` on this instance, and waits until they are durable.
    async fn store(&self, batches: &[RelayedBatch]) -> Result<(), DeliveryError> {
        let messages = Vec::from_iter(batches.iter().flat_map(|it| it.messages.iter().cloned()));
        let count = messages.len() as u64;
        let delivered = {
            let _one_at_a_time = self.peer.delivery_lock.lock().await;
            self.context.inbound.deliver(self.peer.name.clone(), messages).await
        };
        delivered?.await?;
        self.options.unforwarded.inc_by(count);
        Ok(())
    }
}

/// Makes one link's batches for one instance durable, in order.
struct Relay<'a> {
    route: Route<'a>,
    /// The peer's budget and the link's credit bound it.
    queue: UnboundedReceiver<RelayedBatch>,
    unacknowledged: VecDeque<RelayedBatch>,
}

/// The relay must end, because its link has closed or a batch has failed. A later batch would leave
/// a gap.
struct Ended;

impl Relay<'_> {
    async fn run(mut self) {
        let Err(Ended) = self.relay().await;
    }

    async fn relay(&mut self) -> Result<!, Ended> {
        let mut delay = Duration::ZERO;
        loop {
            let stream = self.store_until_connected(delay).await?;
            let error = self.forward(stream).await?;
            if error.kind() == ErrorKind::TimedOut {
                self.route.target.record_timeout(&self.route.peer.name);
            }
            self.store_waiting().await?;
            delay = RECONNECT_DELAY;
        }
    }

    /// Connects after `delay`, and stores the batches that arrive meanwhile.
    async fn store_until_connected(&mut self, delay: Duration) -> Result<BoxStream, Ended> {
        let route = self.route.clone();
        let (connected, mut connection) = oneshot::channel();
        let connecting = async {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            let _ = connected.send(route.connect().await);
            pending::<!>().await
        };
        let storing = async {
            if delay.is_zero()
                && route.retry_at().is_none()
                && let Ok(stream) = timeout(FIRST_CONNECTION_WAIT, &mut connection).await
            {
                return stream.map_err(|_| Ended);
            }
            loop {
                tokio::select! {
                    biased;
                    stream = &mut connection => return stream.map_err(|_| Ended),
                    batch = self.queue.recv() => self.unacknowledged.push_back(batch.ok_or(Ended)?),
                }
                self.store_waiting().await?;
            }
        };
        tokio::select! {
            biased;
            never = connecting => match never {},
            stream = storing => stream,
        }
    }

    /// Sends batches until the connection fails, and returns its error.
    async fn forward(&mut self, stream: BoxStream) -> Result<io::Error, Ended> {
        let (mut reader, writer) = tokio::io::split(stream);
        let mut output = Output { writer, unsent: VecDeque::new(), is_flushed: true };
        let mut acknowledgements = [0; 256];
        loop {
            let deadline = self.unacknowledged.front().map(|oldest| self.route.deadline(oldest));
            let step = tokio::select! {
                biased;
                count = reader.read(&mut acknowledgements) => count.and_then(|it| self.acknowledge(it)),
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                    // This instance's commits may have slowed down during the wait.
                    match self.route.deadline(&self.unacknowledged[0]) <= Instant::now() {
                        true => Err(ErrorKind::TimedOut.into()),
                        false => Ok(()),
                    }
                }
                batch = self.queue.recv() => {
                    let batch = RelayedBatch { sent_at: Instant::now(), ..batch.ok_or(Ended)? };
                    let queued = output.push(&batch.messages);
                    self.unacknowledged.push_back(batch);
                    queued
                }
                sent = output.send(), if !output.is_flushed => sent,
            };
            if let Err(error) = step {
                return Ok(error);
            }
        }
    }

    /// Reports the oldest `count` batches as durable. A count of zero is the end of the connection.
    fn acknowledge(&mut self, count: usize) -> io::Result<()> {
        if count == 0 || count > self.unacknowledged.len() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        for batch in self.unacknowledged.drain(..count) {
            self.route.options.forwarded.inc_by(batch.messages.len() as u64);
            let _ = batch.durable.send(Ok(()));
        }
        Ok(())
    }

    /// Stores all unacknowledged and queued batches together.
    async fn store_waiting(&mut self) -> Result<(), Ended> {
        let mut batches = Vec::from_iter(self.unacknowledged.drain(..));
        batches.extend(std::iter::from_fn(|| self.queue.try_recv().ok()));
        if batches.is_empty() {
            return Ok(());
        }
        let together = self.route.store(&batches).await;
        // A permanent rejection must name the batch that is at fault.
        let is_ambiguous = batches.len() > 1 && together.as_ref().is_err_and(|it| !it.retry);
        for batch in batches {
            let outcome = match is_ambiguous {
                true => self.route.store(std::slice::from_ref(&batch)).await,
                false => together.clone(),
            };
            let has_failed = outcome.is_err();
            let _ = batch.durable.send(outcome);
            if has_failed {
                return Err(Ended);
            }
        }
        Ok(())
    }
}

/// The sending half of a connection. A frozen owner must not block the relay, so it has a buffer.
struct Output {
    writer: WriteHalf<BoxStream>,
    unsent: VecDeque<u8>,
    is_flushed: bool,
}

impl Output {
    fn push(&mut self, messages: &[Incoming]) -> io::Result<()> {
        let frame = encode_batch(messages)?;
        self.unsent.extend(u32::try_from(frame.len()).map_err(io::Error::other)?.to_be_bytes());
        self.unsent.extend(&frame);
        self.is_flushed = false;
        Ok(())
    }

    /// Cancellation-safe.
    async fn send(&mut self) -> io::Result<()> {
        self.writer.write_all_buf(&mut self.unsent).await?;
        self.writer.flush().await?;
        self.is_flushed = true;
        Ok(())
    }
}
