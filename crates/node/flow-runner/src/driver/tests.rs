//! Tests the flow driver, host services and message router against a real store, with a misbehaving
//! application.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use quorate_flow::{
    App, Context, Finality, Flow, FlowRegistry, FlowTimeout, InboxId, Limits, Owner, Recording,
    Reply, RetryPolicy, SideEffect, SignaturePolicy, StatesToRecord,
};
use quorate_identity::{
    CertificateAuthority, KeyPair, NodeKeys, Party, SecureHash, SignatureScheme, UnixTime, X500Name,
};
use quorate_ledger::limits::MAX_SIGNATURES;
use quorate_ledger::network::{
    NetworkHostAndPort, NetworkParameters, NotaryInfo, SignedNetworkParameters,
};
use quorate_ledger::{
    Command, Contract, ContractRef, SignedTransaction, TransactionBuilder, TransactionState, TxId,
};
use quorate_node_network::map::{LocalNodeInfo, NetworkMap};
use quorate_node_network::router::RouterContext;
use quorate_node_network::router::spans::MessageSpans;
use quorate_runtime::Metrics;
use quorate_storage::lease::{Candidate, Holder, Policy};
use quorate_storage::{Operation, Options, Relevance, WriterExit, migrate};
use quorate_testkit::log_capture::LogCapture;
use quorate_testkit::poll::until;
use serde::{Deserialize, Serialize};

use super::*;
use crate::applications::Applications;
use crate::dispatch::InboxDispatcher;
use crate::node_flows::{NodeFlows, NodeFlowsContext, NodeFlowsError, Request, hospital_record};

const TIMEOUT: Duration = Duration::from_secs(20);
const NOW: UnixTime = UnixTime(1_800_000_000);

/// An application whose side effects panic, hang or fail.
struct FaultyApp;

/// A flow that records transactions in its only step.
#[derive(Serialize, Deserialize)]
struct Recorder {
    transactions: Vec<SignedTransaction>,
}

/// A flow that performs the named side effect.
#[derive(Serialize, Deserialize)]
struct Perform {
    effect: String,
}

/// A flow that makes a request before its first commit.
#[derive(Serialize, Deserialize)]
struct Lookup {}

impl Flow for Lookup {
    const NAME: &'static str = "faulty.Lookup";
    const STARTABLE_BY_RPC: bool = true;
    type Output = Vec<TxId>;

    async fn call(self, ctx: Context) -> Result<Vec<TxId>, FlowError> {
        let unknown = TxId::new(SecureHash::ZERO);
        ctx.missing_transactions(vec![unknown]).await
    }
}

enum FaultyEffect {
    Panic,
    HangOnce(AtomicBool),
    Unavailable,
}

impl SideEffect for FaultyEffect {
    fn perform(
        &self,
        _: String,
        _: serde_json::Value,
    ) -> BoxFuture<'static, Result<serde_json::Value, HostError>> {
        match self {
            Self::Panic => panic!("bang"),
            Self::HangOnce(hung) if !hung.swap(true, Ordering::Relaxed) => {
                Box::pin(std::future::pending())
            }
            Self::HangOnce(_) => Box::pin(async { Ok(serde_json::Value::Null) }),
            Self::Unavailable => {
                Box::pin(async { Err(HostError::Transient("the printer is offline".to_owned())) })
            }
        }
    }
}

impl Flow for Perform {
    const NAME: &'static str = "faulty.Perform";
    const STARTABLE_BY_RPC: bool = true;
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        ctx.side_effect(&self.effect, &()).await
    }
}

impl Flow for Recorder {
    const NAME: &'static str = "faulty.Recorder";
    const STARTABLE_BY_RPC: bool = true;
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        ctx.record(self.transactions, StatesToRecord::None, Finality::Final).await
    }
}

impl App for FaultyApp {
    fn name(&self) -> &str {
        "faulty"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Recorder>();
        registry.flow::<Perform>();
        registry.flow::<Lookup>();
    }

    fn side_effects(&self) -> Vec<(&'static str, Arc<dyn SideEffect>)> {
        vec![
            ("bang", Arc::new(FaultyEffect::Panic)),
            ("away", Arc::new(FaultyEffect::Unavailable)),
            ("hang", Arc::new(FaultyEffect::HangOnce(false.into()))),
        ]
    }
}

/// The core services of an active node, without any network listeners.
struct TestNode {
    flows: DriverHandle,
    host: Arc<FlowHost>,
    router: Arc<MessageRouter>,
    writer: Writer,
    store: Store,
    tasks: Tasks,
    me: Party,
    _directory: tempfile::TempDir,
}

impl TestNode {
    async fn new() -> Self {
        let (node, driver) = Self::with_idle_driver().await;
        node.tasks.spawn("flows", driver.run());
        node
    }

    /// Creates the node and returns its driver without running it.
    async fn with_idle_driver() -> (Self, FlowDriver) {
        Self::with_lease(Policy::Always).await
    }

    /// Like [`Self::with_idle_driver`]. The node owns all partitions under any `policy`.
    async fn with_lease(policy: Policy) -> (Self, FlowDriver) {
        quorate_testkit::logs::init();
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let me = X500Name::new("PartyA", "London", "GB").unwrap();
        let network_name = X500Name::new("Some Network", "London", "GB").unwrap();
        let scheme = SignatureScheme::Ed25519;
        let ca = CertificateAuthority::generate(&network_name, scheme, NOW).unwrap();
        let keys = NodeKeys::generate(&ca, &me, scheme, NOW).unwrap();
        let (clock, _) = Clock::manual(NOW.0 * 1_000_000);
        let notary = NotaryInfo { identity: notary(), validating: false };
        let parameters = NetworkParameters::initial(vec![notary], Timestamp::from_seconds(NOW.0));
        let signed = SignedNetworkParameters::sign(&parameters, ca.network_map()).unwrap();
        std::fs::write(path.join("network-parameters"), signed.encode()).unwrap();
        let address = NetworkHostAndPort::new("localhost", 10002).unwrap();
        let own =
            LocalNodeInfo { keys: &keys, addresses: &[address], provides_notary_service: false };
        let network = NetworkMap::load(path, path, &own, clock.clone()).unwrap().subscribe();

        let applications = Applications::install(&[Arc::new(FaultyApp)]).unwrap();
        let url = format!("sqlite:{}", path.join("node.db").display());
        let options: Options = url.parse().unwrap();
        let store = Store::connect(options, applications.schemas.clone()).await.unwrap();
        migrate::execute(&store).await.unwrap();
        let holder = Holder::this_process("test", "/");
        let mut candidate = Candidate::new(&store, "node", holder, policy);
        let fence = candidate.acquire().await.unwrap();
        let owner = Owner { instance: "test:/".to_owned(), generation: fence.generation() };
        let key = keys.legal_identity().key().clone();
        let (writer, service) = store.writer(fence, Relevance::from_keys([key.public().clone()]));
        let tasks = Tasks::new("test");
        tasks.spawn("writer", async move {
            assert!(matches!(service.run().await, WriterExit::Closed));
        });
        if writer.fence().is_shared() {
            let claim = UnitOfWork::of(Operation::ClaimPartitions(PartitionSet::ALL));
            writer.commit(claim).await.unwrap();
        }
        let view = network.borrow().network_view(BTreeMap::new(), FlowTimeout::default());
        let machine = Machine::new(
            Arc::clone(&applications.registry),
            Arc::new(view),
            owner,
            Limits::default(),
            RetryPolicy::default(),
        );
        let (flows, intake) = command_channel(&clock, &tasks);
        let metrics = Metrics::new();
        let router = MessageRouter::new(
            RouterContext {
                store: store.clone(),
                writer: writer.clone(),
                consumer: Box::new(InboxDispatcher { flows: flows.clone(), notary: None }),
                network: network.clone(),
                own_names: BTreeSet::from([me.clone()]),
                metrics: quorate_node_network::metrics::RouterMetrics::new(&metrics),
                spans: MessageSpans::new(Traces::disabled(), clock.clone()),
            },
            &tasks,
        );
        let contracts = crate::contracts::Contracts::new(
            &applications,
            Default::default(),
            network.clone(),
            store.clone(),
            writer.clone(),
            quorate_node_network::peer_queries::PeerClient::new(network.clone()),
        );
        let host = FlowHost::new(
            store.clone(),
            writer.clone(),
            vec![key.clone()],
            key.public().clone(),
            contracts,
            network.clone(),
            None,
        );
        let host = Arc::new(host.with_app_effects(&applications.effects));
        let parts = DriverContext {
            machine,
            writer: writer.clone(),
            store: store.clone(),
            host: Arc::clone(&host),
            router: router.clone(),
            clock,
            entropy: Entropy::system(),
            metrics: FlowMetrics::new(&metrics),
            traces: Traces::disabled(),
            shares_changes: false,
            tasks: tasks.clone(),
        };
        let node = Self {
            flows,
            host,
            router,
            writer,
            store,
            tasks,
            me: keys.legal_identity().party(),
            _directory: directory,
        };
        let mut driver = FlowDriver::new(parts, intake);
        let all = PartitionSet::ALL;
        let (done, _) = oneshot::channel();
        driver.apply(DriverCommand::BeginAdoption(all));
        driver.apply(DriverCommand::FinishAdoption(all, done));
        (node, driver)
    }

    async fn start(
        &self,
        class: &str,
        arguments: &str,
        id: &str,
    ) -> Result<StartedFlow, StartError> {
        let start = flow_start(class, arguments, id);
        tokio::time::timeout(TIMEOUT, self.flows.start(start, None, None))
            .await
            .expect("the start request gets a response before the timeout")
    }

    async fn perform(&self, effect: &str, id: &str) -> StartedFlow {
        let arguments = serde_json::json!({ "effect": effect }).to_string();
        self.start(Perform::NAME, &arguments, id).await.unwrap()
    }

    async fn record_nothing(&self, id: &str) -> StartedFlow {
        let started = self.start(Recorder::NAME, NO_TRANSACTIONS, id);
        started.await.unwrap()
    }

    async fn adopt_all(&self) {
        let all = PartitionSet::ALL;
        self.flows.begin_adoption(all).await;
        let stored = self.store.unfinished_flows(all, None, 10).await.unwrap();
        self.flows.restore(stored.flows).await;
        self.flows.finish_adoption(all).await;
    }

    fn start_node_flows(&self) -> Arc<NodeFlows> {
        let context = NodeFlowsContext {
            flows: self.flows.clone(),
            store: self.store.covered(),
            writer: self.writer.clone(),
            router: self.router.clone(),
            entropy: Entropy::system(),
            shares_changes: true,
            draining: tokio::sync::watch::Sender::new(false),
            stop_when_drained: tokio::sync::watch::Sender::new(None),
        };
        NodeFlows::start(context, &self.tasks)
    }

    async fn final_status(&self, flow: FlowId) -> FlowStatus {
        let finished = async || {
            let record = self.store.flow(flow).await.unwrap()?;
            record.outcome.map(|_| record.status)
        };
        until("the flow finishes", finished).await
    }

    /// Returns a message from the node to itself that belongs to no session.
    fn stray_message(&self, sequence: u64) -> Envelope {
        let me = &self.me.name;
        let body = quorate_flow::SessionMessage::End;
        let session = (quorate_flow::SessionId::from_bytes([3; 16]), true);
        let owner = Owner { instance: "test:/".to_owned(), generation: 1 };
        Envelope::new(me.clone(), me.clone(), session, sequence, owner, body)
    }
}

fn flow_start(class: &str, arguments: &str, id: &str) -> FlowStart {
    FlowStart {
        class: class.to_owned(),
        arguments: arguments.to_owned(),
        client_id: Some(ClientId::new(id).unwrap()),
        origin: rpc_origin("test-user"),
        started_at: Timestamp::from_seconds(NOW.0),
    }
}

/// Starts a flow on an idle driver, as if the database had no flow with its client id.
fn start_unchecked(
    driver: &mut FlowDriver,
    start: FlowStart,
) -> oneshot::Receiver<Result<StartedFlow, StartError>> {
    let (reply, response) = oneshot::channel();
    driver.start(StartRequest { start, scope: None, parent: None, reply });
    response
}

/// Arguments that make a `Recorder` flow record nothing.
const NO_TRANSACTIONS: &str = r#"{"transactions":[]}"#;

fn notary() -> Party {
    let name = X500Name::new("Notary", "London", "GB").unwrap();
    Party::new(name, KeyPair::ed25519_from_seed(&[1; 32]).public().clone())
}

/// Builds an unsigned transaction. Each salt gives a different id and a different network
/// parameters hash.
fn transaction(me: &Party, salt: u8) -> SignedTransaction {
    let wire = TransactionBuilder::without_notary()
        .add_output(TransactionState {
            contract: ContractRef { name: "faulty.Contract".to_owned(), code: SecureHash::ZERO },
            state_type: "faulty.State".to_owned(),
            data: vec![1],
            participants: vec![me.owning_key.clone()],
            notary: me.clone(),
        })
        .add_command(Command {
            kind: "faulty.Do".to_owned(),
            data: Vec::new(),
            signers: vec![me.owning_key.clone()],
        })
        .parameters(SecureHash::sha256(&[salt]))
        .build([salt; 32])
        .unwrap();
    SignedTransaction::unsigned(wire)
}

#[tokio::test]
async fn verification_waits_for_the_load_budget() {
    let node = TestNode::new().await;
    let flow = FlowId::from_bytes([1; 16]);
    let ask = |request| node.host.handle_request(flow, FlowCategory::Responder, 0, request);
    let data = vec![0; 1024 * 1024];
    let attachment = quorate_ledger::AttachmentId::new(SecureHash::sha256(&data));
    ask(HostRequest::StoreAttachment { data }).await.unwrap();
    let parent = transaction(&node.me, 1);
    let wire = TransactionBuilder::new(notary())
        .add_input(quorate_ledger::StateRef::new(parent.id(), 0))
        .add_command(parent.wire().commands()[0].clone())
        .add_attachment(attachment);
    let mut verifying = std::pin::pin!(ask(HostRequest::Verify {
        transaction: SignedTransaction::unsigned(wire.build([2; 32]).unwrap()),
        dependencies: Vec::new(),
        attachments: Vec::new(),
        recorded: Vec::new(),
        sender: None,
        signatures: SignaturePolicy::AllBut([node.me.owning_key.clone()].into()),
    }));
    let whole_budget = node.host.load_budget.reserve(u64::MAX).await;
    let early = tokio::time::timeout(Duration::from_millis(500), &mut verifying).await;
    assert!(early.is_err(), "{early:?}");
    drop(whole_budget);
    assert!(verifying.await.is_err(), "the input is unknown");
}

/// A payee first asks which parents it lacks, and then loads the others. In a large vault they are
/// rarely cached, so each further query lowers the result of `quorate bench growth`.
#[tokio::test]
async fn uncached_parents_take_one_query() {
    let (node, _driver) = TestNode::with_idle_driver().await;
    let [first, second, missing] = [1, 2, 3].map(|salt| transaction(&node.me, salt));
    let stored = vec![first, second];
    let mut unit = UnitOfWork::new();
    let recording = |it| Recording::new(it, StatesToRecord::None, Finality::Final);
    unit.recordings.extend(stored.iter().map(recording));
    node.writer.commit(unit).await.unwrap();
    let flow = FlowId::from_bytes([1; 16]);
    let ask = |request| node.host.handle_request(flow, FlowCategory::Responder, 0, request);
    let ids = Vec::from_iter(stored.iter().map(SignedTransaction::id));
    let named = [&ids[..], &[missing.id()]].concat();
    let reply = ask(HostRequest::MissingTransactions {
        ids: named,
        inquirer: quorate_flow::Inquirer::Node,
    })
    .await
    .unwrap();
    assert_eq!(reply, Reply::TxIds(vec![missing.id()]));

    node.store.close().await;
    let reply = ask(HostRequest::Transactions { ids, max_bytes: usize::MAX }).await.unwrap();
    assert_eq!(reply, Reply::Transactions(stored));
}

#[tokio::test]
async fn rejected_start_frees_client_id() {
    let node = TestNode::new().await;
    let unsigned = transaction(&notary(), 1);
    // The stored copy has no space for the flow's signature.
    let padded = (0..MAX_SIGNATURES).fold(unsigned.clone(), |padded, _| {
        padded.sign(&KeyPair::generate(SignatureScheme::Ed25519)).unwrap()
    });
    let signed = unsigned.sign(&KeyPair::ed25519_from_seed(&[1; 32])).unwrap();
    let mut unit = UnitOfWork::new();
    unit.recordings.push(Recording {
        transaction: padded,
        states: StatesToRecord::None,
        finality: Finality::Final,
        is_hidden: false,
    });
    node.writer.commit(unit).await.unwrap();
    let arguments = Recorder { transactions: vec![signed] };
    let arguments = serde_json::to_string(&arguments).unwrap();

    let before = node.flows.changes().latest();
    let rejected = node.start(Recorder::NAME, &arguments, "order 1").await;
    assert!(matches!(rejected, Err(StartError::Store(_))), "{rejected:?}");
    // A reader that saw the flow in a listing also sees it finish.
    let (_, changes) = node.flows.changes().since(before).unwrap();
    let [(_, Some(final_record))] = &changes[..] else {
        panic!("{changes:?}");
    };
    assert_eq!(final_record.status, FlowStatus::Failed);
    let again = node.record_nothing("order 1").await;
    assert!(!again.reattached, "the client id was free");
    assert_eq!(node.final_status(again.flow).await, FlowStatus::Completed);
    // Now the client id is taken. An equivalent request reattaches, regardless of its JSON
    // formatting.
    let same = format!(" {NO_TRANSACTIONS} ");
    let finished = node.start(Recorder::NAME, &same, "order 1").await.unwrap();
    assert_eq!((finished.flow, finished.reattached), (again.flow, true));
    let other = node.start(Recorder::NAME, &arguments, "order 1").await;
    let Err(StartError::ClientIdTaken { flow, class: None }) = other else {
        panic!("the request was not rejected: {other:?}");
    };
    assert_eq!(flow, again.flow);
    assert!(!node.tasks.shutdown().is_requested());
}

#[tokio::test]
async fn concurrent_starts_with_one_client_id_share_flow() {
    let node = TestNode::new().await;
    let starts = (0..20).map(|_| node.perform("bang", "order 1"));
    let started: Vec<StartedFlow> = futures::future::join_all(starts).await;
    let flows: BTreeSet<FlowId> = started.iter().map(|start| start.flow).collect();
    assert_eq!(flows.len(), 1);
    let first = started.iter().filter(|start| !start.reattached).count();
    assert_eq!(first, 1);
}

#[tokio::test]
async fn loser_of_client_id_race_reattaches_to_winner() {
    let (node, mut driver) = TestNode::with_idle_driver().await;
    let before = node.flows.changes().latest();
    let start = flow_start(Recorder::NAME, NO_TRANSACTIONS, "order 1");
    let replies = [(); 2].map(|()| start_unchecked(&mut driver, start.clone()));
    node.tasks.spawn("flows", driver.run());
    let [first, second] = replies;
    let [first, second] = [first.await, second.await].map(|reply| reply.unwrap().unwrap());
    assert_eq!(first.flow, second.flow);
    assert_ne!(first.reattached, second.reattached);
    assert_eq!(node.flows.views().await, []);
    let (_, changes) = node.flows.changes().since(before).unwrap();
    let changed: Vec<FlowId> = changes.iter().map(|(flow, _)| *flow).collect();
    assert_eq!(changed, [first.flow]);
}

#[tokio::test]
async fn release_waits_for_commits_and_reports_their_results() {
    let (node, mut driver) = TestNode::with_idle_driver().await;
    let start =
        FlowStart { client_id: None, ..flow_start(Recorder::NAME, NO_TRANSACTIONS, "unused") };
    let mut started = start_unchecked(&mut driver, start);
    let (done, released) = oneshot::channel();
    driver.apply(DriverCommand::Release(PartitionSet::ALL, done));
    assert!(driver.releases.take_idle().is_none());
    node.tasks.spawn("flows", driver.run());
    released.await.unwrap();
    let flow = started.try_recv().unwrap().unwrap().flow;
    let record = node.flows.changes().recently_finished(flow).unwrap();
    assert_eq!(record.status, FlowStatus::Completed);
}

#[tokio::test]
async fn release_moves_uncommitted_start_to_another_partition() {
    let (node, mut driver) = TestNode::with_idle_driver().await;
    let started = start_unchecked(&mut driver, flow_start(Lookup::NAME, "{}", "order 1"));
    let first = driver.context.machine.views().next().unwrap().flow;
    let released = Partition::of_flow(first).into();
    let (done, _) = oneshot::channel();
    driver.apply(DriverCommand::Release(released, done));
    node.tasks.spawn("flows", driver.run());
    let flow = started.await.unwrap().unwrap().flow;
    assert!(!released.contains_flow(flow));
    assert_eq!(node.final_status(flow).await, FlowStatus::Completed);
}

#[tokio::test]
async fn hanging_flow_is_released_and_resumes_after_adoption() {
    let node = TestNode::new().await;
    let all = PartitionSet::ALL;
    let flow = node.perform("hang", "order 1").await.flow;
    // A later commit gives the side effect time to start.
    node.record_nothing("order 2").await;
    let released = tokio::time::timeout(TIMEOUT, node.flows.release(all));
    released.await.unwrap();
    assert_eq!(node.flows.views().await, []);
    let client_id = flow_start("", "", "order 1").scoped_client_id().unwrap();
    assert_eq!(node.flows.find_by_client_id(&client_id).await, None);
    assert_eq!(node.perform("hang", "order 1").await.flow, flow);
    let refused = node.start(Recorder::NAME, NO_TRANSACTIONS, "order 3").await;
    assert!(matches!(refused, Err(StartError::Stopping)), "{refused:?}");

    node.adopt_all().await;
    assert_eq!(*node.flows.partitions().borrow(), all);
    assert_eq!(node.final_status(flow).await, FlowStatus::Completed);
}

#[tokio::test]
async fn kill_during_release_reaches_the_next_owner() {
    let policy = Policy::Shared { update_interval: TIMEOUT, wait_interval: 2 * TIMEOUT };
    let (node, driver) = TestNode::with_lease(policy).await;
    node.tasks.spawn("flows", driver.run());
    let node_flows = node.start_node_flows();
    let flow = node.perform("away", "order 1").await.flow;
    let move_partitions = async {
        node.flows.release(PartitionSet::ALL).await;
        node.adopt_all().await;
    };
    // The runtime has one thread, so the kill is queued behind the release while the partition
    // still counts as owned.
    let ((), reply) = tokio::join!(move_partitions, node_flows.ask(Request::Kill(flow)));
    assert_eq!(reply.unwrap().applied, 1);
    assert_eq!(node.final_status(flow).await, FlowStatus::Killed);
}

#[tokio::test]
async fn pause_is_committed_before_the_response() {
    let node = TestNode::new().await;
    let node_flows = node.start_node_flows();
    for id in ["a", "b", "c", "d", "e"] {
        let flow = node.perform("away", id).await.flow;
        assert_eq!(node_flows.ask(Request::Pause(flow)).await.unwrap().applied, 1);
        let stored = node.store.flow(flow).await.unwrap().unwrap();
        assert_eq!(stored.status, FlowStatus::Paused);
    }
}

#[tokio::test]
async fn kill_is_committed_before_the_response() {
    let node = TestNode::new().await;
    let node_flows = node.start_node_flows();
    for (request, id) in [Request::Kill, Request::ForceKill].iter().zip(["a", "b"]) {
        let flow = node.perform("away", id).await.flow;
        assert_eq!(node_flows.ask(request(flow)).await.unwrap().applied, 1);
        assert!(node.flows.view(flow).await.is_none());
        let stored = node.store.flow(flow).await.unwrap().unwrap();
        assert_eq!(stored.status, FlowStatus::Killed);
    }
}

#[tokio::test]
async fn stopped_driver_does_not_report_a_flow_as_missing() {
    let node = TestNode::new().await;
    let node_flows = node.start_node_flows();
    let flow = node.perform("away", "order 1").await.flow;
    node.tasks.shutdown().request("the lease is lost");
    for request in [Request::Kill(flow), Request::Pause(flow)] {
        let reply = node_flows.ask(request).await;
        assert!(matches!(reply, Err(NodeFlowsError::Stopping)), "{reply:?}");
    }
}

#[tokio::test]
async fn panicking_request_hospitalises_flow() {
    let node = TestNode::new().await;
    let started = node.perform("bang", "order 1").await;
    let hospitalised = until("the flow is hospitalised", async || {
        let view = node.flows.view(started.flow).await?;
        (view.status == FlowStatus::Hospitalised).then_some(view)
    })
    .await;
    let reason = hospitalised.hospital_reason.unwrap();
    assert!(reason.contains("panicked: bang"), "{reason}");
    // The flow can be retried, so the panic did not leave the request pending forever.
    let apply = |action| node.flows.apply_action(started.flow, action);
    assert!(apply(OperatorAction::Retry).await);
    until("the flow is hospitalised again", async || {
        let view = node.flows.view(started.flow).await?;
        (view.status == FlowStatus::Hospitalised && view.admissions > hospitalised.admissions)
            .then_some(())
    })
    .await;
    assert!(apply(OperatorAction::Kill).await);
    until("the flow is removed", async || {
        node.flows.view(started.flow).await.is_none().then_some(())
    })
    .await;
}

#[tokio::test]
async fn retried_request_appears_in_log_and_hospital() {
    let log_capture = LogCapture::start(|metadata| *metadata.level() == tracing::Level::WARN);
    let node = TestNode::new().await;
    let started = node.perform("away", "order 1").await;
    let line = log_capture.wait_for("the printer is offline").await;
    // The clock is frozen, so there is no second attempt.
    let now = Timestamp::from_seconds(NOW.0);
    let next_attempt = now + RetryPolicy::default().initial_backoff;
    for part in [
        format!("flow={}", started.flow),
        "operation=\"side-effect\"".to_owned(),
        "attempt=1".to_owned(),
        format!("next_attempt={next_attempt}"),
    ] {
        assert!(line.contains(&part), "{part}: {line}");
    }
    let view = node.flows.view(started.flow).await.unwrap();
    let record = hospital_record(view).unwrap();
    assert_eq!((record.treatment.as_str(), record.attempts), ("retry", 1));
    assert_eq!(record.error, "the printer is offline");
    assert_eq!(record.next_attempt_at, Some(next_attempt));

    // A second flow that fails for the same reason is not logged again.
    let another = node.perform("away", "order 2").await;
    until("the flow reports a failure", async || {
        node.flows.view(another.flow).await?.transient_failure
    })
    .await;
    let lines = log_capture.take();
    let matching = lines.iter().filter(|line| line.contains("the printer"));
    assert_eq!(matching.count(), 1, "{lines:#?}");
}

#[tokio::test]
async fn operator_action_cancels_hanging_request() {
    let node = TestNode::new().await;
    let started = node.perform("hang", "order 1").await;
    let flow = started.flow;
    let is_waiting = async || {
        let view = node.flows.view(flow).await?;
        view.waiting_for.filter(|operation| operation.contains("effect"))
    };
    until("the flow waits for the effect", is_waiting).await;
    assert!(node.flows.apply_action(flow, OperatorAction::Pause).await);
    assert!(node.flows.apply_action(flow, OperatorAction::Retry).await);
    assert_eq!(node.final_status(flow).await, FlowStatus::Completed);
}

#[tokio::test]
async fn already_processed_message_is_harmless() {
    let node = TestNode::new().await;
    // The message belongs to no session, so the driver discards it, but it is not in the inbox.
    let envelope = node.stray_message(7);
    let inbox = InboxId { stream: envelope.outbound_stream(), sequence: 9 };
    node.flows.deliver(inbox, envelope).await;
    // The discard has completed by the time a later commit completes.
    for id in ["order 1", "order 2"] {
        node.record_nothing(id).await;
    }
    assert!(!node.tasks.shutdown().is_requested());
}

/// A flow may need an evicted message before that message has an inbox row.
#[tokio::test]
async fn evicted_message_is_fetched_from_the_buffer() {
    let (node, mut driver) = TestNode::with_idle_driver().await;
    let envelope = node.stray_message(0);
    let stream = envelope.outbound_stream();
    let [first, second] = [1, 2].map(|sequence| quorate_storage::Received {
        stream: stream.clone(),
        epoch: [1; 16],
        sequence,
        envelope: envelope.encode().into(),
        witness: None,
        is_repeat: false,
        connection: None,
    });
    let unit = UnitOfWork::receive(vec![first]);
    node.writer.commit(unit).await.unwrap();
    let mut end = quorate_storage::StreamEnd { number: 1, last: Some((second.epoch, 1)) };
    node.writer.buffer(&[second], &mut end).unwrap();
    driver.execute(Action::Fetch {
        flow: FlowId::from_bytes([1; 16]),
        inbox: InboxId { stream, sequence: 2 },
    });
    loop {
        if let Some(DriverCommand::Fetched { result, .. }) = driver.channel.commands.recv().await {
            return assert_eq!(result.unwrap().encode(), envelope.encode());
        }
    }
}

#[tokio::test]
async fn loopback_messages_wait_for_router_to_open() {
    let node = TestNode::new().await;
    let envelope = node.stray_message(0);
    let stream = envelope.outbound_stream();
    let mut unit = UnitOfWork::new();
    unit.outgoing.push(envelope);
    let committed = node.writer.commit(unit).await.unwrap();
    node.router.enqueued(committed.outgoing);
    // Run other work, to give the router time to deliver the message.
    for order in 0..10 {
        node.record_nothing(&order.to_string()).await;
    }
    let waiting = node.store.outbox(&stream, 0, 10).await.unwrap();
    assert_eq!(waiting.len(), 1, "the message waits until the inbox is replayed");
    assert_eq!(node.router.adopt(PartitionSet::ALL).await.unwrap(), 0);
}

/// The byte limit on a flow's request for transactions matters because the returned transactions
/// are stored in the flow's journal.
#[tokio::test]
async fn transaction_request_respects_byte_limit() {
    let (node, driver) = TestNode::with_idle_driver().await;
    let all: Vec<SignedTransaction> = (1..=20).map(|salt| transaction(&node.me, salt)).collect();
    let mut unit = UnitOfWork::new();
    unit.recordings.extend(all.iter().map(|transaction| Recording {
        transaction: transaction.clone(),
        states: StatesToRecord::None,
        finality: Finality::Final,
        is_hidden: false,
    }));
    node.writer.commit(unit).await.unwrap();
    let mut ids: Vec<TxId> = all.iter().map(SignedTransaction::id).collect();
    // A duplicate id is returned only once.
    ids.push(ids[0]);
    let size = all[0].encode().len();
    for (max_bytes, expected) in
        [(0, 1), (2 * size - 1, 1), (2 * size, 2), (18 * size, 18), (usize::MAX, 20)]
    {
        let ids = ids.clone();
        let request = HostRequest::Transactions { ids, max_bytes };
        let flow = FlowId::from_bytes([1; 16]);
        let host = &driver.context.host;
        let reply = host.handle_request(flow, FlowCategory::Initiator, 0, request).await.unwrap();
        assert_eq!(reply, Reply::Transactions(all[..expected].to_vec()));
    }
}

/// Forged network parameter hashes must not suppress the warning that a genuine party uses
/// different parameters. The warning is logged even though the party's transaction is rejected,
/// because the mismatch may be the cause.
#[tokio::test]
async fn parameter_mismatch_is_logged_only_for_known_signers() {
    let (node, driver) = TestNode::with_idle_driver().await;
    let log_capture = LogCapture::start(|metadata| *metadata.level() == tracing::Level::WARN);
    let host = &driver.context.host;
    let flow = FlowId::from_bytes([1; 16]);
    let send_request = |request| host.handle_request(flow, FlowCategory::Responder, 0, request);
    let [unsigned, genuine] = [1, 2].map(|salt| transaction(&node.me, salt));
    let id = genuine.id();
    let by = vec![node.me.owning_key.clone()];
    let reply = send_request(HostRequest::Sign { id, by }).await.unwrap();
    let Reply::Signatures(signatures) = reply else {
        panic!("{reply:?}");
    };
    let forged = unsigned.with_signatures(signatures.clone()).unwrap();
    let genuine = genuine.with_signatures(signatures).unwrap();
    let non_member = KeyPair::generate(SignatureScheme::Ed25519);
    let non_member_transactions =
        (3..=200).map(|salt| transaction(&node.me, salt).sign(&non_member).unwrap());
    for transaction in non_member_transactions.chain([forged, genuine.clone(), genuine]) {
        let request = HostRequest::Verify {
            transaction,
            dependencies: Vec::new(),
            attachments: Vec::new(),
            recorded: Vec::new(),
            sender: None,
            signatures: SignaturePolicy::AllButNotary,
        };
        let rejected = send_request(request).await.unwrap_err().to_string();
        assert!(rejected.contains("is not a notary of the network"), "{rejected}");
    }
    let mut matching = log_capture.take();
    matching.retain(|line| line.contains("uses different network parameters"));
    assert_eq!(matching.len(), 1, "{matching:#?}");
    assert!(matching[0].contains(&id.to_string()), "{matching:#?}");
}

/// Flows that wake up together must not starve other database readers.
#[tokio::test]
async fn concurrent_flow_reads_are_limited() {
    const FLOWS: usize = 4 * MAX_CONCURRENT_READS;
    let (_node, driver) = TestNode::with_idle_driver().await;
    let [active, peak, done] = [(); 3].map(|()| Arc::new(AtomicUsize::new(0)));
    for _ in 0..FLOWS {
        let active = Arc::clone(&active);
        let peak = Arc::clone(&peak);
        let done = Arc::clone(&done);
        let read = move || {
            let active = Arc::clone(&active);
            let peak = Arc::clone(&peak);
            let done = Arc::clone(&done);
            async move {
                peak.fetch_max(active.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
                // Let every read that can get a permit start.
                tokio::task::yield_now().await;
                active.fetch_sub(1, Ordering::Relaxed);
                done.fetch_add(1, Ordering::Relaxed);
                Ok(Some(()))
            }
        };
        driver.spawn_read("test", read, |_, _| DriverCommand::SetDraining(false));
    }
    until("all reads are done", async || (done.load(Ordering::Relaxed) == FLOWS).then_some(()))
        .await;
    let peak = peak.load(Ordering::Relaxed);
    assert!(peak <= MAX_CONCURRENT_READS, "{peak}");
}
