//! A test harness for networks of nodes in a temporary directory.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_cash::CashApp;
use quorate_flow::{App, PartitionSet};
use quorate_identity::X500Name;
use quorate_ledger::vault::{Aggregate, AggregateQuery, Field};
use quorate_ledger::{Timestamp, TxId};
use quorate_node::control::NodeControl;
use quorate_node::{LifecycleEvent, ListenAddresses, LogConnector, Node, NodeError, NodeOptions};
use quorate_node_bootstrap::{BootstrapOptions, ProposalOptions, bootstrap};
use quorate_node_config::{LoadOptions, NodeConfiguration};
use quorate_node_network::notary_history::Export;
use quorate_rpc::control::ControlClient;
use quorate_rpc::{Client, ClientError, Options, Password, RunningFlow};
use quorate_runtime::operations::{Health, Operations, Readiness, Version};
use quorate_runtime::telemetry::LogControl;
use quorate_runtime::{Clock, Entropy, Metrics, Tasks};
use quorate_storage::{Queued, Store, StoredBy};
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use quorate_testkit::postgres::{self, Postgres, PostgresError};
use quorate_testkit::{directory, logs};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::app::{ExternalSystem, TestApp};

/// The timeout of every wait in these tests.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// The configuration of one node in a test network.
pub(crate) struct NodeSpec {
    pub(crate) organisation: &'static str,
    /// Additional lines for `node.conf`.
    extra: String,
    postgres: bool,
}

pub(crate) fn node_spec(organisation: &'static str) -> NodeSpec {
    NodeSpec { organisation, extra: String::new(), postgres: false }
}

impl NodeSpec {
    pub(crate) fn with(mut self, line: &str) -> Self {
        self.extra.push_str(line);
        self.extra.push('\n');
        self
    }

    pub(crate) fn notary(self) -> Self {
        self.with("notary { validating = false }")
    }

    /// Lists the notaries that the node accepts for its states.
    pub(crate) fn accepting(self, notaries: &[&str]) -> Self {
        let names = Vec::from_iter(notaries.iter().map(|notary| name(notary)));
        self.with(&format!("apps.quorate.acceptedNotaries = {}", json!(names)))
    }

    pub(crate) fn on_postgres(mut self) -> Self {
        self.postgres = true;
        self
    }
}

/// PartyA, PartyB and a notary.
pub(crate) fn two_parties_and_notary() -> Vec<NodeSpec> {
    vec![node_spec("PartyA"), node_spec("PartyB"), node_spec("Notary").notary()]
}

pub(crate) fn name(organisation: &str) -> X500Name {
    format!("O={organisation}, L=Osaka, C=JP").parse().unwrap()
}

/// A bootstrapped network with one directory per node.
pub(crate) struct TestNetwork {
    dir: tempfile::TempDir,
    /// Each node's simulated external system.
    external: BTreeMap<&'static str, Arc<ExternalSystem>>,
    postgres: Option<Arc<Postgres>>,
    /// Distinguishes the databases of tests that share a server.
    number: u64,
}

fn database_name(network_number: u64, organisation: &str) -> String {
    format!("world_{network_number}_{organisation}").to_ascii_lowercase()
}

impl TestNetwork {
    /// Runs the bootstrapper on the network's directory.
    pub(crate) async fn bootstrap(&self, options: BootstrapOptions) {
        self.try_bootstrap(options).await.unwrap();
    }

    pub(crate) async fn try_bootstrap(
        &self,
        mut options: BootstrapOptions,
    ) -> Result<(), quorate_node_bootstrap::BootstrapError> {
        options.directory = self.dir.path().to_owned();
        let run = move || bootstrap(&options, &Clock::system(), &Entropy::system()).map(drop);
        tokio::task::spawn_blocking(run).await.unwrap()
    }

    /// Returns the port of the PostgreSQL server and the name of a node's database on it.
    pub(crate) fn postgres_database(&self, organisation: &str) -> Option<(u16, String)> {
        let port = self.postgres.as_ref()?.port();
        Some((port, database_name(self.number, organisation)))
    }

    /// Runs `sql` directly on a node's PostgreSQL database.
    pub(crate) async fn sql(&self, organisation: &str, sql: &str) {
        self.spawn_sql(organisation, sql).await.unwrap().unwrap();
    }

    /// Starts `sql` in a session of its own, without waiting for it.
    pub(crate) fn spawn_sql(
        &self,
        organisation: &str,
        sql: &str,
    ) -> JoinHandle<Result<String, PostgresError>> {
        let server = self.postgres.clone().expect("the node is on PostgreSQL");
        let database = database_name(self.number, organisation);
        let sql = sql.to_owned();
        tokio::task::spawn_blocking(move || server.psql(&database, &sql))
    }

    pub(crate) async fn new(specs: Vec<NodeSpec>) -> Self {
        static NETWORKS: AtomicU64 = AtomicU64::new(0);
        let number = NETWORKS.fetch_add(1, Ordering::Relaxed);
        logs::init();
        let dir = tempfile::tempdir().unwrap();
        let postgres = if specs.iter().any(|spec| spec.postgres) {
            let shared = tokio::task::spawn_blocking(|| Postgres::shared().expect("PostgreSQL"));
            Some(shared.await.unwrap())
        } else {
            None
        };
        let mut external = BTreeMap::new();
        for spec in specs {
            let organisation = spec.organisation;
            external.insert(organisation, Arc::new(ExternalSystem::default()));
            let [p2p, rpc, web] = std::array::from_fn(|_| free_port());
            let mut text = format!(
                r#"myLegalName = "{}"
devMode = true
p2pAddress = "127.0.0.1:{p2p}"
rpcSettings {{ address = "127.0.0.1:{rpc}" }}
webAddress = "127.0.0.1:{web}"
rpcUsers = [
  {{ user = "admin", password = "secret", permissions = [ "ALL" ] }}
  {{ user = "colleague", password = "secret", permissions = [ "ALL" ] }}
  {{ user = "payer", password = "pay", permissions = [ "StartFlow.cash.Payment", "InvokeRpc.flowStatus" ] }}
]
database {{ runMigration = true }}
"#,
                name(organisation),
            );
            if let Some(server) = postgres.as_ref().filter(|_| spec.postgres) {
                let database = database_name(number, organisation);
                let server = Arc::clone(server);
                let created = database.clone();
                let created = tokio::task::spawn_blocking(move || server.create_database(&created));
                created.await.unwrap().unwrap();
                let port = postgres.as_ref().unwrap().port();
                write!(
                    text,
                    r#"dataSourceProperties {{
  dataSourceClassName = "org.postgresql.ds.PGSimpleDataSource"
  dataSource {{ url = "jdbc:postgresql://127.0.0.1:{port}/{database}", user = "{}" }}
}}
"#,
                    postgres::USER
                )
                .unwrap();
            }
            text.push_str(&spec.extra);
            let file = dir.path().join(format!("{organisation}_node.conf"));
            std::fs::write(file, text).unwrap();
        }
        let network = Self { dir, external, postgres, number };
        network.bootstrap(BootstrapOptions::default()).await;
        network
    }

    /// Removes a retired notary from the network, and updates the network parameters immediately.
    pub(crate) async fn remove_notary(&self, organisation: &str, history: Export) {
        std::fs::remove_dir_all(self.directory(organisation)).unwrap();
        let notary_histories = vec![history];
        self.bootstrap(BootstrapOptions { notary_histories, ..BootstrapOptions::default() }).await;
    }

    /// Proposes network parameters with a very small `maxTransactionSize` to all nodes.
    pub(crate) async fn propose_parameters(&self, time_left: Duration) {
        let now = Clock::system().now_micros();
        let time_left = i64::try_from(time_left.as_micros()).unwrap();
        let options = BootstrapOptions {
            max_transaction_size: Some(100),
            proposal: Some(ProposalOptions {
                description: "Brevity".to_owned(),
                update_deadline: Timestamp::from_micros(now + time_left),
            }),
            ..BootstrapOptions::default()
        };
        self.bootstrap(options).await;
    }

    /// Sets the network's maximum message size, effective at each node's next start.
    pub(crate) async fn limit_messages(&self, bytes: u64) {
        let options =
            BootstrapOptions { max_message_size: Some(bytes), ..BootstrapOptions::default() };
        self.bootstrap(options).await;
    }

    pub(crate) fn directory(&self, organisation: &str) -> PathBuf {
        self.dir.path().join(organisation)
    }

    pub(crate) fn external(&self, organisation: &str) -> &Arc<ExternalSystem> {
        &self.external[organisation]
    }

    /// Returns the idempotency keys of the side effects that a node has performed.
    pub(crate) fn performed(&self, organisation: &str) -> Vec<String> {
        let performed = &self.external(organisation).performed;
        performed.lock().unwrap().clone()
    }

    /// Starts a node and waits until it is active.
    pub(crate) async fn start(&self, organisation: &'static str) -> ActiveNode {
        let started = self.try_start(organisation).await;
        started.unwrap_or_else(|error| panic!("{organisation} did not start: {error:?}"))
    }

    /// Starts a node and waits until it is active or has failed.
    pub(crate) async fn try_start(
        &self,
        organisation: &'static str,
    ) -> Result<ActiveNode, NodeError> {
        let apps = self.apps(organisation);
        let directory = self.directory(organisation);
        let started = self.launch(organisation, &directory, apps).await?;
        started.wait_until_active().await
    }

    /// Returns the current release of a node's applications.
    pub(crate) fn apps(&self, organisation: &str) -> Vec<Arc<dyn App>> {
        let test = TestApp(Arc::clone(self.external(organisation)));
        vec![Arc::new(CashApp), Arc::new(test)]
    }

    /// Returns the options with which a command opens a node in its own process.
    pub(crate) fn node_options(&self, organisation: &str) -> NodeOptions {
        NodeOptions {
            configuration: load_configuration(&self.directory(organisation)),
            apps: self.apps(organisation),
            release: "1.2.3".to_owned(),
            revision: "abc".to_owned(),
            clock: Clock::system(),
            entropy: Entropy::system(),
            metrics: Metrics::new(),
            health: Health::new(),
            readiness: Readiness::new(),
            tasks: Tasks::new(""),
            notary_log: None,
        }
    }

    /// Creates another instance of a node by copying its directory and applying `change` to the
    /// configuration.
    pub(crate) fn copy(
        &self,
        organisation: &str,
        label: &str,
        change: impl Fn(String) -> String,
    ) -> PathBuf {
        let from = self.directory(organisation);
        let to = self.dir.path().join(label);
        directory::copy(&from, &to).unwrap();
        let file = to.join("node.conf");
        let text = change(std::fs::read_to_string(&file).unwrap());
        std::fs::write(file, text).unwrap();
        to
    }

    /// Starts an instance of a node with these applications, in this directory.
    pub(crate) async fn launch(
        &self,
        organisation: &'static str,
        directory: &Path,
        apps: Vec<Arc<dyn App>>,
    ) -> Result<StartedNode, NodeError> {
        self.launch_release(organisation, directory, apps, "1.2.3").await
    }

    /// Like [`Self::launch`], for an instance that reports `release`.
    pub(crate) async fn launch_release(
        &self,
        organisation: &'static str,
        directory: &Path,
        apps: Vec<Arc<dyn App>>,
        release: &str,
    ) -> Result<StartedNode, NodeError> {
        Self::launch_configured(organisation, load_configuration(directory), apps, release).await
    }

    /// Like [`Self::launch_release`], with a configuration that the caller may have changed.
    pub(crate) async fn launch_configured(
        organisation: &'static str,
        configuration: NodeConfiguration,
        apps: Vec<Arc<dyn App>>,
        release: &str,
    ) -> Result<StartedNode, NodeError> {
        Self::launch_with_log(organisation, configuration, apps, release, None).await
    }

    /// Like [`Self::launch_configured`], for a worker of a notary cluster.
    pub(crate) async fn launch_with_log(
        organisation: &'static str,
        configuration: NodeConfiguration,
        apps: Vec<Arc<dyn App>>,
        release: &str,
        notary_log: Option<LogConnector>,
    ) -> Result<StartedNode, NodeError> {
        let tasks = Tasks::new("");
        let metrics = Metrics::new();
        let health = Health::new();
        let readiness = Readiness::new();
        let endpoint = Operations {
            health: health.clone(),
            readiness: readiness.clone(),
            metrics: metrics.clone(),
            logs: LogControl::detached(),
            version: Version { version: release.to_owned(), commit: "abc".to_owned() },
            clock: Clock::system(),
        };
        let operations = endpoint.start(&tasks, "127.0.0.1:0").await.unwrap();
        let legal_name = configuration.my_legal_name.clone();
        let node = Node::prepare(NodeOptions {
            configuration,
            apps,
            release: release.to_owned(),
            revision: "abc".to_owned(),
            clock: Clock::system(),
            entropy: Entropy::system(),
            metrics,
            health,
            readiness,
            tasks: tasks.clone(),
            notary_log,
        })
        .await?;
        let control = node.control();
        // Tests copy base directories and start several instances in one, so the socket is elsewhere.
        let socket_directory = tempfile::tempdir().unwrap();
        control.listen(socket_directory.path(), &legal_name, release, &tasks).unwrap();
        let socket = ControlClient::new(socket_directory.path());
        let (active, wait_until_active) = oneshot::channel();
        let run = {
            let tasks = tasks.clone();
            tokio::spawn(async move {
                let mut active = Some(active);
                node.run(&tasks, &mut move |milestone| {
                    if let LifecycleEvent::Active { addresses, .. } = milestone
                        && let Some(active) = active.take()
                    {
                        let _ = active.send(addresses);
                    }
                })
                .await
            })
        };
        Ok(StartedNode {
            organisation,
            wait_until_active,
            operations,
            control,
            socket,
            socket_directory,
            tasks,
            run,
        })
    }

    /// Starts several nodes at once.
    pub(crate) async fn start_all<const N: usize>(
        &self,
        organisations: [&'static str; N],
    ) -> [ActiveNode; N] {
        let starting = organisations.map(|organisation| self.start(organisation));
        let running = futures::future::join_all(starting).await;
        running.try_into().ok().unwrap()
    }
}

async fn stop_tasks(tasks: &Tasks, organisation: &str) {
    let report = tasks.stop(Duration::from_secs(5)).await;
    assert!(report.is_clean(), "{organisation}: {report}");
}

/// A started instance that is active or waiting for the lease.
pub(crate) struct StartedNode {
    organisation: &'static str,
    wait_until_active: oneshot::Receiver<ListenAddresses>,
    pub(crate) operations: SocketAddr,
    pub(crate) control: NodeControl,
    pub(crate) socket: ControlClient,
    socket_directory: tempfile::TempDir,
    tasks: Tasks,
    run: JoinHandle<Result<(), NodeError>>,
}

impl StartedNode {
    /// Waits until the instance is active or has failed.
    pub(crate) async fn wait_until_active(self) -> Result<ActiveNode, NodeError> {
        let organisation = self.organisation;
        let wait_until_active = tokio::time::timeout(TIMEOUT, self.wait_until_active).await;
        let Ok(addresses) = wait_until_active.unwrap_or_else(|_| panic!("{organisation} hangs"))
        else {
            let result = self.run.await.unwrap();
            stop_tasks(&self.tasks, organisation).await;
            let reason = self.tasks.shutdown().reason();
            assert!(result.is_err(), "{organisation} exited: {reason:?}");
            return Err(result.unwrap_err());
        };
        Ok(ActiveNode {
            organisation,
            addresses,
            operations: self.operations,
            control: self.control,
            socket: self.socket,
            socket_directory: self.socket_directory,
            tasks: self.tasks,
            run: self.run,
        })
    }

    /// Stops the instance as a termination signal would.
    pub(crate) async fn stop(self) {
        self.tasks.shutdown().request("the test has finished");
        self.wait_for_exit(TIMEOUT).await;
    }

    /// Waits for the instance to exit by itself.
    pub(crate) async fn wait_for_exit(self, timeout: Duration) {
        let wait_for_exit = tokio::time::timeout(timeout, self.run).await;
        wait_for_exit.expect("the instance exits in time").unwrap().unwrap();
        stop_tasks(&self.tasks, self.organisation).await;
    }

    pub(crate) async fn role(&self) -> String {
        self.socket.report().await.map_or_else(|error| error.to_string(), |report| report.role)
    }
}

/// An active instance of a node.
pub(crate) struct ActiveNode {
    organisation: &'static str,
    pub(crate) addresses: ListenAddresses,
    pub(crate) operations: SocketAddr,
    pub(crate) control: NodeControl,
    pub(crate) socket: ControlClient,
    pub(crate) socket_directory: tempfile::TempDir,
    tasks: Tasks,
    run: JoinHandle<Result<(), NodeError>>,
}

impl ActiveNode {
    /// Stops the node as a termination signal would.
    pub(crate) async fn stop(self) {
        self.tasks.shutdown().request("the test has finished");
        self.stopped().await;
    }

    /// Waits for the node to exit. Returns the failure that stopped it, if any.
    pub(crate) async fn stopped(self) -> Option<Arc<NodeError>> {
        let organisation = self.organisation;
        let result = tokio::time::timeout(TIMEOUT, self.run).await;
        let result = result.unwrap_or_else(|_| panic!("{organisation} did not stop in time"));
        result.unwrap().unwrap();
        stop_tasks(&self.tasks, organisation).await;
        self.tasks.shutdown().failure()
    }

    /// Waits for the node to exit while it is not active, and returns the error.
    pub(crate) async fn exit_error(self) -> NodeError {
        let result = tokio::time::timeout(TIMEOUT, self.run).await;
        stop_tasks(&self.tasks, self.organisation).await;
        result.expect("the node exits").unwrap().unwrap_err()
    }

    pub(crate) async fn client(&self) -> Client {
        self.client_as("admin", "secret").await.unwrap()
    }

    pub(crate) async fn client_as(
        &self,
        user: &str,
        password: &str,
    ) -> Result<Client, ClientError> {
        let address = self.addresses.rpc.unwrap().to_string();
        let mut options = Options::new([address], user, Password::new(password));
        options.backoff_max = Duration::from_millis(100);
        // A heavily loaded host must not break the connection.
        options.keep_alive_timeout = TIMEOUT;
        Client::connect(options).await
    }
}

/// Waits until the client's node has at least `count` unacknowledged messages for `peer`.
pub(crate) async fn wait_until_queued(client: &Client, peer: &str, count: u64) {
    let description = format!("{count} messages are queued for {peer}");
    until(&description, async || {
        let queues = client.diagnostics().await.unwrap().queues;
        queues.iter().any(|queue| queue.peer == name(peer) && queue.queued >= count)
    })
    .await;
}

/// Runs a flow and returns its result.
pub(crate) async fn run(
    client: &Client,
    flow: &str,
    arguments: Value,
) -> Result<Value, ClientError> {
    let running = client.start_flow(flow, arguments).await?;
    running.result(TIMEOUT).await
}

/// Runs a flow that must succeed and returns its result.
pub(crate) async fn run_ok(client: &Client, flow: &str, arguments: Value) -> Value {
    run(client, flow, arguments).await.expect(flow)
}

/// Runs a flow that must fail and returns its error.
pub(crate) async fn run_err(client: &Client, flow: &str, arguments: Value) -> ClientError {
    run(client, flow, arguments).await.expect_err(flow)
}

pub(crate) async fn start_flow(client: &Client, flow: &str, arguments: Value) -> RunningFlow {
    client.start_flow(flow, arguments).await.expect(flow)
}

pub(crate) async fn stop_all(nodes: impl IntoIterator<Item = ActiveNode>) {
    for node in nodes {
        node.stop().await;
    }
}

pub(crate) fn load_configuration(directory: &Path) -> NodeConfiguration {
    NodeConfiguration::load(directory, None, &LoadOptions::default()).unwrap()
}

/// Selects a row for each state in the vault. A row without content only records a consumption.
pub(crate) const VAULT_STATES: &str = "SELECT 1 FROM vault_states WHERE state IS NOT NULL";

/// Connects to the database of the node in `directory`.
pub(crate) async fn connect_store(directory: &Path) -> Store {
    let options = load_configuration(directory).database.store_options();
    Store::connect(options, Vec::new()).await.unwrap()
}

/// Returns the first messages that are queued for `organisation`. All must be in one stream, because
/// different streams have no common order.
pub(crate) async fn queued_for(store: &Store, organisation: &str) -> Vec<Queued> {
    let peer = name(organisation);
    let mut heads = store.outbox_heads(PartitionSet::ALL, StoredBy::Anyone).await.unwrap();
    heads.retain(|head| head.stream.peer == peer && head.settled < head.last_sequence);
    let [head] = &heads[..] else { panic!("not exactly one stream has messages: {heads:?}") };
    store.outbox(&head.stream, 0, 10).await.unwrap()
}

pub(crate) async fn issue(client: &Client, amount: &str) -> TxId {
    let arguments = json!({ "amount": amount, "currency": "GBP" });
    let issued = run_ok(client, "cash.Issue", arguments).await;
    issued["tx"].as_str().unwrap().parse().unwrap()
}

pub(crate) fn payment(amount: &str, recipient: &str) -> Value {
    json!({ "amount": amount, "currency": "GBP", "recipient": name(recipient) })
}

pub(crate) async fn pay(
    client: &Client,
    amount: &str,
    recipient: &str,
) -> Result<TxId, ClientError> {
    let paid = run(client, "cash.Payment", payment(amount, recipient)).await?;
    Ok(paid["tx"].as_str().unwrap().parse().unwrap())
}

/// Returns the node's total unconsumed cash, in minor units.
pub(crate) async fn balance(client: &Client) -> i64 {
    let query = AggregateQuery {
        aggregates: vec![Aggregate::Sum(Field::column("cash", "amount"))],
        ..AggregateQuery::default()
    };
    let groups = client.vault_aggregate(query).await.unwrap();
    let sum = groups[0].values[0].as_integer().unwrap_or(0);
    sum.try_into().unwrap()
}

/// Sends a raw HTTP request, independently of any HTTP library, and returns the status and body.
pub(crate) async fn http(
    address: SocketAddr,
    method: &str,
    path: &str,
    user: Option<&str>,
    body: &str,
) -> (u16, String) {
    use base64::Engine;
    let mut stream = TcpStream::connect(address).await.unwrap();
    let mut head = format!(
        "{method} {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n",
        body.len()
    );
    if let Some(user) = user {
        let credentials = base64::engine::general_purpose::STANDARD.encode(user);
        write!(head, "authorization: Basic {credentials}\r\n").unwrap();
    }
    let request = format!("{head}\r\n{body}");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    let response = String::from_utf8(response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, body.to_owned())
}

/// Moves `organisation`'s node info out of another node's directory into `aside`. Returns the
/// `(from, to)` renames that restore it.
pub(crate) fn take_node_info(
    dir: &Path,
    organisation: &str,
    aside: &Path,
) -> Vec<(PathBuf, PathBuf)> {
    let own = std::fs::read_dir(dir.parent().unwrap().join(organisation)).unwrap();
    let names = own.map(|entry| entry.unwrap().file_name());
    let names = names.filter(|name| name.to_string_lossy().starts_with("nodeInfo-"));
    let mut moved = Vec::new();
    for name in names {
        let from = dir.join("additional-node-infos").join(&name);
        let to = aside.join(&name);
        std::fs::rename(&from, &to).unwrap();
        moved.push((to, from));
    }
    assert!(!moved.is_empty(), "{organisation} has a node info");
    moved
}
