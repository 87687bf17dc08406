//! The mock network: its members, the delivery of messages, and the clock.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::standard::StandardApp;
use quorate_flow::{
    App, Envelope, Event, Flow, FlowError, FlowId, FlowStart, FlowView, Grants, HTTP_EFFECT_SUFFIX,
    HostError, HttpRequest, HttpResponse, NetworkView, Origin, StatesToRecord,
};
use quorate_ledger::network::{NetworkParameters, NotaryInfo};
use quorate_ledger::{Attachment, AttachmentId, SignedTransaction, StateRef, Timestamp};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::host::internal;
use crate::node::{Environment, MAX_STEPS, MockNode};
use crate::notary::Notary;
use crate::parties::{NOTARY, key, party};
use crate::vault::Vault;

/// The HTTP statuses after which a node repeats the request.
const TRANSIENT_STATUSES: [u16; 5] = [408, 429, 502, 503, 504];

/// A deterministic, in-memory network that runs flows on the node's own flow state machine.
///
/// Nothing happens in the background. Messages arrive in the order in which they were sent, and only
/// [`advance`](Self::advance) moves the clock. Methods name a node by its organisation, such as
/// `"Alice"`, and panic if the network has no such node.
pub struct MockNetwork {
    nodes: BTreeMap<String, MockNode>,
    notaries: Vec<Notary>,
    stopped: BTreeSet<String>,
    env: Environment,
}

/// Identifies a started flow whose result has the type `T`.
#[derive(Debug)]
pub struct FlowHandle<T> {
    node: String,
    id: FlowId,
    output: PhantomData<T>,
}

impl<T> FlowHandle<T> {
    /// Returns the ID by which errors and soft locks refer to the flow.
    pub fn id(&self) -> FlowId {
        self.id
    }
}

/// A copy of a node's vault, for [`MockNetwork::restore_vault`].
#[derive(Clone)]
pub struct VaultBackup(Vault);

/// # Set up the network
impl MockNetwork {
    /// Creates a network in which all `nodes` run `app`, with one notary called `"Notary"`.
    #[track_caller]
    pub fn new(app: Arc<dyn App>, nodes: &[&str]) -> Self {
        let mut network = Self::empty();
        network.add_notary(NOTARY);
        for node in nodes {
            network.add_node(node, vec![Arc::clone(&app)]);
        }
        network
    }

    /// Creates a network without nodes or notaries.
    pub fn empty() -> Self {
        Self {
            nodes: BTreeMap::new(),
            notaries: Vec::new(),
            stopped: BTreeSet::new(),
            env: Environment::new(),
        }
    }

    /// Adds a node that runs `apps` and the standard flows. Panics if two applications conflict.
    #[track_caller]
    pub fn add_node(&mut self, name: &str, apps: Vec<Arc<dyn App>>) {
        assert!(!self.has(name), "the network already has a party {name}");
        let mut node = MockNode::new(name);
        node.edit_view(|view| apply_limits(&self.env.parameters, view));
        node.install(Arc::new(StandardApp));
        for app in apps {
            node.install(app);
        }
        node.restart(&mut self.env);
        self.nodes.insert(name.to_owned(), node);
        self.publish_network_map();
    }

    /// Adds a non-validating notary. Flows see the notaries in the order in which they were added.
    #[track_caller]
    pub fn add_notary(&mut self, name: &str) {
        assert!(!self.has(name), "the network already has a party {name}");
        self.notaries.push(Notary::new(name));
        self.env.parameters.notaries.push(NotaryInfo { identity: party(name), validating: false });
        self.publish_network_map();
    }

    /// Installs an application, or a higher version of one, and restarts the node. The contracts of
    /// earlier versions stay installed. As on a real node, only a package keeps its running flows on
    /// the earlier version. Native flows replay with the new code.
    #[track_caller]
    pub fn install(&mut self, node: &str, app: Arc<dyn App>) {
        self.parts(node).0.install(app);
        self.restart(node);
    }

    /// Sets the section `apps.<app>` of a node's configuration, and restarts the node. Panics if
    /// [`App::check_settings`] rejects it.
    #[track_caller]
    pub fn configure(&mut self, node: &str, app: &str, settings: Value) {
        self.parts(node).0.configure(app, settings);
        self.restart(node);
    }

    /// Changes the network parameters of all nodes at once, for example to lower
    /// `maxTransactionSize` or to retire a contract.
    pub fn edit_network_parameters(&mut self, edit: impl FnOnce(&mut NetworkParameters)) {
        edit(&mut self.env.parameters);
        for node in self.nodes.values_mut() {
            node.edit_view(|view| apply_limits(&self.env.parameters, view));
        }
        self.publish_network_map();
    }

    /// Replaces a node's signing key, as the network operator does after a theft. All nodes and notaries
    /// learn of it at once, so each transaction that is not notarised yet fails.
    ///
    /// [`key`](crate::key) then returns the stolen key, and [`party`](crate::party) stays the same.
    #[track_caller]
    pub fn replace_key(&mut self, node: &str) {
        let (node, env) = self.parts(node);
        node.replace_key(env);
        self.publish_network_map();
    }

    /// Changes what the flows of a node know about the network, such as its parties or its size
    /// limits. Verification still uses the network parameters. Adding a node or a notary, or
    /// editing the parameters, resets the parties and the notaries.
    #[track_caller]
    pub fn edit_network_view(&mut self, node: &str, edit: impl FnOnce(&mut NetworkView)) {
        self.parts(node).0.edit_view(edit);
    }

    /// Restarts a node with these grants for a [package](crate::load_package), as `cordapps.grants`
    /// in `node.conf` would.
    #[track_caller]
    pub fn grant(&mut self, node: &str, app: &str, grants: Grants) {
        self.edit_network_view(node, |view| drop(view.grants.insert(app.to_owned(), grants)));
        self.restart(node);
    }

    /// Restarts a node with another quota for the messages and journals of each peer's flows.
    #[track_caller]
    pub fn limit_peer_storage(&mut self, node: &str, bytes: usize) {
        self.parts(node).0.peer_bytes = bytes;
        self.restart(node);
    }

    /// Stores an attachment on a node. Panics if it is too large.
    #[track_caller]
    pub fn upload_attachment(&mut self, node: &str, content: &[u8]) -> AttachmentId {
        Attachment::new(content).unwrap_or_else(|error| panic!("{error}"));
        self.parts(node).0.store.store_attachment(content.to_vec())
    }

    /// Records a transaction on a node as final, without verifying it. Use it to prepare a long
    /// history, or the store of a dishonest party.
    #[track_caller]
    pub fn import(&mut self, node: &str, transaction: SignedTransaction, states: StatesToRecord) {
        let key = key(node);
        let now = self.now();
        let store = &mut self.parts(node).0.store;
        store.add_final(transaction, states, key.public(), now);
    }

    /// Answers the requests of all nodes to an HTTP endpoint, such as `oracle.rates`.
    ///
    /// Return the status 503 to simulate an outage. The node then retries as the clock advances,
    /// and eventually hospitalises the flow.
    pub fn stub_http(
        &mut self,
        endpoint: &str,
        mut respond: impl FnMut(HttpRequest) -> HttpResponse + 'static,
    ) {
        let name = format!("{endpoint}{HTTP_EFFECT_SUFFIX}");
        self.stub_side_effect(&name, move |_, request| {
            let response = respond(serde_json::from_value(request).map_err(internal)?);
            if TRANSIENT_STATUSES.contains(&response.status) {
                let reason = format!("the HTTP endpoint returned status {}", response.status);
                return Err(HostError::Transient(reason));
            }
            Ok(json!(response))
        });
    }

    /// Replaces a side effect on all nodes. `perform` receives the idempotency key and the
    /// arguments. A side effect without a stub runs on the test's thread, outside any async runtime.
    pub fn stub_side_effect(
        &mut self,
        name: &str,
        perform: impl FnMut(&str, Value) -> Result<Value, HostError> + 'static,
    ) {
        self.env.stubs.insert(name.to_owned(), Box::new(perform));
    }
}

/// # Run flows
impl MockNetwork {
    /// Starts a flow, runs the network until it is idle, and returns the flow's result.
    ///
    /// # Panics
    /// Panics if the flow cannot start, or if it or another new flow, such as its responder, does
    /// not finish. The message says what each flow is waiting for, or why it is hospitalised.
    #[track_caller]
    pub fn run<F: Flow>(&mut self, node: &str, flow: F) -> Result<F::Output, FlowError> {
        self.run_as(node, F::NAME, &arguments(&flow))
    }

    /// Like [`run`](Self::run), with the name and the JSON arguments that a client would send.
    #[track_caller]
    pub fn run_by_name(
        &mut self,
        node: &str,
        flow: &str,
        arguments: Value,
    ) -> Result<Value, FlowError> {
        self.run_as(node, flow, &arguments.to_string())
    }

    /// Starts a flow and runs it until it first waits. No message is delivered.
    ///
    /// # Panics
    /// Panics if the node is stopped, or if it would reject the same request from a client.
    #[track_caller]
    pub fn start<F: Flow>(&mut self, node: &str, flow: F) -> FlowHandle<F::Output> {
        self.start_as(node, F::NAME, &arguments(&flow))
    }

    /// Like [`start`](Self::start), with the name and the JSON arguments that a client would send.
    #[track_caller]
    pub fn start_by_name(&mut self, node: &str, flow: &str, arguments: Value) -> FlowHandle<Value> {
        self.start_as(node, flow, &arguments.to_string())
    }

    /// Delivers one message, or else serves the due timers of one node. Returns false if the
    /// network is idle.
    pub fn step(&mut self) -> bool {
        let now = self.now();
        let env = &mut self.env;
        let is_deliverable = |it: &Envelope| !self.stopped.contains(it.recipient.organisation());
        let next = env.in_transit.iter().position(is_deliverable);
        let Some(message) = next.and_then(|index| env.in_transit.remove(index)) else {
            let mut nodes = self.nodes.values_mut();
            let due = nodes.find(|node| node.next_wakeup().is_some_and(|at| at <= now));
            return due.map(|node| node.wake(env)).is_some();
        };
        let to = message.recipient.clone();
        if let Some(notary) = self.notaries.iter_mut().find(|it| it.identity.name == to) {
            env.in_transit.extend(notary.respond(message, now, &env.key_successions));
        } else {
            let (node, env) = self.parts(to.organisation());
            node.receive(message, env);
        }
        true
    }

    /// Runs the network until `condition` holds. Panics if the network becomes idle first.
    #[track_caller]
    pub fn run_until(&mut self, condition: impl Fn(&Self) -> bool) {
        if !self.reach(condition) {
            self.fail("the network is idle, but the condition does not hold");
        }
    }

    /// Runs the network until nothing more can happen at the current time. Panics if flows exchange
    /// messages for ever.
    #[track_caller]
    pub fn run_until_idle(&mut self) {
        self.reach(|_| false);
    }

    /// Runs the network until it is idle, and panics if a running node has an unfinished flow.
    #[track_caller]
    pub fn settle(&mut self) {
        self.settle_except(&BTreeSet::new());
    }

    /// Moves the clock forward. Each timer and scheduled state fires at its own time, and the
    /// network runs until it is idle before the clock moves on.
    #[track_caller]
    pub fn advance(&mut self, duration: Duration) {
        let end = self.now() + duration;
        self.run_until_idle();
        while self.now() < end {
            let next = self.next_wakeup().map_or(end, |next| next.min(end));
            self.env.elapsed += next.since(self.now());
            self.run_until_idle();
        }
    }
}

/// # Inject faults
impl MockNetwork {
    /// From now on, crashes and restarts a node after each checkpoint. Its flows then replay their
    /// journals, and a flow that is not deterministic is hospitalised.
    pub fn crash_at_every_commit(&mut self) {
        self.env.crash_after_commits = true;
    }

    /// From now on, crashes and restarts a node once before each checkpoint of a running flow. The
    /// flow loses its latest step, so it repeats its side effects.
    pub fn crash_before_every_commit(&mut self) {
        self.env.crash_before_commits = true;
    }

    /// Stops a node or a notary. Messages to it wait, and those that it has sent still arrive.
    #[track_caller]
    pub fn stop(&mut self, name: &str) {
        if !self.is_notary(name) {
            self.parts(name).0.stop();
        }
        self.stopped.insert(name.to_owned());
    }

    /// Starts a node or a notary from its committed data, whether or not it was stopped.
    #[track_caller]
    pub fn restart(&mut self, name: &str) {
        self.stopped.remove(name);
        if !self.is_notary(name) {
            let (node, env) = self.parts(name);
            node.restart(env);
        }
    }

    /// Kills a flow, even if it has a transaction in doubt.
    #[track_caller]
    pub fn kill<T>(&mut self, flow: &FlowHandle<T>) {
        let (node, env) = self.parts(&flow.node);
        node.handle(Event::Kill { flow: flow.id }, env);
    }

    /// Resumes a hospitalised flow. [`restart`](Self::restart) resumes all those of a node.
    #[track_caller]
    pub fn retry<T>(&mut self, flow: &FlowHandle<T>) {
        let (node, env) = self.parts(&flow.node);
        node.handle(Event::Retry { flow: flow.id }, env);
    }

    /// Copies a node's vault, including its soft locks.
    #[track_caller]
    pub fn back_up_vault(&self, node: &str) -> VaultBackup {
        VaultBackup(self.node(node).store.vault.clone())
    }

    /// Replaces a node's vault with an earlier copy, so that its flows attempt double spends.
    #[track_caller]
    pub fn restore_vault(&mut self, node: &str, backup: VaultBackup) {
        self.parts(node).0.store.vault = backup.0;
    }
}

/// # Inspect the results
impl MockNetwork {
    /// Returns a node, to read its vault, transactions and flows.
    #[track_caller]
    pub fn node(&self, name: &str) -> &MockNode {
        match self.nodes.get(name) {
            Some(node) => node,
            None => panic!("{name:?} is not one of the nodes {:?}", self.nodes.keys()),
        }
    }

    /// Returns the result of a flow. Panics if the flow has not finished.
    #[track_caller]
    pub fn result<T: DeserializeOwned>(&self, flow: &FlowHandle<T>) -> Result<T, FlowError> {
        let finished = self.node(&flow.node).finished_flows();
        let Some(finished) = finished.iter().rfind(|it| it.id == flow.id) else {
            self.fail("the flow has not finished");
        };
        match serde_json::from_value(finished.result.clone()?) {
            Ok(output) => Ok(output),
            Err(error) => panic!("cannot decode the result of {}: {error}", finished.name),
        }
    }

    /// Returns the status of a flow, or `None` if it has finished or its node is stopped.
    pub fn view<T>(&self, flow: &FlowHandle<T>) -> Option<FlowView> {
        let flows = self.node(&flow.node).unfinished_flows();
        flows.into_iter().find(|view| view.flow == flow.id)
    }

    /// Returns the time on all nodes and notaries. It starts at 2027-01-15 08:00 UTC.
    pub fn now(&self) -> Timestamp {
        self.env.now()
    }

    /// Returns the states that the notaries have marked as spent.
    pub fn spent(&self) -> BTreeSet<StateRef> {
        self.notaries.iter().flat_map(Notary::spent).collect()
    }

    /// Returns copies of the messages that nodes have sent since the previous call, without the
    /// notaries' responses. Use it to check what a flow discloses.
    pub fn take_messages(&mut self) -> Vec<Envelope> {
        std::mem::take(&mut self.env.sent)
    }
}

impl MockNetwork {
    fn is_notary(&self, name: &str) -> bool {
        let mut notaries = self.notaries.iter();
        notaries.any(|notary| notary.identity.name.organisation() == name)
    }

    fn has(&self, name: &str) -> bool {
        self.nodes.contains_key(name) || self.is_notary(name)
    }

    #[track_caller]
    fn parts(&mut self, name: &str) -> (&mut MockNode, &mut Environment) {
        match self.nodes.get_mut(name) {
            Some(node) => (node, &mut self.env),
            None => panic!("the network has no node {name:?}"),
        }
    }

    fn publish_network_map(&mut self) {
        let notaries = &self.env.parameters.notaries;
        let identities = notaries.iter().map(|notary| notary.identity.clone());
        let parties = self.nodes.keys().map(|name| party(name)).chain(identities);
        let parties = BTreeMap::from_iter(parties.map(|party| (party.name.clone(), party)));
        for node in self.nodes.values_mut() {
            node.edit_view(|view| {
                view.parties = parties.clone();
                view.notaries = notaries.clone();
                view.key_successions = self.env.key_successions.clone();
            });
        }
    }

    #[track_caller]
    fn start_as<T>(&mut self, name: &str, flow: &str, arguments: &str) -> FlowHandle<T> {
        let (node, env) = self.parts(name);
        let start = FlowStart {
            class: flow.to_owned(),
            arguments: arguments.to_owned(),
            client_id: None,
            origin: Origin::Rpc { user: "test".to_owned() },
            started_at: env.now(),
        };
        FlowHandle { node: name.to_owned(), id: node.start(start, env), output: PhantomData }
    }

    #[track_caller]
    fn run_as<T: DeserializeOwned>(
        &mut self,
        node: &str,
        flow: &str,
        arguments: &str,
    ) -> Result<T, FlowError> {
        let earlier = self.unfinished();
        let flow = self.start_as(node, flow, arguments);
        self.settle_except(&earlier);
        self.result(&flow)
    }

    fn unfinished(&self) -> BTreeSet<FlowId> {
        let flows = self.nodes.values().flat_map(MockNode::unfinished_flows);
        flows.map(|view| view.flow).collect()
    }

    #[track_caller]
    fn settle_except(&mut self, ignored: &BTreeSet<FlowId>) {
        self.run_until_idle();
        if !self.unfinished().is_subset(ignored) {
            self.fail("the network is idle, but flows have not finished");
        }
        for (name, node) in &self.nodes {
            let is_clean = node.store.inbox.is_empty() || !node.store.flows.is_empty();
            assert!(is_clean, "{name} has messages that no flow will read");
        }
    }

    /// Returns false if the network becomes idle before `condition` holds.
    #[track_caller]
    fn reach(&mut self, condition: impl Fn(&Self) -> bool) -> bool {
        for _ in 0..MAX_STEPS {
            if condition(self) {
                return true;
            }
            if !self.step() {
                return false;
            }
        }
        self.fail(&format!("the network is not idle after {MAX_STEPS} steps"))
    }

    fn next_wakeup(&self) -> Option<Timestamp> {
        self.nodes.values().filter_map(MockNode::next_wakeup).min()
    }

    /// Panics with `problem`, the state of all unfinished flows, and what could make them continue.
    #[track_caller]
    fn fail(&self, problem: &str) -> ! {
        let mut text = String::from_iter(self.nodes.values().map(MockNode::describe));
        for name in &self.stopped {
            text += &format!("\n{name} is stopped; call `restart`.");
        }
        if self.stopped.is_empty() && !self.env.in_transit.is_empty() {
            text += "\nMessages are in transit; call `run_until_idle`.";
        }
        if let Some(next) = self.next_wakeup() {
            let delay = next.since(self.now());
            text += &format!("\nThe next timer is due in {delay:?}; use `start` and `advance`.");
        }
        panic!("{problem}:{text}");
    }
}

fn apply_limits(parameters: &NetworkParameters, view: &mut NetworkView) {
    view.max_message_size = usize::try_from(parameters.max_message_size).unwrap_or(usize::MAX);
    view.max_transaction_size = parameters.max_transaction_size;
}

fn arguments<F: Flow>(flow: &F) -> String {
    serde_json::to_string(flow)
        .unwrap_or_else(|error| panic!("cannot encode the arguments of {}: {error}", F::NAME))
}
