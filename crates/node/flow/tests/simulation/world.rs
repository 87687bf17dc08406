//! The nodes, network and clock of a simulation run, all driven by one seed.
//!
//! Each node has a [`Store`], which survives crashes, and a [`Machine`], which does not. Crashes
//! are injected at every boundary: before a commit is applied, before the machine is notified of
//! the commit, before the resulting actions run, during a host request, and between the inbox and
//! the machine.
//!
//! The network loses, duplicates, delays and reorders messages. The receiver's store rejects
//! messages that arrive after a gap. The sender does not wait for acknowledgements: when it has
//! sent its whole queue, it resends everything that has not been accepted.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_flow::standard::{NOTARISE, StandardApp};
use quorate_flow::{
    Action, App, Checkpoint, ClientId, Envelope, Event, FlowId, FlowRegistry, FlowStart,
    FlowStartError, FlowStatus, FlowTimeout, HostError, HostRequest, InboxId, Limits, Machine,
    NetworkView, Origin, Owner, RetryPolicy, SessionMessage, StepCommit,
};
use quorate_identity::X500Name;
use quorate_ledger::network::NotaryInfo;
use quorate_ledger::{NotarisationMessage, NotarisationResponse, NotaryError, Timestamp};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::app::SimulatedApp;
use crate::host::{self, Effects, participants};
use crate::store::Store;

const NODES: usize = 3;

/// A run that is not quiescent after this many events fails.
const MAX_EVENTS: u64 = 300_000;

/// The number of times that operators retry paused and hospitalised flows after faults have
/// stopped.
const ROUNDS: i64 = 8;

/// A memory budget in bytes that is larger than all flows of a run need.
const LARGE: u64 = 1 << 30;

/// The error message of every injected fault.
const INJECTED_FAULT: &str = "injected by the simulator";

/// Fault probabilities, in thousandths.
#[derive(Debug, Default, Clone)]
pub(crate) struct Faults {
    crash: u64,
    reject_commit: u64,
    transient: u64,
    loss: u64,
    duplicate: u64,
    /// The probability that a batch is split into messages that travel separately.
    scatter: u64,
    slow: u64,
    overload: u64,
    /// The number of crashes that may still be injected.
    crashes: u32,
}

/// A client's request to start a flow. The client retries it until the node has recorded it.
pub(crate) struct Request {
    pub(crate) node: usize,
    pub(crate) class: &'static str,
    pub(crate) arguments: String,
    pub(crate) client: ClientId,
}

enum SimEvent {
    Client(usize),
    /// An event that is dropped if its node has crashed since it was scheduled.
    OnNode(Incarnation, Box<NodeEvent>),
    Transmit(usize, usize),
    Arrive(usize, usize, Vec<(u64, Vec<u8>)>),
    Settle(usize, usize, u64),
    Restart(usize),
    OperatorCommand(usize),
    Drain(usize, bool),
    StopFaults,
    RetryRound,
}

enum NodeEvent {
    Perform(Action),
    Feed(Event),
    Wake,
    Notarise(InboxId),
}

/// A node index and its restart count. Events scheduled by an earlier incarnation are dropped.
#[derive(Clone, Copy, PartialEq)]
struct Incarnation(usize, u32);

pub(crate) struct Node {
    pub(crate) store: Store,
    pub(crate) machine: Option<Machine>,
    incarnation: u32,
    wakeup_at: Option<Timestamp>,
    /// Whether a transmission is scheduled, for each destination.
    sending: [bool; NODES],
    /// The last sequence number sent to each destination, whether accepted or not.
    sent: [u64; NODES],
    draining: bool,
}

pub(crate) struct World {
    rng: Xoshiro256PlusPlus,
    now: Timestamp,
    queue: BTreeMap<(Timestamp, u64), SimEvent>,
    events: u64,
    order: u64,
    pub(crate) nodes: Vec<Node>,
    pub(crate) requests: Vec<Request>,
    pub(crate) effects: Effects,
    /// The number of flows that an operator has killed, plus the number of database restores.
    pub(crate) killed: u32,
    faults: Faults,
    kills: bool,
    faults_stopped: bool,
    notary_node: usize,
    validating: bool,
    limits: Limits,
    /// Whether events are printed.
    trace: bool,
    pub(crate) crashes: u32,
    /// The number of messages that had to be reloaded from an inbox.
    pub(crate) fetched: u32,
    /// The number of deliveries rejected because earlier messages were missing.
    pub(crate) gaps: u32,
}

fn registry() -> Arc<FlowRegistry> {
    static REGISTRY: OnceLock<Arc<FlowRegistry>> = OnceLock::new();
    Arc::clone(REGISTRY.get_or_init(|| {
        let mut registry = FlowRegistry::new();
        let apps: [&dyn App; 2] = [&StandardApp, &SimulatedApp];
        for app in apps {
            registry.install(app).expect("flow names are unique");
        }
        Arc::new(registry)
    }))
}

impl World {
    pub(crate) fn new(seed: u64, trace: bool) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let pick = |rng: &mut Xoshiro256PlusPlus, choices: &[u64]| *choices.choose(rng).unwrap();
        let faults = Faults {
            crash: pick(&mut rng, &[0, 5, 20, 60]),
            reject_commit: pick(&mut rng, &[0, 0, 10, 40]),
            transient: pick(&mut rng, &[0, 50, 300]),
            loss: pick(&mut rng, &[0, 50, 300]),
            duplicate: pick(&mut rng, &[0, 100, 300]),
            scatter: pick(&mut rng, &[0, 300, 1_000]),
            slow: pick(&mut rng, &[0, 20, 100]),
            overload: pick(&mut rng, &[0, 0, 200]),
            crashes: 40,
        };
        let (kills, validating) = (rng.random_bool(0.1), rng.random_bool(0.3));
        let flows = if validating || rng.random_bool(0.8) {
            1_000
        } else {
            3
        };
        let limits = Limits {
            flows,
            waiting_bytes: pick(&mut rng, &[0, 6_000, LARGE, LARGE, LARGE, LARGE]) as usize,
            ..Limits::default()
        };
        let nodes = (0..NODES)
            .map(|node| {
                let mut store = Store::default();
                store
                    .our_keys
                    .insert(participants().keys[node].public().clone());
                Node {
                    store,
                    machine: None,
                    incarnation: 0,
                    wakeup_at: None,
                    sending: [false; NODES],
                    sent: [0; NODES],
                    draining: false,
                }
            })
            .collect();
        let mut world = Self {
            notary_node: rng.random_range(0..NODES),
            rng,
            now: Timestamp::from_seconds(1_750_000_000),
            queue: BTreeMap::new(),
            events: 0,
            order: 0,
            nodes,
            requests: Vec::new(),
            effects: Effects::new(),
            killed: 0,
            faults,
            kills,
            faults_stopped: false,
            validating,
            limits,
            trace,
            crashes: 0,
            fetched: 0,
            gaps: 0,
        };
        for node in 0..NODES {
            world.restart(node);
        }
        world
    }

    pub(crate) fn rng(&mut self) -> &mut Xoshiro256PlusPlus {
        &mut self.rng
    }

    /// Returns whether the flow limit is so low that responder flows could deadlock.
    pub(crate) fn has_low_flow_limit(&self) -> bool {
        self.limits.flows < 1_000
    }

    pub(crate) fn name(&self, node: usize) -> &'static X500Name {
        &participants().parties[node].name
    }

    /// Schedules a client request at a random time in the given range, in microseconds.
    pub(crate) fn request(
        &mut self,
        (from, until): (i64, i64),
        node: usize,
        (class, arguments): (&'static str, String),
    ) {
        let number = self.requests.len();
        self.requests.push(Request {
            node,
            class,
            arguments,
            client: ClientId::new(format!("request {number}")).expect("a client id"),
        });
        let wait = self.rng.random_range(from..=until);
        self.schedule(wait, SimEvent::Client(number));
    }

    /// Runs until no events are left. Fault injection stops part-way through.
    pub(crate) fn run(&mut self) {
        self.schedule(6_000_000, SimEvent::StopFaults);
        for round in 1..=ROUNDS {
            self.schedule(6_000_000 + round * 1_000_000, SimEvent::RetryRound);
        }
        for _ in 0..self.rng.random_range(0..12) {
            let wait = self.rng.random_range(0..=5_000_000);
            let node = self.rng.random_range(0..NODES);
            self.schedule(wait, SimEvent::OperatorCommand(node));
        }
        if self.rng.random_bool(0.3) {
            let wait = self.rng.random_range(0..=3_000_000);
            let node = self.rng.random_range(0..NODES);
            self.schedule(wait, SimEvent::Drain(node, true));
            let until = wait + self.rng.random_range(0..=2_000_000);
            self.schedule(until, SimEvent::Drain(node, false));
        }
        self.run_to_quiescence();
    }

    /// Retries all paused and hospitalised flows, as an operator would.
    fn retry_stopped_flows(&mut self) {
        for node in 0..NODES {
            let views = self.nodes[node].machine.iter().flat_map(Machine::views);
            let stopped: Vec<FlowId> = views
                .filter(|view| matches!(view.status, FlowStatus::Paused | FlowStatus::Hospitalised))
                .map(|view| view.flow)
                .collect();
            for flow in stopped {
                self.feed(node, Event::Retry { flow });
            }
        }
    }

    fn run_to_quiescence(&mut self) {
        while let Some(((at, _), event)) = self.queue.pop_first() {
            self.now = at;
            self.events += 1;
            assert!(
                self.events < MAX_EVENTS,
                "the run does not become quiescent"
            );
            self.dispatch(event);
        }
    }

    fn schedule(&mut self, micros: i64, event: SimEvent) {
        self.order += 1;
        let at = self.now + Duration::from_micros(micros.max(0) as u64);
        self.queue.insert((at, self.order), event);
    }

    fn schedule_on(&mut self, micros: i64, node: usize, event: NodeEvent) {
        let event = SimEvent::OnNode(self.incarnation(node), Box::new(event));
        self.schedule(micros, event);
    }

    fn trace_line(&self, node: usize, message: impl FnOnce() -> String) {
        if self.trace {
            let organisation = self.name(node).organisation();
            println!("{} {organisation} {}", self.now, message());
        }
    }

    fn should_inject(&mut self, permille: u64) -> bool {
        !self.faults_stopped && self.rng.random_range(0..1_000) < permille
    }

    /// Crashes the node with the configured probability. Returns whether it crashed.
    fn crashes(&mut self, node: usize, crash_point: &str) -> bool {
        if self.faults.crashes == 0 || !self.should_inject(self.faults.crash) {
            return false;
        }
        self.faults.crashes -= 1;
        if self.kills && self.rng.random_bool(0.3) {
            self.restore_database(node);
        }
        self.crashes += 1;
        self.trace_line(node, || format!("CRASH {crash_point}"));
        let state = &mut self.nodes[node];
        state.machine = None;
        state.incarnation += 1;
        let wait = self.rng.random_range(1_000..=800_000);
        self.schedule(wait, SimEvent::Restart(node));
        true
    }

    /// Makes a crashing node lose its flows, and queues a session reset for every other node.
    fn restore_database(&mut self, node: usize) {
        self.trace_line(node, || "LOSES ITS FLOWS".to_owned());
        self.killed += 1;
        self.nodes[node].store.lose_flows();
        // The simulated notary has no providers, so its sessions are with the service's name.
        let service = (node == self.notary_node).then(|| &participants().notary.name);
        for sender in [self.name(node)].into_iter().chain(service) {
            for peer in (0..NODES).filter(|peer| *peer != node) {
                let reset = Envelope::reset(sender.clone(), self.name(peer).clone());
                self.nodes[node].store.enqueue(&reset, X500Name::clone);
            }
        }
    }

    fn incarnation(&self, node: usize) -> Incarnation {
        Incarnation(node, self.nodes[node].incarnation)
    }

    fn is_current(&self, incarnation: Incarnation) -> bool {
        self.incarnation(incarnation.0) == incarnation
            && self.nodes[incarnation.0].machine.is_some()
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Client(request) => self.submit_request(request),
            SimEvent::OnNode(incarnation, event) => {
                if self.is_current(incarnation) {
                    self.dispatch_on(incarnation.0, *event);
                }
            }
            SimEvent::Transmit(from, to) => self.transmit(from, to),
            SimEvent::Arrive(from, to, batch) => self.arrive(from, to, &batch),
            SimEvent::Settle(from, to, up_to) => {
                if self.nodes[from].machine.is_some() {
                    let peer = self.name(to);
                    self.nodes[from].store.settled(peer, up_to);
                }
            }
            SimEvent::Restart(node) => self.restart(node),
            SimEvent::OperatorCommand(node) => self.operator_command(node),
            SimEvent::Drain(node, draining) => {
                self.nodes[node].draining = draining;
                if let Some(machine) = &mut self.nodes[node].machine {
                    machine.set_draining(draining);
                    self.feed(node, Event::Tick);
                }
            }
            SimEvent::StopFaults => self.faults_stopped = true,
            SimEvent::RetryRound => self.retry_stopped_flows(),
        }
    }

    fn dispatch_on(&mut self, node: usize, event: NodeEvent) {
        match event {
            NodeEvent::Perform(action) => self.carry_out(node, action),
            NodeEvent::Feed(event) => self.feed(node, event),
            NodeEvent::Wake => {
                if self.nodes[node].wakeup_at == Some(self.now) {
                    self.nodes[node].wakeup_at = None;
                    self.feed(node, Event::Tick);
                }
            }
            NodeEvent::Notarise(inbox) => self.handle_notary_request(node, &inbox),
        }
    }

    fn carry_out(&mut self, node: usize, action: Action) {
        let loaded = match action {
            Action::Commit(step) => return self.apply(node, &step),
            Action::Discard { inbox, reply } => {
                return self.discard(node, &inbox, reply.as_deref());
            }
            Action::EndSessions { inbox, messages } => {
                if !self.crashes(node, "before ending sessions") {
                    self.discard(node, &inbox, &messages);
                    self.crashes(node, "after ending sessions");
                }
                return;
            }
            Action::Execute {
                flow,
                sequence,
                request,
            } => return self.perform(node, flow, sequence, &request),
            Action::Load { flow } => match self.nodes[node].store.flows.get(&flow).cloned() {
                Some(checkpoint) => self.restore_event(checkpoint),
                None => return,
            },
            Action::Fetch { flow, inbox } => {
                self.fetched += 1;
                let found = self.nodes[node].store.inbox.get(&inbox).cloned();
                let result = found.map(Box::new).ok_or("the message is missing".into());
                Event::Fetched {
                    flow,
                    inbox,
                    result,
                }
            }
        };
        let wait = self.rng.random_range(0..=3_000);
        self.schedule_on(wait, node, NodeEvent::Feed(loaded));
    }

    fn restore_event(&mut self, checkpoint: Checkpoint) -> Event {
        let (checkpoint, seed) = (Box::new(checkpoint), self.rng.random());
        Event::Restore { checkpoint, seed }
    }

    fn restart(&mut self, node: usize) {
        let party = |n: usize| participants().parties[n].clone();
        let services = if node == self.notary_node {
            vec![participants().notary.clone()]
        } else {
            Vec::new()
        };
        let network_view = NetworkView {
            me: party(node),
            services,
            parties: (0..NODES)
                .map(|n| (self.name(n).clone(), party(n)))
                .collect(),
            providers: BTreeMap::new(),
            flow_timeout: FlowTimeout::default(),
            notaries: vec![NotaryInfo {
                identity: participants().notary.clone(),
                validating: self.validating,
            }],
            parameters: None,
            max_message_size: quorate_ledger::MAX_MESSAGE_BYTES,
            contracts: SimulatedApp
                .contracts()
                .iter()
                .map(|contract| (contract.name().to_owned(), contract.code()))
                .collect(),
        };
        let owner = Owner {
            instance: format!("instance {node}"),
            generation: u64::from(self.nodes[node].incarnation),
        };
        let retries = RetryPolicy {
            attempts: 4,
            ..RetryPolicy::default()
        };
        let mut machine = Machine::new(
            registry(),
            Arc::new(network_view),
            owner,
            self.limits.clone(),
            retries,
        );
        machine.set_draining(self.nodes[node].draining);
        machine.set_replaying_inbox(true);
        self.nodes[node].machine = Some(machine);
        self.nodes[node].wakeup_at = None;
        self.nodes[node].sent = [0; NODES];
        self.trace_line(node, || "starts".to_owned());
        let incarnation = self.incarnation(node);
        for checkpoint in self.nodes[node].store.flows.clone().into_values() {
            let event = self.restore_event(checkpoint);
            self.feed(node, event);
            if !self.is_current(incarnation) {
                return;
            }
        }
        let inbox: Vec<InboxId> = self.nodes[node].store.inbox.keys().cloned().collect();
        for id in inbox {
            self.deliver(node, id);
            if !self.is_current(incarnation) {
                return;
            }
        }
        if let Some(machine) = &mut self.nodes[node].machine {
            machine.set_replaying_inbox(false);
        }
        self.feed(node, Event::Tick);
        self.pump_all(node);
    }

    /// Passes an event to the machine and schedules the resulting actions.
    fn feed(&mut self, node: usize, event: Event) {
        let is_commit_event = matches!(event, Event::Committed { .. });
        let now = self.now;
        let Some(machine) = &mut self.nodes[node].machine else {
            return;
        };
        let traced = self.trace.then(|| format!("{event:?}"));
        let actions = machine.handle(now, event);
        let wakeup = machine.next_wakeup();
        self.trace_line(node, || truncate(&traced.unwrap_or_default()));
        if is_commit_event && self.crashes(node, "before actions") {
            return;
        }
        for action in actions {
            self.trace_line(node, || truncate(&format!("  -> {action:?}")));
            let wait = self.rng.random_range(50..=4_000);
            if let Action::Commit(step) = &action {
                self.check_hospital_reason(node, step);
            }
            self.schedule_on(wait, node, NodeEvent::Perform(action));
        }
        if let Some(at) = wakeup
            && self.nodes[node]
                .wakeup_at
                .is_none_or(|planned| at < planned)
        {
            let at = at.max(self.now);
            self.nodes[node].wakeup_at = Some(at);
            let wait = at.since(self.now).as_micros() as i64;
            self.schedule_on(wait, node, NodeEvent::Wake);
        }
    }

    /// Checks that only injected faults send a flow to the hospital.
    fn check_hospital_reason(&self, node: usize, step: &StepCommit) {
        if step.status == FlowStatus::Hospitalised {
            let (flow, machine) = (step.flow, self.nodes[node].machine.as_ref());
            let reason = machine.and_then(|machine| machine.view(flow)?.hospital_reason);
            let reason = reason.unwrap_or_default();
            assert!(
                reason.contains(INJECTED_FAULT),
                "flow {flow} is hospitalised: {reason}"
            );
        }
    }

    fn apply(&mut self, node: usize, step: &StepCommit) {
        let flow = step.flow;
        if self.crashes(node, "before commit") {
            return;
        }
        let is_rejected = self.should_inject(self.faults.reject_commit);
        let wait = self.rng.random_range(0..=1_000);
        if is_rejected {
            self.trace_line(node, || format!("rejects a step of {flow}"));
            let reason = INJECTED_FAULT.to_owned();
            let event = Event::CommitFailed { flow, reason };
            return self.schedule_on(wait, node, NodeEvent::Feed(event));
        }
        let store = &mut self.nodes[node].store;
        store.apply(step, |name| served_by(name, self.notary_node));
        self.trace_line(node, || format!("commits a step of {flow}"));
        self.pump_all(node);
        if !self.crashes(node, "after commit") {
            self.schedule_on(wait, node, NodeEvent::Feed(Event::Committed { flow }));
        }
    }

    fn discard<'a>(
        &mut self,
        node: usize,
        inbox: &InboxId,
        replies: impl IntoIterator<Item = &'a Envelope>,
    ) {
        let store = &mut self.nodes[node].store;
        assert!(
            store.inbox.remove(inbox).is_some(),
            "node {node} discards {inbox:?}, which is not there"
        );
        for reply in replies {
            store.enqueue(reply, |name| served_by(name, self.notary_node));
        }
        self.pump_all(node);
    }

    fn perform(&mut self, node: usize, flow: FlowId, sequence: u32, request: &HostRequest) {
        let result = if self.should_inject(self.faults.transient) {
            Err(HostError::Transient(INJECTED_FAULT.to_owned()))
        } else {
            host::handle_request(
                node,
                &mut self.nodes[node].store,
                &mut self.effects,
                self.now,
                (flow, sequence),
                request,
            )
        };
        if self.crashes(node, "during a request") {
            return;
        }
        let wait = if self.should_inject(50) {
            self.rng.random_range(0..=300_000)
        } else {
            self.rng.random_range(0..=2_000)
        };
        let event = Event::HostResult {
            flow,
            sequence,
            result,
        };
        self.schedule_on(wait, node, NodeEvent::Feed(event));
    }

    fn deliver(&mut self, node: usize, id: InboxId) {
        let Some(envelope) = self.nodes[node].store.inbox.get(&id).cloned() else {
            return;
        };
        let for_notary = !self.validating
            && envelope.recipient == participants().notary.name
            && matches!(&envelope.body, SessionMessage::Initiate { flow, .. } if flow == NOTARISE);
        if for_notary {
            let wait = self.rng.random_range(100..=5_000);
            self.schedule_on(wait, node, NodeEvent::Notarise(id));
            return;
        }
        let seed = self.rng.random();
        let event = Event::Deliver {
            inbox: id,
            envelope: Box::new(envelope),
            seed,
        };
        self.feed(node, event);
    }

    /// Acts as the non-validating notary: consumes the request, decides and queues the response in
    /// one commit.
    fn handle_notary_request(&mut self, node: usize, inbox: &InboxId) {
        let overloaded = self.should_inject(self.faults.overload);
        let owner = Owner {
            instance: "note".to_owned(),
            generation: 0,
        };
        let store = &mut self.nodes[node].store;
        let envelope = store
            .inbox
            .remove(inbox)
            .expect("only the notary consumes the request");
        let SessionMessage::Initiate {
            first: Some(payload),
            ..
        } = &envelope.body
        else {
            panic!("a request to a notary comes with the first message");
        };
        let message = NotarisationMessage::decode(payload).expect("a request");
        let requester = participants()
            .parties
            .iter()
            .find(|p| p.name == envelope.sender);
        let response = if overloaded {
            NotarisationResponse::Refused(NotaryError::Overloaded {
                retry_after_millis: 40,
            })
        } else {
            host::notarise(store, requester.expect("a known party"), &message)
        };
        let reply = Envelope::new(
            participants().notary.name.clone(),
            envelope.sender,
            (envelope.session, false),
            0,
            owner,
            SessionMessage::Data {
                payload: response.encode(),
                last: true,
            },
        );
        store.enqueue(&reply, |name| served_by(name, self.notary_node));
        self.pump_all(node);
    }

    fn pump_all(&mut self, from: usize) {
        (0..NODES).for_each(|to| self.pump(from, to));
    }

    /// Schedules a transmission if messages are queued and none is scheduled.
    fn pump(&mut self, from: usize, to: usize) {
        let peer = self.name(to);
        let node = &self.nodes[from];
        let waiting = node.store.outbox.get(peer).map_or(0, |o| o.waiting.len());
        if waiting > 0 && !node.sending[to] && node.machine.is_some() {
            self.nodes[from].sending[to] = true;
            let wait = self.network_delay();
            self.schedule(wait, SimEvent::Transmit(from, to));
        }
    }

    fn network_delay(&mut self) -> i64 {
        if self.should_inject(self.faults.slow) {
            self.rng.random_range(50_000..=1_500_000)
        } else {
            self.rng.random_range(100..=20_000)
        }
    }

    /// Sends the next messages of a queue. If all have been sent, resends those that were not
    /// accepted.
    fn transmit(&mut self, from: usize, to: usize) {
        self.nodes[from].sending[to] = false;
        if self.nodes[from].machine.is_none() {
            return;
        }
        let size = 1 + self.rng.random_range(0..4);
        let outbox = self.nodes[from].store.outbox.get(self.name(to));
        let behind = |sent: u64| -> Vec<(u64, Vec<u8>)> {
            let waiting = outbox.into_iter().flat_map(|outbox| &outbox.waiting);
            let unsent = waiting.filter(|(sequence, _)| *sequence > sent);
            unsent.take(size).cloned().collect()
        };
        let mut batch = behind(self.nodes[from].sent[to]);
        if batch.is_empty() {
            batch = behind(0);
        }
        let Some((last, _)) = batch.last() else {
            return;
        };
        self.nodes[from].sent[to] = *last;

        if self.should_inject(self.faults.duplicate) {
            let wait = self.network_delay();
            self.schedule(wait, SimEvent::Arrive(from, to, batch.clone()));
        }
        if self.should_inject(self.faults.scatter) {
            for message in batch {
                if !self.should_inject(self.faults.loss) {
                    let wait = self.network_delay();
                    self.schedule(wait, SimEvent::Arrive(from, to, vec![message]));
                }
            }
        } else if !self.should_inject(self.faults.loss) {
            self.arrive(from, to, &batch);
        }
        // By the next transmission, settled messages have left the queue. The rest are resent.
        self.nodes[from].sending[to] = true;
        let wait = self.network_delay() + 5_000;
        self.schedule(wait, SimEvent::Transmit(from, to));
    }

    fn arrive(&mut self, from: usize, to: usize, batch: &[(u64, Vec<u8>)]) {
        if self.nodes[to].machine.is_none() {
            return;
        }
        let peer = self.name(from);
        let Some((new, mark)) = self.nodes[to].store.receive(peer, batch) else {
            self.gaps += 1;
            self.trace_line(to, || {
                format!("rejects message {}: sequence gap", batch[0].0)
            });
            return;
        };
        if !self.should_inject(self.faults.loss) {
            let wait = self.network_delay() / 4;
            self.schedule(wait, SimEvent::Settle(from, to, mark));
        }
        let incarnation = self.incarnation(to);
        for id in new {
            if !self.is_current(incarnation) || self.crashes(to, "between inbox and machine") {
                return;
            }
            self.deliver(to, id);
        }
    }

    /// Pauses, retries or kills a random flow, as an operator would.
    fn operator_command(&mut self, node: usize) {
        let Some(machine) = &self.nodes[node].machine else {
            return;
        };
        let flows: Vec<FlowId> = machine.views().map(|view| view.flow).collect();
        let Some(&flow) = flows.choose(&mut self.rng) else {
            return;
        };
        if self.kills && self.rng.random_bool(0.5) {
            self.killed += 1;
            self.feed(node, Event::Kill { flow });
            return;
        }
        self.feed(node, Event::Pause { flow });
        for _ in 0..self.rng.random_range(1..=2) {
            let wait = self.rng.random_range(0..=30_000);
            self.schedule_on(wait, node, NodeEvent::Feed(Event::Retry { flow }));
            if self.rng.random_bool(0.3) {
                let wait = self.rng.random_range(0..=30_000);
                self.schedule_on(wait, node, NodeEvent::Feed(Event::Pause { flow }));
            }
        }
    }

    /// Submits a client request, and schedules a retry until the node has recorded it.
    fn submit_request(&mut self, number: usize) {
        let Request {
            node,
            class,
            ref arguments,
            ref client,
        } = self.requests[number];
        let recorded = self.nodes[node].store.clients.contains_key(client);
        if recorded {
            return;
        }
        let (arguments, client) = (arguments.clone(), client.clone());
        if let Some(machine) = &self.nodes[node].machine {
            let pending = machine
                .views()
                .any(|view| view.client_id.as_ref() == Some(&client));
            if !pending {
                match machine.check_start(class, &arguments) {
                    Ok(()) => {
                        let start = FlowStart {
                            class: class.to_owned(),
                            arguments,
                            client_id: Some(client),
                            origin: Origin::Rpc {
                                user: "user".to_owned(),
                            },
                            started_at: self.now,
                        };
                        let (flow, seed) =
                            (FlowId::from_bytes(self.rng.random()), self.rng.random());
                        self.feed(
                            node,
                            Event::Start {
                                flow,
                                start,
                                trace: None,
                                seed,
                            },
                        );
                    }
                    Err(FlowStartError::Draining | FlowStartError::Busy { .. }) => {}
                    Err(rejection) => panic!("{rejection}"),
                }
            }
        }
        let wait = self.rng.random_range(50_000..=400_000);
        self.schedule(wait, SimEvent::Client(number));
    }
}

fn served_by(name: &X500Name, notary_node: usize) -> X500Name {
    if *name == participants().notary.name {
        participants().parties[notary_node].name.clone()
    } else {
        name.clone()
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(400).collect()
}
