//! One node: its configuration, its store, and the process that performs the flow machine's
//! actions. Start with [`MockNode::drain`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{
    Action, App, BackchainLimits, Envelope, Event, FlowId, FlowRegistry, FlowStart, FlowStatus,
    FlowTimeout, FlowView, HostError, HostRequest, InboxId, Limits, LogLevel, Machine, NetworkView,
    Origin, Owner, Reply, RetryPolicy, ScheduledAttempt, Selection, Shortage, StepCommit, StreamId,
};
use quorate_identity::SecureHash;
use quorate_ledger::network::{KeySuccessions, NetworkParameters};
use quorate_ledger::scheduled::Schedule;
use quorate_ledger::vault::{AggregateQuery, Group, Page, QueryError, VaultQuery};
use quorate_ledger::{
    AttachmentId, ContractState, MAX_MESSAGE_BYTES, SignedTransaction, StateAndRef, StateRef,
    Timestamp, TxId,
};
use serde_json::Value;

use crate::contracts::{Contracts, error_chain};
use crate::host::{Host, Stubs};
use crate::keys::Keys;
use crate::parties::party;
use crate::store::{FinishedFlow, NodeStatistics, Store};

/// The number of steps without a pause after which flows count as looping for ever.
pub(crate) const MAX_STEPS: usize = 200_000;

/// The default of `softLockTimeout` in `node.conf`.
const SOFT_LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The time at which every network starts: 2027-01-15 08:00 UTC.
const START: Timestamp = Timestamp::from_seconds(1_800_000_000);

/// The state that all nodes share.
pub(crate) struct Environment {
    pub(crate) parameters: NetworkParameters,
    pub(crate) key_successions: KeySuccessions,
    pub(crate) elapsed: Duration,
    pub(crate) in_transit: VecDeque<Envelope>,
    pub(crate) sent: Vec<Envelope>,
    pub(crate) stubs: Stubs,
    pub(crate) crash_before_commits: bool,
    pub(crate) crash_after_commits: bool,
    counter: u64,
}

impl Environment {
    pub(crate) fn new() -> Self {
        Self {
            parameters: NetworkParameters::initial(Vec::new(), START),
            key_successions: KeySuccessions::default(),
            elapsed: Duration::ZERO,
            in_transit: VecDeque::new(),
            sent: Vec::new(),
            stubs: Stubs::new(),
            crash_before_commits: false,
            crash_after_commits: false,
            counter: 0,
        }
    }

    pub(crate) fn now(&self) -> Timestamp {
        START + self.elapsed
    }

    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn seed(&mut self) -> [u8; 32] {
        *SecureHash::sha256(&self.next_number().to_le_bytes()).as_bytes()
    }

    fn send(&mut self, messages: impl IntoIterator<Item = Envelope>) {
        for message in messages {
            let received = Envelope::decode(&message.encode()).expect("the message is valid");
            self.in_transit.push_back(received);
            self.sent.push(message);
        }
    }

    fn delivery(&mut self, inbox: InboxId, envelope: Envelope) -> Event {
        Event::Deliver { inbox, envelope: Box::new(envelope), seed: self.seed() }
    }
}

/// A node of a [`MockNetwork`](crate::MockNetwork). Its methods read what the node has committed.
pub struct MockNode {
    keys: Keys,
    /// All versions, in order of installation.
    apps: Vec<Arc<dyn App>>,
    contracts: Contracts,
    registry: Arc<FlowRegistry>,
    view: Arc<NetworkView>,
    pub(crate) store: Store,
    /// Absent while the node is stopped.
    process: Option<Process>,
    /// The flows whose current step an injected crash has already discarded once.
    interrupted: BTreeSet<FlowId>,
    pub(crate) peer_bytes: usize,
    logs: Vec<(LogLevel, String)>,
}

/// The state that a crash loses.
struct Process {
    machine: Machine,
    events: VecDeque<Event>,
    actions: VecDeque<Action>,
    /// The selections that wait for other flows' soft locks, in order of arrival.
    waiting: Vec<Request>,
    avoided: BTreeSet<StateRef>,
    /// The states whose flows have started, each with the number of earlier failures. A packaged
    /// flow can yield before its first checkpoint.
    triggered: BTreeSet<(StateRef, u64)>,
}

struct Request {
    flow: FlowId,
    sequence: u32,
    body: HostRequest,
    deadline: Timestamp,
}

impl MockNode {
    /// Returns the unconsumed vault states of type `S`, oldest first.
    pub fn states<S: ContractState>(&self) -> Vec<S> {
        let states = self.unconsumed().into_iter().filter(|it| it.state.is::<S>());
        let values: Result<_, _> = states.map(|state| state.read()).collect();
        values.unwrap_or_else(|error| panic!("{}", error_chain(&error)))
    }

    /// Returns the messages that the node's flows have logged, oldest first.
    pub fn logs(&self) -> &[(LogLevel, String)] {
        &self.logs
    }

    /// Returns all unconsumed vault states, oldest first.
    pub fn unconsumed(&self) -> Vec<StateAndRef> {
        self.store.vault.unconsumed()
    }

    /// Queries the vault. Fails if the query is invalid or names an unknown column.
    pub fn query(&self, query: &VaultQuery) -> Result<Page, QueryError> {
        self.store.vault.query(query)
    }

    /// Summarises vault states. Fails if the query is invalid or names an unknown column.
    pub fn aggregate(&self, query: &AggregateQuery) -> Result<Vec<Group>, QueryError> {
        self.store.vault.aggregate(query)
    }

    /// Returns a transaction if the node has recorded it as final.
    pub fn transaction(&self, id: TxId) -> Option<&SignedTransaction> {
        self.store.transactions.get(&id)
    }

    /// Returns the IDs of all final transactions, including backchains.
    pub fn transactions(&self) -> Vec<TxId> {
        self.store.transactions.keys().copied().collect()
    }

    /// Returns the IDs of the transactions that are recorded but not known to be notarised.
    pub fn in_flight(&self) -> Vec<TxId> {
        self.store.in_flight.keys().copied().collect()
    }

    /// Returns the content of a stored attachment.
    pub fn attachment(&self, id: AttachmentId) -> Option<&[u8]> {
        self.store.attachments.get(&id).map(|it| self.store.contents[&it.content].as_slice())
    }

    /// Returns the finished flows, including responders and scheduled flows, in order of finishing.
    pub fn finished_flows(&self) -> &[FinishedFlow] {
        &self.store.finished
    }

    /// Returns the waiting and hospitalised flows. A stopped node reports none.
    pub fn unfinished_flows(&self) -> Vec<FlowView> {
        Vec::from_iter(self.process.iter().flat_map(|it| it.machine.views()))
    }

    /// Returns counters of the node's work.
    pub fn statistics(&self) -> NodeStatistics {
        self.store.statistics
    }

    /// Creates a stopped node without applications.
    pub(crate) fn new(organisation: &str) -> Self {
        let keys = Keys::new(organisation);
        let store = Store::new(keys.fresh_keys());
        Self {
            keys,
            apps: Vec::new(),
            contracts: Contracts::default(),
            registry: Arc::default(),
            view: Arc::new(NetworkView {
                dev_mode: true,
                me: party(organisation),
                services: Vec::new(),
                parties: BTreeMap::new(),
                revoked: Vec::new(),
                providers: BTreeMap::new(),
                flow_timeout: FlowTimeout::default(),
                backchain_limits: BackchainLimits::default(),
                notaries: Vec::new(),
                parameters: Some(SecureHash::sha256(b"parameters")),
                key_successions: KeySuccessions::default(),
                max_message_size: MAX_MESSAGE_BYTES,
                max_transaction_size: quorate_ledger::limits::MAX_TRANSACTION_BYTES as u64,
                contracts: BTreeMap::new(),
                app_settings: BTreeMap::new(),
                grants: BTreeMap::new(),
            }),
            store,
            process: None,
            interrupted: BTreeSet::new(),
            peer_bytes: Limits::default().peer_bytes,
            logs: Vec::new(),
        }
    }

    pub(crate) fn replace_key(&mut self, env: &mut Environment) {
        env.key_successions = self.keys.replace(&env.key_successions);
        self.store.vault.set_fresh_keys(self.keys.fresh_keys());
    }

    /// Adds an application or a later version of one, which takes effect at the next restart.
    #[track_caller]
    pub(crate) fn install(&mut self, app: Arc<dyn App>) {
        if let Some(installed) = self.app(app.name()) {
            let name = app.name();
            let version = installed.version();
            assert!(
                app.version() > version,
                "version {version} of {name} is already installed; use a higher version"
            );
        }
        self.contracts.install(app.as_ref());
        self.store.vault.install(app.schemas());
        self.apps.push(app);
        let mut registry = FlowRegistry::new();
        let mut names = BTreeSet::new();
        // Only one native version can run, because flows pin packages.
        let mut origins = BTreeSet::new();
        let newest_first = self.apps.iter().rev();
        for app in newest_first.filter(|app| origins.insert((app.name(), app.package()))) {
            let installed = match names.insert(app.name()) {
                true => registry.install(app.as_ref()),
                false => registry.install_superseded(app.as_ref()),
            };
            installed.unwrap_or_else(|error| panic!("{error}"));
        }
        self.registry = Arc::new(registry);
        Arc::make_mut(&mut self.view).contracts = self.contracts.latest.clone();
    }

    fn app(&self, name: &str) -> Option<&Arc<dyn App>> {
        self.apps.iter().rfind(|app| app.name() == name)
    }

    #[track_caller]
    pub(crate) fn configure(&mut self, name: &str, settings: Value) {
        let Some(app) = self.app(name) else {
            panic!("the application {name} is not installed on {}", self.view.me);
        };
        if let Err(error) = app.check_settings(&settings) {
            panic!("the application {name} rejects its settings: {error}");
        }
        self.edit_view(|view| drop(view.app_settings.insert(name.to_owned(), settings)));
    }

    pub(crate) fn edit_view(&mut self, edit: impl FnOnce(&mut NetworkView)) {
        edit(Arc::make_mut(&mut self.view));
        if let Some(process) = &mut self.process {
            process.machine.set_network_view(Arc::clone(&self.view));
        }
    }

    pub(crate) fn stop(&mut self) {
        self.process = None;
    }

    pub(crate) fn restart(&mut self, env: &mut Environment) {
        self.replace_process(env);
        self.drain(env);
    }

    fn replace_process(&mut self, env: &mut Environment) {
        let owner = Owner { instance: self.view.me.name.to_string(), generation: 1 };
        let registry = Arc::clone(&self.registry);
        let view = Arc::clone(&self.view);
        let limits = Limits { peer_bytes: self.peer_bytes, ..Limits::default() };
        let retries = RetryPolicy::default();
        let flows = self.store.flows.keys();
        let mut events = VecDeque::from_iter(flows.map(|flow| self.load(*flow, env)));
        for (inbox, envelope) in self.store.inbox.clone() {
            events.push_back(env.delivery(inbox, envelope));
        }
        self.process = Some(Process {
            machine: Machine::new(registry, view, owner, limits, retries),
            events,
            actions: VecDeque::new(),
            waiting: Vec::new(),
            avoided: BTreeSet::new(),
            triggered: BTreeSet::new(),
        });
    }

    #[track_caller]
    fn process(&mut self) -> &mut Process {
        match &mut self.process {
            Some(process) => process,
            None => panic!("{} is stopped; restart it first", self.view.me),
        }
    }

    #[track_caller]
    pub(crate) fn start(&mut self, start: FlowStart, env: &mut Environment) -> FlowId {
        let machine = &self.process().machine;
        let class = &start.class;
        let checked = machine.check_start(&start.origin, class, &start.arguments);
        if let Err(error) = checked {
            panic!("{} cannot start {class}: {error}", self.view.me);
        }
        let flow = FlowId::from_bytes(u128::from(env.next_number()).to_be_bytes());
        let trace = None;
        let seed = env.seed();
        self.handle(Event::Start { flow, start, scope: None, trace, seed }, env);
        flow
    }

    pub(crate) fn receive(&mut self, envelope: Envelope, env: &mut Environment) {
        let stream = StreamId { peer: envelope.sender.clone(), partition: envelope.partition() };
        let inbox = InboxId { stream, sequence: env.next_number() };
        self.store.inbox.insert(inbox.clone(), envelope.clone());
        self.handle(env.delivery(inbox, envelope), env);
    }

    /// Returns the earliest time at which [`Self::wake`] has work.
    pub(crate) fn next_wakeup(&self) -> Option<Timestamp> {
        let process = self.process.as_ref()?;
        let schedule = self.next_schedule();
        let timeouts = process.waiting.iter().map(|request| request.deadline);
        let timers = timeouts
            .chain(process.machine.next_wakeup())
            .chain(self.next_delivery().map(|it| it.started_at));
        timers.chain(schedule.map(|(_, it, _)| it.due_at)).min()
    }

    fn next_schedule(&self) -> Option<(StateRef, Schedule, ScheduledAttempt)> {
        let triggered = &self.process.as_ref()?.triggered;
        self.store
            .schedules(self.keys.owning_key())
            .filter(|(state, _, attempt)| !triggered.contains(&(*state, attempt.failures)))
            .min_by_key(|(_, schedule, _)| schedule.due_at)
            .map(|(state, schedule, attempt)| (state, schedule.clone(), attempt))
    }

    fn next_delivery(&self) -> Option<FlowStart> {
        self.store.deliveries.next(|tx| self.store.transactions.contains_key(tx))
    }

    /// Fires the timers that are due, and starts one delivery and one scheduled flow that are due.
    pub(crate) fn wake(&mut self, env: &mut Environment) {
        self.handle(Event::Tick, env);
        if let Some(delivery) = self.next_delivery().filter(|it| it.started_at <= env.now()) {
            self.start(delivery, env);
        }
        if let Some((state, schedule, attempt)) = self.next_schedule()
            && schedule.due_at <= env.now()
        {
            self.process().triggered.insert((state, attempt.failures));
            self.start(FlowStart::scheduled(state, &schedule.flow, attempt, env.now()), env);
        }
    }

    #[track_caller]
    pub(crate) fn handle(&mut self, event: Event, env: &mut Environment) {
        self.process().events.push_back(event);
        self.drain(env);
    }

    /// Runs flows until all of them wait for a message, a timer or a soft lock.
    fn drain(&mut self, env: &mut Environment) {
        for _ in 0..MAX_STEPS {
            let process = self.process();
            let event = match process.actions.pop_front() {
                Some(action) => self.perform(action, env),
                None => match process.events.pop_front().or_else(|| self.serve_waiting(env)) {
                    None => return,
                    event => event,
                },
            };
            if let Some(event) = event {
                let Process { machine, actions, .. } = self.process();
                actions.extend(machine.handle(env.now(), event));
            }
        }
        panic!("flows loop without waiting:{}", self.describe());
    }

    /// Returns the event that reports the action's result, if it has one yet.
    fn perform(&mut self, action: Action, env: &mut Environment) -> Option<Event> {
        match action {
            Action::Commit(step) => self.commit(*step, env),
            Action::Discard { inbox, reply } => {
                self.store.inbox.remove(&inbox);
                env.send(reply.map(|reply| *reply));
                None
            }
            Action::EndSessions { inbox, messages } => {
                self.store.inbox.remove(&inbox);
                env.send(messages);
                None
            }
            Action::Execute { flow, sequence, request: body } => {
                let deadline = env.now() + SOFT_LOCK_TIMEOUT;
                self.execute(Request { flow, sequence, body, deadline }, env)
            }
            Action::Log { level, message, .. } => {
                self.logs.push((level, message));
                None
            }
            Action::Load { flow } => Some(self.load(flow, env)),
            Action::Fetch { flow, inbox } => {
                let message = self.store.inbox.get(&inbox).cloned().map(Box::new);
                let result = message.ok_or_else(|| "the message is not in the inbox".into());
                Some(Event::Fetched { flow, inbox, result })
            }
        }
    }

    fn load(&self, flow: FlowId, env: &mut Environment) -> Event {
        match self.store.flows.get(&flow) {
            Some(checkpoint) => {
                Event::Restore { checkpoint: Box::new(checkpoint.clone()), seed: env.seed() }
            }
            None => Event::NotRestored { flow, reason: "the flow has finished".to_owned() },
        }
    }

    fn commit(&mut self, step: StepCommit, env: &mut Environment) -> Option<Event> {
        let flow = step.flow;
        // A restart retries a hospitalised flow, so crashes at its admission would never end.
        let may_crash = step.status != FlowStatus::Hospitalised;
        // Only a client could repeat a lost start or kill.
        let is_requested = step.status == FlowStatus::Killed
            || step.start.as_ref().is_some_and(|it| !matches!(it.origin, Origin::Peer { .. }));
        if env.crash_before_commits && may_crash && !is_requested && self.interrupted.insert(flow) {
            self.crash(env);
            return None;
        }
        self.interrupted.remove(&flow);
        if step.locked.keys().any(|state| self.store.transactions.contains_key(&state.tx)) {
            return Some(Event::StepOutdated { flow });
        }
        if step.outcome.is_some() {
            self.process().waiting.retain(|it| it.flow != flow);
        }
        env.send(self.store.commit(step, self.keys.owning_key(), env.now()));
        // A real node attempts the lock in the same commit. The flow's own request then repeats it.
        if let Some((sequence, body @ HostRequest::Lock(_))) =
            self.process().machine.pending_lock(flow)
        {
            self.execute(Request { flow, sequence, body, deadline: env.now() }, env);
        }
        if env.crash_after_commits && may_crash {
            self.crash(env);
            return None;
        }
        Some(Event::Committed { flow })
    }

    fn crash(&mut self, env: &mut Environment) {
        self.store.statistics.crashes += 1;
        self.replace_process(env);
    }

    /// Answers a request, or queues it if it waits for soft locks.
    fn execute(&mut self, request: Request, env: &mut Environment) -> Option<Event> {
        let process = self.process.as_mut()?;
        let flow = request.flow;
        let sequence = request.sequence;
        let host = Host {
            operation: (flow, sequence),
            now: env.now(),
            keys: &self.keys,
            key_successions: &env.key_successions,
            parameters: &env.parameters,
            apps: &self.apps,
            contracts: &self.contracts,
            store: &mut self.store,
            avoided: &mut process.avoided,
            stubs: &mut env.stubs,
        };
        let result = host.perform(request.body.clone());
        if env.now() < request.deadline && awaits_locks(&request.body, &result) {
            process.waiting.push(request);
            return None;
        }
        Some(Event::HostResult { flow, sequence, result })
    }

    /// Answers the first waiting selection that can now be decided.
    fn serve_waiting(&mut self, env: &mut Environment) -> Option<Event> {
        let mut waiting = std::mem::take(&mut self.process().waiting).into_iter();
        let answer = waiting.find_map(|request| self.execute(request, env));
        self.process().waiting.extend(waiting);
        answer
    }

    /// Returns one line for each unfinished flow.
    pub(crate) fn describe(&self) -> String {
        let mut text = String::new();
        for flow in self.unfinished_flows() {
            let role = match flow.origin {
                Origin::Peer { .. } => "the responder of ",
                _ => "",
            };
            let state = match (&flow.hospital_reason, &flow.transient_failure, &flow.waiting_for) {
                (Some(reason), ..) => format!("is in the flow hospital: {reason}"),
                (_, Some(failure), _) => format!("will retry after an error: {}", failure.reason),
                (.., Some(event)) => format!("is waiting for {event}"),
                _ => "is running".to_owned(),
            };
            let node = self.view.me.name.organisation();
            text += &format!("\n- {node}: {role}{} {state}", flow.class);
            if let Some(progress) = &flow.progress {
                text += &format!(" (last progress step: {progress})");
            }
        }
        text
    }
}

/// Returns true if a selection may wait, and the states that other flows have locked would suffice.
fn awaits_locks(request: &HostRequest, result: &Result<Reply, HostError>) -> bool {
    let (HostRequest::Select(request), Ok(Reply::Selection(Selection::Insufficient(shortages)))) =
        (request, result)
    else {
        return false;
    };
    let would_suffice =
        |it: &Shortage| it.locked > 0 && it.available.saturating_add(it.locked) >= request.at_least;
    request.wait && shortages.iter().any(would_suffice)
}
