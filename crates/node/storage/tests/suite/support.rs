//! Test databases and a minimal ledger of coins, each with an amount and a currency.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_flow::{
    Checkpoint, ClientId, Envelope, Finality, FlowId, FlowOutcome, FlowStart, FlowStatus, InboxId,
    LockTarget, Origin, Owner, PartitionSet, Recording, SessionId, SessionMessage, StatesToRecord,
    StepCommit, StreamId,
};
use quorate_identity::{KeyPair, Party, SecureHash, SignatureScheme, X500Name};
use quorate_ledger::schema::{Column, ColumnKind, MappedSchema, Mapper, SchemaChange};
use quorate_ledger::vault::{Cmp, Criteria, VaultQuery};
use quorate_ledger::{
    Command, ContractRef, SignedTransaction, StateAndRef, StateRef, Timestamp, TransactionBuilder,
    TransactionState,
};
use quorate_storage::lease::{AcquireOutcome, Candidate, Holder, Policy};
use quorate_storage::{
    CommitError, Committed, DatabaseUrl, Engine, Error, Fence, LockError, LockRequest, MAX_ROWS,
    NotaryCommit, NotaryEntry, Options, Position, ReceiveOutcome, Received, RejectionError,
    Relevance, ResponseBuilder, Store, UnitOfWork, Writer, WriterExit, migrate,
};
use quorate_testkit::postgres::Postgres;
use tokio::task::JoinHandle;

/// A temporary database for one test.
pub(crate) struct Db {
    pub(crate) options: Options,
    _directory: tempfile::TempDir,
    pub(crate) server: Option<Arc<Postgres>>,
    pub(crate) name: String,
}

/// Creates an empty database.
pub(crate) async fn database(engine: Engine) -> Db {
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    quorate_testkit::logs::init();
    let directory = tempfile::tempdir().unwrap();
    let number = COUNTER.fetch_add(1, Ordering::Relaxed);
    let name = format!("test_{}_{number}", std::process::id());
    let file = directory.path().join("node.db");
    let (url, server) = match engine {
        Engine::Sqlite => (format!("sqlite:{}", file.display()), None),
        Engine::Postgres => {
            let name = name.clone();
            let created = tokio::task::spawn_blocking(move || {
                let server = Postgres::shared().expect("a PostgreSQL server for the tests");
                let url = server.create_database(&name).expect("a database");
                (url, Some(server))
            });
            created.await.unwrap()
        }
    };
    let mut options = Options::new(url.parse::<DatabaseUrl>().unwrap());
    options.readers = 2;
    Db { options, _directory: directory, server, name }
}

/// Creates an empty database on a server that only this test uses.
pub(crate) fn database_on(server: Arc<Postgres>) -> Db {
    quorate_testkit::logs::init();
    let name = "node".to_owned();
    let options = server.create_database(&name).unwrap().parse().unwrap();
    Db { options, _directory: tempfile::tempdir().unwrap(), server: Some(server), name }
}

impl Db {
    pub(crate) async fn store_with(&self, schemas: Vec<MappedSchema>) -> Store {
        Store::connect(self.options.clone(), schemas).await.unwrap()
    }

    pub(crate) async fn empty_store(&self) -> Store {
        self.store_with(vec![coins()]).await
    }

    pub(crate) async fn store(&self) -> Store {
        let store = self.empty_store().await;
        migrate::execute(&store).await.unwrap();
        store
    }

    /// Runs `sql` in a separate PostgreSQL session. The task returns whether the SQL succeeded.
    pub(crate) fn session(&self, sql: &str) -> tokio::task::JoinHandle<bool> {
        let server = self.server.clone().expect("SQLite has no sessions");
        let name = self.name.clone();
        let sql = sql.to_owned();
        tokio::task::spawn_blocking(move || server.psql(&name, &sql).is_ok())
    }

    /// Runs `sql` directly on the database, bypassing the store.
    pub(crate) async fn run_sql(&self, sql: &str) {
        match (&self.server, &self.options.url) {
            (Some(server), _) => {
                let server = server.clone();
                let name = self.name.clone();
                let sql = sql.to_owned();
                let run = move || server.psql(&name, &sql).unwrap();
                tokio::task::spawn_blocking(run).await.unwrap();
            }
            (None, DatabaseUrl::Sqlite { path }) => {
                let connection = rusqlite::Connection::open(path).unwrap();
                let sql = sql.to_owned();
                let run = move || connection.execute_batch(&sql).unwrap();
                tokio::task::spawn_blocking(run).await.unwrap();
            }
            (None, url) => panic!("no server for {url}"),
        }
    }
}

/// Waits until the database's clock has advanced. SQLite's clock counts whole milliseconds.
pub(crate) async fn clock_tick(store: &Store) {
    let start = store.now().await.unwrap();
    while store.now().await.unwrap() <= start {}
}

pub(crate) fn holder(machine: &str) -> Holder {
    Holder::this_process(machine, "/opt/node")
}

pub(crate) async fn take_lease(store: &Store, machine: &str) -> Fence {
    let mut candidate = Candidate::new(store, "node", holder(machine), Policy::Always);
    acquired(candidate.try_acquire().await)
}

#[track_caller]
pub(crate) fn acquired(attempt: Result<AcquireOutcome, Error>) -> Fence {
    match attempt.unwrap() {
        AcquireOutcome::Acquired(fence) => fence,
        other => panic!("{other:?}"),
    }
}

/// A store with a running writer.
pub(crate) struct Node {
    pub(crate) store: Store,
    pub(crate) writer: Writer,
    pub(crate) service: JoinHandle<WriterExit>,
    /// The database, if this node owns it.
    _db: Option<Db>,
}

pub(crate) async fn node(db: &Db) -> Node {
    start_writer(db.store().await, "a").await
}

/// Starts a node on a new database of its own.
pub(crate) async fn new_node(engine: Engine) -> Node {
    let db = database(engine).await;
    let mut node = node(&db).await;
    node._db = Some(db);
    node
}

/// Takes the lease for `machine` and starts a writer.
pub(crate) async fn start_writer(store: Store, machine: &str) -> Node {
    let fence = take_lease(&store, machine).await;
    with_fence(store, fence)
}

pub(crate) fn with_fence(store: Store, fence: Fence) -> Node {
    let (writer, service) = store.writer(fence, Relevance::from_keys([us().owning_key]));
    Node { store, writer, service: tokio::spawn(service.run()), _db: None }
}

impl Node {
    /// Returns the position of the writer's last commit.
    pub(crate) fn position(&self) -> Position {
        let frontier = self.writer.evidence().frontier();
        let generation = self.writer.fence().generation();
        frontier.positions().find(|it| it.generation == generation).unwrap().clone()
    }

    pub(crate) async fn commit(&self, unit: UnitOfWork) -> Committed {
        self.writer.commit(unit).await.unwrap()
    }

    pub(crate) async fn commit_error(&self, unit: UnitOfWork) -> CommitError {
        self.writer.commit(unit).await.unwrap_err()
    }

    /// Commits each unit in a task of its own, and returns the results in the same order.
    pub(crate) async fn commit_concurrently(
        &self,
        units: Vec<UnitOfWork>,
    ) -> Vec<Result<Committed, CommitError>> {
        let mut tasks = Vec::new();
        for unit in units {
            let writer = self.writer.clone();
            tasks.push(tokio::spawn(async move { writer.commit(unit).await }));
        }
        let mut results = Vec::new();
        for task in tasks {
            results.push(task.await.unwrap());
        }
        results
    }

    /// Receives these messages of [`stream`] with this epoch.
    pub(crate) async fn receive(&self, epoch: u8, numbers: &[u64]) -> Vec<ReceiveOutcome> {
        self.commit(receiving(epoch, numbers)).await.received
    }

    /// Records a final transaction with its relevant states.
    pub(crate) async fn record(&self, transaction: &SignedTransaction) -> Committed {
        let unit = recording(transaction, StatesToRecord::OnlyRelevant, Finality::Final);
        self.commit(unit).await
    }

    pub(crate) async fn set(&self, name: &str, value: &str) {
        let unit = UnitOfWork::setting(name, Some(value.into()));
        self.commit(unit).await;
    }

    pub(crate) async fn lock(&self, request: LockRequest) -> Vec<StateAndRef> {
        self.writer.lock_states(request).await.unwrap()
    }

    pub(crate) async fn lock_error(&self, request: LockRequest) -> LockError {
        self.writer.lock_states(request).await.unwrap_err()
    }

    pub(crate) async fn unfinished(&self) -> Vec<Checkpoint> {
        let page = self.store.unfinished_flows(PartitionSet::ALL, None, MAX_ROWS).await;
        page.unwrap().flows
    }

    /// Counts the messages queued in [`stream`] after this sequence number.
    pub(crate) async fn queued_after(&self, sequence: u64) -> usize {
        self.store.outbox(&stream(), sequence, MAX_ROWS).await.unwrap().len()
    }

    pub(crate) async fn count(&self, query: &VaultQuery) -> u64 {
        self.store.vault_query(query).await.unwrap().total.unwrap()
    }

    /// Issues coins of the given amounts into the vault, in one transaction.
    pub(crate) async fn issue(&self, currency: &str, amounts: &[i64]) -> SignedTransaction {
        let outputs = amounts.iter().map(|amount| coin(*amount, currency, &us()));
        let transaction = transaction(&[], outputs);
        self.record(&transaction).await;
        transaction
    }

    pub(crate) async fn start_flow(&self, flow: FlowId) {
        self.commit(UnitOfWork::step(start(flow, None))).await;
    }
}

/// A unit that starts the flows with these numbers.
pub(crate) fn starting(numbers: Range<u64>) -> UnitOfWork {
    steps(numbers.map(|number| start(flow(number), None)).collect())
}

pub(crate) fn steps(steps: Vec<StepCommit>) -> UnitOfWork {
    UnitOfWork { steps, ..UnitOfWork::default() }
}

/// A unit that starts a flow and sends one message, both with this number.
pub(crate) fn start_and_send(number: u64) -> UnitOfWork {
    let mut unit = UnitOfWork::step(start(flow(number), None));
    unit.outgoing.push(envelope(&them(), number));
    unit
}

pub(crate) fn receiving(epoch: u8, numbers: &[u64]) -> UnitOfWork {
    UnitOfWork::receive(numbers.iter().map(|n| received(epoch, *n)).collect())
}

pub(crate) fn notarising(
    entries: Vec<NotaryEntry>,
    build_responses: ResponseBuilder,
) -> UnitOfWork {
    UnitOfWork { notary: Some(NotaryCommit { entries, build_responses }), ..UnitOfWork::default() }
}

pub(crate) fn recording(
    transaction: &SignedTransaction,
    states: StatesToRecord,
    finality: Finality,
) -> UnitOfWork {
    let recordings =
        vec![Recording { transaction: transaction.clone(), states, finality, is_hidden: false }];
    UnitOfWork { recordings, ..UnitOfWork::default() }
}

fn party(organisation: &'static str) -> Party {
    let name = X500Name::new(organisation, "Osaka", "JP").unwrap();
    Party { name, owning_key: key(organisation).public().clone() }
}

/// Returns the key for `name`, which is stable within a test run.
pub(crate) fn key(name: &'static str) -> KeyPair {
    use std::collections::BTreeMap;
    use std::sync::{LazyLock, Mutex};
    static KEYS: LazyLock<Mutex<BTreeMap<&'static str, KeyPair>>> = LazyLock::new(Mutex::default);
    let mut keys = KEYS.lock().unwrap();
    let generate = || KeyPair::generate(SignatureScheme::Ed25519);
    keys.entry(name).or_insert_with(generate).clone()
}

pub(crate) fn us() -> Party {
    party("PartyA")
}

pub(crate) fn them() -> Party {
    party("PartyB")
}

pub(crate) fn notary() -> Party {
    party("Notary")
}

pub(crate) fn coins() -> MappedSchema {
    MappedSchema {
        name: "coin",
        table: "coin_states",
        versions: vec![
            SchemaChange::AddTable {
                columns: vec![
                    Column::required("quantity", ColumnKind::BigInt),
                    Column::required("currency", ColumnKind::Text),
                    Column::nullable("memo", ColumnKind::Bytes),
                ],
            },
            SchemaChange::AddIndex { name: "by_currency", columns: vec!["currency"] },
        ],
        state_types: vec!["coin.Coin"],
        map: Mapper::new(|state| {
            let text = String::from_utf8(state.data.clone()).ok()?;
            let (amount, currency) = text.split_once(' ')?;
            let amount: i64 = amount.parse().ok()?;
            let memo = (amount % 2 == 0).then(|| vec![amount as u8]);
            Some(vec![amount.into(), currency.into(), memo.into()])
        }),
    }
}

pub(crate) fn coin(amount: i64, currency: &str, owner: &Party) -> TransactionState {
    TransactionState {
        contract: ContractRef { name: "coin.Coins".into(), code: SecureHash::sha256(b"coins") },
        state_type: "coin.Coin".into(),
        data: format!("{amount} {currency}").into_bytes(),
        participants: vec![owner.owning_key.clone()],
        notary: notary(),
    }
}

pub(crate) fn amount(state: &TransactionState) -> i64 {
    let text = std::str::from_utf8(&state.data).unwrap();
    text.split_once(' ').unwrap().0.parse().unwrap()
}

/// Builds an unsigned transaction with a unique id.
pub(crate) fn transaction(
    inputs: &[StateRef],
    outputs: impl IntoIterator<Item = TransactionState>,
) -> SignedTransaction {
    static SALT: AtomicU64 = AtomicU64::new(1);
    let mut salt = [0; 32];
    salt[..8].copy_from_slice(&SALT.fetch_add(1, Ordering::Relaxed).to_le_bytes());
    let mut builder =
        TransactionBuilder::new(notary()).add_command(Command::new("coin.Move", [us().owning_key]));
    for input in inputs {
        builder = builder.add_input(*input);
    }
    for output in outputs {
        builder = builder.add_output(output);
    }
    SignedTransaction::unsigned(builder.build(salt).unwrap())
}

pub(crate) fn output(transaction: &SignedTransaction, index: u32) -> StateRef {
    StateRef::new(transaction.id(), index)
}

pub(crate) fn sum(at_least: i64) -> LockTarget {
    LockTarget::Sum { schema: "coin".into(), column: "quantity".into(), at_least }
}

/// A request of the flow with this number to lock up to ten dollar coins.
pub(crate) fn lock_request(number: u64, seq: u32, target: LockTarget) -> LockRequest {
    let dollars = Criteria::column("coin", "currency", Cmp::Equal, "USD");
    LockRequest {
        flow: flow(number),
        seq,
        criteria: Criteria::of_type("coin.Coin").and(dollars),
        target,
        max_states: 10,
    }
}

pub(crate) fn flow(number: u64) -> FlowId {
    let mut bytes = [0; 16];
    bytes[8..].copy_from_slice(&number.to_be_bytes());
    FlowId::from_bytes(bytes)
}

/// A step that changes nothing.
pub(crate) fn step(flow: FlowId) -> StepCommit {
    StepCommit {
        flow,
        start: None,
        status: FlowStatus::Suspended,
        checkpoint: b"header".to_vec(),
        progress: None,
        timeline: Vec::new(),
        parties: std::collections::BTreeSet::new(),
        entries: Vec::new(),
        consumed: Vec::new(),
        recovery_tokens: std::collections::BTreeSet::new(),
        found: Default::default(),
        outgoing: Vec::new(),
        recordings: Vec::new(),
        locked: std::collections::BTreeMap::new(),
        piece: None,
        staged: None,
        distributions: Vec::new(),
        deliveries: Vec::new(),
        client_tag: None,
        attachments: Vec::new(),
        outcome: None,
    }
}

pub(crate) fn start(flow: FlowId, client_id: Option<&str>) -> StepCommit {
    let start = FlowStart {
        class: "coin.Pay".into(),
        arguments: r#"{"amount":1}"#.into(),
        client_id: client_id.map(|id| ClientId::new(id).unwrap()),
        origin: Origin::Rpc { user: "user1".into() },
        started_at: Timestamp::from_micros(1_700_000_000_000_000),
    };
    StepCommit { start: Some(start), entries: vec![(0, b"first".to_vec())], ..step(flow) }
}

pub(crate) fn end(flow: FlowId, result: &str) -> StepCommit {
    let result = result.into();
    StepCommit { outcome: Some(FlowOutcome::Completed { result }), ..step(flow) }
}

pub(crate) fn envelope(to: &Party, number: u64) -> Envelope {
    let owner = Owner { instance: "a:/opt/node".into(), generation: 1 };
    let body = SessionMessage::Data { payload: number.to_le_bytes().to_vec(), last: false };
    let session = (SessionId::from_bytes([7; 16]), true);
    Envelope::new(us().name, to.name.clone(), session, number, owner, body)
}

/// The stream to and from [`them`] that [`envelope`], [`received`] and [`inbox`] use.
pub(crate) fn stream() -> StreamId {
    envelope(&them(), 0).outbound_stream()
}

pub(crate) fn received(epoch: u8, sequence: u64) -> Received {
    Received {
        stream: stream(),
        epoch: [epoch; 16],
        sequence,
        envelope: format!("{epoch}/{sequence}").into_bytes().into(),
        witness: None,
        is_repeat: true,
        connection: None,
    }
}

pub(crate) fn accepted(sequence: u64) -> ReceiveOutcome {
    ReceiveOutcome::Accepted(inbox(sequence))
}

pub(crate) fn is_fenced(error: &CommitError) -> bool {
    matches!(error, CommitError::Fenced(_))
}

pub(crate) fn inbox(sequence: u64) -> InboxId {
    InboxId { stream: stream(), sequence }
}

pub(crate) fn rejection(error: CommitError) -> Arc<RejectionError> {
    match error {
        CommitError::Rejected(rejection) => rejection,
        other => panic!("{other}"),
    }
}
