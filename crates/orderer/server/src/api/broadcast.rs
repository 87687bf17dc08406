//! The Broadcast service, which receives envelopes and returns one response for each, in order.
//!
//! As in Fabric, the stream ends with gRPC status OK after the first response that is not
//! `SUCCESS`. [`checks`] decides whether a message is valid, and the channel decides whether
//! it can be ordered.
//!
//! A client may pipeline many envelopes. They are validated in batches on a few blocking threads,
//! because signature verification costs more than all other steps together. They are queued in
//! order, and an envelope that follows an invalid one is never queued. Several queued envelopes can
//! be in flight, so an envelope that follows one that found no leader may be ordered although its
//! response is never sent. For the client this is the same as a broken connection.
//!
//! A signature is verified once, by the leader. If the leader has confirmed that it validates
//! forwarded messages, a follower forwards them unverified and returns the leader's response.
//! Messages from other orderers ([`MessageValidator::forwarded`]) pass through the same pipeline.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, Stream, StreamExt as _};
use quorate_consensus::Term;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::{ChannelHeader, ChannelId, RawEnvelope};
use quorate_fabric::msp::Signer;
use quorate_fabric::proto::common::{HeaderType, Status};
use quorate_fabric::proto::orderer::BroadcastResponse;
use quorate_identity::UnixTime;
use quorate_runtime::{Clock, Entropy};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::{debug, warn};

use crate::channel::checks::{
    self, MessageKind, Rejection, RequestClass, UpdateContext, ValidationRules,
};
use crate::channel::{Ack, ChannelHandle, PendingSubmission, Submission, SubmitError, View};
use crate::metrics::Broadcast as BroadcastMetrics;
use crate::transport::grpc::{Caller, Requests, Responses};

/// The log target, which is the name of Fabric's logger for the same messages.
const LOG: &str = "orderer.common.broadcast";

/// Maximum number of envelopes per stream that are waiting for their response.
pub const MAX_IN_FLIGHT: usize = 512;

/// Maximum total size in bytes of the envelopes per stream that are waiting for their response. A
/// larger envelope is accepted when no other is in flight.
pub const MAX_BYTES_IN_FLIGHT: u32 = 16 << 20;

/// Maximum number of envelopes that one thread validates in one batch.
const MAX_VALIDATION_BATCH: usize = 32;

/// The Broadcast metric label that replaces an unknown or client-invented value, to limit label
/// cardinality.
const UNKNOWN: &str = "unknown";

/// Fabric's error text for an unknown channel on an orderer without a system channel.
const NO_SYSTEM_CHANNEL: &str =
    "channel creation request not allowed because the orderer system channel is not defined";

/// The result of looking up a channel by name.
#[derive(Debug, Clone)]
pub enum ChannelLookup {
    /// This orderer is a consenter of the channel.
    Served(ChannelHandle),
    /// This orderer has the channel but does not order it: it is a consenter that cannot order now,
    /// or a non-consenter in a network that has a system channel.
    Unserved(Unserved),
    /// The channel does not exist, but there is a system channel that could create it.
    Unknown(SystemChannel),
    /// This orderer has no system channel and is not a consenter of the requested channel, although
    /// it may replicate that channel as a follower.
    NotServed,
}

/// A channel that this orderer has but does not order.
#[derive(Debug, Clone)]
pub struct Unserved {
    /// The configuration against which messages are validated before they are rejected, or `None`
    /// if it is unavailable.
    pub config: Option<Arc<ChannelConfig>>,
    /// The error text with which even a valid message to this channel is rejected.
    pub reason: String,
}

/// This orderer's access to the system channel, which creates the other channels.
#[derive(Debug, Clone)]
pub enum SystemChannel {
    /// This orderer is a consenter of the system channel.
    Served {
        /// The handle of the system channel.
        channel: ChannelHandle,
        /// The number of channels, including the system channel.
        channels: u64,
    },
    /// This orderer is not a consenter of the system channel, or cannot serve it now.
    Unserved(Unserved),
}

/// Looks up channels for the Broadcast service.
pub trait Channels: Send + Sync + 'static {
    /// Returns this orderer's relation to the named channel, which need not exist.
    fn find(&self, channel: &str) -> ChannelLookup;
}

/// Validates messages on a limited number of blocking threads. All Broadcast streams and forwarded
/// transactions share one validator. Cheap to clone.
#[derive(Clone)]
pub struct MessageValidator {
    threads: Arc<Semaphore>,
    count: usize,
    rules: ValidationRules,
    signer: Arc<dyn Signer>,
    entropy: Entropy,
    clock: Clock,
}

impl MessageValidator {
    /// Creates a validator that uses up to `threads` threads, at least one.
    pub fn new(
        threads: usize,
        rules: ValidationRules,
        signer: Arc<dyn Signer>,
        entropy: Entropy,
        clock: Clock,
    ) -> Self {
        let count = threads.max(1);
        Self { threads: Arc::new(Semaphore::new(count)), count, rules, signer, entropy, clock }
    }

    /// Runs the validation job `work` on a blocking thread, once the thread limit allows it.
    async fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let permit = self.threads.clone().acquire_owned().await.ok()?;
        quorate_runtime::tasks::blocking("validate messages", move || {
            let result = work();
            drop(permit);
            result
        })
        .await
        .ok()
    }

    /// Validates a client's message against the channel's state, and returns the envelope to order
    /// and its kind.
    fn validate(
        &self,
        view: &View,
        class: RequestClass,
        envelope: &RawEnvelope,
    ) -> Result<(RawEnvelope, MessageKind), Rejection> {
        let now = UnixTime(self.clock.now_seconds());
        match class {
            RequestClass::Normal => {
                checks::validate_normal(&view.config, envelope, &self.rules, now)
                    .map(|()| (envelope.clone(), MessageKind::Normal))
            }
            RequestClass::ConfigUpdate => {
                checks::validate_update(&self.context(view), envelope, &self.rules, now)
                    .map(|envelope| (envelope, MessageKind::Config))
            }
        }
    }

    /// Validates a configuration update from the admin endpoint, and waits until it is ordered.
    pub(crate) async fn submit_update(
        &self,
        channel: &ChannelHandle,
        envelope: RawEnvelope,
    ) -> Result<(), SubmitError> {
        let validator = self.clone();
        let view = channel.view().borrow().clone();
        let validated_at = Some(view.config.sequence());
        let validated =
            self.run(move || validator.validate(&view, RequestClass::ConfigUpdate, &envelope));
        let interrupted = || SubmitError::Unavailable("validation was interrupted".to_owned());
        let (envelope, kind) = validated.await.ok_or_else(interrupted)??;
        let submission = Submission {
            envelope,
            kind,
            validated_at,
            term: None,
            ack: Ack::Committed,
            is_acknowledged: false,
        };
        channel.submit(submission).await
    }

    /// Validates a channel creation request against the system channel's state, and returns the
    /// envelope to order there and its kind.
    fn validate_creation(
        &self,
        system: &View,
        channels: u64,
        envelope: &RawEnvelope,
    ) -> Result<(RawEnvelope, MessageKind), Rejection> {
        let now = UnixTime(self.clock.now_seconds());
        let context = self.context(system);
        checks::validate_creation(&context, envelope, channels, &self.rules, now)
            .map(|envelope| (envelope, MessageKind::Config))
    }

    /// Returns the rejection for a message to a channel that this orderer does not serve.
    fn reject_unserved(
        &self,
        channel: &Unserved,
        class: RequestClass,
        envelope: &RawEnvelope,
    ) -> Rejection {
        let now = UnixTime(self.clock.now_seconds());
        let validated = channel.config.as_ref().map_or(Ok(()), |config| {
            checks::validate_unserved(config, class, envelope, &self.rules, now)
        });
        validated
            .err()
            .unwrap_or_else(|| Rejection::new(Status::ServiceUnavailable, &*channel.reason))
    }

    fn context<'a>(&'a self, view: &'a View) -> UpdateContext<'a> {
        UpdateContext {
            config: &view.config,
            consenters: &view.consenters,
            active: &view.active,
            signer: self.signer.as_ref(),
            entropy: &self.entropy,
        }
    }

    /// Runs a stream's envelopes through three stages: concurrent validation in batches, sequential
    /// queueing, and responses in order.
    ///
    /// The pipeline takes no more input after a stream error or once `should_continue` returns
    /// `false`. Envelopes that are already queued still get their responses.
    fn pipeline<R, J, Q, A, Queue, Answer>(
        &self,
        received: impl Stream<Item = Result<R, tonic::Status>> + Send + 'static,
        validate: impl Fn(R) -> J + Clone + Send + Sync + 'static,
        should_continue: impl Fn(&J) -> bool + Copy + Send + 'static,
        queue: impl Fn(J) -> Queue + Send + 'static,
        respond: impl Fn(Q) -> Answer + Send + 'static,
    ) -> impl Stream<Item = Result<A, tonic::Status>> + Send + 'static
    where
        R: Send + 'static,
        J: Send + 'static,
        Q: Send + 'static,
        A: Send + 'static,
        Queue: Future<Output = Q> + Send + 'static,
        Answer: Future<Output = A> + Send + 'static,
    {
        let validator = self.clone();
        let validated = received
            .ready_chunks(MAX_VALIDATION_BATCH)
            .map(move |batch| {
                let validator = validator.clone();
                let validate = validate.clone();
                async move { validator.validate_batch(batch, validate).await }
            })
            .buffered(self.count)
            .flat_map(stream::iter);
        let validated =
            take_until_inclusive(validated, move |validated: &Result<J, tonic::Status>| {
                !validated.as_ref().is_ok_and(should_continue)
            });
        let queued = validated.then(move |validated| {
            let queuing = validated.map(&queue);
            async move { Ok(queuing?.await) }
        });
        queued
            .map(move |queued: Result<Q, tonic::Status>| {
                let responding = queued.map(&respond);
                async move { Ok(responding?.await) }
            })
            .buffered(MAX_IN_FLIGHT)
    }

    /// Validates a batch of envelopes on one thread.
    async fn validate_batch<R: Send + 'static, J: Send + 'static>(
        &self,
        batch: Vec<Result<R, tonic::Status>>,
        validate: impl Fn(R) -> J + Send + 'static,
    ) -> Vec<Result<J, tonic::Status>> {
        let validated = self.run(move || {
            let validated = batch.into_iter().map(|received| received.map(&validate));
            validated.collect()
        });
        let interrupted = || tonic::Status::internal("message validation was interrupted");
        validated.await.unwrap_or_else(|| vec![Err(interrupted())])
    }

    /// Validates and submits the transactions that another orderer forwards on one stream, and
    /// returns their outcomes in order.
    ///
    /// Each envelope is validated like a client's message, even if the sender claims to have
    /// validated it. One faulty orderer must not be able to put invalid messages into a channel.
    ///
    /// `is_acknowledged` is set if the sender reads no outcomes, see
    /// [`Submission::is_acknowledged`]. An input whose channel lookup failed yields that
    /// [`SubmitError`] as its outcome.
    pub fn forwarded<S>(
        &self,
        envelopes: S,
        is_acknowledged: bool,
    ) -> impl Stream<Item = Result<Result<(), SubmitError>, tonic::Status>> + Send + 'static
    where
        S: Stream<Item = Result<ForwardedEnvelope, tonic::Status>> + Send + 'static,
    {
        let budget = Arc::new(Semaphore::new(MAX_BYTES_IN_FLIGHT as usize));
        let received = envelopes.then(move |received| {
            let budget = budget.clone();
            async move {
                let (channel, term, envelope) = received?;
                let permit = reserve(budget, &envelope).await?;
                Ok(((channel, term, envelope), permit))
            }
        });
        let validator = self.clone();
        let validate = move |(forwarded, permit)| {
            (validator.validate_forwarded(forwarded, is_acknowledged), permit)
        };
        type Checked = Result<(ChannelHandle, Submission), SubmitError>;
        let queue = |(checked, permit): (Checked, OwnedSemaphorePermit)| async move {
            let queued = match checked {
                Ok((channel, submission)) => {
                    // The forwarding orderer only needs to know that the message was accepted. A
                    // configuration update completes only when its block commits, so do not wait
                    // for it.
                    let awaits_result = submission.kind == MessageKind::Normal;
                    let pending = channel.enqueue(submission).await;
                    pending.map(|pending| awaits_result.then_some(pending))
                }
                Err(rejection) => Err(rejection),
            };
            (queued, permit)
        };
        type Queued = Result<Option<PendingSubmission>, SubmitError>;
        let respond = |(queued, permit): (Queued, OwnedSemaphorePermit)| async move {
            let outcome = match queued {
                Ok(Some(pending)) => pending.wait().await,
                Ok(None) => Ok(()),
                Err(rejection) => Err(rejection),
            };
            drop(permit);
            outcome
        };
        self.pipeline(received, validate, |_| true, queue, respond)
    }

    fn validate_forwarded(
        &self,
        (channel, term, envelope): ForwardedEnvelope,
        is_acknowledged: bool,
    ) -> Result<(ChannelHandle, Submission), SubmitError> {
        let channel = channel?;
        let view = channel.view().borrow().clone();
        let (envelope, kind) = self.revalidate(&view, envelope)?;
        let submission = Submission {
            envelope,
            kind,
            validated_at: Some(view.config.sequence()),
            term,
            ack: Ack::Enqueued,
            is_acknowledged,
        };
        Ok((channel, submission))
    }

    fn revalidate(
        &self,
        view: &View,
        envelope: RawEnvelope,
    ) -> Result<(RawEnvelope, MessageKind), Rejection> {
        let header = checks::channel_header(&envelope)?;
        if header.channel_id != view.config.channel_id() {
            let reason = format!(
                "the message is for channel '{}' but was forwarded for channel '{}'",
                header.channel_id,
                view.config.channel_id()
            );
            return Err(Rejection::new(Status::BadRequest, reason));
        }
        if !header.has_type(HeaderType::Config) && !header.has_type(HeaderType::OrdererTransaction)
        {
            return self.validate(view, checks::classify(&header)?, &envelope);
        }
        let now = UnixTime(self.clock.now_seconds());
        checks::revalidate_config(&self.context(view), &envelope, &self.rules, now)
            .map(|envelope| (envelope, MessageKind::Config))
    }
}

/// A transaction forwarded by another orderer: the channel or the lookup error, the Raft term to
/// which the transaction is restricted (if any), and the envelope.
pub type ForwardedEnvelope = (Result<ChannelHandle, SubmitError>, Option<Term>, RawEnvelope);

/// Waits until the Broadcast stream's limit on the bytes of unanswered envelopes admits this one.
async fn reserve(
    budget: Arc<Semaphore>,
    envelope: &RawEnvelope,
) -> Result<OwnedSemaphorePermit, tonic::Status> {
    let bytes = u32::try_from(envelope.encoded().len()).unwrap_or(u32::MAX);
    budget
        .acquire_many_owned(bytes.min(MAX_BYTES_IN_FLIGHT))
        .await
        .map_err(|_| tonic::Status::internal("the stream is closed"))
}

/// The Broadcast service. Cheap to clone.
#[derive(Clone)]
pub struct Broadcast {
    channels: Arc<dyn Channels>,
    validator: MessageValidator,
    ack: Ack,
    metrics: BroadcastMetrics,
}

/// How a broadcast envelope is described in the log and the metrics.
#[derive(Debug, Clone)]
struct Labels {
    /// The channel that the envelope names, shortened and escaped for the log.
    channel: String,
    /// Whether this orderer serves the channel. Otherwise its name is not used in metrics.
    is_served: bool,
    kind: String,
}

/// A broadcast envelope whose destination channel has been looked up, before it is validated.
struct Received {
    envelope: RawEnvelope,
    labels: Labels,
    route: Result<Route, Rejection>,
    started: Duration,
    permit: OwnedSemaphorePermit,
}

/// Which channel, if any, orders a broadcast envelope on this orderer.
enum Route {
    /// The channel that the envelope's header names orders the envelope.
    Channel(RequestClass, ChannelHandle),
    /// The system channel orders the envelope as a channel creation request. The second field is
    /// the number of existing channels.
    Creation(ChannelHandle, u64),
    /// This orderer has the channel but does not order it.
    NotOrderedHere(RequestClass, Unserved),
}

/// An envelope with its validation result.
struct Validated {
    labels: Labels,
    outcome: Result<(ChannelHandle, Submission), Rejection>,
    permit: OwnedSemaphorePermit,
}

/// A broadcast envelope whose response has yet to be sent to the client.
struct Queued {
    labels: Labels,
    /// The monotonic time at which the envelope was queued.
    since: Duration,
    outcome: Result<PendingSubmission, Rejection>,
    enqueued: bool,
    permit: OwnedSemaphorePermit,
}

impl crate::transport::grpc::Broadcast for Broadcast {
    fn broadcast(&self, caller: Caller, requests: Requests) -> Responses<BroadcastResponse> {
        self.serve(caller.address.to_string(), requests)
    }
}

impl Broadcast {
    /// Creates the Broadcast service. `ack` selects whether it returns `SUCCESS` when the leader
    /// has accepted a message or only when the message is committed.
    pub fn new(
        channels: Arc<dyn Channels>,
        validator: MessageValidator,
        ack: Ack,
        metrics: &BroadcastMetrics,
    ) -> Self {
        Self { channels, validator, ack, metrics: metrics.clone() }
    }

    /// Returns the responses to a stream of envelopes. `peer` identifies the client in log
    /// messages.
    ///
    /// Dropping the response stream discards the envelopes that are not yet queued. Queued
    /// envelopes may still be ordered.
    pub fn serve<S>(&self, peer: String, requests: S) -> Responses<BroadcastResponse>
    where
        S: Stream<Item = Result<RawEnvelope, tonic::Status>> + Send + 'static,
    {
        let peer: Arc<str> = peer.into();
        let budget = Arc::new(Semaphore::new(MAX_BYTES_IN_FLIGHT as usize));
        let this = self.clone();
        let reader = peer.clone();
        let received = requests.then(move |request| {
            let this = this.clone();
            let budget = budget.clone();
            let peer = reader.clone();
            async move { this.receive(&peer, request?, budget).await }
        });
        let validating = self.clone();
        let queuing = self.clone();
        let responder = self.clone();
        let responses = self.validator.pipeline(
            received,
            move |received| validating.validate_received(received),
            |validated| validated.outcome.is_ok(),
            move |validated| {
                let this = queuing.clone();
                async move { this.queue(validated).await }
            },
            move |queued| {
                let this = responder.clone();
                let peer = peer.clone();
                async move { this.respond(&peer, queued).await }
            },
        );
        let is_last = |response: &Result<BroadcastResponse, tonic::Status>| match response {
            Ok(response) => response.status() != Status::Success,
            Err(_) => true,
        };
        Box::pin(take_until_inclusive(responses, is_last))
    }

    async fn receive(
        &self,
        peer: &str,
        envelope: RawEnvelope,
        budget: Arc<Semaphore>,
    ) -> Result<Received, tonic::Status> {
        let permit = reserve(budget, &envelope).await?;
        let started = self.validator.clock.monotonic();
        let (labels, route) = self.find(peer, &envelope);
        Ok(Received { envelope, labels, route, started, permit })
    }

    /// Determines the envelope's metric labels and its route.
    fn find(&self, peer: &str, envelope: &RawEnvelope) -> (Labels, Result<Route, Rejection>) {
        let found = match checks::channel_header(envelope) {
            Ok(header) => {
                let route = self.resolve_route(&header);
                let is_unserved = match &route {
                    Ok(route) => !matches!(route, Route::Channel(..)),
                    Err(_) => self.is_unserved(&header),
                };
                (labels(&header, !is_unserved), route)
            }
            Err(rejection) => {
                let channel = UNKNOWN.to_owned();
                let kind = UNKNOWN.to_owned();
                let is_served = false;
                let labels = Labels { channel, is_served, kind };
                (labels, Err(rejection))
            }
        };
        if let (labels, Err(rejection)) = &found {
            // Fabric v3 and v2.5 log different texts, and scripts match either, so include both.
            let missing =
                if rejection.info == NO_SYSTEM_CHANNEL { "channel does not exist: " } else { "" };
            warn!(target: LOG,
                "[channel: {}] Could not get message processor for serving {peer}: \
                 {missing}{rejection}",
                labels.channel);
        }
        found
    }

    /// Returns whether the envelope names a channel that this orderer does not serve. That name
    /// must not become a metric label, because a client can invent it.
    fn is_unserved(&self, header: &ChannelHeader) -> bool {
        let found = self.channels.find(&header.channel_id);
        !matches!(found, ChannelLookup::Served(_))
    }

    fn resolve_route(&self, header: &ChannelHeader) -> Result<Route, Rejection> {
        let system = match self.channels.find(&header.channel_id) {
            ChannelLookup::Served(channel) => {
                return Ok(Route::Channel(checks::classify(header)?, channel));
            }
            ChannelLookup::Unserved(channel) => {
                return Ok(Route::NotOrderedHere(checks::classify(header)?, channel));
            }
            ChannelLookup::NotServed => {
                return Err(Rejection::new(Status::BadRequest, NO_SYSTEM_CHANNEL));
            }
            ChannelLookup::Unknown(system) => system,
        };
        match (checks::classify(header)?, system) {
            (RequestClass::Normal, _) => {
                Err(Rejection::new(Status::NotFound, "channel does not exist"))
            }
            (RequestClass::ConfigUpdate, SystemChannel::Served { channel, channels }) => {
                Ok(Route::Creation(channel, channels))
            }
            // Skip validation, because the system channel's writers policy does not govern who may
            // create channels.
            (RequestClass::ConfigUpdate, SystemChannel::Unserved(Unserved { reason, .. })) => {
                Err(Rejection::new(Status::ServiceUnavailable, reason))
            }
        }
    }

    fn validate_received(&self, received: Received) -> Validated {
        let Received { envelope, labels, route, started, permit } = received;
        let outcome = route.and_then(|route| self.validate_routed(route, envelope));
        let status =
            outcome.as_ref().map_or_else(|rejection| rejection.status, |_| Status::Success);
        let elapsed = self.validator.clock.monotonic().saturating_sub(started);
        let duration = self.metrics.validate_duration.with(labels.with(status));
        duration.observe(elapsed);
        Validated { labels, outcome, permit }
    }

    fn validate_routed(
        &self,
        route: Route,
        envelope: RawEnvelope,
    ) -> Result<(ChannelHandle, Submission), Rejection> {
        let validator = &self.validator;
        let (channel, view, validated) = match route {
            Route::Channel(RequestClass::Normal, channel) if channel.leader_validates() => {
                let view = channel.view().borrow().clone();
                let now = UnixTime(validator.clock.now_seconds());
                checks::validate_without_signature(&view.config, &envelope, &validator.rules, now)?;
                let submission = Submission {
                    envelope,
                    kind: MessageKind::Normal,
                    validated_at: None,
                    term: None,
                    ack: self.ack,
                    is_acknowledged: false,
                };
                return Ok((channel, submission));
            }
            Route::Channel(class, channel) => {
                let view = channel.view().borrow().clone();
                let validated = validator.validate(&view, class, &envelope);
                (channel, view, validated)
            }
            Route::Creation(system, channels) => {
                let view = system.view().borrow().clone();
                let validated = validator.validate_creation(&view, channels, &envelope);
                (system, view, validated)
            }
            Route::NotOrderedHere(class, channel) => {
                return Err(validator.reject_unserved(&channel, class, &envelope));
            }
        };
        let (envelope, kind) = validated?;
        let submission = Submission {
            envelope,
            kind,
            validated_at: Some(view.config.sequence()),
            term: None,
            ack: self.ack,
            is_acknowledged: false,
        };
        Ok((channel, submission))
    }

    async fn queue(&self, validated: Validated) -> Queued {
        let since = self.validator.clock.monotonic();
        let enqueued = validated.outcome.is_ok();
        let outcome = match validated.outcome {
            // Envelopes that follow a configuration update are validated against the new
            // configuration only if the client waits for the update's response. The pipeline cannot
            // wait for it here.
            Ok((channel, submission)) => channel.enqueue(submission).await.map_err(to_rejection),
            Err(rejection) => Err(rejection),
        };
        Queued { labels: validated.labels, since, outcome, enqueued, permit: validated.permit }
    }

    async fn respond(&self, peer: &str, queued: Queued) -> BroadcastResponse {
        let outcome = match queued.outcome {
            Ok(pending) => pending.wait().await.map_err(to_rejection),
            Err(rejection) => Err(rejection),
        };
        let (status, info) = match outcome {
            Ok(()) => (Status::Success, String::new()),
            Err(rejection) => (rejection.status, rejection.info),
        };
        let Labels { channel, kind, .. } = &queued.labels;
        let message_class =
            if kind == HeaderType::ConfigUpdate.as_str_name() { "config" } else { "normal" };
        match status {
            Status::Success => debug!(target: LOG,
                "[channel: {channel}] Broadcast has successfully enqueued message of type {kind} \
                 from {peer}"),
            Status::ServiceUnavailable if queued.enqueued => warn!(target: LOG,
                "[channel: {channel}] Rejecting broadcast of message from {peer} with \
                 SERVICE_UNAVAILABLE: rejected by Consenter: {info}"),
            _ => warn!(target: LOG,
                "[channel: {channel}] Rejecting broadcast of {message_class} message from {peer} \
                 because of error: {info}"),
        }
        let labels = queued.labels.with(status);
        if queued.enqueued {
            let now = self.validator.clock.monotonic();
            let elapsed = now.saturating_sub(queued.since);
            self.metrics.enqueue_duration.with(labels).observe(elapsed);
        }
        self.metrics.processed_count.with(labels).inc();
        drop(queued.permit);
        BroadcastResponse { status: status.into(), info }
    }
}

impl Labels {
    fn with(&self, status: Status) -> [&str; 3] {
        let channel = if self.is_served { &self.channel } else { UNKNOWN };
        [channel, &self.kind, status.as_str_name()]
    }
}

fn labels(header: &ChannelHeader, is_served: bool) -> Labels {
    let kind = match HeaderType::try_from(header.header_type) {
        Ok(known) => known.as_str_name().to_owned(),
        // A client can send any type number, so keep labels for a small range only.
        Err(_) if (-1..=99).contains(&header.header_type) => header.header_type.to_string(),
        Err(_) => UNKNOWN.to_owned(),
    };
    let name = &header.channel_id;
    let channel = if is_served {
        name.clone()
    } else {
        name.escape_debug().take(ChannelId::MAX_LENGTH).collect()
    };
    Labels { channel, is_served, kind }
}

fn to_rejection(error: SubmitError) -> Rejection {
    match error {
        SubmitError::Unavailable(reason) => Rejection::new(Status::ServiceUnavailable, reason),
        SubmitError::Rejected(rejection) => rejection,
    }
}

/// Yields items up to and including the first one for which `is_last` returns `true`. The stream
/// then ends without polling for another item, which a client that waits for the end would never
/// send.
fn take_until_inclusive<S>(
    items: S,
    is_last: impl Fn(&S::Item) -> bool + Send + Copy,
) -> impl Stream<Item = S::Item> + Send
where
    S: Stream + Send,
    S::Item: Send,
{
    stream::unfold(Some(Box::pin(items)), move |items| async move {
        let mut items = items?;
        let item = items.next().await?;
        let rest = (!is_last(&item)).then_some(items);
        Some((item, rest))
    })
}
