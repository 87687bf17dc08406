//! The flow driver: the task that owns the flow state machine, feeds it events and executes its
//! actions.
//!
//! Commits go to the database writer, which groups the commits of many flows. Requests from flows
//! are handled by [`FlowHost`] in separate tasks. Messages are sent through the [`MessageRouter`]
//! once their commit is durable. The [`Machine`], not the driver, makes all decisions about a flow.
//!
//! The driver runs the flows of the partitions that this instance has adopted, at first none.
//!
//! Other components reach the driver through [`DriverHandle`].

mod app_log;
mod audit;
mod handle;
mod releases;
mod starts;
mod transient_failures;

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use quorate_flow::{
    Action, Checkpoint, ClientId, Envelope, Event, FlowError, FlowId, FlowOutcome, FlowStart,
    FlowStatus, FlowTrace, HostError, HostRequest, Machine, Origin, Partition, PartitionSet,
    Recording, RecoveryToken, Reply, Selected, Selection, StepCommit, StoredHeader, standard,
};
use quorate_ledger::{StateAndRef, Timestamp};
use quorate_node_network::router::MessageRouter;
use quorate_runtime::tasks::{error_chain, panic_text};
use quorate_runtime::traces::{Span, SpanKind};
use quorate_runtime::{Clock, Entropy, Tasks, Traces};
use quorate_storage::{
    CommitError, Committed, FlowRecord, RejectionError, Store, UnitOfWork, Writer,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use self::app_log::AppLog;
pub use self::handle::DriverHandle;
pub(crate) use self::handle::OperatorAction;
pub use self::handle::command_channel;
use self::handle::{CommandChannel, DriverCommand, MAX_PARKED_MESSAGES, ReadError, Restoration};
use self::releases::Releases;
pub use self::starts::StartError;
pub use self::starts::rpc_origin;
use self::starts::{StartRegistry, StartRequest, StartedFlow, Starter};
use self::transient_failures::RetryLog;
use crate::change_log::encode_change;
use crate::host::{FlowCategory, FlowHost, stopping_error};
use crate::metrics::FlowMetrics;

/// The maximum number of events that the flow driver applies before it checks timers and completed
/// commits again.
const EVENTS_PER_ITERATION: usize = 256;

/// The delay before retrying a flow step that is known not to have been committed.
const COMMIT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The maximum number of retries of a flow step's database commit after transient errors.
const MAX_COMMIT_RETRIES: u32 = 20;

/// The delay before retrying a failed database read of a flow or message.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of attempts to read a flow or message from the database.
const MAX_READ_ATTEMPTS: u32 = 30;

/// The maximum number of flows and messages that are being read from the database or are waiting to
/// be applied.
///
/// When thousands of flows wake up together, this limit keeps them from starving other database
/// readers and from all being loaded into memory at once.
const MAX_CONCURRENT_READS: usize = 32;

/// The longest time that the flow driver sleeps while a flow timer is pending. A forward jump of
/// the clock is noticed within this time.
const MAX_SLEEP: Duration = Duration::from_secs(10);

pub struct DriverContext {
    pub machine: Machine,
    pub writer: Writer,
    pub store: Store,
    pub host: Arc<FlowHost>,
    pub router: Arc<MessageRouter>,
    pub clock: Clock,
    pub entropy: Entropy,
    pub metrics: FlowMetrics,
    pub traces: Traces,
    /// Whether each step also writes its flow change to the database, for other instances.
    pub shares_changes: bool,
    /// The task group in which requests from flows are handled.
    pub tasks: Tasks,
}

struct CommitResult {
    flow: Option<FlowId>,
    /// The partitions whose release waits for this commit.
    partitions: PartitionSet,
    summary: StepSummary,
    result: Result<Committed, CommitError>,
    /// The current token, if the commit was rejected because of an earlier one.
    token: Option<RecoveryToken>,
    /// Whether the commit was rejected because history was archived after the step had found it.
    is_lookup_outdated: bool,
}

/// The parts of a flow step that the driver needs again after the step is committed.
#[derive(Default)]
struct StepSummary {
    outcome: Option<FlowOutcome>,
    recorded: Vec<Recording>,
    found: quorate_flow::Found,
    /// The flow's trace span, if the flow finishes with this step.
    span: Option<Box<Span>>,
}

pub struct FlowDriver {
    context: DriverContext,
    channel: CommandChannel,
    /// A commit that the shutdown has abandoned returns `None`.
    commits: FuturesUnordered<BoxFuture<'static, Option<CommitResult>>>,
    starts: StartRegistry,
    releases: Releases,
    /// For each flow that awaits a node service, such as signing, a sender to cancel the request.
    request_cancellers: HashMap<FlowId, oneshot::Sender<()>>,
    /// Limits the flow driver's concurrent database reads to [`MAX_CONCURRENT_READS`].
    read_permits: Arc<Semaphore>,
    retry_log: RetryLog,
    app_log: AppLog,
}

impl FlowDriver {
    /// Creates a flow driver. It does nothing until [`FlowDriver::run`] is called.
    pub fn new(mut context: DriverContext, channel: CommandChannel) -> Self {
        context.machine.release(PartitionSet::ALL);
        Self {
            starts: StartRegistry::new(context.store.clone()),
            context,
            channel,
            commits: FuturesUnordered::new(),
            releases: Releases::new(),
            request_cancellers: HashMap::new(),
            read_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_READS)),
            retry_log: RetryLog::default(),
            app_log: AppLog::default(),
        }
    }

    /// Drives flows until shutdown is requested, then completes the commits in progress. The next
    /// active instance resumes all other work.
    pub fn run(self) -> BoxFuture<'static, ()> {
        // The body of an `async fn` would be compiled in the caller's crate.
        Box::pin(self.drive())
    }

    async fn drive(mut self) {
        let shutdown = self.context.tasks.shutdown().clone();
        loop {
            let running = self.context.machine.len();
            self.channel
                .running
                .send_if_modified(|published| std::mem::replace(published, running) != running);
            self.publish_restoration();
            let selecting = self.context.host.waiting_selections();
            self.context.metrics.selecting.set(selecting as i64);
            self.context.metrics.set_flow_counts(
                &self.context.machine.counts(),
                self.context.machine.held(),
                self.channel.commands.len(),
            );
            tokio::select! {
                biased;
                () = shutdown.requested() => break,
                () = self.run_once() => {}
            }
        }
        // A slow side effect must not delay another instance, which repeats the request anyway.
        if self.context.shares_changes {
            for (_, cancel) in self.request_cancellers.drain() {
                let _ = cancel.send(());
            }
        }
        while let Some(completed) = self.commits.next().await {
            // Notify waiting callers and the router, but do not advance the state machine.
            if let Some(CommitResult { flow: Some(flow), result: Ok(committed), .. }) = completed {
                self.notify_started(flow);
                self.context.router.enqueued(committed.outgoing);
            }
        }
    }

    /// Waits for the next event and applies it to the flow state machine.
    ///
    /// No event source can starve the others: the branches are polled in random order, and timers
    /// are checked on every call.
    async fn run_once(&mut self) {
        let sleep = self.until_next_wakeup();
        tokio::select! {
            Some(done) = self.commits.next(), if !self.commits.is_empty() => {
                self.on_commit_result(done);
                // Other commits that are already complete belong to the same group commit.
                for _ in 1..EVENTS_PER_ITERATION {
                    match self.commits.next().now_or_never() {
                        Some(Some(done)) => self.on_commit_result(done),
                        _ => break,
                    }
                }
            }
            (stored, waiting) = self.starts.next_lookup() => {
                for request in waiting {
                    if let Some(request) = self.starts.resolve(&stored, request) {
                        self.start(request);
                    }
                }
            }
            Some(input) = self.channel.commands.recv() => {
                self.apply(input);
                for _ in 1..EVENTS_PER_ITERATION {
                    match self.channel.commands.try_recv() {
                        Ok(input) => self.apply(input),
                        Err(_) => break,
                    }
                }
            }
            () = sleep => {}
        }
        while let Some((partitions, done)) = self.releases.take_idle() {
            self.finish_release(partitions);
            let _ = done.send(());
        }
        let wakeup = self.context.machine.next_wakeup();
        if wakeup.is_some_and(|at| at <= self.now()) {
            self.handle_event(Event::Tick);
        }
    }

    fn begin_release(&mut self, partitions: PartitionSet) {
        self.context.machine.begin_release(partitions);
        let adopted = &self.channel.partitions;
        adopted.send_modify(|adopted| *adopted = adopted.difference(partitions));
        // Cancel requests instead of awaiting them, because a side effect or an HSM may hang. The
        // next owner repeats them.
        let cancellers = &mut self.request_cancellers;
        for (_, cancel) in cancellers.extract_if(|flow, _| partitions.contains_flow(*flow)) {
            let _ = cancel.send(());
        }
    }

    fn finish_release(&mut self, partitions: PartitionSet) {
        self.context.machine.release(partitions);
        // These flows never committed, so the next owner will not find them.
        for request in self.starts.release(partitions) {
            self.request_start(request);
        }
        self.handle_event(Event::Tick);
    }

    fn until_next_wakeup(&self) -> impl Future<Output = ()> + Send + 'static {
        let wakeup = self.context.machine.next_wakeup();
        let wait = wakeup.map(|at| at.since(self.now()));
        async move {
            match wait {
                Some(wait) => tokio::time::sleep(wait.min(MAX_SLEEP)).await,
                None => std::future::pending().await,
            }
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_micros(self.context.clock.now_micros())
    }

    fn restore(&mut self, checkpoint: Box<Checkpoint>) {
        let flow = checkpoint.flow;
        let start = checkpoint.start.clone();
        let seed = self.context.entropy.bytes();
        self.handle_event(Event::Restore { checkpoint, seed });
        // A flow that was killed while being loaded no longer exists, and its client id is free.
        if self.context.machine.class(flow).is_some() {
            self.starts.register(flow, &start, None);
        }
    }

    fn restore_headers(&mut self, headers: Vec<StoredHeader>, missing: Vec<FlowId>) {
        for stored in headers {
            self.starts.register(stored.flow(), stored.start(), None);
            let stored = Box::new(stored);
            let seed = self.context.entropy.bytes();
            self.handle_event(Event::RestoreHeader { stored, seed });
        }
        for flow in missing {
            let reason = ReadError::Missing.to_string();
            self.handle_event(Event::NotRestored { flow, reason });
        }
    }

    fn publish_restoration(&self) {
        let machine = &self.context.machine;
        let state = match machine.is_restoring() {
            false => Restoration::Complete,
            true if machine.parked() < MAX_PARKED_MESSAGES => Restoration::InProgress,
            true => Restoration::Congested,
        };
        let published = &self.channel.restoration;
        published.send_if_modified(|published| std::mem::replace(published, state) != state);
    }

    fn apply(&mut self, command: DriverCommand) {
        match command {
            DriverCommand::Start(request) => self.request_start(request),
            DriverCommand::Deliver { inbox, envelope, .. } => {
                let seed = self.context.entropy.bytes();
                self.handle_event(Event::Deliver { inbox, envelope: Box::new(envelope), seed });
            }
            DriverCommand::Restore(flows, completed) => {
                for checkpoint in flows {
                    self.restore(Box::new(checkpoint));
                }
                let _ = completed.send(());
            }
            DriverCommand::Expect(flows, done) => {
                for (flow, class, origin) in flows {
                    self.context.machine.expect_flow(flow, &class, &origin);
                }
                self.publish_restoration();
                let _ = done.send(());
            }
            DriverCommand::RestoreHeaders { headers, missing, done } => {
                self.restore_headers(headers, missing);
                let _ = done.send(());
            }
            DriverCommand::HostResult { flow, sequence, result } => {
                self.request_cancellers.remove(&flow);
                self.releases.work_ended(Partition::of_flow(flow));
                let failed = result.is_err();
                self.handle_event(Event::HostResult { flow, sequence, result });
                if failed && let Some(failure) = self.context.machine.transient_failure(flow) {
                    let now = self.context.clock.monotonic();
                    self.retry_log.log_failure(now, flow, failure);
                }
            }
            DriverCommand::Loaded { flow, result, .. } => {
                self.releases.work_ended(Partition::of_flow(flow));
                match result {
                    Ok(checkpoint) => self.restore(checkpoint),
                    Err(error) => {
                        let reason = error_chain(&error);
                        self.handle_event(Event::NotRestored { flow, reason });
                    }
                }
            }
            DriverCommand::Fetched { flow, inbox, result, .. } => {
                self.releases.work_ended(Partition::of_flow(flow));
                self.handle_event(Event::Fetched {
                    flow,
                    inbox,
                    // The state machine shows only the outermost message of the error.
                    result: result.map_err(|error| error_chain(&error).into()),
                });
            }
            DriverCommand::BeginAdoption(partitions) => {
                self.context.machine.begin_adoption(partitions);
            }
            DriverCommand::FinishAdoption(partitions, done) => {
                self.context.machine.finish_adoption(partitions);
                let partitions = partitions.intersection(self.context.machine.partitions());
                let adopted = &self.channel.partitions;
                adopted.send_modify(|adopted| *adopted = adopted.union(partitions));
                self.handle_event(Event::Tick);
                let _ = done.send(());
            }
            DriverCommand::Release(partitions, done) => {
                self.begin_release(partitions);
                self.releases.add(partitions, done);
            }
            DriverCommand::OperatorAction { flow, action, reply } => {
                let _ = reply.send(self.apply_action(flow, action));
            }
            DriverCommand::KillIfUncommitted(flow, reply) => {
                let _ = reply.send(match self.context.machine.view(flow) {
                    Some(view) if !view.commitments.is_empty() => Err(view.commitments),
                    _ => Ok(self.apply_action(flow, OperatorAction::Kill)),
                });
            }
            DriverCommand::ActiveTransactions(reply) => {
                let _ = reply.send(self.context.machine.active_transactions().collect());
            }
            DriverCommand::SetDraining(draining) => {
                self.context.machine.set_draining(draining);
                // The tick admits any held messages that may now start flows.
                self.handle_event(Event::Tick);
            }
            DriverCommand::SetNetworkView(network_view) => {
                self.context.machine.set_network_view(network_view)
            }
            DriverCommand::SetApplications(registry, contracts, reply) => {
                self.context.machine.set_applications(registry, contracts);
                let _ = reply.send(());
            }
            DriverCommand::SetUnavailableWorkers(workers) => {
                let now = self.now();
                self.context.machine.set_unavailable_workers(now, workers);
            }
            DriverCommand::AwaitsAnyWorker(workers, reply) => {
                let _ = reply.send(self.context.machine.awaits_any_worker(&workers));
            }
            DriverCommand::Snapshot(reply) => {
                // Only this task appends to the change log, so the position matches the views.
                let latest = self.channel.flows.changes.latest();
                let views = self.context.machine.views();
                let views = views.filter(|view| self.is_listed(view.flow));
                let _ = reply.send((latest, views.collect()));
            }
            DriverCommand::Hospital(reply) => {
                let views = self.context.machine.hospital_views();
                let _ = reply.send(views.filter(|view| self.is_listed(view.flow)).collect());
            }
            DriverCommand::CountScheduled(class, reply) => {
                let _ = reply.send(self.starts.count_scheduled(&class));
            }
            DriverCommand::Statuses(reply) => {
                let _ = reply.send(self.context.machine.statuses().collect());
            }
            DriverCommand::Views(flows, reply) => {
                let views = flows.into_iter();
                let views = views.filter_map(|flow| self.context.machine.view(flow));
                let _ = reply.send(views.collect());
            }
            DriverCommand::FindByClientId(client_id, reply) => {
                let found = self.starts.find_by_client_id(&client_id);
                let _ = reply.send(found.filter(|flow| self.is_listed(*flow)));
            }
        }
    }

    /// Returns false for a flow that may still lose its client id to a flow on another instance.
    fn is_listed(&self, flow: FlowId) -> bool {
        !(self.context.writer.fence().is_shared() && self.starts.is_claiming_client_id(flow))
    }

    /// Returns `false` if no such flow is running.
    fn apply_action(&mut self, flow: FlowId, action: OperatorAction) -> bool {
        let machine = &self.context.machine;
        let exists = machine.partitions().contains_flow(flow) && machine.view(flow).is_some();
        if exists {
            tracing::info!(%flow, ?action, "applying an operator action to a flow");
            // Cancel the flow's host request, which may be hanging. A retried flow repeats
            // the request and gets the same result.
            if let Some(cancel) = self.request_cancellers.remove(&flow) {
                let _ = cancel.send(());
            }
            self.handle_event(match action {
                OperatorAction::Kill => Event::Kill { flow },
                OperatorAction::Pause => Event::Pause { flow },
                OperatorAction::Retry => Event::Retry { flow },
            });
        }
        exists
    }

    fn request_start(&mut self, request: StartRequest) {
        if let Some(request) = self.starts.admit(request) {
            self.start(request);
        }
    }

    /// Returns a random flow id in an adopted partition, or `None` if there is no such partition.
    fn new_flow_id(&self) -> Option<FlowId> {
        let adopted = *self.channel.partitions.borrow();
        let entropy = &self.context.entropy;
        let index = usize::from_le_bytes(entropy.bytes()).checked_rem(adopted.len())?;
        Some(FlowId::from_bytes(entropy.bytes()).in_partition(adopted.iter().nth(index)?))
    }

    fn start(&mut self, request: StartRequest) {
        let start = request.start;
        let reply = request.reply;
        let machine = &self.context.machine;
        let checked = machine.check_start(&start.origin, &start.class, &start.arguments);
        if let Err(rejection) = checked {
            let _ = reply.send(Err(rejection.into()));
            return;
        }
        // Fail fast during a database outage. Otherwise the start would block, and the caller would
        // time out without learning the cause.
        if let Some(outage) = self.context.writer.health().outage() {
            let _ = reply.send(Err(StartError::Store(outage.to_string())));
            return;
        }
        let Some(flow) = self.new_flow_id() else {
            let _ = reply.send(Err(StartError::Stopping));
            return;
        };
        let scope = request.scope;
        self.starts.register(flow, &start, Some(Starter { scope: scope.clone(), reply }));
        self.context.metrics.started.inc();
        let seed = self.context.entropy.bytes();
        let traced = self.context.traces.is_enabled();
        self.handle_event(Event::Start {
            flow,
            start,
            scope,
            trace: traced.then(|| FlowTrace::new(flow, request.parent)),
            seed,
        });
    }

    fn handle_event(&mut self, event: Event) {
        let now = self.now();
        for action in self.context.machine.handle(now, event) {
            self.execute(action);
        }
    }

    fn execute(&mut self, action: Action) {
        match action {
            Action::Commit(step) => self.commit(*step),
            Action::Discard { inbox, reply } => {
                self.queue_commit(None, StepSummary::default(), move || {
                    let mut unit = UnitOfWork::new();
                    unit.consumed.push(inbox.clone());
                    unit.outgoing.extend(reply.as_deref().cloned());
                    unit
                });
            }
            Action::EndSessions { inbox, messages } => {
                tracing::debug!(peer = %inbox.stream.peer, "ending the sessions that a peer has lost");
                // A restore sends a reset on every stream, and one warning is enough.
                if inbox.stream.partition == Partition::FIRST {
                    tracing::warn!(peer = %inbox.stream.peer,
                        "the peer's database was restored, so the flow sessions that were open \
                         with that peer fail");
                }
                self.queue_commit(None, StepSummary::default(), move || {
                    let mut unit = UnitOfWork::new();
                    unit.consumed.push(inbox.clone());
                    unit.outgoing.clone_from(&messages);
                    unit
                });
            }
            Action::Execute { flow, sequence, request } => {
                self.spawn_request(flow, sequence, request)
            }
            Action::Log { flow, class, level, message } => {
                self.app_log.write(flow, &class, level, &message);
            }
            Action::Load { flow } => {
                self.releases.work_started(Partition::of_flow(flow));
                let store = self.context.store.clone();
                let read = move || {
                    let store = store.clone();
                    async move { Ok(store.checkpoint(flow).await?.map(Box::new)) }
                };
                self.spawn_read("load flow", read, move |result, _permit| DriverCommand::Loaded {
                    flow,
                    result,
                    _permit,
                });
            }
            Action::Fetch { flow, inbox } => {
                self.releases.work_started(Partition::of_flow(flow));
                let store = self.context.store.clone();
                let id = inbox.clone();
                let buffered = self.context.writer.buffered_message(&id);
                let read = move || {
                    let store = store.clone();
                    let id = id.clone();
                    let buffered = buffered.clone();
                    async move {
                        match buffered {
                            Some(envelope) => Ok(Some(envelope)),
                            None => store.inbox_message(&id).await,
                        }
                    }
                };
                self.spawn_read("fetch message", read, move |bytes, _permit| {
                    DriverCommand::Fetched {
                        flow,
                        inbox,
                        result: bytes.and_then(|bytes| Ok(Box::new(Envelope::decode(&bytes)?))),
                        _permit,
                    }
                });
            }
        }
    }

    /// Spawns a task that serves a flow's request to the node and sends the result to the driver.
    fn spawn_request(&mut self, flow: FlowId, sequence: u32, request: HostRequest) {
        let host = Arc::clone(&self.context.host);
        let category = self.flow_category(flow);
        if let HostRequest::Sign { id, .. } = &request
            && !matches!(category, FlowCategory::System)
        {
            audit::log(&self.context.machine, flow, Some(*id), "signing a transaction");
        }
        let (cancel, cancelled) = oneshot::channel();
        self.request_cancellers.insert(flow, cancel);
        self.releases.work_started(Partition::of_flow(flow));
        let commands = self.channel.flows.commands.clone();
        let timer = self.context.metrics.start_request_timer(request.kind());
        let may_wait = FlowHost::may_wait(&request);
        let shutdown = self.context.tasks.shutdown().clone();
        self.context.tasks.spawn("request", async move {
            // Box the future: it is large, and a task is moved several times before it starts.
            let response_future = Box::pin(host.handle_request(flow, category, sequence, request));
            let response = async {
                tokio::select! {
                    response = response_future => response,
                    () = shutdown.requested(), if may_wait => Err(stopping_error()),
                    Ok(()) = cancelled => {
                        Err(HostError::Transient("an operator cancelled the request".to_owned()))
                    }
                }
            };
            let response = AssertUnwindSafe(response);
            // Turn a panic into an error, because the state machine waits forever for a result.
            let result = response.catch_unwind().await.unwrap_or_else(|panic| {
                let reason = format!(
                    "the handler of operation {sequence} panicked: {}",
                    panic_text(panic.as_ref())
                );
                tracing::error!(%flow, "{reason}");
                Err(FlowError::NeedsOperator(reason).into())
            });
            drop(timer);
            let command = DriverCommand::HostResult { flow, sequence, result };
            let _ = commands.send(command).await;
        });
    }

    /// Spawns a task that reads data for a flow, retrying while the database is unavailable. The
    /// result is sent back to the driver as a command.
    fn spawn_read<T, F>(
        &self,
        task_name: &'static str,
        read: impl Fn() -> F + Send + 'static,
        into_command: impl FnOnce(Result<T, ReadError>, OwnedSemaphorePermit) -> DriverCommand
        + Send
        + 'static,
    ) where
        T: Send + 'static,
        F: Future<Output = Result<Option<T>, quorate_storage::Error>> + Send,
    {
        let commands = self.channel.flows.commands.clone();
        let permits = Arc::clone(&self.read_permits);
        let shutdown = self.context.tasks.shutdown().clone();
        self.context.tasks.spawn(task_name, async move {
            let Some(Ok(permit)) = shutdown.run(permits.acquire_owned()).await else {
                return;
            };
            let mut attempt = 0;
            let result = loop {
                attempt += 1;
                match read().await {
                    Ok(Some(found)) => break Ok(found),
                    Ok(None) => break Err(ReadError::Missing),
                    Err(error) if error.is_transient() && attempt < MAX_READ_ATTEMPTS => {
                        tracing::warn!(error = %error_chain(&error),
                            "cannot {task_name}, retrying");
                    }
                    Err(error) => break Err(ReadError::Store(error)),
                }
                tokio::select! {
                    () = shutdown.requested() => return,
                    () = tokio::time::sleep(READ_RETRY_DELAY) => {}
                }
            };
            let _ = commands.send(into_command(result, permit)).await;
        });
    }

    /// Returns the flow's trace span if tracing is on and the flow finishes with this step.
    fn final_span(&self, step: &StepCommit) -> Option<Span> {
        let traced = self.context.traces.is_enabled();
        let outcome = step.outcome.as_ref().filter(|_| traced)?;
        let FlowTrace { own, parent } = self.context.machine.trace(step.flow)?;
        let view = self.context.machine.view(step.flow)?;
        let (kind, peer) = match &view.origin {
            Origin::Peer { name } => (SpanKind::Server, Some(name.to_string())),
            _ => (SpanKind::Internal, None),
        };
        let mut attributes = vec![("flow.id", step.flow.to_string())];
        attributes.extend(peer.map(|peer| ("flow.counterparty", peer)));
        attributes.extend(view.client_id.map(|id| ("flow.client.id", id.to_string())));
        Some(Span {
            trace_id: own.trace,
            span_id: own.span,
            parent_id: parent.map(|parent| parent.span),
            name: view.class,
            kind,
            times: (view.started_at.as_micros(), 0),
            attributes,
            error: match outcome {
                FlowOutcome::Completed { .. } => None,
                FlowOutcome::Failed { error } => Some(error.clone()),
                FlowOutcome::Killed => Some("killed by an operator".to_owned()),
                FlowOutcome::Unknown(unknown) => Some(unknown.to_string()),
            },
        })
    }

    fn flow_category(&self, flow: FlowId) -> FlowCategory {
        match self.context.machine.class(flow) {
            Some((class, _)) if standard::is_system(class) => FlowCategory::System,
            Some((_, true)) => FlowCategory::Responder,
            _ => FlowCategory::Initiator,
        }
    }

    fn commit(&mut self, step: StepCommit) {
        let flow = step.flow;
        audit::log_step(&self.context.machine, &step);
        if step.status == FlowStatus::Hospitalised {
            let view = self.context.machine.view(flow);
            let reason = view.and_then(|view| view.hospital_reason);
            self.context.metrics.hospitalised.inc();
            tracing::warn!(
                %flow,
                reason = reason.unwrap_or_default(),
                "the flow was hospitalised; see `flow list`, then retry or kill it"
            );
        }
        let summary = StepSummary {
            outcome: step.outcome.clone(),
            recorded: step.recordings.clone(),
            found: step.found.clone(),
            span: self.final_span(&step).map(Box::new),
        };
        let change = self.context.shares_changes.then(|| {
            let outcome = step.outcome.clone();
            encode_change(flow, outcome.and_then(|it| self.final_record(flow, it)))
        });
        let lock = self.context.machine.pending_lock(flow).and_then(|(sequence, request)| {
            self.context.host.first_lock_attempt(flow, sequence, request)
        });
        let outcome = step.outcome.as_ref();
        let retry = outcome.and_then(|it| self.starts.get(flow)?.scheduled_retry(it, self.now()));
        self.queue_commit(Some(flow), summary, move || {
            let mut unit = UnitOfWork::step(step.clone());
            unit.lock.clone_from(&lock);
            unit.rescheduled.extend(retry.clone());
            unit.flow_changes.extend(change.clone());
            unit
        });
    }

    /// Queues a database commit for the flow driver. `unit` builds the work for each attempt.
    ///
    /// A step that records transactions waits for any [audit](crate::forgeries) that is due. Steps
    /// of other flows may commit before it. A shutdown abandons it, and the next owner repeats it.
    fn queue_commit(
        &mut self,
        flow: Option<FlowId>,
        summary: StepSummary,
        unit: impl Fn() -> UnitOfWork + Send + Sync + 'static,
    ) {
        let writer = self.context.writer.clone();
        let store = self.context.store.clone();
        let partitions = match flow {
            Some(flow) => Partition::of_flow(flow).into(),
            // The commit consumes a message, which may belong to any owned partition.
            None => self.context.machine.partitions(),
        };
        self.releases.work_started(partitions);
        let host = Arc::clone(&self.context.host);
        let forgeries = host.forgeries();
        let now = self.now();
        let shutdown = self.context.tasks.shutdown().clone();
        self.commits.push(Box::pin(async move {
            let permit = forgeries.permit(&summary.recorded, now, &shutdown).await?;
            let permitted = || {
                let mut unit = unit();
                unit.settings.extend(permit.setting.clone());
                unit
            };
            let result = commit_with_retries(&writer, permitted).await;
            let mut token = None;
            if let Err(CommitError::Rejected(reason)) = &result
                && let RejectionError::NotaryRecovered(notary) = &**reason
            {
                // If this read fails, the repeated step is rejected again.
                token = Box::pin(store.recovery_token(notary)).await.ok();
            }
            let is_lookup_outdated = matches!(&result, Err(CommitError::Rejected(reason))
                if matches!(**reason, RejectionError::Archived))
                && Box::pin(host.forget_archived(&summary.found, &summary.recorded)).await;
            Some(CommitResult { flow, partitions, summary, result, token, is_lookup_outdated })
        }));
    }

    fn on_commit_result(&mut self, completed: Option<CommitResult>) {
        let Some(completed) = completed else { return };
        self.releases.work_ended(completed.partitions);
        if let Some(token) = completed.token {
            self.context.machine.set_recovery_token(token);
        }
        let summary = completed.summary;
        match (completed.flow, completed.result) {
            (flow, Ok(committed)) => {
                self.context.router.enqueued(committed.outgoing);
                if let Some(mut span) = summary.span {
                    span.times.1 = self.context.clock.now_micros();
                    self.context.traces.record(*span);
                }
                if !summary.recorded.is_empty() {
                    self.context.host.cache_recorded(&summary.recorded);
                }
                let Some(flow) = flow else {
                    return;
                };
                self.context.metrics.checkpoints.inc();
                self.notify_started(flow);
                let final_record = summary.outcome.and_then(|outcome| {
                    self.log_failure(flow, &outcome);
                    self.on_flow_finished(flow, outcome)
                });
                self.resume_after_commit(flow, committed.locked);
                self.channel.flows.changes.push(flow, final_record);
            }
            (Some(flow), Err(_)) if completed.is_lookup_outdated => {
                tracing::info!(%flow, "repeating a flow step that has used archived history");
                self.handle_event(Event::LookupOutdated { flow });
            }
            (Some(flow), Err(CommitError::Rejected(reason)))
                if matches!(*reason, RejectionError::ClientIdTaken(_)) =>
            {
                // Another instance has committed a flow with this client id first. Handle the start
                // requests again, so that they return that flow.
                let reason = error_chain(reason.as_ref());
                self.handle_event(Event::CommitFailed { flow, reason });
                for request in self.starts.abandon(flow) {
                    self.request_start(request);
                }
            }
            (Some(flow), Err(CommitError::Rejected(reason)))
                if matches!(
                    *reason,
                    RejectionError::AlreadyProduced(_) | RejectionError::NotaryRecovered(_)
                ) =>
            {
                tracing::info!(%flow, %reason, "repeating a flow step");
                self.handle_event(Event::StepOutdated { flow });
            }
            (Some(flow), Err(CommitError::Rejected(reason))) => {
                // A scheduled flow can lose a race with the consumption of its state.
                let is_expected = matches!(*reason, RejectionError::NotScheduled(_));
                let reason = error_chain(reason.as_ref());
                if !is_expected {
                    tracing::error!(%flow, reason, "the database rejected a flow step");
                }
                for Starter { reply, .. } in self.starts.take_waiting(flow) {
                    let _ = reply.send(Err(StartError::Store(reason.clone())));
                }
                self.handle_event(Event::CommitFailed { flow, reason: reason.clone() });
                let final_record = match self.context.machine.view(flow) {
                    Some(_) => None,
                    None => self.on_start_rejected(flow, reason),
                };
                self.channel.flows.changes.push(flow, final_record);
            }
            (None, Err(CommitError::Rejected(reason))) => {
                // The message was already processed, so nothing is left to do.
                tracing::warn!(
                    reason = error_chain(reason.as_ref()),
                    "the database rejected the deletion of an inbox message"
                );
            }
            (_, Err(error)) => {
                // The database is unavailable or the lease is lost, so the instance stops serving.
                self.context.tasks.shutdown().root().fail(Arc::new(error));
            }
        }
    }

    /// Reports a flow's commit to the state machine. `locked` is the result of the flow's next
    /// request if that was a soft lock request which the commit has already granted. A flow does
    /// not run during its commit, so it is still suspended on that request.
    fn resume_after_commit(&mut self, flow: FlowId, mut locked: Option<Vec<StateAndRef>>) {
        let now = self.now();
        for action in self.context.machine.handle(now, Event::Committed { flow }) {
            if let Action::Execute {
                flow: requester,
                sequence,
                request: ref request @ (HostRequest::Lock(_) | HostRequest::Select(_)),
            } = action
                && let Some(states) = locked.take_if(|_| requester == flow)
            {
                let result = Ok(match request {
                    HostRequest::Select(_) => Reply::Selection(Selection::Locked(Selected {
                        states,
                        ..Selected::default()
                    })),
                    _ => Reply::States(states),
                });
                self.handle_event(Event::HostResult { flow, sequence, result });
            } else {
                self.execute(action);
            }
        }
    }

    /// Handles the database's rejection of a new flow's first commit: the flow does not exist, and
    /// its client id is freed.
    ///
    /// Returns a failure record for readers that have already seen the flow.
    fn on_start_rejected(&mut self, flow: FlowId, reason: String) -> Option<Arc<FlowRecord>> {
        let start = FlowStart { arguments: String::new(), ..self.starts.get(flow)?.clone() };
        let error = serde_json::to_string(&FlowError::failed(reason)).unwrap_or_default();
        self.starts.remove(flow);
        let outcome = FlowOutcome::Failed { error };
        Some(Arc::new(self.build_record(flow, start, None, outcome)))
    }

    fn notify_started(&mut self, flow: FlowId) {
        let waiting = self.starts.take_waiting(flow);
        if !waiting.is_empty()
            && let Some(start) = self.starts.get(flow)
        {
            let elapsed = self.now().since(start.started_at);
            self.context.metrics.start.observe(elapsed.as_secs_f64());
        }
        for (index, Starter { reply, .. }) in waiting.into_iter().enumerate() {
            let reattached = index > 0;
            let _ = reply.send(Ok(StartedFlow { flow, reattached }));
        }
    }

    /// Logs the failure of a flow. The client that started the flow also receives the error, but
    /// operators need it in the log.
    fn log_failure(&self, flow: FlowId, outcome: &FlowOutcome) {
        let FlowOutcome::Failed { error } = outcome else {
            return;
        };
        let Some(view) = self.context.machine.view(flow) else {
            return;
        };
        let started_by = audit::started_by(&view.origin);
        let client_id = view.client_id.as_ref().map(ClientId::as_str);
        tracing::info!(
            %flow,
            class = view.class,
            started_by,
            client_id,
            error = failure_message(error),
            "the flow failed"
        );
    }

    /// Records the metrics of a finished flow and returns its final record.
    fn on_flow_finished(&mut self, flow: FlowId, outcome: FlowOutcome) -> Option<Arc<FlowRecord>> {
        let record = self.final_record(flow, outcome)?;
        let success = record.status == FlowStatus::Completed;
        let elapsed = self.now().since(record.start.started_at);
        let metrics = &self.context.metrics;
        metrics.record_finished(&record.start.class, success, elapsed);
        self.starts.remove(flow);
        Some(Arc::new(record))
    }

    fn final_record(&self, flow: FlowId, outcome: FlowOutcome) -> Option<FlowRecord> {
        let view = self.context.machine.view(flow)?;
        let start = FlowStart {
            class: view.class,
            arguments: String::new(),
            client_id: view.client_id,
            origin: view.origin,
            started_at: view.started_at,
        };
        Some(self.build_record(flow, start, view.progress, outcome))
    }

    /// Builds the final record of a finished flow.
    ///
    /// `start` carries no arguments, because they may be large and are no longer needed.
    fn build_record(
        &self,
        flow: FlowId,
        start: FlowStart,
        progress: Option<String>,
        outcome: FlowOutcome,
    ) -> FlowRecord {
        let status = match &outcome {
            FlowOutcome::Completed { .. } => FlowStatus::Completed,
            FlowOutcome::Failed { .. } => FlowStatus::Failed,
            FlowOutcome::Killed | FlowOutcome::Unknown(_) => FlowStatus::Killed,
        };
        let fence = self.context.writer.fence();
        FlowRecord {
            flow,
            start,
            status,
            progress,
            outcome: Some(outcome),
            finished_at: Some(self.now()),
            owner: fence.instance().to_owned(),
            generation: fence.generation(),
        }
    }
}

/// Returns the message of a flow error that was stored as JSON.
pub fn failure_message(json: &str) -> String {
    serde_json::from_str::<FlowError>(json).map_or_else(|_| json.to_owned(), |e| e.to_string())
}

/// Commits to the database, retrying after transient errors, which mean that nothing was committed.
async fn commit_with_retries(
    writer: &Writer,
    unit: impl Fn() -> UnitOfWork,
) -> Result<Committed, CommitError> {
    let mut attempt = 0;
    let mut may_lock = true;
    loop {
        let mut unit = unit();
        unit.lock = unit.lock.take().filter(|_| may_lock);
        let has_lock = unit.lock.is_some();
        match writer.commit(unit).await {
            // A soft lock request that the database rejects must not take the step with it.
            Err(CommitError::Rejected(reason))
                if has_lock && matches!(*reason, RejectionError::Database(_)) =>
            {
                let reason = error_chain(reason.as_ref());
                tracing::debug!(reason, "retrying a flow step without its soft lock request");
                may_lock = false;
            }
            Err(CommitError::Transient(error)) if attempt < MAX_COMMIT_RETRIES => {
                attempt += 1;
                tracing::debug!(attempt, error = %error, "cannot commit a flow step, retrying");
                tokio::time::sleep(COMMIT_RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests;
