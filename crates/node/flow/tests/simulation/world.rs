//! The nodes, network and clock of a simulation run, all driven by one seed.
//!
//! Each node has a [`Store`], which survives crashes, and one or more instances, each with a
//! [`Machine`], which does not. Crashes are injected at every boundary: before a commit is applied,
//! before the machine is notified of the commit, before the resulting actions run, during a host
//! request, and between the inbox and the machine. At the same boundaries, an instance may begin to
//! release partitions. The running instances adopt the partitions that either event has freed.
//!
//! The network loses, duplicates, delays and reorders messages. The receiver's store rejects
//! messages that arrive after a gap. The sender does not wait for acknowledgements: when it has
//! sent its whole queue, it resends everything that has not been accepted.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_flow::standard::{MISSING_SIGNATURES, NOTARISE, StandardApp, VALIDATING_NOTARISE};
use quorate_flow::{
    Action, App, Checkpoint, ClientId, ClientTag, Envelope, Event, FlowId, FlowRegistry, FlowStart,
    FlowStartError, FlowStatus, FlowTimeout, HostError, HostRequest, InboxId, Limits, Machine,
    NetworkView, Origin, Owner, Partition, PartitionSet, Reply, RetryPolicy, ScopedClientId,
    SessionMessage, StepCommit, StoredHeader,
};
use quorate_identity::X500Name;
use quorate_ledger::network::NotaryInfo;
use quorate_ledger::{
    NotarisationMessage, NotarisationResponse, NotaryError, SignedTransaction, Timestamp,
};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::app::SimulatedApp;
use crate::host::{self, Effects, participants};
use crate::hostile_app::HostileApp;
use crate::recovery::{self, Deposits};
use crate::store::{Backup, Store};

const NODES: usize = 3;

const MAX_INSTANCES: usize = 3;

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
    /// The probability that an instance releases some of its partitions.
    release: u64,
    reject_commit: u64,
    transient: u64,
    loss: u64,
    duplicate: u64,
    /// The probability that a batch is split into messages that travel separately.
    scatter: u64,
    slow: u64,
    /// The probability that the notary refuses a request or a deposit for the time being.
    overload: u64,
    /// The number of crashes that may still be injected.
    crashes: u32,
    /// The number of releases that may still be injected.
    releases: u32,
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
    /// An event that is dropped if its instance has crashed since it was scheduled.
    OnInstance(Incarnation, Box<InstanceEvent>),
    Transmit(usize, usize),
    Arrive(usize, usize, Vec<(u64, Vec<u8>)>),
    Settle(usize, usize, u64),
    Restart(InstanceId),
    /// Assigns the free partitions of a node to its running instances.
    Place(usize),
    OperatorCommand(usize),
    Drain(usize, bool),
    StopFaults,
    RetryRound,
}

enum InstanceEvent {
    Perform(Action),
    Feed(Event),
    Wake,
    Notarise(InboxId),
    FinishAdoption(PartitionSet),
    BeginRelease,
    FinishRelease(PartitionSet),
}

#[derive(Clone, Copy, PartialEq)]
struct InstanceId {
    node: usize,
    index: usize,
}

/// An instance and its restart count. Events scheduled by an earlier incarnation are dropped.
#[derive(Clone, Copy, PartialEq)]
struct Incarnation(InstanceId, u32);

#[derive(Default)]
pub(crate) struct Instance {
    pub(crate) machine: Option<Machine>,
    incarnation: u32,
    wakeup_at: Option<Timestamp>,
    /// The partitions that the instance owns according to the store.
    claimed: PartitionSet,
    /// The claimed partitions that receive new messages and new flows.
    pub(crate) adopted: PartitionSet,
}

pub(crate) struct Node {
    pub(crate) store: Store,
    backup: Backup,
    deposits: Deposits,
    pub(crate) instances: Vec<Instance>,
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
    /// Whether operators kill flows and restore databases.
    pub(crate) kills: bool,
    faults_stopped: bool,
    pub(crate) notary_node: usize,
    hostile: Option<usize>,
    pub(crate) validating: bool,
    limits: Limits,
    /// Whether events are printed.
    trace: bool,
    pub(crate) crashes: u32,
    /// The number of messages that had to be reloaded from an inbox.
    pub(crate) fetched: u32,
    /// The number of deliveries rejected because earlier messages were missing.
    pub(crate) gaps: u32,
    /// The number of unfinished flows that instances have released.
    pub(crate) released: u32,
    /// The number of flows that were adopted by an instance that was already running others.
    pub(crate) merged: u32,
    /// The number of starts that lost their client id to another instance.
    pub(crate) lost_races: u32,
    /// The number of final transactions that only a deposit has brought back.
    pub(crate) recovered: u64,
    /// The number of withheld signatures that a validating notary has supplied.
    pub(crate) supplied: u64,
}

fn registry(is_hostile: bool) -> Arc<FlowRegistry> {
    static REGISTRIES: [OnceLock<Arc<FlowRegistry>>; 2] = [const { OnceLock::new() }; 2];
    Arc::clone(REGISTRIES[usize::from(is_hostile)].get_or_init(|| {
        let mut registry = FlowRegistry::new();
        let app: &dyn App = if is_hostile { &HostileApp } else { &SimulatedApp };
        for app in [&StandardApp as &dyn App, app] {
            registry.install(app).expect("flow names are unique");
        }
        Arc::new(registry)
    }))
}

impl World {
    /// Creates a network in which the node `hostile`, if any, runs [`HostileApp`]. That node also
    /// hosts the honest notary, so that every other node can be rolled back.
    pub(crate) fn new(seed: u64, trace: bool, hostile: Option<usize>) -> Self {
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
            release: pick(&mut rng, &[0, 20, 100]),
            releases: 40,
        };
        let kills = rng.random_bool(if hostile.is_some() { 0.5 } else { 0.1 });
        let validating = rng.random_bool(0.3);
        let flows = if validating || hostile.is_some() || rng.random_bool(0.8) { 1_000 } else { 3 };
        let limits = Limits {
            flows,
            waiting_bytes: pick(&mut rng, &[0, 6_000, LARGE, LARGE, LARGE, LARGE]) as usize,
            ..Limits::default()
        };
        let nodes = (0..NODES)
            .map(|node| {
                let mut store = Store::default();
                store.our_keys.insert(participants().keys[node].public().clone());
                let count = rng.random_range(1..=MAX_INSTANCES);
                Node {
                    store,
                    backup: Backup::default(),
                    deposits: Deposits::default(),
                    instances: (0..count).map(|_| Instance::default()).collect(),
                    sending: [false; NODES],
                    sent: [0; NODES],
                    draining: false,
                }
            })
            .collect();
        let mut world = Self {
            notary_node: hostile.unwrap_or_else(|| rng.random_range(0..NODES)),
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
            hostile,
            validating,
            limits,
            trace,
            crashes: 0,
            fetched: 0,
            gaps: 0,
            released: 0,
            merged: 0,
            lost_races: 0,
            recovered: 0,
            supplied: 0,
        };
        for node in 0..NODES {
            for index in 0..world.nodes[node].instances.len() {
                world.restart(InstanceId { node, index });
            }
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
        let running: Vec<InstanceId> = (0..NODES).flat_map(|node| self.running(node)).collect();
        for on in running {
            let views = self.instance(on).machine.iter().flat_map(Machine::views);
            let stopped: Vec<FlowId> = views
                .filter(|view| matches!(view.status, FlowStatus::Paused | FlowStatus::Hospitalised))
                .map(|view| view.flow)
                .collect();
            for flow in stopped {
                self.feed(on, Event::Retry { flow });
            }
        }
    }

    pub(crate) fn run_to_quiescence(&mut self) {
        while let Some(((at, _), event)) = self.queue.pop_first() {
            self.now = at;
            self.events += 1;
            assert!(self.events < MAX_EVENTS, "the run does not become quiescent");
            self.dispatch(event);
        }
    }

    fn schedule(&mut self, micros: i64, event: SimEvent) {
        self.order += 1;
        let at = self.now + Duration::from_micros(micros.max(0) as u64);
        self.queue.insert((at, self.order), event);
    }

    fn schedule_on(&mut self, micros: i64, on: InstanceId, event: InstanceEvent) {
        let event = SimEvent::OnInstance(self.incarnation(on), Box::new(event));
        self.schedule(micros, event);
    }

    fn trace_line(&self, on: InstanceId, message: impl FnOnce() -> String) {
        if self.trace {
            let organisation = self.name(on.node).organisation();
            println!("{} {organisation}/{} {}", self.now, on.index, message());
        }
    }

    fn instance(&self, on: InstanceId) -> &Instance {
        &self.nodes[on.node].instances[on.index]
    }

    fn instance_mut(&mut self, on: InstanceId) -> &mut Instance {
        &mut self.nodes[on.node].instances[on.index]
    }

    fn machine(&mut self, on: InstanceId) -> &mut Machine {
        let machine = self.instance_mut(on).machine.as_mut();
        machine.expect("the instance is running")
    }

    /// Returns the instances of a node that are running.
    fn running(&self, node: usize) -> Vec<InstanceId> {
        let all = (0..self.nodes[node].instances.len()).map(|index| InstanceId { node, index });
        all.filter(|on| self.instance(*on).machine.is_some()).collect()
    }

    fn is_up(&self, node: usize) -> bool {
        !self.running(node).is_empty()
    }

    fn any_running(&mut self, node: usize) -> Option<InstanceId> {
        self.running(node).choose(&mut self.rng).copied()
    }

    fn should_inject(&mut self, permille: u64) -> bool {
        !self.faults_stopped && self.rng.random_range(0..1_000) < permille
    }

    /// Crashes the instance with the configured probability, and returns whether it crashed. It may
    /// also schedule a release.
    fn crashes(&mut self, on: InstanceId, crash_point: &str) -> bool {
        if self.faults.releases > 0 && self.should_inject(self.faults.release) {
            self.faults.releases -= 1;
            let wait = self.rng.random_range(0..=2_000);
            self.schedule_on(wait, on, InstanceEvent::BeginRelease);
        }
        if self.faults.crashes == 0 || !self.should_inject(self.faults.crash) {
            return false;
        }
        self.faults.crashes -= 1;
        self.crashes += 1;
        self.trace_line(on, || format!("CRASH {crash_point}"));
        self.stop(on);
        if self.kills && !self.serves_parties(on.node) && self.rng.random_bool(0.3) {
            self.trace_line(on, || "THE NODE LOSES ITS FLOWS".to_owned());
            match self.may_roll_back(on.node) && self.rng.random_bool(0.5) {
                true => self.roll_back(on.node),
                false => self.restore_database(on.node),
            }
        }
        true
    }

    /// Returns whether `node` is a validating notary on which a hostile submitter's parties depend.
    /// Decision 0054 assumes that such a notary's flows are neither killed nor lost.
    fn serves_parties(&self, node: usize) -> bool {
        self.hostile.is_some() && self.validating && node == self.notary_node
    }

    fn may_roll_back(&self, node: usize) -> bool {
        self.kills && self.hostile.is_some() && node != self.notary_node
    }

    /// Replaces a node's store with its last backup, and recovers it. The clients then repeat the
    /// requests that the backup lacks.
    pub(crate) fn roll_back(&mut self, node: usize) {
        self.trace_line(InstanceId { node, index: 0 }, || "THE NODE IS ROLLED BACK".to_owned());
        let name = self.name(node);
        let [member, notary] = self.nodes.get_disjoint_mut([node, self.notary_node]).unwrap();
        let started = member.store.clients.clone();
        member.store.roll_back(member.backup.clone());
        recovery::fetch_served(&mut member.store, name, &notary.store);
        self.recovered += member.deposits.recover(&mut member.store, &notary.store);
        self.restore_database(node);
        for number in 0..self.requests.len() {
            if started.contains_key(&self.requests[number].client) {
                self.schedule(0, SimEvent::Client(number));
            }
        }
    }

    fn stop(&mut self, on: InstanceId) {
        *self.instance_mut(on) =
            Instance { incarnation: self.instance(on).incarnation + 1, ..Instance::default() };
        let wait = self.rng.random_range(1_000..=800_000);
        self.schedule(wait, SimEvent::Restart(on));
        let lease_expiry = self.rng.random_range(1_000..=300_000);
        self.schedule(lease_expiry, SimEvent::Place(on.node));
    }

    /// Stops a node, makes it lose its flows, and queues a session reset for every other node.
    fn restore_database(&mut self, node: usize) {
        self.running(node).into_iter().for_each(|on| self.stop(on));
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

    fn incarnation(&self, on: InstanceId) -> Incarnation {
        Incarnation(on, self.instance(on).incarnation)
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Client(request) => self.submit_request(request),
            SimEvent::OnInstance(incarnation, event) => {
                if self.incarnation(incarnation.0) == incarnation {
                    self.dispatch_on(incarnation.0, *event);
                }
            }
            SimEvent::Transmit(from, to) => self.transmit(from, to),
            SimEvent::Arrive(from, to, batch) => self.arrive(from, to, &batch),
            SimEvent::Settle(from, to, up_to) => {
                if self.is_up(from) {
                    let peer = self.name(to);
                    self.nodes[from].store.settled(peer, up_to);
                }
            }
            SimEvent::Restart(on) => self.restart(on),
            SimEvent::Place(node) => self.place(node),
            SimEvent::OperatorCommand(node) => self.operator_command(node),
            SimEvent::Drain(node, draining) => {
                self.nodes[node].draining = draining;
                for on in self.running(node) {
                    self.machine(on).set_draining(draining);
                    self.feed(on, Event::Tick);
                }
            }
            SimEvent::StopFaults => self.faults_stopped = true,
            SimEvent::RetryRound => self.retry_stopped_flows(),
        }
    }

    fn dispatch_on(&mut self, on: InstanceId, event: InstanceEvent) {
        match event {
            InstanceEvent::Perform(action) => self.carry_out(on, action),
            InstanceEvent::Feed(event) => self.feed(on, event),
            InstanceEvent::Wake => {
                if self.instance(on).wakeup_at == Some(self.now) {
                    self.instance_mut(on).wakeup_at = None;
                    self.feed(on, Event::Tick);
                }
            }
            InstanceEvent::Notarise(inbox) => self.handle_notary_request(on, &inbox),
            InstanceEvent::FinishAdoption(partitions) => self.finish_adoption(on, partitions),
            InstanceEvent::BeginRelease => self.begin_release(on),
            InstanceEvent::FinishRelease(partitions) => self.finish_release(on, partitions),
        }
    }

    fn carry_out(&mut self, on: InstanceId, action: Action) {
        let node = on.node;
        self.check_owner(on, self.partitions_of(node, &action));
        let loaded = match action {
            Action::Commit(step) => return self.apply(on, &step),
            Action::Discard { inbox, reply } => {
                return self.consume(node, &inbox, PartitionSet::ALL, reply.as_deref());
            }
            Action::EndSessions { inbox, partitions, messages } => {
                if !self.crashes(on, "before ending sessions") {
                    self.consume(node, &inbox, partitions, &messages);
                    self.crashes(on, "after ending sessions");
                }
                return;
            }
            Action::Execute { flow, sequence, request } => {
                return self.perform(on, flow, sequence, &request);
            }
            Action::Load { flow } => match self.nodes[node].store.flows.get(&flow).cloned() {
                Some(checkpoint) => self.restore_event(checkpoint),
                None => return,
            },
            Action::Fetch { flow, inbox } => {
                self.fetched += 1;
                let found = self.nodes[node].store.inbox.get(&inbox).cloned();
                let result = found.map(Box::new).ok_or("the message is missing".into());
                Event::Fetched { flow, inbox, result }
            }
        };
        let wait = self.rng.random_range(0..=3_000);
        self.schedule_on(wait, on, InstanceEvent::Feed(loaded));
    }

    /// Returns the partitions on whose behalf an action is carried out.
    fn partitions_of(&self, node: usize, action: &Action) -> PartitionSet {
        match action {
            Action::Commit(step) => Partition::of_flow(step.flow).into(),
            Action::Execute { flow, .. } | Action::Load { flow } | Action::Fetch { flow, .. } => {
                Partition::of_flow(*flow).into()
            }
            Action::Discard { inbox, .. } => self.nodes[node].store.waiting_partitions(inbox),
            Action::EndSessions { partitions, .. } => *partitions,
        }
    }

    /// Checks that no partition has two writers.
    fn check_owner(&self, on: InstanceId, partitions: PartitionSet) {
        let foreign = partitions.difference(self.instance(on).claimed);
        assert!(foreign.is_empty(), "an instance acts for {foreign}");
    }

    fn restore_event(&mut self, checkpoint: Checkpoint) -> Event {
        let checkpoint = Box::new(checkpoint);
        let seed = self.rng.random();
        Event::Restore { checkpoint, seed }
    }

    fn restart(&mut self, on: InstanceId) {
        let node = on.node;
        let party = |n: usize| participants().parties[n].clone();
        let services =
            if node == self.notary_node { vec![participants().notary.clone()] } else { Vec::new() };
        let network_view = NetworkView {
            me: party(node),
            services,
            parties: (0..NODES).map(|n| (self.name(n).clone(), party(n))).collect(),
            revoked: Vec::new(),
            providers: BTreeMap::new(),
            app_settings: BTreeMap::new(),
            grants: BTreeMap::new(),
            flow_timeout: FlowTimeout::default(),
            backchain_limits: quorate_flow::BackchainLimits::default(),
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
            instance: format!("instance {}", on.index),
            generation: u64::from(self.instance(on).incarnation),
        };
        let retries = RetryPolicy { attempts: 4, ..RetryPolicy::default() };
        let mut machine = Machine::new(
            registry(self.hostile == Some(node)),
            Arc::new(network_view),
            owner,
            self.limits.clone(),
            retries,
        );
        machine.set_draining(self.nodes[node].draining);
        machine.set_client_tag_key(host::client_tag_key());
        machine.release(PartitionSet::ALL);
        self.instance_mut(on).machine = Some(machine);
        self.nodes[node].sent = [0; NODES];
        self.trace_line(on, || "starts".to_owned());
        self.schedule(0, SimEvent::Place(node));
        self.pump_all(node);
    }

    /// Assigns the free partitions in random shares. The adoptions of one instance may overlap.
    fn place(&mut self, node: usize) {
        let claimed = self.nodes[node].instances.iter().map(|it| it.claimed);
        let mut free = claimed.fold(PartitionSet::ALL, PartitionSet::difference);
        while !free.is_empty()
            && let Some(on) = self.any_running(node)
        {
            let share = self.random_subset(free);
            free = free.difference(share);
            self.begin_adoption(on, share);
        }
    }

    fn random_subset(&mut self, partitions: PartitionSet) -> PartitionSet {
        match self.rng.random_bool(0.4) {
            true => partitions,
            false => partitions.intersection(PartitionSet::from_bits(self.rng.random())),
        }
    }

    fn begin_adoption(&mut self, on: InstanceId, partitions: PartitionSet) {
        self.trace_line(on, || format!("ADOPTS {partitions}"));
        self.instance_mut(on).claimed = self.instance(on).claimed.union(partitions);
        self.machine(on).begin_adoption(partitions);
        let is_busy = !self.machine(on).is_empty();
        let in_background = self.rng.random_bool(0.5);
        let flows = self.nodes[on.node].store.flows.values();
        let flows = flows.filter(|checkpoint| partitions.contains_flow(checkpoint.flow));
        for checkpoint in flows.cloned().collect::<Vec<_>>() {
            self.merged += u32::from(is_busy);
            if in_background {
                self.restore_later(on, checkpoint);
            } else {
                let event = self.restore_event(checkpoint);
                self.feed(on, event);
            }
        }
        let wait = self.rng.random_range(0..=10_000);
        self.schedule_on(wait, on, InstanceEvent::FinishAdoption(partitions));
    }

    /// Announces a flow, and restores its header while the instance already serves.
    fn restore_later(&mut self, on: InstanceId, mut checkpoint: Checkpoint) {
        let FlowStart { class, origin, .. } = &checkpoint.start;
        self.machine(on).expect_flow(checkpoint.flow, class, origin);
        let bytes = checkpoint.entries.drain(..).map(|(_, it)| it.len()).sum();
        let stored = Box::new(StoredHeader::decode(checkpoint, bytes).expect("a readable header"));
        let seed = self.rng.random();
        let wait = self.rng.random_range(0..=200_000);
        let event = Event::RestoreHeader { stored, seed };
        self.schedule_on(wait, on, InstanceEvent::Feed(event));
    }

    /// Restores all announced flows now, because a session reset must wait for them.
    fn finish_restoring(&mut self, on: InstanceId) {
        let scheduled = self.queue.iter().filter(|(_, event)| {
            matches!(event, SimEvent::OnInstance(of, event) if *of == self.incarnation(on)
                && matches!(**event, InstanceEvent::Feed(Event::RestoreHeader { .. })))
        });
        let keys: Vec<_> = scheduled.map(|(key, _)| *key).collect();
        for key in keys {
            let event = self.queue.remove(&key).expect("just found");
            self.dispatch(event);
        }
    }

    fn finish_adoption(&mut self, on: InstanceId, partitions: PartitionSet) {
        let inbox: Vec<InboxId> = self.nodes[on.node].store.inbox.keys().cloned().collect();
        for id in inbox {
            self.deliver(on, id, partitions);
        }
        self.instance_mut(on).adopted = self.instance(on).adopted.union(partitions);
        self.machine(on).finish_adoption(partitions);
        self.feed(on, Event::Tick);
    }

    fn begin_release(&mut self, on: InstanceId) {
        let adopted = self.instance(on).adopted;
        let partitions = self.random_subset(adopted);
        self.trace_line(on, || format!("BEGINS TO RELEASE {partitions}"));
        self.instance_mut(on).adopted = adopted.difference(partitions);
        self.machine(on).begin_release(partitions);
        self.finish_release(on, partitions);
    }

    /// Frees the partitions once none of their work is in progress, as the node's driver does.
    fn finish_release(&mut self, on: InstanceId, partitions: PartitionSet) {
        if !self.busy_partitions(on).intersection(partitions).is_empty() {
            return self.schedule_on(2_000, on, InstanceEvent::FinishRelease(partitions));
        }
        self.trace_line(on, || format!("RELEASES {partitions}"));
        let flows = self.machine(on).len();
        self.machine(on).release(partitions);
        self.released += (flows - self.machine(on).len()) as u32;
        self.instance_mut(on).claimed = self.instance(on).claimed.difference(partitions);
        self.feed(on, Event::Tick);
        let wait = self.rng.random_range(0..=20_000);
        self.schedule(wait, SimEvent::Place(on.node));
    }

    /// Returns the partitions for which the instance has an action or its result in the queue.
    fn busy_partitions(&self, on: InstanceId) -> PartitionSet {
        let work = self.queue.values().filter_map(|event| match event {
            SimEvent::OnInstance(of, event) if *of == self.incarnation(on) => match &**event {
                InstanceEvent::Perform(action) => Some(self.partitions_of(on.node, action)),
                InstanceEvent::Feed(event) => Some(Partition::of_flow(event.flow()?).into()),
                InstanceEvent::Notarise(id) => {
                    Some(self.nodes[on.node].store.waiting_partitions(id))
                }
                _ => None,
            },
            _ => None,
        });
        work.fold(PartitionSet::EMPTY, PartitionSet::union)
    }

    /// Passes an event to the machine and schedules the resulting actions.
    fn feed(&mut self, on: InstanceId, event: Event) {
        let is_commit_event = matches!(event, Event::Committed { .. });
        let now = self.now;
        let traced = self.trace.then(|| format!("{event:?}"));
        let Some(machine) = &mut self.instance_mut(on).machine else {
            return;
        };
        let actions = machine.handle(now, event);
        let wakeup = machine.next_wakeup();
        self.trace_line(on, || truncate(&traced.unwrap_or_default()));
        if is_commit_event && self.crashes(on, "before actions") {
            return;
        }
        for action in actions {
            self.trace_line(on, || truncate(&format!("  -> {action:?}")));
            let wait = self.rng.random_range(50..=4_000);
            if let Action::Commit(step) = &action {
                self.check_hospital_reason(on, step);
            }
            self.schedule_on(wait, on, InstanceEvent::Perform(action));
        }
        if let Some(at) = wakeup
            && self.instance(on).wakeup_at.is_none_or(|planned| at < planned)
        {
            let at = at.max(self.now);
            self.instance_mut(on).wakeup_at = Some(at);
            let wait = at.since(self.now).as_micros() as i64;
            self.schedule_on(wait, on, InstanceEvent::Wake);
        }
    }

    /// Checks that only injected faults send a flow to the hospital.
    fn check_hospital_reason(&self, on: InstanceId, step: &StepCommit) {
        if step.status == FlowStatus::Hospitalised {
            let flow = step.flow;
            let machine = self.instance(on).machine.as_ref();
            let reason = machine.and_then(|machine| machine.view(flow)?.hospital_reason);
            let reason = reason.unwrap_or_default();
            assert!(reason.contains(INJECTED_FAULT), "flow {flow} is hospitalised: {reason}");
        }
    }

    fn apply(&mut self, on: InstanceId, step: &StepCommit) {
        let flow = step.flow;
        if self.crashes(on, "before commit") {
            return;
        }
        let client = step.start.as_ref().and_then(|it| it.client_id.as_ref());
        let has_lost = client.is_some_and(|id| self.nodes[on.node].store.clients.contains_key(id));
        self.lost_races += u32::from(has_lost);
        let is_rejected = has_lost || self.should_inject(self.faults.reject_commit);
        let wait = self.rng.random_range(0..=1_000);
        if is_rejected {
            self.trace_line(on, || format!("rejects a step of {flow}"));
            let reason = INJECTED_FAULT.to_owned();
            let event = Event::CommitFailed { flow, reason };
            return self.schedule_on(wait, on, InstanceEvent::Feed(event));
        }
        let store = &mut self.nodes[on.node].store;
        store.apply(step, |name| served_by(name, self.notary_node));
        self.trace_line(on, || format!("commits a step of {flow}"));
        if self.may_roll_back(on.node) && self.rng.random_bool(0.1) {
            let node = &mut self.nodes[on.node];
            node.backup = node.store.backup();
        }
        self.pump_all(on.node);
        if !self.crashes(on, "after commit") {
            self.schedule_on(wait, on, InstanceEvent::Feed(Event::Committed { flow }));
        }
    }

    /// Consumes a message in `partitions` and queues the replies.
    fn consume<'a>(
        &mut self,
        node: usize,
        inbox: &InboxId,
        partitions: PartitionSet,
        replies: impl IntoIterator<Item = &'a Envelope>,
    ) {
        let store = &mut self.nodes[node].store;
        store.consume(inbox, partitions);
        for reply in replies {
            store.enqueue(reply, |name| served_by(name, self.notary_node));
        }
        self.pump_all(node);
    }

    fn perform(&mut self, on: InstanceId, flow: FlowId, sequence: u32, request: &HostRequest) {
        let result = if self.should_inject(self.faults.transient) {
            Err(HostError::Transient(INJECTED_FAULT.to_owned()))
        } else if let Some(reply) = self.query_notary(on.node, request) {
            Ok(reply)
        } else {
            host::handle_request(
                on.node,
                &mut self.nodes[on.node].store,
                &mut self.effects,
                self.now,
                (flow, sequence),
                request,
            )
        };
        if self.crashes(on, "during a request") {
            return;
        }
        let wait = if self.should_inject(50) {
            self.rng.random_range(0..=300_000)
        } else {
            self.rng.random_range(0..=2_000)
        };
        let event = Event::HostResult { flow, sequence, result };
        self.schedule_on(wait, on, InstanceEvent::Feed(event));
    }

    /// Serves `request` if a real host would pass it to the notary's workers.
    fn query_notary(&mut self, node: usize, request: &HostRequest) -> Option<Reply> {
        match request {
            HostRequest::Deposit { .. } if node == self.notary_node => Some(Reply::Done),
            HostRequest::Deposit { deposits, attachments, .. } => {
                let is_unavailable = self.should_inject(self.faults.overload);
                // A worker may have stored the deposit although its response is lost.
                if !is_unavailable || self.rng.random_bool(0.5) {
                    let node = &mut self.nodes[node];
                    node.deposits.add(deposits, attachments, &node.store);
                }
                Some(match is_unavailable {
                    true => Reply::Unavailable(INJECTED_FAULT.to_owned()),
                    false => Reply::Done,
                })
            }
            HostRequest::SideEffect { name, arguments } if name == MISSING_SIGNATURES => {
                assert!(self.validating, "a non-validating notary must not learn the salt");
                let transaction: SignedTransaction = serde_json::from_str(arguments).unwrap();
                let notary = &self.nodes[self.notary_node].store;
                let signatures = recovery::missing_signatures(&transaction, notary);
                self.supplied += signatures.len() as u64;
                Some(Reply::Json(serde_json::to_string(&signatures).unwrap()))
            }
            _ => None,
        }
    }

    /// Delivers a message to an instance if it waits for one of the partitions in `owned`.
    fn deliver(&mut self, on: InstanceId, id: InboxId, owned: PartitionSet) {
        let store = &self.nodes[on.node].store;
        let partitions = store.waiting_partitions(&id).intersection(owned);
        if partitions.is_empty() {
            return;
        }
        let envelope = store.inbox[&id].clone();
        let for_notary = envelope.recipient == participants().notary.name
            && matches!(&envelope.body, SessionMessage::Initiate { flow, .. } if flow == NOTARISE);
        if for_notary {
            let wait = self.rng.random_range(100..=5_000);
            self.schedule_on(wait, on, InstanceEvent::Notarise(id));
            return;
        }
        if envelope.body == SessionMessage::Reset {
            self.finish_restoring(on);
        }
        let seed = self.rng.random();
        let event = Event::Deliver { inbox: id, envelope: Box::new(envelope), partitions, seed };
        self.feed(on, event);
    }

    /// Acts as the notary service: consumes the request, decides and queues the response in
    /// one commit.
    fn handle_notary_request(&mut self, on: InstanceId, inbox: &InboxId) {
        self.check_owner(on, self.nodes[on.node].store.waiting_partitions(inbox));
        let overloaded = self.should_inject(self.faults.overload);
        let owner = Owner { instance: "note".to_owned(), generation: 0 };
        let store = &mut self.nodes[on.node].store;
        let envelope = store.inbox.remove(inbox).expect("only the notary consumes the request");
        let SessionMessage::Initiate { first: Some(payload), .. } = &envelope.body else {
            panic!("a request to a notary comes with the first message");
        };
        let message = NotarisationMessage::decode(payload).expect("a request");
        let requester = participants().parties.iter().find(|p| p.name == envelope.sender);
        let response = if overloaded {
            NotarisationResponse::Refused(NotaryError::Overloaded { retry_after_millis: 40 })
        } else {
            host::notarise(store, requester.expect("a known party"), &message)
        };
        let reply = Envelope::new(
            participants().notary.name.clone(),
            envelope.sender,
            (envelope.session, false),
            0,
            owner,
            SessionMessage::Data { payload: response.encode(), last: true },
        );
        store.enqueue(&reply, |name| served_by(name, self.notary_node));
        self.pump_all(on.node);
    }

    fn pump_all(&mut self, from: usize) {
        (0..NODES).for_each(|to| self.pump(from, to));
    }

    /// Schedules a transmission if messages are queued and none is scheduled.
    fn pump(&mut self, from: usize, to: usize) {
        let peer = self.name(to);
        let node = &self.nodes[from];
        let waiting = node.store.outbox.get(peer).map_or(0, |o| o.waiting.len());
        if waiting > 0 && !node.sending[to] && self.is_up(from) {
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
        if !self.is_up(from) {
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
        let Some(receiver) = self.any_running(to) else {
            return;
        };
        let peer = self.name(from);
        let Some((new, last_sequence)) = self.nodes[to].store.receive(peer, batch) else {
            self.gaps += 1;
            self.trace_line(receiver, || format!("rejects message {}: sequence gap", batch[0].0));
            return;
        };
        if !self.should_inject(self.faults.loss) {
            let wait = self.network_delay() / 4;
            self.schedule(wait, SimEvent::Settle(from, to, last_sequence));
        }
        for id in new {
            for on in self.running(to) {
                let adopted = self.instance(on).adopted;
                let waiting = self.nodes[to].store.waiting_partitions(&id);
                if !waiting.intersection(adopted).is_empty()
                    && !self.crashes(on, "between inbox and machine")
                {
                    self.deliver(on, id.clone(), adopted);
                }
            }
        }
    }

    /// Pauses, retries or kills a random flow, as an operator would.
    fn operator_command(&mut self, node: usize) {
        let Some(on) = self.any_running(node) else {
            return;
        };
        let flows: Vec<FlowId> = self.machine(on).views().map(|view| view.flow).collect();
        let Some(&flow) = flows.choose(&mut self.rng) else {
            return;
        };
        let is_spared = self.serves_parties(node)
            && self.machine(on).view(flow).is_some_and(|it| it.class == VALIDATING_NOTARISE);
        if self.kills && !is_spared && self.rng.random_bool(0.5) {
            self.killed += 1;
            self.feed(on, Event::Kill { flow });
            return;
        }
        self.feed(on, Event::Pause { flow });
        for _ in 0..self.rng.random_range(1..=2) {
            let wait = self.rng.random_range(0..=30_000);
            self.schedule_on(wait, on, InstanceEvent::Feed(Event::Retry { flow }));
            if self.rng.random_bool(0.3) {
                let wait = self.rng.random_range(0..=30_000);
                self.schedule_on(wait, on, InstanceEvent::Feed(Event::Pause { flow }));
            }
        }
    }

    /// Submits a client request, and schedules a retry until the node has recorded it.
    fn submit_request(&mut self, number: usize) {
        let Request { node, client, .. } = &self.requests[number];
        let node = *node;
        let store = &self.nodes[node].store;
        let scoped = ScopedClientId { user: "user".to_owned(), id: client.clone() };
        let tag = ClientTag::new(&host::client_tag_key(), &scoped);
        if store.clients.contains_key(client) || store.recovered_tags.contains(&tag) {
            return;
        }
        // The client may reach two instances at once.
        for _ in 0..1 + u32::from(self.should_inject(300)) {
            if let Some(on) = self.any_running(node) {
                self.start(on, number);
            }
        }
        let wait = self.rng.random_range(50_000..=400_000);
        self.schedule(wait, SimEvent::Client(number));
    }

    /// Starts the flow of a request, unless the instance has it already or cannot start flows.
    fn start(&mut self, on: InstanceId, number: usize) {
        let request = &self.requests[number];
        let start = FlowStart {
            class: request.class.to_owned(),
            arguments: request.arguments.clone(),
            client_id: Some(request.client.clone()),
            origin: Origin::Rpc { user: "user".to_owned() },
            started_at: self.now,
        };
        let adopted: Vec<Partition> = self.instance(on).adopted.iter().collect();
        let Some(&partition) = adopted.choose(&mut self.rng) else {
            return;
        };
        let machine = self.machine(on);
        let is_pending = machine.views().any(|it| it.client_id == start.client_id);
        match machine.check_start(&start.origin, &start.class, &start.arguments) {
            Ok(()) if !is_pending => {}
            Ok(()) | Err(FlowStartError::Draining | FlowStartError::Busy { .. }) => return,
            Err(rejection) => panic!("{rejection}"),
        }
        let event = Event::Start {
            flow: FlowId::from_bytes(self.rng.random()).in_partition(partition),
            start,
            trace: None,
            seed: self.rng.random(),
        };
        self.feed(on, event);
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
