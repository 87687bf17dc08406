//! A test harness for a single flow machine, with scripted flows and an in-memory store for their
//! steps.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{
    Action, App, Checkpoint, Context, Envelope, Event, Finality, Flow, FlowError, FlowId,
    FlowOutcome, FlowRegistry, FlowStart, FlowTimeout, FlowView, HostError, HostRequest, InboxId,
    Limits, LockTarget, Machine, NetworkView, Origin, Owner, Partition, RecoveryToken, Reply,
    Responder, RetryPolicy, Session, SessionId, SessionMessage, SignaturePolicy, StatesToRecord,
    StepCommit, StreamId, standard,
};
use quorate_identity::{KeyPair, Party, SecureHash, X500Name};
use quorate_ledger::network::NotaryInfo;
use quorate_ledger::vault::{Criteria, VaultQuery};
use quorate_ledger::{
    AttachmentId, Command, Contract, ContractRef, SignedTransaction, StateRef, Timestamp,
    TransactionBuilder, TransactionState,
};
use serde::{Deserialize, Serialize};

/// One operation of a scripted flow.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Op {
    Open(String),
    Send(usize, String),
    SendBytes(usize, usize),
    Receive(usize),
    ReceiveWithin(usize, u64),
    Close(usize),
    Sleep(Duration),
    Now,
    Entropy,
    Party(String),
    Notaries,
    Parameters,
    Contract(String),
    Sign,
    Lock,
    Query,
    Verify,
    Missing,
    Transactions,
    States,
    MissingAttachments,
    Attachment,
    StoreAttachment,
    PartyOfKey(String),
    SubFlow,
    Effect,
    Record,
    /// Records a transaction, whose salt is entropy if the flag is set, and locks its output.
    RecordAndLock(bool, StatesToRecord),
    /// Finalises an issuance, and locks its output.
    IssueAndLock,
    VerifySuccessor,
    Progress(String),
    Fail(String),
    FailLater,
    NeedsOperator(String),
    Notarise,
    Offer(usize),
    SendIdentities(usize, String),
    ReceiveIdentities(usize),
    Panic(String),
}

pub(crate) fn party(organisation: &str) -> Party {
    Party::new(name(organisation), key(organisation).public().clone())
}

pub(crate) fn key(organisation: &str) -> KeyPair {
    let mut seed = [7; 32];
    seed[..organisation.len()].copy_from_slice(organisation.as_bytes());
    KeyPair::ed25519_from_seed(&seed)
}

pub(crate) fn name(organisation: &str) -> X500Name {
    X500Name::new(organisation, "Osaka", "JP").expect("a name")
}

pub(crate) fn owner(instance: &str, generation: u64) -> Owner {
    Owner { instance: instance.to_owned(), generation }
}

/// Returns the ID of the first session that `flow` opens.
pub(crate) fn session(flow: FlowId) -> SessionId {
    SessionId::opened_by(&name("Me"), flow, 0)
}

/// Returns the reset from `peer` that covers the partition of `flow`.
pub(crate) fn reset_for(peer: &str, flow: FlowId) -> Envelope {
    let peer = name(peer);
    let mut resets = Envelope::resets(&peer, name("Me"));
    let reset = resets.find(|reset| reset.partition() == Partition::of_flow(flow));
    reset.expect("a reset for each partition")
}

/// Returns a fixed transaction that needs no notary signature.
pub(crate) fn transaction() -> SignedTransaction {
    salted_transaction([5; 32])
}

fn salted_transaction(salt: [u8; 32]) -> SignedTransaction {
    let me = party("Me");
    let state = TransactionState {
        contract: ContractRef {
            name: "bench.Things".to_owned(),
            code: SecureHash::sha256(b"bench.Things"),
        },
        state_type: "bench.Thing".to_owned(),
        data: vec![1, 2, 3],
        participants: vec![me.owning_key.clone()],
        notary: party("Notary"),
    };
    let wire = TransactionBuilder::new(party("Notary"))
        .add_output(state)
        .add_command(Command::new("bench.Make", [me.owning_key]))
        .build(salt)
        .expect("a transaction");
    SignedTransaction::unsigned(wire)
}

/// Returns the attachment of [`successor`].
pub(crate) fn file() -> quorate_flow::AttachmentHandle {
    quorate_flow::AttachmentHandle::of(quorate_flow::ContentId([1; 16]), b"file")
}

/// Returns a transaction that has an attachment and spends the output of [`transaction`].
pub(crate) fn successor() -> SignedTransaction {
    let wire = TransactionBuilder::new(party("Notary"))
        .add_input(StateRef::new(transaction().id(), 0))
        .add_command(Command::new("bench.Break", [party("Me").owning_key]))
        .add_attachment(AttachmentId::of(b"file"))
        .build([6; 32])
        .expect("a transaction");
    SignedTransaction::unsigned(wire)
}

/// Formats the names of the introduced organisations, or the error.
fn organisations(introduced: Result<BTreeSet<X500Name>, FlowError>) -> String {
    text_or_error(introduced.map(|names| {
        let names: Vec<&str> = names.iter().map(X500Name::organisation).collect();
        names.join(", ")
    }))
}

fn text_or_error(result: Result<String, FlowError>) -> String {
    result.unwrap_or_else(|error| error.to_string())
}

/// Formats the number of items, or the error.
fn count<T>(result: Result<Vec<T>, FlowError>) -> String {
    format!("{:?}", result.map(|items| items.len()))
}

async fn perform(
    ctx: &Context,
    sessions: &mut Vec<Session>,
    ops: Vec<Op>,
) -> Result<Vec<String>, FlowError> {
    let mut results = Vec::new();
    let tx = transaction().id();
    let file = AttachmentId::of(b"file");
    for op in ops {
        let session = |n: usize| sessions[n].clone();
        let output = match op {
            Op::Open(peer) => {
                sessions.push(ctx.session(&name(&peer)).await?);
                "opened".to_owned()
            }
            Op::Send(n, text) => format!("{:?}", session(n).send(&text).await),
            Op::SendBytes(n, size) => format!("{:?}", session(n).send_bytes(vec![0; size]).await),
            Op::Receive(n) => text_or_error(session(n).receive().await),
            Op::ReceiveWithin(n, ms) => {
                text_or_error(session(n).receive_within(Duration::from_millis(ms)).await)
            }
            Op::Close(n) => format!("{:?}", session(n).close().await),
            Op::Sleep(duration) => format!("{:?}", ctx.sleep(duration).await),
            Op::Now => format!("{:?}", ctx.now().await),
            Op::Entropy => SecureHash::sha256(&ctx.entropy().await?).to_string(),
            Op::Party(organisation) => format!("{:?}", ctx.party(&name(&organisation)).await),
            Op::Notaries => format!("{}", ctx.notaries().await?.len()),
            Op::Parameters => format!("{:?}", ctx.network_parameters().await),
            Op::Contract(contract) => format!("{:?}", ctx.contract(&contract).await),
            Op::Sign => count(ctx.sign(transaction().wire(), vec![ctx.me().owning_key]).await),
            Op::Lock => {
                let locked = ctx.lock_states(Criteria::All, LockTarget::Count(1), 1);
                count(locked.await)
            }
            Op::Notarise => count(standard::notarise(ctx, &transaction()).await),
            Op::Offer(n) => {
                let session = session(n);
                let transaction = successor();
                let accepted = standard::send_transaction(ctx, &session, &transaction);
                format!("{:?}", accepted.await)
            }
            Op::SendIdentities(n, organisation) => {
                let keys = [party(&organisation).owning_key];
                organisations(standard::send_identities(ctx, &session(n), keys).await)
            }
            Op::ReceiveIdentities(n) => {
                organisations(standard::receive_identities(ctx, &session(n)).await)
            }
            Op::Query => {
                let page = ctx.query(VaultQuery::new(Criteria::All)).await;
                format!("{:?}", page.map(|page| page.total.unwrap_or(0)))
            }
            Op::Verify => {
                let transaction = transaction();
                let verdict = ctx.verify(&transaction, SignaturePolicy::AllButNotary);
                format!("{:?}", verdict.await)
            }
            Op::Missing => format!("{:?}", ctx.missing_transactions(vec![tx]).await),
            Op::Transactions => count(ctx.transactions(vec![tx]).await),
            Op::States => count(ctx.states(vec![StateRef::new(tx, 0)]).await),
            Op::MissingAttachments => count(ctx.missing_attachments(vec![file]).await),
            Op::Attachment => format!("{:?}", ctx.attachment(file).await),
            Op::StoreAttachment => format!("{:?}", ctx.store_attachment(b"file".to_vec()).await),
            Op::PartyOfKey(organisation) => {
                let found = ctx.party_of_key(&party(&organisation).owning_key).await;
                format!("{:?}", found.map(|party| party.name.to_string()))
            }
            Op::SubFlow => format!("{:?}", ctx.sub_flow(Part { ops: Vec::new() }).await),
            Op::Effect => ctx.side_effect::<_, String>("effect", &"please").await?,
            Op::Record => {
                let transactions = vec![transaction()];
                let recorded =
                    ctx.record(transactions, StatesToRecord::OnlyRelevant, Finality::Final);
                format!("{:?}", recorded.await)
            }
            Op::RecordAndLock(is_secret, states) => {
                let entropy = ctx.entropy().await?;
                let transaction = salted_transaction(if is_secret { entropy } else { [5; 32] });
                let target = LockTarget::References(vec![StateRef::new(transaction.id(), 0)]);
                ctx.record(vec![transaction], states, Finality::Final).await?;
                count(ctx.lock_states(Criteria::unconsumed(), target, 1).await)
            }
            Op::IssueAndLock => {
                let issuance = salted_transaction(ctx.entropy().await?).sign(&key("Me")).unwrap();
                let id = standard::finalise(ctx, &issuance, &[]).await?.id();
                let target = LockTarget::References(vec![StateRef::new(id, 0)]);
                count(ctx.lock_states(Criteria::unconsumed(), target, 1).await)
            }
            Op::VerifySuccessor => {
                let transaction = successor();
                let verdict = ctx.verify(&transaction, SignaturePolicy::AllButNotary);
                format!("{:?}", verdict.await)
            }
            Op::Progress(step) => {
                ctx.progress(&step);
                step
            }
            Op::Fail(reason) => return Err(FlowError::failed(reason)),
            Op::FailLater => {
                let result = ctx.side_effect::<_, String>("effect", &"please").await;
                ctx.sleep(Duration::from_secs(1)).await?;
                result?
            }
            Op::NeedsOperator(reason) => return Err(FlowError::NeedsOperator(reason)),
            Op::Panic(reason) => panic!("{reason}"),
        };
        results.push(output);
    }
    Ok(results)
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Script {
    pub(crate) ops: Vec<Op>,
}

impl Flow for Script {
    const NAME: &'static str = "bench.Script";
    type Output = Vec<String>;

    async fn call(self, ctx: Context) -> Result<Vec<String>, FlowError> {
        perform(&ctx, &mut Vec::new(), self.ops).await
    }
}

/// A sub-flow of a script.
#[derive(Serialize, Deserialize)]
pub(crate) struct Part {
    ops: Vec<Op>,
}

impl Flow for Part {
    const NAME: &'static str = "bench.Part";
    type Output = usize;

    async fn call(self, _: Context) -> Result<usize, FlowError> {
        Ok(self.ops.len())
    }
}

/// A responder that receives a script and runs it, with the initiating session as session 0.
struct ScriptResponder;

impl Responder for ScriptResponder {
    const INITIATED_BY: &'static str = Script::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let ops: Vec<Op> = session.receive().await?;
        perform(&ctx, &mut vec![session], ops).await?;
        Ok(())
    }
}

struct ScriptApp;

impl App for ScriptApp {
    fn name(&self) -> &str {
        "bench"
    }

    fn version(&self) -> u32 {
        3
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Script>().responder::<ScriptResponder>();
    }
}

pub(crate) fn registry() -> FlowRegistry {
    let mut registry = FlowRegistry::new();
    registry.install(&ScriptApp).expect("one application");
    registry
}

pub(crate) struct Harness {
    pub(crate) machine: Machine,
    pub(crate) now: Timestamp,
    /// The durable state of each flow.
    pub(crate) stored: BTreeMap<FlowId, Checkpoint>,
    /// Every step that was committed.
    pub(crate) steps: Vec<StepCommit>,
    /// Whether the harness serves `Action::Fetch` automatically. If false, the test must do so.
    pub(crate) auto_fetch: bool,
    /// Whether every deposit succeeds at once. If false, the test must reply.
    pub(crate) auto_deposit: bool,
    inbox_sequence: u64,
    inbox_messages: BTreeMap<InboxId, Envelope>,
}

pub(crate) const LIMITS: Limits = Limits {
    flows: 3,
    system_flows: 1,
    messages_per_session: 4,
    waiting_messages: 1_000,
    waiting_bytes: 1_000_000,
    peer_bytes: usize::MAX,
};

impl Harness {
    pub(crate) fn new() -> Self {
        Self::with_limits(registry(), LIMITS)
    }

    /// Returns the default view of the network for flows.
    pub(crate) fn network_view() -> NetworkView {
        NetworkView {
            key_successions: Default::default(),
            dev_mode: true,
            me: party("Me"),
            services: Vec::new(),
            parties: ["Me", "You", "Other"]
                .map(|organisation| (name(organisation), party(organisation)))
                .into(),
            revoked: Vec::new(),
            providers: BTreeMap::new(),
            app_settings: BTreeMap::new(),
            grants: BTreeMap::new(),
            flow_timeout: FlowTimeout::default(),
            backchain_limits: quorate_flow::BackchainLimits::default(),
            notaries: vec![NotaryInfo { identity: party("Notary"), validating: false }],
            parameters: Some(SecureHash::sha256(b"parameters")),
            max_message_size: quorate_ledger::MAX_MESSAGE_BYTES,
            max_transaction_size: quorate_ledger::limits::MAX_TRANSACTION_BYTES as u64,
            contracts: BTreeMap::from([(
                "bench.Things".to_owned(),
                SecureHash::sha256(b"bench.Things"),
            )]),
        }
    }

    pub(crate) fn with_limits(registry: FlowRegistry, limits: Limits) -> Self {
        let owner = owner("host:/opt/quorate", 4);
        let retries = RetryPolicy { attempts: 3, ..RetryPolicy::default() };
        let network_view = Arc::new(Self::network_view());
        Self {
            machine: Machine::new(Arc::new(registry), network_view, owner, limits, retries),
            now: Timestamp::from_seconds(1_750_000_000),
            stored: BTreeMap::new(),
            steps: Vec::new(),
            auto_fetch: true,
            auto_deposit: true,
            inbox_sequence: 0,
            inbox_messages: BTreeMap::new(),
        }
    }

    /// Returns a harness with the same store and a new machine, as after a crash.
    pub(crate) fn restarted(self) -> Self {
        self.restarted_with(registry())
    }

    pub(crate) fn restarted_with(self, registry: FlowRegistry) -> Self {
        Self {
            stored: self.stored,
            now: self.now,
            auto_fetch: self.auto_fetch,
            auto_deposit: self.auto_deposit,
            inbox_sequence: self.inbox_sequence,
            inbox_messages: self.inbox_messages,
            ..Self::with_limits(registry, LIMITS)
        }
    }

    pub(crate) fn handle(&mut self, event: Event) -> Vec<Action> {
        let mut actions = self.machine.handle(self.now, event);
        let mut at = 0;
        while at < actions.len() {
            if let Some(event) = self.serve(&actions[at]) {
                actions.splice(at..=at, self.machine.handle(self.now, event));
            } else {
                at += 1;
            }
        }
        let mut recount = BTreeMap::new();
        for view in self.machine.views() {
            *recount.entry(view.status).or_insert(0) += 1;
        }
        assert_eq!(self.machine.counts(), recount);
        actions
    }

    /// Returns the event that completes `action`, if the harness serves it automatically.
    fn serve(&self, action: &Action) -> Option<Event> {
        match action {
            Action::Fetch { flow, inbox } if self.auto_fetch => {
                Some(self.fetched(*flow, inbox.clone()))
            }
            Action::Execute { flow, sequence, request: HostRequest::Deposit { .. } }
                if self.auto_deposit =>
            {
                Some(Event::HostResult {
                    flow: *flow,
                    sequence: *sequence,
                    result: Ok(Reply::Done),
                })
            }
            _ => None,
        }
    }

    /// Returns the event that completes the fetch of a delivered message.
    pub(crate) fn fetched(&self, flow: FlowId, inbox: InboxId) -> Event {
        let result = Ok(Box::new(self.inbox_messages[&inbox].clone()));
        Event::Fetched { flow, inbox, result }
    }

    pub(crate) fn start(&mut self, id: u8, ops: &[Op]) -> (FlowId, Vec<Action>) {
        let flow = FlowId::from_bytes([id; 16]);
        let arguments = serde_json::json!({ "ops": ops }).to_string();
        let start = FlowStart {
            class: Script::NAME.to_owned(),
            arguments,
            client_id: None,
            origin: Origin::Service,
            started_at: self.now,
        };
        let seed = [id; 32];
        let actions = self.handle(Event::Start { flow, start, scope: None, trace: None, seed });
        (flow, actions)
    }

    /// Applies all commits, including those that they trigger, and returns the other actions.
    pub(crate) fn settle(&mut self, actions: Vec<Action>) -> Vec<Action> {
        let mut rest = Vec::new();
        let mut todo = actions;
        while !todo.is_empty() {
            for action in std::mem::take(&mut todo) {
                match action {
                    Action::Commit(step) => todo.extend(self.commit(*step)),
                    other => rest.push(other),
                }
            }
        }
        rest
    }

    // The `run_` methods perform an operation and then settle its actions.

    pub(crate) fn run_event(&mut self, event: Event) -> Vec<Action> {
        let actions = self.handle(event);
        self.settle(actions)
    }

    /// Starts a flow that makes no host request before it waits or finishes.
    pub(crate) fn run_flow(&mut self, id: u8, ops: &[Op]) -> FlowId {
        let (flow, actions) = self.start(id, ops);
        assert_eq!(self.settle(actions), []);
        flow
    }

    pub(crate) fn run_restore(&mut self, flow: FlowId) -> Vec<Action> {
        let actions = self.restore(flow);
        self.settle(actions)
    }

    pub(crate) fn run_delivery(
        &mut self,
        from: &str,
        session: SessionId,
        as_initiator: bool,
        sequence: u64,
        body: SessionMessage,
    ) -> Vec<Action> {
        let (_, actions) = self.deliver(from, session, as_initiator, sequence, body);
        self.settle(actions)
    }

    /// Supplies the result of a host request, which must be the only action.
    pub(crate) fn run_reply(
        &mut self,
        actions: &[Action],
        result: Result<Reply, HostError>,
    ) -> Vec<Action> {
        let &[Action::Execute { flow, sequence, .. }] = actions else {
            panic!("expected exactly one request: {actions:?}");
        };
        self.run_event(Event::HostResult { flow, sequence, result })
    }

    /// Advances the clock and runs the timers that are due.
    pub(crate) fn run_timers(&mut self, elapsed: Duration) {
        self.now = self.now + elapsed;
        self.run_event(Event::Tick);
    }

    /// Makes the node take part in a recovery of "Notary", and returns the new token.
    pub(crate) fn recover_notary(&mut self) -> RecoveryToken {
        let token = RecoveryToken { notary: name("Notary"), value: Some("new".to_owned()) };
        self.machine.set_recovery_token(token.clone());
        token
    }

    /// Retries a stopped flow, and checks that the machine requests its checkpoint.
    #[track_caller]
    pub(crate) fn retry(&mut self, flow: FlowId) {
        assert_eq!(self.handle(Event::Retry { flow }), [Action::Load { flow }]);
    }

    pub(crate) fn view(&self, flow: FlowId) -> FlowView {
        self.machine.view(flow).expect("the flow is unfinished")
    }

    pub(crate) fn hospital_reason(&self, flow: FlowId) -> String {
        self.view(flow).hospital_reason.expect("the flow is hospitalised")
    }

    fn commit(&mut self, step: StepCommit) -> Vec<Action> {
        let flow = step.flow;
        self.apply(&step);
        self.steps.push(step);
        self.handle(Event::Committed { flow })
    }

    fn apply(&mut self, step: &StepCommit) {
        if let Some(start) = &step.start {
            let checkpoint = Checkpoint {
                flow: step.flow,
                start: start.clone(),
                status: step.status,
                header: Vec::new(),
                progress: None,
                entries: Vec::new(),
                damage: None,
            };
            assert!(self.stored.insert(step.flow, checkpoint).is_none());
        }
        let row = self.stored.get_mut(&step.flow).expect("a known flow");
        row.status = step.status;
        row.header.clone_from(&step.checkpoint);
        row.entries.extend(step.entries.iter().cloned());
        if step.outcome.is_some() {
            self.stored.remove(&step.flow);
        }
    }

    /// Fails the commit, which must be the only action.
    pub(crate) fn reject_commit(&mut self, actions: Vec<Action>) -> Vec<Action> {
        let flow = only_commit(&actions).flow;
        self.handle(Event::CommitFailed { flow, reason: "disk full".to_owned() })
    }

    pub(crate) fn restore(&mut self, flow: FlowId) -> Vec<Action> {
        let checkpoint = Box::new(self.stored[&flow].clone());
        self.handle(Event::Restore { checkpoint, seed: [77; 32] })
    }

    /// Delivers a session message from `from`. `as_initiator` is whether the sender initiated the
    /// session.
    pub(crate) fn deliver(
        &mut self,
        from: &str,
        session: SessionId,
        as_initiator: bool,
        sequence: u64,
        body: SessionMessage,
    ) -> (InboxId, Vec<Action>) {
        self.inbox_sequence += 1;
        let owner = owner("there", 1);
        let ends = (session, as_initiator);
        let envelope = Envelope::new(name(from), name("Me"), ends, sequence, owner, body);
        let stream = StreamId { peer: name(from), partition: envelope.partition() };
        let inbox = InboxId { stream, sequence: self.inbox_sequence };
        self.inbox_messages.insert(inbox.clone(), envelope.clone());
        let envelope = Box::new(envelope);
        let event = Event::Deliver { inbox: inbox.clone(), envelope, seed: [8; 32] };
        (inbox, self.handle(event))
    }

    /// Returns the inbox messages that committed steps have consumed.
    pub(crate) fn consumed(&self) -> Vec<InboxId> {
        let steps = self.steps.iter();
        steps.flat_map(|step| step.consumed.clone()).collect()
    }

    /// Returns the result of a completed flow.
    pub(crate) fn result(&self, flow: FlowId) -> Vec<String> {
        let last = self.steps.iter().rfind(|step| step.flow == flow);
        match last.and_then(|step| step.outcome.as_ref()) {
            Some(FlowOutcome::Completed { result }) => {
                serde_json::from_str(result).expect("a result")
            }
            other => panic!("the flow did not complete: {other:?}"),
        }
    }
}

pub(crate) fn discard(inbox: InboxId) -> Action {
    Action::Discard { inbox, reply: None }
}

/// Returns the action for a message in an unknown session. `as_initiator` is the sender's role.
pub(crate) fn report_lost(inbox: InboxId, session: SessionId, as_initiator: bool) -> Action {
    let ends = (session, !as_initiator);
    let owner = owner("host:/opt/quorate", 4);
    let peer = inbox.stream.peer.clone();
    let body = SessionMessage::Lost;
    let reply = Some(Box::new(Envelope::new(name("Me"), peer, ends, 0, owner, body)));
    Action::Discard { inbox, reply }
}

/// Returns a script that sends a greeting to the party "You" and then performs `ops`.
pub(crate) fn greet_then(ops: &[Op]) -> Vec<Op> {
    [&[Op::Open("You".into()), Op::Send(0, "hello".into())], ops].concat()
}

pub(crate) fn only_commit(actions: &[Action]) -> &StepCommit {
    match actions {
        [Action::Commit(step)] => step,
        other => panic!("expected exactly one commit: {other:?}"),
    }
}

pub(crate) fn only_request(actions: &[Action]) -> (u32, &HostRequest) {
    match actions {
        [Action::Execute { sequence, request, .. }] => (*sequence, request),
        other => panic!("expected exactly one request: {other:?}"),
    }
}

pub(crate) fn data(payload: Vec<u8>) -> SessionMessage {
    SessionMessage::Data { payload, last: false }
}

pub(crate) fn text(output: &str) -> SessionMessage {
    data(serde_json::to_vec(output).expect("a string serialises to JSON"))
}

pub(crate) fn initiate(ops: &[Op]) -> SessionMessage {
    SessionMessage::Initiate {
        flow: Script::NAME.to_owned(),
        app_version: 1,
        first: Some(serde_json::to_vec(ops).expect("a script serialises to JSON")),
    }
}

pub(crate) fn user(name: &str) -> Origin {
    Origin::Rpc { user: name.to_owned() }
}
