//! Test fixtures: a running notary, its database, and its clients' requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use quorate_flow::{Envelope, InboxId, Owner, PartitionSet, SessionId, SessionMessage, StreamId};
use quorate_identity::{
    CertificateAuthority, DepositKey, FreshKeys, KeyPair, Party, SecureHash, SignatureScheme,
    SigningKey, X500Name,
};
use quorate_ledger::network::{KeySuccession, KeySuccessions, SignedKeySuccession};
use quorate_ledger::{
    Command, ContractRef, HashedTxId, NetworkBasis, NotarisationMessage, NotarisationPayload,
    NotarisationResponse, NotaryError, SignedTransaction, StateRef, TimeWindow, Timestamp,
    TransactionBuilder, TransactionSignature, TransactionState, TxId, WireTransaction,
};
use quorate_notary::{
    Batch, Identity, KeySuccessionFeed, LocalDatabaseProvider, NotaryHandle, NotaryMetrics,
    Options, Service, UniquenessError, UniquenessProvider,
};
use quorate_runtime::{Clock, ManualClock, Metrics, Shutdown, Tasks};
use quorate_storage::lease::{Candidate, Holder, Policy};
use quorate_storage::{
    CommitError, DatabaseUrl, Engine, Error, Fence, NotaryResult, Queued, ReceiveOutcome, Received,
    RejectionError, Relevance, Store, StoredBy, UnitOfWork, Writer, migrate,
};
use quorate_testkit::postgres::Postgres;
use tokio::sync::{Semaphore, mpsc, watch};

/// The longest time that a test waits before it fails.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The notary's clock at the start of a test, in microseconds since the Unix epoch.
pub(crate) const NOON: i64 = 1_700_000_000_000_000;

/// A temporary database.
pub(crate) struct TestDatabase {
    pub(crate) options: quorate_storage::Options,
    directory: tempfile::TempDir,
    /// On PostgreSQL, the server and the name of the database.
    server: Option<(Arc<Postgres>, String)>,
}

/// Creates an empty database.
pub(crate) async fn database(engine: Engine) -> TestDatabase {
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    quorate_testkit::logs::init();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("node.db");
    let (url, server) = match engine {
        Engine::Sqlite => (format!("sqlite:{}", file.display()), None),
        Engine::Postgres => {
            let number = COUNTER.fetch_add(1, Ordering::Relaxed);
            let name = format!("notary_{}_{number}", std::process::id());
            let created = tokio::task::spawn_blocking(move || {
                let server = Postgres::shared().expect("a PostgreSQL server for the tests");
                let url = server.create_database(&name).expect("a database");
                (url, Some((server, name)))
            });
            created.await.unwrap()
        }
    };
    let mut options = quorate_storage::Options::new(url.parse::<DatabaseUrl>().unwrap());
    options.readers = 2;
    TestDatabase { options, directory, server }
}

impl TestDatabase {
    /// Runs SQL in a PostgreSQL database.
    pub(crate) fn psql(&self, sql: &str) {
        let (server, name) = self.server.as_ref().unwrap();
        server.psql(name, sql).unwrap();
    }

    /// Copies a closed SQLite database.
    pub(crate) async fn copy(&self) -> Self {
        let copy = database(Engine::Sqlite).await;
        for file in std::fs::read_dir(self.directory.path()).unwrap() {
            let file = file.unwrap();
            std::fs::copy(file.path(), copy.directory.path().join(file.file_name())).unwrap();
        }
        copy
    }

    /// Migrates the database and takes the lease `resource`.
    pub(crate) async fn acquire(&self, resource: &str) -> (Store, Fence) {
        let store = Store::connect(self.options.clone(), Vec::new()).await;
        let store = store.unwrap();
        migrate::execute(&store).await.unwrap();
        let holder = Holder::this_process(resource, "/opt/notary");
        let mut candidate = Candidate::new(&store, resource, holder, Policy::Always);
        let fence = candidate.acquire().await.unwrap();
        (store, fence)
    }
}

/// Returns the key for a name. The key stays the same for the lifetime of the process.
pub(crate) fn key(name: &'static str) -> KeyPair {
    static KEYS: LazyLock<Mutex<BTreeMap<&'static str, KeyPair>>> = LazyLock::new(Mutex::default);
    let mut keys = KEYS.lock().unwrap();
    let generate = || KeyPair::generate(SignatureScheme::Ed25519);
    keys.entry(name).or_insert_with(generate).clone()
}

pub(crate) fn party(organisation: &'static str) -> Party {
    Party {
        name: X500Name::new(organisation, "Osaka", "JP").unwrap(),
        owning_key: key(organisation).public().clone(),
    }
}

pub(crate) fn notary() -> Party {
    party("Notary")
}

/// Returns a state reference derived from `name`, for a transaction that does not exist.
pub(crate) fn state(name: &str) -> StateRef {
    StateRef::new(TxId::new(SecureHash::sha256(name.as_bytes())), 0)
}

/// The inputs, references, time window and notary of a test transaction.
pub(crate) struct TxSpec {
    pub(crate) inputs: Vec<StateRef>,
    pub(crate) references: Vec<StateRef>,
    pub(crate) window: Option<TimeWindow>,
    pub(crate) notary: Party,
    pub(crate) key_successions: u32,
}

pub(crate) fn spend(inputs: &[&str]) -> TxSpec {
    TxSpec {
        inputs: inputs.iter().map(|name| state(name)).collect(),
        references: Vec::new(),
        window: None,
        notary: notary(),
        key_successions: 0,
    }
}

impl TxSpec {
    pub(crate) fn with_references(mut self, references: &[&str]) -> Self {
        self.references = references.iter().map(|name| state(name)).collect();
        self
    }

    pub(crate) fn within(mut self, window: TimeWindow) -> Self {
        self.window = Some(window);
        self
    }

    pub(crate) fn after_key_successions(mut self, count: u32) -> Self {
        self.key_successions = count;
        self
    }

    /// Builds a transaction with a unique id.
    pub(crate) fn build(&self) -> WireTransaction {
        static SALT: AtomicU64 = AtomicU64::new(1);
        let mut salt = [0; 32];
        salt[..8].copy_from_slice(&SALT.fetch_add(1, Ordering::Relaxed).to_le_bytes());
        let output = TransactionState {
            contract: ContractRef { name: "coin.Coins".into(), code: SecureHash::sha256(b"coins") },
            state_type: "coin.Coin".into(),
            data: vec![1],
            participants: vec![party("PartyA").owning_key],
            notary: self.notary.clone(),
        };
        let mut builder = TransactionBuilder::new(self.notary.clone())
            .add_output(output)
            .add_command(Command::new("coin.Move", [party("PartyA").owning_key]));
        for input in &self.inputs {
            builder = builder.add_input(*input);
        }
        for reference in &self.references {
            builder = builder.add_reference(*reference);
        }
        if let Some(window) = self.window {
            builder = builder.time_window(window);
        }
        let basis = NetworkBasis { key_successions: self.key_successions, ..Default::default() };
        builder.basis(basis).build(salt).unwrap()
    }
}

/// Returns a notarisation request for a transaction, signed by the organisation `by`.
pub(crate) fn request(wire: &WireTransaction, by: &'static str) -> NotarisationMessage {
    let payload = NotarisationPayload::filtered(wire).unwrap();
    NotarisationMessage::new(payload, &key(by))
}

/// Returns PartyA's request with the whole transaction instead of a tear-off.
pub(crate) fn full_request(wire: &WireTransaction) -> NotarisationMessage {
    let payload = NotarisationPayload::Full {
        tx: SignedTransaction::unsigned(wire.clone()),
        reference_salts: Vec::new(),
    };
    NotarisationMessage::new(payload, &key("PartyA"))
}

/// Returns `count` key successions of PartyB.
pub(crate) fn key_successions(count: u32) -> KeySuccessions {
    let ca = CertificateAuthority::development();
    let party = party("PartyB");
    let secrets =
        FreshKeys::new(party.owning_key.clone(), &DepositKey::from_key_pair(&key("PartyB")));
    let mut signed: Vec<SignedKeySuccession> = Vec::new();
    for number in 1..=count {
        let content = KeySuccession {
            number,
            previous: signed.last().map_or(SecureHash::ZERO, SignedKeySuccession::hash),
            party: party.clone(),
            signing_key: KeyPair::generate(SignatureScheme::Ed25519).public().clone(),
            link_secrets: vec![secrets.link_secret().clone()],
        };
        signed.push(SignedKeySuccession::sign(content, ca.root_identity()).unwrap());
    }
    KeySuccessions::from_stored(signed).unwrap()
}

pub(crate) fn at(micros: i64) -> Timestamp {
    Timestamp::from_micros(micros)
}

/// A uniqueness provider that tests can block or make fail.
pub(crate) struct Gate {
    database: LocalDatabaseProvider,
    permits: Semaphore,
    /// The errors that the next commits return.
    failures: Mutex<VecDeque<CommitError>>,
    /// Batches that contain one of these transactions are rejected.
    poison: Mutex<Vec<TxId>>,
    /// The number of requests and states in each batch that has reached the gate.
    seen: watch::Sender<Vec<(usize, usize)>>,
}

impl Gate {
    pub(crate) fn close(&self) {
        self.permits.forget_permits(Semaphore::MAX_PERMITS);
    }

    pub(crate) fn open(&self) {
        self.close();
        self.permits.add_permits(Semaphore::MAX_PERMITS / 2);
    }

    pub(crate) fn fail_next(&self, times: usize) {
        let transient = || CommitError::Transient(Arc::new(corrupt()));
        let mut failures = self.failures.lock().unwrap();
        failures.extend(std::iter::repeat_with(transient).take(times));
    }

    pub(crate) fn reject(&self, tx: TxId) {
        self.poison.lock().unwrap().push(tx);
    }

    pub(crate) fn batches(&self) -> Vec<(usize, usize)> {
        self.seen.borrow().clone()
    }

    /// Waits until `count` batches have reached the gate.
    pub(crate) async fn wait_for_batches(&self, count: usize) {
        let mut seen = self.seen.subscribe();
        let enough = seen.wait_for(|seen| seen.len() >= count);
        let enough = tokio::time::timeout(TIMEOUT, enough).await;
        enough.expect("the batches arrive in time").unwrap();
    }
}

fn corrupt() -> Error {
    Error::Corrupt { what: "test".into(), reason: "injected failure".into() }
}

type CommitResult = Result<(Vec<NotaryResult>, Vec<Queued>), UniquenessError>;

impl UniquenessProvider for Gate {
    fn commit(&self, batch: Batch) -> Pin<Box<dyn Future<Output = CommitResult> + Send + '_>> {
        Box::pin(async move {
            let states = batch.entries.iter();
            let states = states.flat_map(|entry| entry.inputs.iter().chain(&entry.references));
            // The limits do not count markers.
            let size = (batch.entries.len(), states.filter(|state| !state.is_marker()).count());
            self.seen.send_modify(|seen| seen.push(size));
            self.permits.acquire().await.unwrap().forget();
            if let Some(source) = self.failures.lock().unwrap().pop_front() {
                return Err(UniquenessError { source, transient: true });
            }
            let poison = self.poison.lock().unwrap().clone();
            if batch.entries.iter().any(|entry| poison.contains(&entry.tx)) {
                return Err(UniquenessError {
                    source: CommitError::Rejected(Arc::new(RejectionError::Database(corrupt()))),
                    transient: false,
                });
            }
            self.database.commit(batch).await
        })
    }
}

/// A running notary service with its store.
pub(crate) struct TestNotary {
    pub(crate) store: Store,
    writer: Writer,
    writer_task: tokio::task::JoinHandle<()>,
    pub(crate) handle: NotaryHandle,
    pub(crate) gate: Arc<Gate>,
    pub(crate) listed_as_validating: watch::Sender<bool>,
    pub(crate) key_successions: watch::Sender<KeySuccessions>,
    /// The requesters that know more key successions.
    pub(crate) ahead: mpsc::Receiver<X500Name>,
    pub(crate) time: ManualClock,
    pub(crate) metrics: Metrics,
    tasks: Tasks,
    /// The sessions whose responses have been queued for sending, by this instance or an earlier
    /// one.
    sent: watch::Sender<BTreeSet<SessionId>>,
    sequences: Mutex<BTreeMap<X500Name, u64>>,
}

impl TestNotary {
    pub(crate) async fn open(db: &TestDatabase, options: Options) -> Self {
        Self::open_with_key(db, options, key("Notary").into()).await
    }

    pub(crate) async fn open_with_key(
        db: &TestDatabase,
        options: Options,
        key: SigningKey,
    ) -> Self {
        let (store, fence) = db.acquire("node").await;
        let owner = Owner { instance: fence.instance().to_owned(), generation: fence.generation() };
        let (writer, service) = store.writer(fence, Relevance::default());
        let writer_task = tokio::spawn(async move { drop(service.run().await) });
        let gate = Arc::new(Gate {
            database: LocalDatabaseProvider::new(writer.clone()),
            permits: Semaphore::new(0),
            failures: Mutex::default(),
            poison: Mutex::default(),
            seen: watch::Sender::new(Vec::new()),
        });
        gate.open();
        let identity = Identity { party: notary(), key, owner };
        let known = ["PartyA", "PartyB"].map(party);
        let directory =
            Arc::new(move |name: &X500Name| known.iter().find(|p| p.name == *name).cloned());
        let (clock, time) = Clock::manual(NOON);
        let metrics = Metrics::new();
        let (service, handle) = Service::new(
            identity,
            options,
            Arc::clone(&gate) as Arc<dyn UniquenessProvider>,
            directory,
            clock,
            NotaryMetrics::new(&metrics),
        );
        let tasks = Tasks::with_shutdown("notary", Shutdown::new());
        let session = |envelope: &[u8]| Envelope::decode(envelope).unwrap().session;
        let queued = outbox(&store).await;
        let responded = BTreeSet::from_iter(queued.iter().map(|queued| session(&queued.envelope)));
        let sent = watch::Sender::new(responded);
        let sink = {
            let sent = sent.clone();
            Arc::new(move |queued: Vec<Queued>| {
                let sessions = queued.iter().map(|queued| session(&queued.envelope));
                sent.send_modify(|sent| sent.extend(sessions));
            })
        };
        let (listed_as_validating, listing) = watch::channel(false);
        let service = service.with_validating_listing(move || *listing.borrow());
        let (key_successions, known) = watch::channel(KeySuccessions::default());
        let (report, ahead) = mpsc::channel(1);
        let service = service.with_key_successions(KeySuccessionFeed { known, ahead: report });
        service.start(&tasks, sink);
        Self {
            key_successions,
            ahead,
            listed_as_validating,
            store,
            writer,
            writer_task,
            handle,
            gate,
            time,
            metrics,
            tasks,
            sent,
            sequences: Mutex::default(),
        }
    }

    /// Shuts the notary down. Batches that are blocked at the gate are dropped.
    pub(crate) async fn close(self) {
        drop(self.tasks.stop(Duration::from_millis(10)).await);
        drop((self.handle, self.gate, self.writer));
        self.writer_task.await.unwrap();
        self.store.close().await;
    }

    /// Stores a request in the inbox, as the node's message router does.
    pub(crate) async fn receive(&self, from: &X500Name, first: Option<Vec<u8>>) -> StoredRequest {
        let sequence = {
            let mut sequences = self.sequences.lock().unwrap();
            let last = sequences.entry(from.clone()).or_default();
            *last += 1;
            *last
        };
        // The first byte depends only on the peer, so all its requests are in one stream.
        let mut session = [0; 16];
        session[..8].copy_from_slice(&SecureHash::sha256(from.as_str().as_bytes()).as_bytes()[..8]);
        session[8..].copy_from_slice(&sequence.to_be_bytes());
        let session = SessionId::from_bytes(session);
        let owner = Owner { instance: "b".into(), generation: 1 };
        let body = SessionMessage::Initiate {
            flow: quorate_flow::standard::NOTARISE.into(),
            app_version: 1,
            first,
        };
        let to = notary().name;
        let envelope = Envelope::new(from.clone(), to, (session, true), 0, owner, body);
        let unit = UnitOfWork::receive(vec![Received {
            stream: StreamId { peer: from.clone(), partition: envelope.partition() },
            epoch: [1; 16],
            sequence,
            envelope: envelope.encode().into(),
            witness: None,
            is_repeat: false,
            connection: None,
        }]);
        let committed = self.writer.commit(unit).await.unwrap();
        let ReceiveOutcome::Accepted(inbox) = committed.received[0].clone() else {
            panic!("the inbox did not accept the request");
        };
        StoredRequest { inbox, envelope }
    }

    /// Submits a request, and returns the session on which the response will be sent.
    pub(crate) async fn send(&self, from: &X500Name, first: Option<Vec<u8>>) -> SessionId {
        let StoredRequest { inbox, envelope } = self.receive(from, first).await;
        let session = envelope.session;
        let submitted = self.handle.submit(inbox, envelope);
        let submitted = tokio::time::timeout(TIMEOUT, submitted).await;
        submitted.expect("submitting a request never blocks");
        session
    }

    /// Submits a request from the organisation `from`, and waits for the response.
    pub(crate) async fn exchange(
        &self,
        from: &'static str,
        request: Option<Vec<u8>>,
    ) -> NotarisationResponse {
        let from = party(from).name;
        let session = self.send(&from, request).await;
        self.wait_for_response_to(&from, session).await
    }

    /// Submits PartyA's request for a transaction.
    pub(crate) async fn submit_tx(&self, wire: &WireTransaction) -> SessionId {
        let message = request(wire, "PartyA").encode();
        self.send(&party("PartyA").name, Some(message)).await
    }

    /// Returns the responses in the outbox, by session.
    pub(crate) async fn responses(
        &self,
        to: &X500Name,
    ) -> BTreeMap<SessionId, NotarisationResponse> {
        let queued = outbox(&self.store).await;
        let mut responses = BTreeMap::new();
        for message in queued.iter().filter(|message| message.stream.peer == *to) {
            let envelope = Envelope::decode(&message.envelope).unwrap();
            assert_eq!(envelope.sender, notary().name);
            assert_eq!((envelope.from_initiator, envelope.sequence), (false, 0));
            let SessionMessage::Data { payload, last: true } = envelope.body else {
                panic!("not a response: {:?}", envelope.body);
            };
            let response = NotarisationResponse::decode(&payload).unwrap();
            let previous = responses.insert(envelope.session, response);
            assert!(previous.is_none(), "a session has two responses");
        }
        responses
    }

    /// Waits until the response to a request is queued for sending, and returns it.
    pub(crate) async fn wait_for_response_to(
        &self,
        from: &X500Name,
        session: SessionId,
    ) -> NotarisationResponse {
        let mut sent = self.sent.subscribe();
        let sending = sent.wait_for(|sent| sent.contains(&session));
        tokio::time::timeout(TIMEOUT, sending)
            .await
            .expect("the response arrives in time")
            .unwrap();
        let response = self.responses(from).await.remove(&session);
        response.expect("a sent response is in the outbox")
    }

    pub(crate) async fn wait_for_response(&self, session: SessionId) -> NotarisationResponse {
        self.wait_for_response_to(&party("PartyA").name, session).await
    }

    /// Submits PartyA's request and waits for the response.
    pub(crate) async fn notarise(&self, wire: &WireTransaction) -> NotarisationResponse {
        let session = self.submit_tx(wire).await;
        self.wait_for_response(session).await
    }

    /// Returns the last sequence number of each peer, for use after a restart.
    pub(crate) fn sequences(&self) -> BTreeMap<X500Name, u64> {
        self.sequences.lock().unwrap().clone()
    }

    pub(crate) fn set_sequences(&self, sequences: BTreeMap<X500Name, u64>) {
        *self.sequences.lock().unwrap() = sequences;
    }

    /// Submits the requests that are left in the inbox, as a node does at startup.
    pub(crate) async fn replay_inbox(&self) {
        for message in self.store.inbox(None, 100_000).await.unwrap() {
            let envelope = Envelope::decode(&message.envelope).unwrap();
            self.handle.submit(message.id, envelope).await;
        }
    }

    pub(crate) async fn inbox(&self) -> Vec<InboxId> {
        let page = self.store.inbox(None, 100_000).await.unwrap();
        page.into_iter().map(|message| message.id).collect()
    }

    /// Returns the value of a metric.
    pub(crate) fn metric(&self, name: &str) -> f64 {
        let text = self.metrics.render();
        let mut lines = text.lines();
        let line = lines.find(|line| line.split(' ').next() == Some(name));
        let line = line.unwrap_or_else(|| panic!("no metric {name} in {text}"));
        line.split(' ').nth(1).unwrap().parse().unwrap()
    }
}

/// Returns the queued messages of all streams.
async fn outbox(store: &Store) -> Vec<Queued> {
    let mut queued = Vec::new();
    for head in store.outbox_heads(PartitionSet::ALL, StoredBy::Anyone).await.unwrap() {
        queued.extend(store.outbox(&head.stream, 0, 100_000).await.unwrap());
    }
    queued
}

/// A message in the inbox.
pub(crate) struct StoredRequest {
    pub(crate) inbox: InboxId,
    pub(crate) envelope: Envelope,
}

#[track_caller]
pub(crate) fn signature(response: NotarisationResponse) -> TransactionSignature {
    match response {
        NotarisationResponse::Signed(signatures) => {
            let [signature] = <[_; 1]>::try_from(signatures).expect("one signature");
            signature
        }
        refusal => panic!("rejected: {refusal:?}"),
    }
}

#[track_caller]
pub(crate) fn rejection(response: NotarisationResponse) -> NotaryError {
    match response {
        NotarisationResponse::Refused(error) => {
            let asks_for_retry =
                matches!(error, NotaryError::General(_) | NotaryError::Overloaded { .. });
            assert!(asks_for_retry, "a refusal is not signed: {error}");
            error
        }
        NotarisationResponse::SignedRefusal(refusal) => refusal.error,
        NotarisationResponse::Signed(_) => {
            panic!("expected a rejection, but the transaction was signed")
        }
    }
}

/// Asserts that a response is the notary's signature over this transaction.
#[track_caller]
pub(crate) fn assert_signs(response: NotarisationResponse, wire: &WireTransaction) {
    let signature = signature(response);
    assert_eq!(signature.by, notary().owning_key);
    signature.verify(&wire.id()).unwrap();
}

/// Returns each conflicting state, the hashed id of its consumer, and whether the request used
/// it as a reference.
#[track_caller]
pub(crate) fn conflict(response: NotarisationResponse) -> Vec<(StateRef, HashedTxId, bool)> {
    match rejection(response) {
        NotaryError::Conflict { consumed, .. } => {
            consumed.into_iter().map(|(state, by)| (state, by.tx_hash, by.as_reference)).collect()
        }
        other => panic!("{other}"),
    }
}

/// Returns the request with which `requester` cancels a transaction.
pub(crate) fn cancellation(wire: &WireTransaction, requester: &'static str) -> NotarisationMessage {
    let notary = wire.notary().unwrap().clone();
    NotarisationMessage::new(
        NotarisationPayload::Cancellation { tx: wire.id(), notary },
        &key(requester),
    )
}
