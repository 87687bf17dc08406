//! Driver, host and post over a real store, with an application that misbehaves.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_flow::{
    App, Context, Finality, Flow, FlowRegistry, FlowTimeout, HostRequest, InboxId, Limits, Owner,
    Recording, Reply, RetryPolicy, SideEffect, SignaturePolicy, StatesToRecord,
};
use quorate_identity::{
    CertificateAuthority, KeyPair, NodeKeys, Party, SecureHash, SignatureScheme, UnixTime, X500Name,
};
use quorate_ledger::limits::MAX_SIGNATURES;
use quorate_ledger::network::{NetworkHostAndPort, NetworkParameters, SignedNetworkParameters};
use quorate_ledger::{
    Command, Contract, ContractRef, SignedTransaction, TransactionBuilder, TransactionState, TxId,
};
use quorate_runtime::Metrics;
use quorate_storage::lease::{Attempt, Candidate, Holder, Policy};
use quorate_storage::{Options, Relevance, WriterEnd, migrate};
use quorate_testkit::ear::Ear;
use serde::{Deserialize, Serialize};

use super::*;
use crate::applications::Applications;
use crate::network_map::{NetworkMap, OwnInfo};
use crate::operations::hospital_record;

const PATIENCE: Duration = Duration::from_secs(20);
const NOW: UnixTime = UnixTime(1_800_000_000);

/// An application with faults.
struct Faulty;

/// Records a transaction in its first and only step.
#[derive(Serialize, Deserialize)]
struct Recorder {
    transactions: Vec<SignedTransaction>,
}

/// Performs a side effect that panics.
#[derive(Serialize, Deserialize)]
struct Panicking {}

struct Bang;

impl SideEffect for Bang {
    fn perform(
        &self,
        _: String,
        _: serde_json::Value,
    ) -> Pin<Box<dyn Future<Output = Result<serde_json::Value, HostError>> + Send>> {
        panic!("bang");
    }
}

/// Performs a side effect that hangs the first time.
#[derive(Serialize, Deserialize)]
struct Hanging {}

#[derive(Default)]
struct Hang(std::sync::atomic::AtomicBool);

impl SideEffect for Hang {
    fn perform(
        &self,
        _: String,
        _: serde_json::Value,
    ) -> Pin<Box<dyn Future<Output = Result<serde_json::Value, HostError>> + Send>> {
        let again = self.0.swap(true, std::sync::atomic::Ordering::Relaxed);
        Box::pin(async move {
            match again {
                true => Ok(serde_json::Value::Null),
                false => std::future::pending().await,
            }
        })
    }
}

/// Performs a side effect that fails for now.
#[derive(Serialize, Deserialize)]
struct Faltering {}

struct Away;

impl SideEffect for Away {
    fn perform(
        &self,
        _: String,
        _: serde_json::Value,
    ) -> Pin<Box<dyn Future<Output = Result<serde_json::Value, HostError>> + Send>> {
        Box::pin(async { Err(HostError::Transient("the printer is away".to_owned())) })
    }
}

impl Flow for Faltering {
    const NAME: &'static str = "faulty.Faltering";
    const STARTABLE_BY_RPC: bool = true;
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        ctx.side_effect("away", &()).await
    }
}

impl Flow for Hanging {
    const NAME: &'static str = "faulty.Hanging";
    const STARTABLE_BY_RPC: bool = true;
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        ctx.side_effect("hang", &()).await
    }
}

impl Flow for Recorder {
    const NAME: &'static str = "faulty.Recorder";
    const STARTABLE_BY_RPC: bool = true;
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        ctx.record(self.transactions, StatesToRecord::None, Finality::Final)
            .await
    }
}

impl Flow for Panicking {
    const NAME: &'static str = "faulty.Panicking";
    const STARTABLE_BY_RPC: bool = true;
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        ctx.side_effect("bang", &()).await
    }
}

impl App for Faulty {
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
        registry.flow::<Panicking>();
        registry.flow::<Hanging>();
        registry.flow::<Faltering>();
    }

    fn side_effects(&self) -> Vec<(&'static str, Arc<dyn SideEffect>)> {
        vec![
            ("bang", Arc::new(Bang)),
            ("away", Arc::new(Away)),
            ("hang", Arc::new(Hang::default())),
        ]
    }
}

/// What an active node has behind its ports.
struct World {
    flows: Flows,
    post: Post,
    writer: Writer,
    store: Store,
    tasks: Tasks,
    me: Party,
    _directory: tempfile::TempDir,
}

impl World {
    async fn new() -> Self {
        let (world, driver) = Self::at_rest().await;
        world.tasks.spawn("flows", driver.run());
        world
    }

    /// The driver does nothing before it is run.
    async fn at_rest() -> (Self, Driver) {
        quorate_testkit::logs::init();
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let me = X500Name::new("PartyA", "London", "GB").unwrap();
        let network_name = X500Name::new("Some Network", "London", "GB").unwrap();
        let scheme = SignatureScheme::Ed25519;
        let authority = CertificateAuthority::generate(&network_name, scheme, NOW).unwrap();
        let keys = NodeKeys::generate(&authority, &me, scheme, NOW).unwrap();
        let (clock, _) = Clock::manual(NOW.0 * 1_000_000);
        let parameters = NetworkParameters::first(Vec::new(), Timestamp::from_seconds(NOW.0));
        let signed = SignedNetworkParameters::sign(&parameters, authority.network_map()).unwrap();
        std::fs::write(path.join("network-parameters"), signed.encode()).unwrap();
        let address = NetworkHostAndPort::new("localhost", 10002).unwrap();
        let own = OwnInfo {
            keys: &keys,
            addresses: &[address],
            provides_notary_service: false,
        };
        let network = NetworkMap::load(path, &own, clock.clone())
            .unwrap()
            .subscribe();

        let applications = Applications::install(&[Arc::new(Faulty)]).unwrap();
        let url = format!("sqlite:{}", path.join("node.db").display());
        let options: Options = url.parse().unwrap();
        let store = Store::connect(options, applications.schemas.clone())
            .await
            .unwrap();
        migrate::execute(&store).await.unwrap();
        let holder = Holder::this_process("test", "/");
        let attempt = Candidate::new(&store, "node", holder, Policy::Always)
            .attempt()
            .await;
        let Ok(Attempt::Acquired(fence)) = attempt else {
            panic!("the lease is not ours: {attempt:?}");
        };
        let owner = Owner {
            instance: "test:/".to_owned(),
            generation: fence.generation(),
        };
        let key = keys.legal_identity().key().clone();
        let (writer, service) = store.writer(fence, Relevance::of_keys([key.public().clone()]));
        let tasks = Tasks::new("test");
        tasks.spawn("writer", async move {
            assert!(matches!(service.run().await, WriterEnd::Closed));
        });
        let machine = Machine::new(
            Arc::clone(&applications.registry),
            Arc::new(
                network
                    .borrow()
                    .surroundings(BTreeMap::new(), FlowTimeout::default()),
            ),
            owner,
            Limits::default(),
            RetryPolicy::default(),
        );
        let (flows, intake) = intake(&clock, &tasks);
        let metrics = Metrics::new();
        let post = Post::new(
            crate::post::Parts {
                store: store.clone(),
                writer: writer.clone(),
                flows: flows.clone(),
                desk: None,
                network: network.clone(),
                own: BTreeSet::from([me.clone()]),
                metrics: crate::metrics::PostMetrics::new(&metrics),
                journeys: crate::journeys::Journeys::new(Traces::off(), clock.clone()),
            },
            &tasks,
        );
        let host = Host::new(
            store.clone(),
            writer.clone(),
            vec![key.clone()],
            key.public().clone(),
            &applications,
            network.clone(),
            None,
        );
        let parts = Parts {
            machine,
            writer: writer.clone(),
            store: store.clone(),
            host: Arc::new(host),
            post: post.clone(),
            clock,
            entropy: Entropy::system(),
            metrics: FlowMetrics::new(&metrics),
            traces: Traces::off(),
            tasks: tasks.clone(),
        };
        let world = Self {
            flows,
            post,
            writer,
            store,
            tasks,
            me: keys.legal_identity().party(),
            _directory: directory,
        };
        (world, Driver::new(parts, intake))
    }

    async fn start(&self, class: &str, arguments: &str, id: &str) -> Result<Started, StartError> {
        let id = ClientId::new(id).unwrap();
        let now = Timestamp::from_seconds(NOW.0);
        let start = start_by_client(
            "somebody",
            class.to_owned(),
            arguments.to_owned(),
            Some(id),
            now,
        );
        tokio::time::timeout(PATIENCE, self.flows.start(start))
            .await
            .expect("a start is answered")
    }

    /// Waits until `found` finds something.
    async fn until<T>(&self, mut found: impl AsyncFnMut() -> Option<T>) -> T {
        let waiting = async {
            loop {
                if let Some(found) = found().await {
                    return found;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(PATIENCE, waiting)
            .await
            .expect("it comes about")
    }
}

/// A recorder's arguments for an empty step.
const NOTHING: &str = r#"{"transactions":[]}"#;

/// An unsigned transaction: another one for each salt, under other network parameters.
fn transaction(me: &Party, salt: u8) -> SignedTransaction {
    let wire = TransactionBuilder::without_notary()
        .add_output(TransactionState {
            contract: ContractRef {
                name: "faulty.Contract".to_owned(),
                code: SecureHash::ZERO,
            },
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
        .parameters(SecureHash::of(&[salt]))
        .build([salt; 32])
        .unwrap();
    SignedTransaction::unsigned(wire)
}

#[tokio::test]
async fn a_start_that_the_store_refused_leaves_its_client_id_free() {
    let world = World::new().await;
    let unsigned = transaction(&world.me, 1);
    // More signatures than a transaction can have, once the two are merged.
    let signed = || {
        (0..=MAX_SIGNATURES / 2).fold(unsigned.clone(), |signed, _| {
            signed
                .sign(&KeyPair::generate(SignatureScheme::Ed25519))
                .unwrap()
        })
    };
    let mut unit = UnitOfWork::new();
    unit.recordings.push(Recording {
        transaction: signed(),
        states: StatesToRecord::None,
        finality: Finality::Final,
    });
    world.writer.commit(unit).await.unwrap();
    let arguments = Recorder {
        transactions: vec![signed()],
    };
    let arguments = serde_json::to_string(&arguments).unwrap();

    let before = world.flows.changes().latest();
    let refused = world.start(Recorder::NAME, &arguments, "order 1").await;
    assert!(matches!(refused, Err(StartError::Store(_))), "{refused:?}");
    // Whoever has seen it in a list of flows hears of its end.
    let (_, changes) = world.flows.changes().since(before).unwrap();
    let [(_, Some(end))] = &changes[..] else {
        panic!("{changes:?}");
    };
    assert_eq!(end.status, FlowStatus::Failed);
    let again = world
        .start(Recorder::NAME, NOTHING, "order 1")
        .await
        .unwrap();
    assert!(!again.reattached, "there was no flow under this id");
    let ended = world
        .until(async || {
            let record = world.store.flow(again.flow).await.unwrap();
            record.filter(|record| record.outcome.is_some())
        })
        .await;
    assert_eq!(ended.status, FlowStatus::Completed);
    // And now there was one, for whoever asks for the same, however that is written.
    let same = format!(" {NOTHING} ");
    let ended = world.start(Recorder::NAME, &same, "order 1").await.unwrap();
    assert_eq!((ended.flow, ended.reattached), (again.flow, true));
    let other = world.start(Recorder::NAME, &arguments, "order 1").await;
    let Err(StartError::ClientIdTaken { flow, class: None }) = other else {
        panic!("not refused: {other:?}");
    };
    assert_eq!(flow, again.flow);
    assert!(!world.tasks.shutdown().is_requested());
}

#[tokio::test]
async fn simultaneous_starts_under_one_client_id_are_one_flow() {
    let world = World::new().await;
    let starts = (0..20).map(|_| world.start(Panicking::NAME, "{}", "order 1"));
    let started: Vec<Started> = futures::future::try_join_all(starts).await.unwrap();
    let flows: BTreeSet<FlowId> = started.iter().map(|one| one.flow).collect();
    assert_eq!(flows.len(), 1);
    let first = started.iter().filter(|one| !one.reattached).count();
    assert_eq!(first, 1);
}

#[tokio::test]
async fn a_request_whose_answer_panics_brings_its_flow_to_the_hospital() {
    let world = World::new().await;
    let started = world.start(Panicking::NAME, "{}", "order 1").await.unwrap();
    let sick = world
        .until(async || {
            let view = world.flows.view(started.flow).await?;
            (view.status == FlowStatus::Hospitalised).then_some(view)
        })
        .await;
    let why = sick.ailment.unwrap();
    assert!(why.contains("panicked: bang"), "{why}");
    // It can be treated: the request was not left with a host that is gone.
    assert!(world.flows.order(started.flow, Order::Retry).await);
    world
        .until(async || {
            let view = world.flows.view(started.flow).await?;
            (view.status == FlowStatus::Hospitalised && view.visits > sick.visits).then_some(())
        })
        .await;
    assert!(world.flows.order(started.flow, Order::Kill).await);
    world
        .until(async || world.flows.view(started.flow).await.is_none().then_some(()))
        .await;
}

#[tokio::test]
async fn a_request_that_will_be_repeated_is_in_the_log_and_in_the_hospital() {
    let ear = Ear::open(|of| *of.level() == tracing::Level::WARN);
    let world = World::new().await;
    let started = world.start(Faltering::NAME, "{}", "order 1").await.unwrap();
    let line = ear.wait_for("the printer is away").await;
    // The clock stands still, so there is no second attempt.
    let now = Timestamp::from_seconds(NOW.0);
    let next_attempt = now + RetryPolicy::default().first;
    for part in [
        format!("flow={}", started.flow),
        "operation=\"side-effect\"".to_owned(),
        "attempt=1".to_owned(),
        format!("next_attempt={next_attempt}"),
    ] {
        assert!(line.contains(&part), "{part}: {line}");
    }
    let view = world.flows.view(started.flow).await.unwrap();
    let record = hospital_record(view).unwrap();
    assert_eq!((record.treatment.as_str(), record.attempts), ("retry", 1));
    assert_eq!(record.error, "the printer is away");
    assert_eq!(record.next_attempt_at, Some(next_attempt));

    // Another one is held up by the same: that is known.
    let another = world.start(Faltering::NAME, "{}", "order 2").await.unwrap();
    world
        .until(async || world.flows.view(another.flow).await?.setback)
        .await;
    let lines = ear.take();
    let told = lines.iter().filter(|line| line.contains("the printer"));
    assert_eq!(told.count(), 1, "{lines:#?}");
}

#[tokio::test]
async fn a_request_that_hangs_is_broken_off_by_an_operator() {
    let world = World::new().await;
    let started = world.start(Hanging::NAME, "{}", "order 1").await.unwrap();
    let flow = started.flow;
    let asks = async || {
        let view = world.flows.view(flow).await?;
        view.waiting_for.filter(|what| what.contains("effect"))
    };
    world.until(asks).await;
    assert!(world.flows.order(flow, Order::Pause).await);
    assert!(world.flows.order(flow, Order::Retry).await);
    let ended = async || {
        let record = world.store.flow(flow).await.unwrap();
        record.filter(|record| record.outcome.is_some())
    };
    assert_eq!(world.until(ended).await.status, FlowStatus::Completed);
}

#[tokio::test]
async fn a_message_that_was_dealt_with_before_does_no_harm() {
    let world = World::new().await;
    // Nobody's session: it is to be discarded, and is in no inbox.
    let envelope = Envelope::new(
        world.me.name.clone(),
        world.me.name.clone(),
        (quorate_flow::SessionId::from_bytes([3; 16]), true),
        7,
        Owner {
            instance: "test:/".to_owned(),
            generation: 1,
        },
        quorate_flow::SessionMessage::End,
    );
    let inbox = InboxId {
        peer: world.me.name.clone(),
        sequence: 9,
    };
    world.flows.deliver(inbox, envelope).await;
    // Its end is known by the time that of a later commit is.
    for id in ["order 1", "order 2"] {
        world.start(Recorder::NAME, NOTHING, id).await.unwrap();
    }
    assert!(!world.tasks.shutdown().is_requested());
}

#[tokio::test]
async fn messages_to_ourselves_wait_until_the_post_is_opened() {
    let world = World::new().await;
    let envelope = Envelope::new(
        world.me.name.clone(),
        world.me.name.clone(),
        (quorate_flow::SessionId::from_bytes([3; 16]), true),
        0,
        Owner {
            instance: "test:/".to_owned(),
            generation: 1,
        },
        quorate_flow::SessionMessage::End,
    );
    let mut unit = UnitOfWork::new();
    unit.outgoing.push(envelope);
    let committed = world.writer.commit(unit).await.unwrap();
    world.post.enqueued(committed.outgoing);
    // Other work goes on, so the post has had its chance.
    for order in 0..10 {
        world
            .start(Recorder::NAME, NOTHING, &order.to_string())
            .await
            .unwrap();
    }
    let waiting = world.store.outbox(&world.me.name, 0, 10).await.unwrap();
    assert_eq!(waiting.messages.len(), 1, "the inbox has not been taken up");
    assert_eq!(world.post.take_up_inbox().await.unwrap(), 0);
}

/// What it gets stays in its journal.
#[tokio::test]
async fn a_flow_gets_as_many_transactions_as_it_has_room_for() {
    let (world, driver) = World::at_rest().await;
    let all: Vec<SignedTransaction> = (1..=20).map(|salt| transaction(&world.me, salt)).collect();
    let mut unit = UnitOfWork::new();
    unit.recordings
        .extend(all.iter().map(|transaction| Recording {
            transaction: transaction.clone(),
            states: StatesToRecord::None,
            finality: Finality::Final,
        }));
    world.writer.commit(unit).await.unwrap();
    let mut ids: Vec<TxId> = all.iter().map(SignedTransaction::id).collect();
    // Who asks twice gets it once.
    ids.push(ids[0]);
    let size = all[0].encode().len();
    for (max_bytes, expected) in [
        (0, 1),
        (2 * size - 1, 1),
        (2 * size, 2),
        (18 * size, 18),
        (usize::MAX, 20),
    ] {
        let ids = ids.clone();
        let request = HostRequest::Transactions { ids, max_bytes };
        let flow = FlowId::from_bytes([1; 16]);
        let host = &driver.parts.host;
        let reply = host.answer(flow, Pool::Own, 0, request).await.unwrap();
        assert_eq!(reply, Reply::Transactions(all[..expected].to_vec()));
    }
}

/// Whoever invents network parameters does not keep a party from being heard, and this one is heard although its transaction is
/// refused: the parameters may be why.
#[tokio::test]
async fn other_network_parameters_are_news_if_a_party_has_signed() {
    let (world, driver) = World::at_rest().await;
    let ear = Ear::open(|of| *of.level() == tracing::Level::WARN);
    let host = &driver.parts.host;
    let ask = |request| host.answer(FlowId::from_bytes([1; 16]), Pool::Answering, 0, request);
    let [invented, genuine] = [1, 2].map(|salt| transaction(&world.me, salt));
    let id = genuine.id();
    let by = vec![world.me.owning_key.clone()];
    let reply = ask(HostRequest::Sign { id, by }).await.unwrap();
    let Reply::Signatures(signatures) = reply else {
        panic!("{reply:?}");
    };
    let forged = invented.with_signatures(signatures.clone()).unwrap();
    let genuine = genuine.with_signatures(signatures).unwrap();
    let stranger = KeyPair::generate(SignatureScheme::Ed25519);
    let strange = (3..=200).map(|salt| transaction(&world.me, salt).sign(&stranger).unwrap());
    for transaction in strange.chain([forged, genuine.clone(), genuine]) {
        let request = HostRequest::Verify {
            transaction,
            dependencies: Vec::new(),
            attachments: Vec::new(),
            signatures: SignaturePolicy::AllButNotary,
        };
        let refused = ask(request).await.unwrap_err().to_string();
        assert!(refused.contains("is no notary of the network"), "{refused}");
    }
    let mut told = ear.take();
    told.retain(|line| line.contains("under other network parameters"));
    assert_eq!(told.len(), 1, "{told:#?}");
    assert!(told[0].contains(&id.to_string()), "{told:#?}");
}

/// However many flows wake up at once, others get to read from the store, too.
#[tokio::test]
async fn flows_are_read_from_the_store_a_few_at_a_time() {
    const FLOWS: usize = 4 * READS;
    let (world, driver) = World::at_rest().await;
    let [now, most, done] = [(); 3].map(|()| Arc::new(AtomicUsize::new(0)));
    for _ in 0..FLOWS {
        let (now, most, done) = (Arc::clone(&now), Arc::clone(&most), Arc::clone(&done));
        let read = move || {
            let (now, most, done) = (Arc::clone(&now), Arc::clone(&most), Arc::clone(&done));
            async move {
                most.fetch_max(now.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
                // Whoever may begins meanwhile.
                tokio::task::yield_now().await;
                now.fetch_sub(1, Ordering::Relaxed);
                done.fetch_add(1, Ordering::Relaxed);
                Ok(Some(()))
            }
        };
        driver.read("test", read, |_, _| Input::TakenUp);
    }
    world
        .until(async || (done.load(Ordering::Relaxed) == FLOWS).then_some(()))
        .await;
    let most = most.load(Ordering::Relaxed);
    assert!(most <= READS, "{most}");
}
