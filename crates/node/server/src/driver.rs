//! Drives the flow machine: one task that owns it, feeds it events and carries out its actions.
//!
//! Commits go to the store's writer, which merges those of many flows; requests of flows are
//! answered by [`Host`] in tasks of their own; messages go out through the [`Post`] once their
//! commit is durable. Nothing here decides anything about a flow: the [`Machine`] does.
//!
//! Others speak to it through [`Flows`] (`handle`). Who has started what, and whose a client id is, is in `starts`.

mod handle;
mod setbacks;
mod starts;

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use quorate_flow::{
    Action, Checkpoint, ClientId, Envelope, Event, FlowError, FlowId, FlowOutcome, FlowStart,
    FlowStatus, FlowTrace, HostError, Machine, Origin, Recording, StepCommit, standard,
};
use quorate_ledger::Timestamp;
use quorate_runtime::tasks::chain;
use quorate_runtime::traces::{Span, SpanKind};
use quorate_runtime::{Clock, Entropy, Tasks, Traces};
use quorate_storage::{CommitError, Committed, FlowRecord, Store, UnitOfWork, Writer};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

pub(crate) use self::handle::{Flows, Order, intake};
use self::handle::{Input, Intake};
use self::setbacks::Setbacks;
pub(crate) use self::starts::{StartError, is_owner, origin_of, start_by_client};
use self::starts::{Started, Starts, Wanted};
use crate::host::{Host, Pool};
use crate::instance::NodeError;
use crate::metrics::FlowMetrics;
use crate::post::Post;

/// Events applied before the loop looks at time and finished commits again.
const EVENTS_PER_TURN: usize = 256;

/// Pause before a step is offered to the store again that certainly was not committed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How often such a step is offered.
const RETRIES: u32 = 20;

/// Pause before a flow or a message is read from the store again.
const READ_PAUSE: Duration = Duration::from_secs(1);

/// How often that is tried.
const READ_RETRIES: u32 = 30;

/// Flows and messages that are being read from the store, or wait to be applied after that. When thousands of flows wake up
/// together, whoever else reads from the store still gets a turn, and they do not all come into memory at once.
const READS: usize = 32;

/// Longest sleep of the driver: a clock that was put forward is noticed after it.
const LONGEST_SLEEP: Duration = Duration::from_secs(10);

/// What the driver needs.
pub(crate) struct Parts {
    pub(crate) machine: Machine,
    pub(crate) writer: Writer,
    pub(crate) store: Store,
    pub(crate) host: Arc<Host>,
    pub(crate) post: Post,
    pub(crate) clock: Clock,
    pub(crate) entropy: Entropy,
    pub(crate) metrics: FlowMetrics,
    pub(crate) traces: Traces,
    /// Tasks that answer flows' requests.
    pub(crate) tasks: Tasks,
}

struct Done {
    flow: Option<FlowId>,
    summary: Summary,
    result: Result<Committed, CommitError>,
}

/// What is remembered of a step while it is being committed.
struct Summary {
    outcome: Option<FlowOutcome>,
    recorded: Vec<Recording>,
    /// Of a flow that ends with this step.
    span: Option<Box<Span>>,
}

/// The owner of the machine.
pub(crate) struct Driver {
    parts: Parts,
    intake: Intake,
    commits: FuturesUnordered<BoxFuture<'static, Done>>,
    starts: Starts,
    /// Breaks off the request that a flow has made.
    requests: HashMap<FlowId, oneshot::Sender<()>>,
    /// Places for what is read from the store, see [`READS`].
    reads: Arc<Semaphore>,
    setbacks: Setbacks,
}

impl Driver {
    /// A driver over these parts; it does nothing before [`Driver::run`].
    pub(crate) fn new(parts: Parts, intake: Intake) -> Self {
        Self {
            starts: Starts::new(parts.store.clone()),
            parts,
            intake,
            commits: FuturesUnordered::new(),
            requests: HashMap::new(),
            reads: Arc::new(Semaphore::new(READS)),
            setbacks: Setbacks::default(),
        }
    }

    /// Works until shutdown is requested. Steps that are being committed then are finished; the
    /// rest is taken up by whoever starts next.
    pub(crate) async fn run(mut self) {
        let shutdown = self.parts.tasks.shutdown().clone();
        loop {
            let running = self.parts.machine.len();
            self.intake
                .running
                .send_if_modified(|known| std::mem::replace(known, running) != running);
            self.parts.metrics.census(
                &self.parts.machine.census(),
                self.parts.machine.held(),
                self.intake.inputs.len(),
            );
            tokio::select! {
                biased;
                () = shutdown.requested() => break,
                () = self.turn() => {}
            }
        }
        while let Some(done) = self.commits.next().await {
            // Only waiters are told; the machine goes no further.
            if let (Some(flow), Ok(committed)) = (done.flow, done.result) {
                self.tell_started(flow);
                self.parts.post.enqueued(committed.outgoing);
            }
        }
    }

    /// Waits for something to happen and applies it. Whatever happens without a pause, the rest
    /// gets its turn: the branches are looked at in any order, and time is looked at every time.
    async fn turn(&mut self) {
        let sleep = self.until_next_wakeup();
        tokio::select! {
            Some(done) = self.commits.next(), if !self.commits.is_empty() => {
                self.committed(done);
                // Whatever else is finished by now belongs to the same group commit.
                for _ in 1..EVENTS_PER_TURN {
                    match self.commits.next().now_or_never() {
                        Some(Some(done)) => self.committed(done),
                        _ => break,
                    }
                }
            }
            (stored, waiting) = self.starts.looked_up() => {
                for wanted in waiting {
                    if let Some(wanted) = self.starts.settle(&stored, wanted) {
                        self.start(wanted);
                    }
                }
            }
            Some(input) = self.intake.inputs.recv() => {
                self.apply(input);
                for _ in 1..EVENTS_PER_TURN {
                    match self.intake.inputs.try_recv() {
                        Ok(input) => self.apply(input),
                        Err(_) => break,
                    }
                }
            }
            () = sleep => {}
        }
        if self
            .parts
            .machine
            .next_wakeup()
            .is_some_and(|at| at <= self.now())
        {
            self.feed(Event::Tick);
        }
    }

    fn until_next_wakeup(&self) -> impl Future<Output = ()> + Send + 'static {
        let wait = self
            .parts
            .machine
            .next_wakeup()
            .map(|at| at.since(self.now()));
        async move {
            match wait {
                Some(wait) => tokio::time::sleep(wait.min(LONGEST_SLEEP)).await,
                None => std::future::pending().await,
            }
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_micros(self.parts.clock.now_micros())
    }

    fn restore(&mut self, checkpoint: Box<Checkpoint>) {
        let (flow, start) = (checkpoint.flow, checkpoint.start.clone());
        let seed = self.parts.entropy.bytes();
        self.feed(Event::Restore { checkpoint, seed });
        // One that was killed while it was being read is gone, and its client id free.
        if self.parts.machine.view(flow).is_some() {
            self.starts.remember(flow, &start, None);
        }
    }

    fn apply(&mut self, input: Input) {
        match input {
            Input::Start(wanted) => {
                if let Some(wanted) = self.starts.admit(wanted) {
                    self.start(wanted);
                }
            }
            Input::Deliver {
                inbox, envelope, ..
            } => {
                let seed = self.parts.entropy.bytes();
                self.feed(Event::Deliver {
                    inbox,
                    envelope: Box::new(envelope),
                    seed,
                });
            }
            Input::Restore(flows, done) => {
                for checkpoint in flows {
                    self.restore(Box::new(checkpoint));
                }
                let _ = done.send(());
            }
            Input::HostResult {
                flow,
                sequence,
                result,
            } => {
                self.requests.remove(&flow);
                let failed = result.is_err();
                self.feed(Event::HostResult {
                    flow,
                    sequence,
                    result,
                });
                if failed && let Some(setback) = self.parts.machine.setback(flow) {
                    let now = self.parts.clock.monotonic();
                    self.setbacks.tell(now, flow, setback);
                }
            }
            Input::Loaded { flow, result, .. } => match result {
                Ok(checkpoint) => self.restore(checkpoint),
                Err(reason) => self.feed(Event::NotRestored { flow, reason }),
            },
            Input::Fetched {
                flow,
                inbox,
                result,
                ..
            } => self.feed(Event::Fetched {
                flow,
                inbox,
                result,
            }),
            Input::TakenUp => {
                self.parts.machine.set_taking_up(false);
                self.feed(Event::Tick);
            }
            Input::Order { flow, order, reply } => {
                let known = self.parts.machine.view(flow).is_some();
                if known {
                    tracing::info!(%flow, ?order, "an operator gave an order for a flow");
                    // It may hang: a flow that is set going again asks anew, and is answered the same.
                    if let Some(break_off) = self.requests.remove(&flow) {
                        let _ = break_off.send(());
                    }
                    self.feed(match order {
                        Order::Kill => Event::Kill { flow },
                        Order::Pause => Event::Pause { flow },
                        Order::Retry => Event::Retry { flow },
                    });
                }
                let _ = reply.send(known);
            }
            Input::Draining(draining) => {
                self.parts.machine.set_draining(draining);
                // Lets in what was held, if it may.
                self.feed(Event::Tick);
            }
            Input::Surroundings(surroundings) => self.parts.machine.set_surroundings(surroundings),
            Input::Snapshot(reply) => {
                // Only here is anything noted, so nothing comes between the two.
                let latest = self.intake.flows.changes.latest();
                let _ = reply.send((latest, self.parts.machine.views().collect()));
            }
            Input::Views(flows, reply) => {
                let views = flows.into_iter();
                let views = views.filter_map(|flow| self.parts.machine.view(flow));
                let _ = reply.send(views.collect());
            }
            Input::OfClient(client_id, reply) => {
                let _ = reply.send(self.starts.of_client(&client_id));
            }
        }
    }

    fn start(&mut self, wanted: Wanted) {
        let Wanted {
            start,
            parent,
            reply,
        } = wanted;
        if let Err(refused) = self
            .parts
            .machine
            .check_start(&start.class, &start.arguments)
        {
            let _ = reply.send(Err(refused.into()));
            return;
        }
        // It would wait for as long as whoever asks, who would never hear why.
        if let Some(trouble) = self.parts.writer.writes().trouble() {
            let _ = reply.send(Err(StartError::Store(trouble.to_string())));
            return;
        }
        let flow = FlowId::from_bytes(self.parts.entropy.bytes());
        self.starts.remember(flow, &start, Some(reply));
        self.parts.metrics.started.inc();
        let seed = self.parts.entropy.bytes();
        let traced = self.parts.traces.is_on();
        self.feed(Event::Start {
            flow,
            start,
            trace: traced.then(|| FlowTrace::of(flow, parent)),
            seed,
        });
    }

    fn feed(&mut self, event: Event) {
        let now = self.now();
        for action in self.parts.machine.handle(now, event) {
            self.carry_out(action);
        }
    }

    fn carry_out(&mut self, action: Action) {
        match action {
            Action::Commit(step) => self.commit(*step),
            Action::Discard { inbox, reply } => {
                let writer = self.parts.writer.clone();
                self.commits.push(Box::pin(async move {
                    let unit = || {
                        let mut unit = UnitOfWork::new();
                        unit.consumed.push(inbox.clone());
                        unit.outgoing.extend(reply.as_deref().cloned());
                        unit
                    };
                    Done {
                        flow: None,
                        summary: Summary {
                            outcome: None,
                            recorded: Vec::new(),
                            span: None,
                        },
                        result: commit_stubbornly(&writer, unit).await,
                    }
                }));
            }
            Action::Execute {
                flow,
                sequence,
                request,
            } => {
                let host = Arc::clone(&self.parts.host);
                let pool = self.pool(flow);
                let (break_off, broken_off) = oneshot::channel();
                self.requests.insert(flow, break_off);
                let inputs = self.intake.flows.inputs.clone();
                let timer = self.parts.metrics.request(request.kind());
                self.parts.tasks.spawn("request", async move {
                    // It is large, and a task is moved a few times before it starts.
                    let answered = Box::pin(host.answer(flow, pool, sequence, request));
                    let answer = async {
                        tokio::select! {
                            answer = answered => answer,
                            Ok(()) = broken_off => {
                                Err(HostError::Transient("an operator has broken it off".to_owned()))
                            }
                        }
                    };
                    let answer = AssertUnwindSafe(answer);
                    // An answer there must be: the machine waits for it, however long it takes.
                    let result = answer.catch_unwind().await.unwrap_or_else(|panic| {
                        let why = format!(
                            "answering operation {sequence} panicked: {}",
                            panic_text(panic.as_ref())
                        );
                        tracing::error!(%flow, "{why}");
                        Err(FlowError::NeedsCare(why).into())
                    });
                    drop(timer);
                    let _ = inputs
                        .send(Input::HostResult {
                            flow,
                            sequence,
                            result,
                        })
                        .await;
                });
            }
            Action::Load { flow } => {
                let store = self.parts.store.clone();
                let read = move || {
                    let store = store.clone();
                    async move { Ok(store.checkpoint(flow).await?.map(Box::new)) }
                };
                self.read("load flow", read, move |result, _place| Input::Loaded {
                    flow,
                    result,
                    _place,
                });
            }
            Action::Fetch { flow, inbox } => {
                let (store, id) = (self.parts.store.clone(), inbox.clone());
                let read = move || {
                    let (store, id) = (store.clone(), id.clone());
                    async move { store.inbox_message(&id).await }
                };
                self.read("fetch message", read, move |bytes, _place| Input::Fetched {
                    flow,
                    inbox,
                    result: bytes.and_then(|bytes| match Envelope::decode(&bytes) {
                        Ok(envelope) => Ok(Box::new(envelope)),
                        Err(error) => Err(chain(&error)),
                    }),
                    _place,
                });
            }
        }
    }

    /// Reads something that a flow needs, again and again while the store is out of reach, and says what came of it.
    fn read<T, F>(
        &self,
        what: &'static str,
        read: impl Fn() -> F + Send + 'static,
        answer: impl FnOnce(Result<T, String>, OwnedSemaphorePermit) -> Input + Send + 'static,
    ) where
        T: Send + 'static,
        F: Future<Output = Result<Option<T>, quorate_storage::Error>> + Send,
    {
        let inputs = self.intake.flows.inputs.clone();
        let places = Arc::clone(&self.reads);
        let shutdown = self.parts.tasks.shutdown().clone();
        self.parts.tasks.spawn(what, async move {
            let place = tokio::select! {
                () = shutdown.requested() => return,
                place = places.acquire_owned() => place,
            };
            let Ok(place) = place else {
                return;
            };
            let mut attempt = 0;
            let result = loop {
                attempt += 1;
                match read().await {
                    Ok(Some(found)) => break Ok(found),
                    Ok(None) => break Err("it is no longer in the database".to_owned()),
                    Err(error) if error.is_transient() && attempt < READ_RETRIES => {
                        tracing::warn!(error = %chain(&error), "cannot {what} yet");
                    }
                    Err(error) => break Err(chain(&error)),
                }
                tokio::select! {
                    () = shutdown.requested() => return,
                    () = tokio::time::sleep(READ_PAUSE) => {}
                }
            };
            let _ = inputs.send(answer(result, place)).await;
        });
    }

    /// The span of a flow that ends with this step.
    fn span_of(&self, step: &StepCommit) -> Option<Span> {
        let outcome = step
            .outcome
            .as_ref()
            .filter(|_| self.parts.traces.is_on())?;
        let FlowTrace { own, parent } = self.parts.machine.trace(step.flow)?;
        let view = self.parts.machine.view(step.flow)?;
        let (kind, peer) = match &view.origin {
            Origin::Peer { name } => (SpanKind::Server, Some(name.to_string())),
            _ => (SpanKind::Internal, None),
        };
        let mut attributes = vec![("flow.id", step.flow.to_string())];
        attributes.extend(peer.map(|peer| ("flow.counterparty", peer)));
        attributes.extend(view.client_id.map(|id| ("flow.client.id", id.to_string())));
        Some(Span {
            trace: own.trace,
            span: own.span,
            parent: parent.map(|parent| parent.span),
            name: view.class,
            kind,
            times: (view.started_at.as_micros(), 0),
            attributes,
            error: match outcome {
                FlowOutcome::Completed { .. } => None,
                FlowOutcome::Failed { error } => Some(error.clone()),
                FlowOutcome::Killed => Some("killed by an operator".to_owned()),
            },
        })
    }

    fn pool(&self, flow: FlowId) -> Pool {
        match self.parts.machine.class(flow) {
            Some((class, _)) if standard::is_system(class) => Pool::System,
            Some((_, true)) => Pool::Answering,
            _ => Pool::Own,
        }
    }

    fn commit(&mut self, step: StepCommit) {
        let flow = step.flow;
        if step.status == FlowStatus::Hospitalised {
            let why = self.parts.machine.view(flow).and_then(|view| view.ailment);
            self.parts.metrics.hospitalised.inc();
            tracing::warn!(
                %flow,
                why = why.unwrap_or_default(),
                "the flow was hospitalised; see `flow list`, then retry or kill it"
            );
        }
        let summary = Summary {
            outcome: step.outcome.clone(),
            recorded: step.recordings.clone(),
            span: self.span_of(&step).map(Box::new),
        };
        let writer = self.parts.writer.clone();
        self.commits.push(Box::pin(async move {
            let unit = || UnitOfWork::step(step.clone());
            Done {
                flow: Some(flow),
                summary,
                result: commit_stubbornly(&writer, unit).await,
            }
        }));
    }

    fn committed(&mut self, done: Done) {
        let Done {
            flow,
            summary,
            result,
        } = done;
        match (flow, result) {
            (flow, Ok(committed)) => {
                self.parts.post.enqueued(committed.outgoing);
                if let Some(mut span) = summary.span {
                    span.times.1 = self.parts.clock.now_micros();
                    self.parts.traces.record(*span);
                }
                if !summary.recorded.is_empty() {
                    self.parts.host.recorded(&committed.vault_updates);
                    self.parts.host.remember(&summary.recorded);
                }
                let Some(flow) = flow else {
                    return;
                };
                self.parts.metrics.checkpoints.inc();
                self.tell_started(flow);
                let end = summary.outcome.and_then(|outcome| {
                    self.tell_failure(flow, &outcome);
                    self.ended(flow, outcome)
                });
                self.feed(Event::Committed { flow });
                self.intake.flows.changes.push(flow, end);
            }
            (Some(flow), Err(CommitError::Refused(reason))) => {
                let reason = chain(reason.as_ref());
                tracing::error!(%flow, reason, "the store refused a flow's step");
                for reply in self.starts.take_waiting(flow) {
                    let _ = reply.send(Err(StartError::Store(reason.clone())));
                }
                let event = Event::CommitFailed {
                    flow,
                    reason: reason.clone(),
                };
                self.feed(event);
                let end = match self.parts.machine.view(flow) {
                    Some(_) => None,
                    None => self.never_started(flow, reason),
                };
                self.intake.flows.changes.push(flow, end);
            }
            (None, Err(CommitError::Refused(reason))) => {
                // The message was dealt with before, so nothing is left to do.
                tracing::warn!(
                    reason = chain(reason.as_ref()),
                    "the store refused to discard a message"
                );
            }
            (_, Err(error)) => {
                // Without the store, or no longer its owner: this instance must not serve.
                let failure = Arc::new(NodeError::Commit(error));
                self.parts.tasks.shutdown().root().fail(failure);
            }
        }
    }

    /// The first step of a flow was refused: there is no such flow, and its client id is free. Whoever has seen it
    /// meanwhile hears why.
    fn never_started(&mut self, flow: FlowId, reason: String) -> Option<Arc<FlowRecord>> {
        let start = FlowStart {
            arguments: String::new(),
            ..self.starts.get(flow)?.clone()
        };
        let error = serde_json::to_string(&FlowError::failed(reason)).unwrap_or_default();
        Some(self.close(flow, start, None, FlowOutcome::Failed { error }))
    }

    fn tell_started(&mut self, flow: FlowId) {
        let waiting = self.starts.take_waiting(flow);
        if !waiting.is_empty()
            && let Some(start) = self.starts.get(flow)
        {
            let took = self.now().since(start.started_at);
            self.parts.metrics.start.observe(took.as_secs_f64());
        }
        for (place, reply) in waiting.into_iter().enumerate() {
            let reattached = place > 0;
            let _ = reply.send(Ok(Started { flow, reattached }));
        }
    }

    /// Whoever started the flow hears of it, but may not be the one who is asked why.
    fn tell_failure(&self, flow: FlowId, outcome: &FlowOutcome) {
        let FlowOutcome::Failed { error } = outcome else {
            return;
        };
        let Some(view) = self.parts.machine.view(flow) else {
            return;
        };
        let asked_by = match &view.origin {
            Origin::Rpc { user } => format!("user {user}"),
            Origin::Peer { name } => name.to_string(),
            _ => "the node".to_owned(),
        };
        let client_id = view.client_id.as_ref().map(ClientId::as_str);
        tracing::info!(
            %flow,
            class = view.class,
            asked_by,
            client_id,
            error = failure_text(error),
            "the flow failed"
        );
    }

    /// Takes note of how a flow has ended that has run.
    fn ended(&mut self, flow: FlowId, outcome: FlowOutcome) -> Option<Arc<FlowRecord>> {
        let view = self.parts.machine.view(flow)?;
        let success = matches!(outcome, FlowOutcome::Completed { .. });
        let took = self.now().since(view.started_at);
        self.parts.metrics.ended(&view.class, success, took);
        let start = FlowStart {
            class: view.class,
            arguments: String::new(),
            client_id: view.client_id,
            origin: view.origin,
            started_at: view.started_at,
        };
        Some(self.close(flow, start, view.progress, outcome))
    }

    /// Takes a flow that has ended out of the books; what is told of its end comes back. `start` is without arguments:
    /// they may be large, and nobody asks for them any more.
    fn close(
        &mut self,
        flow: FlowId,
        start: FlowStart,
        progress: Option<String>,
        outcome: FlowOutcome,
    ) -> Arc<FlowRecord> {
        self.starts.forget(flow);
        let status = match &outcome {
            FlowOutcome::Completed { .. } => FlowStatus::Completed,
            FlowOutcome::Failed { .. } => FlowStatus::Failed,
            FlowOutcome::Killed => FlowStatus::Killed,
        };
        let fence = self.parts.writer.fence();
        Arc::new(FlowRecord {
            flow,
            start,
            status,
            progress,
            outcome: Some(outcome),
            finished_at: Some(self.now()),
            owner: fence.instance().to_owned(),
            generation: fence.generation(),
        })
    }
}

/// The text of a flow's stored error.
pub(crate) fn failure_text(json: &str) -> String {
    match serde_json::from_str::<FlowError>(json) {
        Ok(error) => error.to_string(),
        Err(_) => json.to_owned(),
    }
}

/// What certainly was not committed is offered again.
async fn commit_stubbornly(
    writer: &Writer,
    unit: impl Fn() -> UnitOfWork,
) -> Result<Committed, CommitError> {
    let mut attempt = 0;
    loop {
        match writer.commit(unit()).await {
            Err(CommitError::Transient(error)) if attempt < RETRIES => {
                attempt += 1;
                tracing::debug!(attempt, error = %error, "the store did not take a step, trying again");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            result => return result,
        }
    }
}

/// What a panic says.
pub(crate) fn panic_text(panic: &(dyn std::any::Any + Send)) -> &str {
    panic
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| panic.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("with a value that is not text")
}

#[cfg(test)]
mod tests;
