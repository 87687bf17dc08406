//! Starts `quorate network serve` and registers nodes with it, using only the documented commands.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use quorate_devtools::http;
use quorate_devtools::local_network::{Engine, LocalNode, NodeSpec, run};
use quorate_devtools::process::Process;
use quorate_node_network::map::node_info_file;
use quorate_testkit::directory;
use quorate_testkit::poll::within;
use quorate_testkit::ports::free_port;
use quorate_testkit::test_dir::TestDir;
use serde_json::Value;

use crate::command::{CommandOutput, quorate_command};
use crate::faults::support::TIMEOUT;
use crate::faults::support::consistency::audit;
use crate::faults::support::network::Network;
use crate::faults::support::payments::{Load, Payer};

/// The password of every key store and trust store.
pub(crate) const PASSWORD: &str = "store-password";

/// One instance of the network services, and the operator's commands for it.
#[derive(Debug)]
pub(crate) struct Operator {
    pub(crate) process: Process,
    pub(crate) directory: PathBuf,
    pub(crate) port: u16,
    pub(crate) operations_port: u16,
    /// The number of the newest root, whose files are in `root-<number>`.
    root: u32,
    /// The offset of the clock of its processes, in libfaketime syntax.
    pub(crate) clock: Option<&'static str>,
}

impl Operator {
    /// Creates a root, signers and a database. `settings` is appended to `network.conf`.
    pub(crate) fn new(directory: &Path, settings: &str) -> Result<Self> {
        let settings = format!("keyStorePassword = {PASSWORD}\npollingInterval = 1s\n{settings}");
        let mut operator = Self::configure(directory, &settings, 0)?;
        fs::write(directory.join("password"), PASSWORD)?;
        operator.create_root();
        operator.replace_signers();
        operator.run(&["migrate"]).assert_success(&[]);
        Ok(operator)
    }

    fn configure(directory: &Path, settings: &str, root: u32) -> Result<Self> {
        let port = free_port();
        let operations_port = free_port();
        let text = format!(
            "{settings}\naddress = \"127.0.0.1:{port}\"\n\
             operations.address = \"127.0.0.1:{operations_port}\"\n"
        );
        fs::create_dir_all(directory)?;
        fs::write(directory.join("network.conf"), text)?;
        Ok(Self {
            process: Process::new(directory.join("console.log")),
            directory: directory.to_owned(),
            port,
            operations_port,
            root,
            clock: None,
        })
    }

    /// Creates another instance with the same keys and settings, on other ports.
    pub(crate) fn copy_to(&self, directory: &Path) -> Result<Self> {
        directory::copy(&self.directory, directory)?;
        let settings = fs::read_to_string(directory.join("network.conf"))?;
        Self::configure(directory, &settings, self.root)
    }

    pub(crate) fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// Returns the PEM file with the newest root's certificate.
    pub(crate) fn root_file(&self) -> PathBuf {
        self.directory.join(format!("root-{}/network-root.pem", self.root))
    }

    /// Runs `quorate network` with `arguments` in the base directory.
    pub(crate) fn run(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = quorate_command(&self.directory, &["network"]);
        command.args(arguments).output().unwrap().into()
    }

    /// Runs `quorate network root` for the newest root. The command must succeed.
    pub(crate) fn run_root(&self, arguments: &[&str]) {
        let dir = format!("--dir=root-{}", self.root);
        let line = [&["root"], arguments, &[&dir, "--password-file=password"]].concat();
        self.run(&line).assert_success(&[]);
    }

    pub(crate) fn create_root(&mut self) {
        self.root += 1;
        let name = format!("CN=Root CA {}, O=Operator, L=London, C=GB", self.root);
        self.run_root(&["create", "--name", &name]);
    }

    /// Imports a new doorman and map signer under the newest root. They apply at the next start.
    pub(crate) fn replace_signers(&self) {
        let name = "--name=O=Operator, L=London, C=GB";
        let request = ["signers", "request", name, "--out=."];
        self.run(&request).assert_success(&[]);
        self.run_root(&["sign", "doorman.csr", "network-map.csr"]);
        let import = ["signers", "import", "doorman.pem", "network-map.pem"];
        self.run(&import).assert_success(&[]);
    }

    /// Starts the process unless it is running, and waits until it is ready.
    pub(crate) async fn start(&mut self) -> Result<()> {
        let mut serve = quorate_command(&self.directory, &["network", "serve"]);
        if let Some(offset) = self.clock {
            quorate_testkit::clock::shift(&mut serve, offset);
        }
        self.process.spawn(&mut serve)?;
        let ready = within(TIMEOUT, "the network services are ready", async || {
            let (status, body) = http::get(self.operations_port, "/readyz").await?;
            ensure!(status == 200, "{body}");
            Ok(())
        });
        ready.await.with_context(|| self.process.output_tail())
    }

    /// Waits for a pending request and returns its id.
    pub(crate) async fn pending_request(&self) -> Result<String> {
        let pending = within(TIMEOUT, "a request is pending", async || {
            let listed = self.run(&["requests", "list", "--json"]);
            let requests: Value = serde_json::from_str(&listed.out).unwrap_or_default();
            let id = requests[0]["id"].as_str().map(str::to_owned);
            id.with_context(|| listed.text())
        });
        Ok(pending.await?)
    }

    /// Registers a new node under the newest root.
    pub(crate) async fn register(&self, node: &LocalNode) -> Result<()> {
        self.approve_request_of(node, node.command(&["register"])).await
    }

    /// Runs `quorate keys` with `arguments` and the newest root, and approves its request.
    pub(crate) async fn recertify(&self, node: &LocalNode, arguments: &[&str]) -> Result<()> {
        self.approve_request_of(node, node.keys_command(arguments)).await
    }

    async fn approve_request_of(
        &self,
        node: &LocalNode,
        mut command: std::process::Command,
    ) -> Result<()> {
        let mut registration = Process::new(node.directory.join("registration.log"));
        registration.spawn(command.arg("-t").arg(self.root_file()))?;
        let id = self.pending_request().await.with_context(|| registration.output_tail())?;
        self.run(&["requests", "approve", &id]).assert_success(&[]);
        let status = registration.wait_or_kill(TIMEOUT).await?;
        let succeeded = status.is_some_and(|status| status.success());
        ensure!(succeeded, "{}", registration.output_tail());
        Ok(())
    }
}

/// Creates nodes whose directories contain only a production `node.conf` with the services at `url`.
pub(crate) fn unregistered(engine: Engine, nodes: &[NodeSpec], url: &str) -> Result<Network> {
    let mut network = Network::new(engine, nodes)?;
    let issuers = Vec::from_iter(network.nodes.iter().map(|node| node.name.to_string()));
    for node in &mut network.nodes {
        fs::remove_dir_all(&node.directory)?;
        fs::create_dir(&node.directory)?;
        node.configuration = node.configuration.replace("devMode = true", "devMode = false");
        node.configuration += &format!(
            "apps.quorate.acceptedIssuers.cash = {issuers:?}\n\
             keyStorePassword = {PASSWORD}\ntrustStorePassword = {PASSWORD}\nbuiltInApps = [cash]\n\
             networkServices {{ doormanURL = {url:?}, networkMapURL = {url:?} }}\n"
        );
        node.configure(&node.configuration)?;
    }
    Ok(network)
}

/// Copies the certificates of a node's first instance to its other instances.
pub(crate) fn share_certificates(network: &Network, organisation: &str) -> Result<()> {
    let instances = network.instances(organisation);
    let mut directories = instances.map(|node| node.directory.join("certificates"));
    let first = directories.next().context("the node has no instance")?;
    for other in directories {
        directory::copy(&first, &other)?;
    }
    Ok(())
}

/// Registers all nodes, makes `Notary` the notary, and starts them.
pub(crate) async fn form_network(network: &mut Network, operator: &Operator) -> Result<()> {
    for node in network.nodes.iter().filter(|node| node.is_first) {
        operator.register(node).await?;
        share_certificates(network, node.organisation)?;
    }
    let notary = network.node("Notary");
    notary.run(&["generate-node-info"])?;
    let info = notary.directory.join(node_info_file(&notary.name));
    let set = ["parameters", "set", "--notary", info.to_str().unwrap()];
    operator.run(&set).assert_success(&[]);
    run(&mut quorate_command(&notary.directory, &["notary", "init"]))?;
    network.start().await?;
    let members = network.nodes.iter().filter(|node| node.is_first).count();
    wait_for_members(network, members).await
}

/// Waits until the network map of each node has `count` entries.
pub(crate) async fn wait_for_members(network: &Network, count: usize) -> Result<()> {
    for node in network.nodes.iter().filter(|node| node.is_first) {
        let client = network.client(node.organisation)?;
        within(TIMEOUT, "the network map is up to date", async || {
            let known = client.network_map_snapshot().await?.len();
            ensure!(known == count, "{} has {known} entries", node.label);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Running nodes and one running instance of the network services.
#[derive(Debug)]
pub(crate) struct Production {
    pub(crate) network: Network,
    pub(crate) operator: Operator,
    _directory: TestDir,
}

impl Production {
    pub(crate) async fn launch(engine: Engine, nodes: &[NodeSpec]) -> Result<Self> {
        let directory = TestDir::new()?;
        let mut operator = Operator::new(directory.path(), "")?;
        operator.start().await?;
        let mut network = unregistered(engine, nodes, &operator.url())?;
        form_network(&mut network, &operator).await?;
        Ok(Self { network, operator, _directory: directory })
    }
}

/// Payments between PartyA and PartyB in both directions, none of which may fail.
#[derive(Debug)]
pub(crate) struct Traffic([(Payer, Load); 2]);

impl Traffic {
    pub(crate) async fn start(network: &Network) -> Result<Self> {
        let payers = [
            Payer::new(network, "PartyA", "PartyB", 4).await?,
            Payer::new(network, "PartyB", "PartyA", 4).await?,
        ];
        let delay = Duration::from_millis(200);
        Ok(Self(payers.map(|payer| (payer.clone(), Load::at_rate(payer, 2, delay)))))
    }

    /// Waits until the running payments and a new one have settled, in each direction.
    pub(crate) async fn wait_for_progress(&self) -> Result<()> {
        for (_, load) in &self.0 {
            load.wait_for_first(load.started() + 1).await?;
        }
        Ok(())
    }

    /// Returns the payments from PartyA to PartyB.
    pub(crate) fn of_party_a(&self) -> &Load {
        &self.0[0].1
    }

    /// Stops the payments, reconciles the ledgers and stops the nodes.
    pub(crate) async fn finish(self, network: Network) -> Result<()> {
        self.wait_for_progress().await?;
        let [(a, from_a), (b, from_b)] = self.0;
        let from_a = from_a.stop().await?;
        let from_b = from_b.stop().await?;
        audit(&network, &[(&a, &from_a), (&b, &from_b)]).await?;
        network.finish().await
    }
}
