//! An in-memory network of real flow machines, with a minimal host and store for each node.
//!
//! Each node commits steps atomically and sends only committed messages. A message stays in the
//! inbox until a step consumes it. The notary responds immediately. With [`TestNetwork::crashing`],
//! every node restarts from its store after each commit.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::standard::NOTARISE;
use quorate_flow::{
    Action, App, BackchainLimits, Checkpoint, Envelope, Event, Finality, Flow, FlowError, FlowId,
    FlowOutcome, FlowRegistry, FlowStart, FlowTimeout, HostError, HostRequest, InboxId, Limits,
    LockQuery, LockTarget, Machine, NetworkView, Origin, Owner, Reply, RetryPolicy, SessionMessage,
    SignaturePolicy, StatesToRecord, StepCommit,
};
use quorate_flow::{Selected, Selection, SelectionRequest, Shortage};
use quorate_identity::{KeyPair, Party, SecureHash, X500Name};
use quorate_ledger::network::NotaryInfo;
use quorate_ledger::schema::ColumnValue;
use quorate_ledger::vault::{
    Aggregate, AggregateQuery, AggregateValue, Cmp, Criteria, Field, Group, Page, StateStatus,
    VaultState,
};
use quorate_ledger::{
    ConsumingTx, ContractRegistry, LedgerTransaction, NotarisationMessage, NotarisationResponse,
    NotaryError, RequestDigest, SignedRefusal, SignedTransaction, StateAndRef, StateRef, Timestamp,
    TransactionState, TxId, sign_transaction,
};

use crate::transfers::{self, StagingArea};

pub(crate) fn key(name: &str) -> KeyPair {
    KeyPair::ed25519_from_seed(SecureHash::sha256(name.as_bytes()).as_bytes())
}

pub(crate) fn party(name: &str) -> Party {
    let legal: X500Name = format!("O={name}, L=London, C=GB").parse().unwrap();
    Party::new(legal, key(name).public().clone())
}

/// A state in a vault.
#[derive(Clone)]
pub(crate) struct VaultEntry {
    pub(crate) state: TransactionState,
    pub(crate) consumed: bool,
}

/// The durable state of a node.
#[derive(Default)]
pub(crate) struct Store {
    pub(crate) transactions: BTreeMap<TxId, SignedTransaction>,
    pub(crate) in_flight: BTreeMap<TxId, SignedTransaction>,
    pub(crate) vault: BTreeMap<StateRef, VaultEntry>,
    /// The states granted to each soft lock request, so that a repeated request gets the same
    /// states.
    locks: BTreeMap<(FlowId, u32), Vec<StateRef>>,
    flows: BTreeMap<FlowId, Checkpoint>,
    inbox: BTreeMap<InboxId, Envelope>,
    next_to: BTreeMap<X500Name, u64>,
    outcomes: BTreeMap<FlowId, FlowOutcome>,
    /// The number of flow steps that were committed.
    pub(crate) steps: usize,
    pub(crate) staging: StagingArea,
    /// The size in bytes of the largest journal that a flow has had.
    pub(crate) largest_journal: usize,
    /// Whether new flows get API version 1.
    pub(crate) starts_version_1: bool,
}

pub(crate) struct Node {
    key: KeyPair,
    apps: Vec<Arc<dyn App>>,
    registry: Arc<FlowRegistry>,
    machine: Machine,
    pub(crate) store: Store,
}

#[derive(Default)]
pub(crate) struct TestNetwork {
    nodes: BTreeMap<X500Name, Node>,
    parties: BTreeMap<X500Name, Party>,
    notaries: Vec<Party>,
    /// The application settings of each node that has some.
    settings: BTreeMap<X500Name, BTreeMap<String, serde_json::Value>>,
    spent: BTreeMap<StateRef, TxId>,
    messages: VecDeque<(InboxId, Envelope)>,
    /// The error messages that failed flows have sent to their counterparties.
    pub(crate) errors_sent: Vec<String>,
    crashing: bool,
    /// Two message size limits in bytes, which alternate with every node restart.
    max_message_sizes: [usize; 2],
    /// The size in bytes of the largest message sent between nodes.
    pub(crate) largest_message: usize,
    /// The number and the total size in bytes of the messages that nodes have sent.
    pub(crate) traffic: (usize, usize),
    backchain_limits: BTreeMap<X500Name, BackchainLimits>,
    /// The total number of node restarts.
    pub(crate) restarts: usize,
    /// How far the clock has advanced.
    elapsed: Duration,
    started: u64,
    seed_counter: u64,
}

const NOW: Timestamp = Timestamp::from_micros(1_800_000_000_000_000);
/// An event limit that no correct test reaches.
const MAX_EVENTS: usize = 100_000;

impl TestNetwork {
    /// Creates a network with the given nodes, their applications, and notaries.
    pub(crate) fn new(nodes: &[(&str, Vec<Arc<dyn App>>)], notaries: &[&str]) -> Self {
        let names = nodes
            .iter()
            .map(|(name, _)| *name)
            .chain(notaries.iter().copied());
        let mut net = Self {
            parties: names.map(|name| (party(name).name, party(name))).collect(),
            notaries: notaries.iter().map(|name| party(name)).collect(),
            max_message_sizes: [quorate_ledger::MAX_MESSAGE_BYTES; 2],
            ..Self::default()
        };
        for (name, apps) in nodes {
            let mut registry = FlowRegistry::new();
            for app in apps {
                registry.install(app.as_ref()).unwrap();
            }
            let registry = Arc::new(registry);
            let machine = net.machine(&party(name), apps, &registry);
            let node = Node {
                key: key(name),
                apps: apps.clone(),
                registry,
                machine,
                store: Store::default(),
            };
            net.nodes.insert(party(name).name, node);
        }
        net
    }

    /// Makes every node restart after each of its commits.
    pub(crate) fn crashing(mut self) -> Self {
        self.crashing = true;
        self
    }

    /// Restarts the node `name` with other limits on backchain transfers.
    pub(crate) fn limit_backchains(&mut self, name: &str, limits: BackchainLimits) {
        self.backchain_limits.insert(party(name).name, limits);
        self.restart(&party(name).name);
    }

    /// Sets two message size limits, which alternate with every node restart.
    pub(crate) fn with_max_message_sizes(mut self, max_message_sizes: [usize; 2]) -> Self {
        self.max_message_sizes = max_message_sizes;
        self.largest_message = 0;
        for name in self.nodes.keys().cloned().collect::<Vec<_>>() {
            self.restart(&name);
        }
        self
    }

    fn machine(&self, me: &Party, apps: &[Arc<dyn App>], registry: &Arc<FlowRegistry>) -> Machine {
        let contracts = apps.iter().flat_map(|app| app.contracts());
        let validating = false;
        let notaries = self.notaries.iter().cloned();
        let network_view = NetworkView {
            me: me.clone(),
            services: Vec::new(),
            parties: self.parties.clone(),
            revoked: Vec::new(),
            providers: BTreeMap::new(),
            app_settings: self.settings.get(&me.name).cloned().unwrap_or_default(),
            flow_timeout: FlowTimeout::default(),
            backchain_limits: self
                .backchain_limits
                .get(&me.name)
                .copied()
                .unwrap_or_default(),
            notaries: notaries
                .map(|identity| NotaryInfo {
                    identity,
                    validating,
                })
                .collect(),
            parameters: Some(SecureHash::sha256(b"parameters")),
            max_message_size: self.max_message_sizes[self.restarts % 2],
            contracts: contracts
                .map(|contract| (contract.name().to_owned(), contract.code()))
                .collect(),
        };
        let owner = Owner {
            instance: me.name.to_string(),
            generation: 1,
        };
        Machine::new(
            Arc::clone(registry),
            Arc::new(network_view),
            owner,
            Limits::default(),
            RetryPolicy::default(),
        )
    }

    /// Restarts the node `name` with these settings for the cash application.
    pub(crate) fn configure(&mut self, name: &str, settings: serde_json::Value) {
        let name = party(name).name;
        self.settings
            .insert(name.clone(), [("cash".to_owned(), settings)].into());
        self.restart(&name);
    }

    /// Restarts the node `name` without the node info of `other`.
    pub(crate) fn remove_node_info(&mut self, name: &str, other: &str) {
        let other = party(other);
        self.parties.remove(&other.name);
        self.restart(&party(name).name);
        self.parties.insert(other.name.clone(), other);
    }

    pub(crate) fn node(&mut self, name: &str) -> &mut Node {
        self.nodes.get_mut(&party(name).name).unwrap()
    }

    /// Runs a flow with JSON arguments, as the shell does, until the network is idle. Returns the
    /// flow's outcome.
    pub(crate) fn run<F: Flow>(
        &mut self,
        name: &str,
        arguments: serde_json::Value,
    ) -> Result<F::Output, FlowError> {
        let flow = self.start::<F>(name, arguments);
        self.settle();
        self.outcome::<F>(name, flow)
    }

    pub(crate) fn start<F: Flow>(&mut self, name: &str, arguments: serde_json::Value) -> FlowId {
        let arguments = arguments.to_string();
        let node = self.node(name);
        node.machine.check_start(F::NAME, &arguments).unwrap();
        let start = FlowStart {
            class: F::NAME.to_owned(),
            arguments,
            client_id: None,
            origin: Origin::Service,
            started_at: NOW,
        };
        self.started += 1;
        let mut id = [0; 16];
        id[..8].copy_from_slice(&self.started.to_le_bytes());
        let flow = FlowId::from_bytes(id);
        let event = Event::Start {
            flow,
            start,
            trace: None,
            seed: self.seed(),
        };
        self.handle(&party(name).name, event);
        flow
    }

    pub(crate) fn outcome<F: Flow>(
        &mut self,
        name: &str,
        flow: FlowId,
    ) -> Result<F::Output, FlowError> {
        let node = self.node(name);
        match node.store.outcomes.get(&flow) {
            Some(FlowOutcome::Completed { result }) => Ok(serde_json::from_str(result).unwrap()),
            Some(FlowOutcome::Failed { error }) => Err(serde_json::from_str(error).unwrap()),
            other => panic!("{other:?}, {:?}", node.machine.view(flow)),
        }
    }

    /// Delivers all messages, then checks that every flow has finished.
    pub(crate) fn settle(&mut self) {
        self.settle_until(|_| false);
        for node in self.nodes.values() {
            let left: Vec<_> = node.machine.views().collect();
            assert!(left.is_empty(), "unfinished flows: {left:#?}");
            assert!(node.store.inbox.is_empty(), "unread messages");
            assert!(node.store.locks.is_empty(), "locks outlive their flows");
        }
    }

    /// Delivers messages until none are left or `stop` returns true.
    pub(crate) fn settle_until(&mut self, stop: impl Fn(&Self) -> bool) {
        for _ in 0..MAX_EVENTS {
            if stop(self) {
                return;
            }
            let Some((inbox, envelope)) = self.messages.pop_front() else {
                return;
            };
            let to = envelope.recipient.clone();
            if self.notaries.iter().any(|notary| notary.name == to) {
                self.notarise(envelope);
                continue;
            }
            let node = self.nodes.get_mut(&to).unwrap();
            node.store.inbox.insert(inbox.clone(), envelope.clone());
            self.deliver(&to, inbox, envelope);
        }
        panic!("the network does not become idle");
    }

    /// Advances the clock and fires the timers that are due on one node.
    pub(crate) fn advance(&mut self, name: &str, duration: Duration) {
        self.elapsed += duration;
        self.handle(&party(name).name, Event::Tick);
    }

    /// Kills a flow, as an operator would.
    pub(crate) fn kill(&mut self, name: &str, flow: FlowId) {
        self.handle(&party(name).name, Event::Kill { flow });
    }

    /// Returns the number of states that the notaries have marked as spent.
    pub(crate) fn spent(&self) -> usize {
        self.spent.len()
    }

    pub(crate) fn in_flight(&self, name: &str) -> usize {
        self.nodes[&party(name).name].store.in_flight.len()
    }

    fn deliver(&mut self, to: &X500Name, inbox: InboxId, envelope: Envelope) {
        let event = Event::Deliver {
            inbox,
            partitions: envelope.partitions(),
            envelope: Box::new(envelope),
            seed: self.seed(),
        };
        self.handle(to, event);
    }

    fn seed(&mut self) -> [u8; 32] {
        self.seed_counter += 1;
        *SecureHash::sha256(&self.seed_counter.to_le_bytes()).as_bytes()
    }

    fn handle(&mut self, me: &X500Name, event: Event) {
        let now = NOW + self.elapsed;
        let node = self.nodes.get_mut(me).unwrap();
        let mut todo: VecDeque<Action> = node.machine.handle(now, event).into();
        while let Some(action) = todo.pop_front() {
            let node = self.nodes.get_mut(me).unwrap();
            match action {
                Action::Commit(step) if step.start.is_some() && node.store.starts_version_1 => {
                    node.store_as_version_1(*step);
                    return self.restart(me);
                }
                Action::Commit(step) => {
                    let flow = step.flow;
                    let outgoing = node.commit(*step);
                    self.send(me, outgoing);
                    if self.crashing {
                        // The remaining actions are dropped: the restart derives them from the
                        // store.
                        return self.restart(me);
                    }
                    let node = self.nodes.get_mut(me).unwrap();
                    todo.extend(node.machine.handle(now, Event::Committed { flow }));
                }
                Action::Discard { inbox, reply } => {
                    node.store.inbox.remove(&inbox);
                    self.send(me, reply.into_iter().map(|reply| *reply).collect());
                }
                Action::EndSessions {
                    inbox, messages, ..
                } => {
                    node.store.inbox.remove(&inbox);
                    self.send(me, messages);
                }
                Action::Execute {
                    flow,
                    sequence,
                    request,
                } => {
                    let result = node.handle_request(flow, sequence, request);
                    let event = Event::HostResult {
                        flow,
                        sequence,
                        result,
                    };
                    todo.extend(node.machine.handle(now, event));
                }
                Action::Load { .. } | Action::Fetch { .. } => {
                    panic!("unexpected reload: these tests never retry or evict a flow")
                }
            }
        }
    }

    /// Replaces a node's machine and restores its flows and inbox from the store.
    fn restart(&mut self, me: &X500Name) {
        let node = &self.nodes[me];
        let party = self.parties[me].clone();
        let machine = self.machine(&party, &node.apps, &node.registry);
        let node = self.nodes.get_mut(me).unwrap();
        node.machine = machine;
        let flows: Vec<Checkpoint> = node.store.flows.values().cloned().collect();
        let inbox = node.store.inbox.clone();
        self.restarts += 1;
        let this = self.restarts;
        for checkpoint in flows {
            let checkpoint = Box::new(checkpoint);
            let seed = self.seed();
            self.handle(me, Event::Restore { checkpoint, seed });
            if self.restarts != this {
                // A commit triggered another restart, which has restored the remaining flows.
                return;
            }
        }
        for (id, envelope) in inbox {
            self.deliver(me, id, envelope);
            if self.restarts != this {
                return;
            }
        }
    }

    fn send(&mut self, me: &X500Name, outgoing: Vec<Envelope>) {
        let node = self.nodes.get_mut(me).unwrap();
        for envelope in outgoing {
            let encoded = envelope.encode();
            self.largest_message = self.largest_message.max(encoded.len());
            self.traffic = (self.traffic.0 + 1, self.traffic.1 + encoded.len());
            let decoded = Envelope::decode(&encoded).unwrap();
            if let SessionMessage::Error { message } = &decoded.body {
                self.errors_sent.push(message.clone());
            }
            let next = node.store.next_to.entry(envelope.recipient).or_insert(0);
            *next += 1;
            let inbox = InboxId {
                peer: me.clone(),
                sequence: *next,
            };
            self.messages.push_back((inbox, decoded));
        }
    }

    /// Acts as a non-validating notary, which sends one response to each request.
    fn notarise(&mut self, envelope: Envelope) {
        let SessionMessage::Initiate { flow, first, .. } = &envelope.body else {
            return;
        };
        assert_eq!(flow, NOTARISE);
        let message = NotarisationMessage::decode(first.as_deref().unwrap()).unwrap();
        let (payload, signature) = (&message.payload, &message.request_signature);
        payload.check_complete().unwrap();
        payload.request().verify(signature).unwrap();
        assert_eq!(self.parties[&envelope.sender].owning_key, signature.by);
        let (tx, request) = (payload.id(), payload.request());
        let conflicts: BTreeMap<_, _> = request
            .inputs()
            .iter()
            .chain(request.references())
            .filter_map(|input| Some((*input, *self.spent.get(input)?)))
            .filter(|(_, by)| *by != tx)
            .map(|(input, tx)| {
                let as_reference = false;
                (input, ConsumingTx::new(tx, as_reference))
            })
            .collect();
        let me = self.notaries.iter().find(|n| n.name == envelope.recipient);
        let notary_key = key(me.unwrap().name.organisation());
        let response = if conflicts.is_empty() {
            let spent = request.inputs().iter().map(|input| (*input, tx));
            self.spent.extend(spent);
            NotarisationResponse::Signed(vec![sign_transaction(&notary_key, &tx)])
        } else {
            let consumed = conflicts;
            let digest = RequestDigest::new(&envelope.sender, &message.encode());
            let refusals = vec![(digest, NotaryError::Conflict { tx, consumed })];
            let signed = SignedRefusal::sign_batch(&notary_key.into(), refusals);
            NotarisationResponse::SignedRefusal(signed.unwrap().remove(0))
        };
        let reply = Envelope::new(
            envelope.recipient.clone(),
            envelope.sender,
            (envelope.session, false),
            0,
            envelope.owner,
            SessionMessage::Data {
                payload: response.encode(),
                last: true,
            },
        );
        self.seed_counter += 1;
        let inbox = InboxId {
            peer: envelope.recipient,
            sequence: self.seed_counter,
        };
        self.messages.push_back((inbox, reply));
    }
}

impl Node {
    /// Returns the unconsumed states in the vault.
    pub(crate) fn unconsumed(&self) -> Vec<StateAndRef> {
        let entry = self.store.vault.iter().filter(|(_, entry)| !entry.consumed);
        entry
            .map(|(reference, entry)| StateAndRef::new(entry.state.clone(), *reference))
            .collect()
    }

    pub(crate) fn transaction(&self, id: TxId) -> Option<&SignedTransaction> {
        self.store.transactions.get(&id)
    }

    /// Stores a flow as if a release with API version 1 had started it and done nothing else yet.
    fn store_as_version_1(&mut self, step: StepCommit) {
        let mut header: serde_json::Value = serde_json::from_slice(&step.checkpoint).unwrap();
        let fields = header.as_object_mut().unwrap();
        fields.remove("api_version").unwrap();
        fields.remove("transactions");
        (header["next_session"], header["deadline"]) = (0.into(), serde_json::Value::Null);
        let sessions = header["sessions"].as_object_mut().unwrap();
        sessions.retain(|_, session| session["initiator"] == false);
        for session in sessions.values_mut() {
            (session["sent"], session["received"]) = (0.into(), 0.into());
            session["opened"] = false.into();
        }
        let checkpoint = Checkpoint {
            flow: step.flow,
            start: step.start.unwrap(),
            status: quorate_flow::FlowStatus::Runnable,
            header: header.to_string().into_bytes(),
            progress: None,
            entries: Vec::new(),
            damage: None,
        };
        self.store.flows.insert(step.flow, checkpoint);
    }

    fn commit(&mut self, step: StepCommit) -> Vec<Envelope> {
        let store = &mut self.store;
        store.staging.apply(&step);
        let row = store.flows.entry(step.flow).or_insert_with(|| Checkpoint {
            flow: step.flow,
            start: step.start.expect("a first commit has a start"),
            status: step.status,
            header: Vec::new(),
            progress: None,
            entries: Vec::new(),
            damage: None,
        });
        row.status = step.status;
        row.header = step.checkpoint;
        row.progress = step.progress.or(row.progress.take());
        row.entries.extend(step.entries);
        let journal = row.entries.iter().map(|(_, entry)| entry.len()).sum();
        store.largest_journal = store.largest_journal.max(journal);
        for inbox in step.consumed {
            store.inbox.remove(&inbox);
        }
        store.steps += 1;
        for (state, sequence) in step.locked {
            let locked = store.locks.entry((step.flow, sequence)).or_default();
            locked.push(state);
        }
        if let Some(outcome) = step.outcome {
            store.flows.remove(&step.flow);
            store.locks.retain(|(flow, _), _| *flow != step.flow);
            store.outcomes.insert(step.flow, outcome);
        }
        for recording in step.recordings {
            let transaction = recording.transaction;
            let id = transaction.id();
            match recording.finality {
                Finality::InFlight => {
                    store.in_flight.insert(id, transaction);
                    continue;
                }
                Finality::Void => {
                    store.in_flight.remove(&id);
                    continue;
                }
                Finality::Final => {}
            }
            transaction.verify_required_signatures().unwrap();
            for parent in quorate_flow::standard::dependencies_of(&transaction) {
                assert!(
                    store.transactions.contains_key(&parent),
                    "{id} is an orphan"
                );
            }
            store.in_flight.remove(&id);
            for input in transaction.wire().inputs() {
                if let Some(entry) = store.vault.get_mut(input) {
                    entry.consumed = true;
                }
            }
            let relevant = |state: &TransactionState| match recording.states {
                StatesToRecord::None => false,
                StatesToRecord::OnlyRelevant => state.participants.contains(self.key.public()),
                StatesToRecord::AllVisible => true,
            };
            for output in transaction.wire().outputs_with_refs() {
                if relevant(&output.state) {
                    let entry = VaultEntry {
                        state: output.state,
                        consumed: false,
                    };
                    store.vault.entry(output.reference).or_insert(entry);
                }
            }
            store.transactions.insert(id, transaction);
        }
        step.outgoing
    }

    fn handle_request(
        &mut self,
        flow: FlowId,
        sequence: u32,
        request: HostRequest,
    ) -> Result<Reply, HostError> {
        Ok(match request {
            HostRequest::Sign { id, by } => {
                assert_eq!(by, [self.key.public().clone()]);
                Reply::Signatures(vec![sign_transaction(&self.key, &id)])
            }
            HostRequest::SignNotarisation { request } => {
                Reply::RequestSignature(request.sign(&self.key))
            }
            HostRequest::Verify {
                transaction,
                dependencies,
                recorded,
                signatures,
                ..
            } => {
                self.verify(&transaction, &dependencies, recorded, &signatures)?;
                Reply::Done
            }
            HostRequest::MissingTransactions { mut ids } => {
                ids.retain(|id| !self.store.transactions.contains_key(id));
                Reply::TxIds(ids)
            }
            // The transactions are small, so the size limit is ignored.
            HostRequest::Transactions { ids, .. } => {
                let known = ids.iter().filter_map(|id| self.store.transactions.get(id));
                Reply::Transactions(known.cloned().collect())
            }
            HostRequest::Ancestors(query) => {
                transfers::ancestors(&query, |id| self.transaction(*id).cloned())
            }
            HostRequest::Staged { transfer, keys } => self.store.staging.read(transfer, &keys),
            HostRequest::StagingUsage { peer, transfer } => {
                self.store.staging.usage(&peer, transfer)
            }
            HostRequest::InFlight { id, .. } => {
                let known = self.store.in_flight.values();
                let requested = known.filter(|known| id.is_none_or(|id| id == known.id()));
                Reply::Transactions(requested.cloned().collect())
            }
            HostRequest::MarkConsumed { states } => {
                for (state, _) in states {
                    if let Some(entry) = self.store.vault.get_mut(&state) {
                        entry.consumed = true;
                    }
                }
                Reply::Done
            }
            HostRequest::Lock(LockQuery {
                criteria,
                target,
                max_states,
            }) => Reply::States(self.lock(flow, sequence, &criteria, &target, max_states)?),
            HostRequest::Select(request) => Reply::Selection(self.select(flow, sequence, &request)),
            HostRequest::Query(query) if query.page.size == 1 && query.sort.is_empty() => {
                Reply::Page(self.first_page(&query.criteria))
            }
            HostRequest::Aggregate(query) if query.group_by == [Field::Notary] => {
                Reply::Groups(self.sums_by_notary(&query))
            }
            HostRequest::AvoidStates { .. } => Reply::Done,
            other => panic!("unsupported host request: {other:?}"),
        })
    }

    fn verify(
        &self,
        transaction: &SignedTransaction,
        dependencies: &[SignedTransaction],
        recorded: Vec<SignedTransaction>,
        policy: &SignaturePolicy,
    ) -> Result<(), FlowError> {
        let mut contracts = ContractRegistry::new();
        for contract in self.apps.iter().flat_map(|app| app.contracts()) {
            contracts.register(contract).unwrap();
        }
        let mut known = self.store.transactions.clone();
        known.extend(recorded.into_iter().map(|it| (it.id(), it)));
        let all = dependencies.iter().map(|d| (d, &SignaturePolicy::All));
        for (transaction, policy) in all.chain([(transaction, policy)]) {
            let notary = transaction.wire().notary().map(|n| n.owning_key.clone());
            let mut missing: Vec<_> = match policy {
                SignaturePolicy::All => Vec::new(),
                SignaturePolicy::AllButNotary => notary.into_iter().collect(),
                SignaturePolicy::AllBut(keys) => keys.iter().cloned().chain(notary).collect(),
            };
            missing.sort();
            let invalid = |error: &dyn Error| FlowError::Verification {
                tx: transaction.id(),
                reason: match error.source() {
                    Some(source) => format!("{error}: {source}"),
                    None => error.to_string(),
                },
            };
            let signatures = transaction.verify_signatures_except(&missing);
            signatures.map_err(|error| invalid(&error))?;
            let state = |reference: &StateRef| {
                let output = known.get(&reference.tx)?.wire().output(reference.index)?;
                Some(output.state)
            };
            let wire = Arc::clone(transaction.wire());
            let resolved = LedgerTransaction::resolve(wire, state, |_| None);
            let resolved = resolved.map_err(|error| invalid(&error))?;
            resolved
                .verify(&contracts)
                .map_err(|error| invalid(&error))?;
            known.insert(transaction.id(), transaction.clone());
        }
        Ok(())
    }

    /// Selects states without waiting, and without advice on splitting or merging.
    fn select(&mut self, flow: FlowId, sequence: u32, request: &SelectionRequest) -> Selection {
        let target = LockTarget::Sum {
            schema: request.schema.clone(),
            column: request.column.clone(),
            at_least: request.at_least,
        };
        let mut shortages = Vec::new();
        for criteria in &request.alternatives {
            match self.lock(flow, sequence, criteria, &target, request.max_states) {
                Ok(states) => {
                    return Selection::Locked(Selected {
                        states,
                        ..Selected::default()
                    });
                }
                Err(FlowError::Insufficient { available, .. }) => shortages.push(Shortage {
                    available,
                    selectable: available,
                    ..Shortage::default()
                }),
                Err(error) => panic!("{error}"),
            }
        }
        Selection::Insufficient(shortages)
    }

    fn lock(
        &mut self,
        flow: FlowId,
        sequence: u32,
        criteria: &Criteria,
        target: &LockTarget,
        max_states: u32,
    ) -> Result<Vec<StateAndRef>, FlowError> {
        // A flow may name the states that it has already locked.
        let by_reference = matches!(target, LockTarget::References(_));
        let locks = self.store.locks.iter();
        let locks = locks.filter(|((holder, _), _)| !(by_reference && *holder == flow));
        let locked: BTreeSet<StateRef> = locks.flat_map(|(_, states)| states).copied().collect();
        let found = self.unconsumed().into_iter();
        if let Some(given) = self.store.locks.get(&(flow, sequence)) {
            let given = found.filter(|state| given.contains(&state.reference));
            return Ok(given.collect());
        }
        let mut taken = Vec::new();
        let (mut sum, mut requested) = (0, 0);
        for state in found.filter(|state| !locked.contains(&state.reference)) {
            if !self.matches_criteria(&state, criteria) {
                continue;
            }
            let amount = match target {
                LockTarget::Sum {
                    schema,
                    column,
                    at_least,
                } => {
                    requested = *at_least;
                    match self.column(&state.state, schema, column) {
                        Some(ColumnValue::BigInt(amount)) => amount,
                        other => panic!("{column} is {other:?}"),
                    }
                }
                LockTarget::References(references) => {
                    requested = references.len() as i64;
                    i64::from(references.contains(&state.reference))
                }
                LockTarget::Count(count) => {
                    requested = i64::from(*count);
                    1
                }
            };
            if amount > 0 && sum < requested && taken.len() < max_states as usize {
                sum = amount.saturating_add(sum);
                taken.push(state);
            }
        }
        if taken.is_empty() || sum < requested {
            return Err(FlowError::Insufficient {
                wanted: requested,
                available: sum,
            });
        }
        let references = taken.iter().map(|state| state.reference).collect();
        self.store.locks.insert((flow, sequence), references);
        Ok(taken)
    }

    fn matching(&self, criteria: &Criteria) -> Vec<StateAndRef> {
        let mut states = self.unconsumed();
        states.retain(|state| self.matches_criteria(state, criteria));
        states
    }

    fn first_page(&self, criteria: &Criteria) -> Page {
        let row = |state| VaultState {
            state,
            status: StateStatus::Unconsumed,
            recorded_at: NOW,
            consumed_at: None,
            consumed_by: None,
            locked_by: None,
        };
        Page {
            states: self
                .matching(criteria)
                .into_iter()
                .take(1)
                .map(row)
                .collect(),
            total: None,
            number: 1,
            size: 1,
            next: None,
        }
    }

    fn sums_by_notary(&self, query: &AggregateQuery) -> Vec<Group> {
        let [Aggregate::Sum(Field::Column { schema, column })] = &query.aggregates[..] else {
            panic!("unsupported aggregates: {query:?}");
        };
        let mut sums: BTreeMap<String, i128> = BTreeMap::new();
        for state in self.matching(&query.criteria) {
            let Some(ColumnValue::BigInt(quantity)) = self.column(&state.state, schema, column)
            else {
                continue;
            };
            *sums.entry(state.state.notary.name.to_string()).or_default() += i128::from(quantity);
        }
        let group = |(notary, sum)| Group {
            key: vec![AggregateValue::Text(notary)],
            values: vec![AggregateValue::Integer(sum)],
        };
        sums.into_iter().map(group).collect()
    }

    fn matches_criteria(&self, state: &StateAndRef, criteria: &Criteria) -> bool {
        criteria.validate().unwrap();
        match criteria {
            Criteria::All | Criteria::Status(StateStatus::Unconsumed) => true,
            Criteria::Notaries(names) => names.contains(&state.state.notary.name),
            Criteria::And(all) => all.iter().all(|part| self.matches_criteria(state, part)),
            Criteria::Or(any) => any.iter().any(|part| self.matches_criteria(state, part)),
            Criteria::Not(part) => !self.matches_criteria(state, part),
            Criteria::Refs(refs) => refs.contains(&state.reference),
            Criteria::Column {
                schema,
                column,
                op: Cmp::Equal,
                value,
            } => self.column(&state.state, schema, column).as_ref() == Some(value),
            other => panic!("unsupported criteria: {other:?}"),
        }
    }

    fn column(&self, state: &TransactionState, schema: &str, column: &str) -> Option<ColumnValue> {
        let mut schemas = self.apps.iter().flat_map(|app| app.schemas());
        let schema = schemas
            .find(|known| known.name == schema)
            .expect("a known schema");
        let table = schema.describe().unwrap();
        let index = table.columns.iter().position(|known| known.name == column);
        let index = index.expect("a known column");
        let row = schema.row(&table, state).unwrap()?;
        Some(row[index].clone())
    }
}
