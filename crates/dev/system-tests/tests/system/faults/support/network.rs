//! Adds what fault tests need to the launcher of `quorate_devtools`: a directory whose logs are
//! saved, and fault proxies in front of the database.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use anyhow::{Context, Result};
use quorate_devtools::local_network::{
    Engine, LocalNetwork, LocalNode, NetworkSpec, NodeSpec, Program, Role, client_options,
};
use quorate_rpc::Client;
use quorate_testkit::proxy::Proxy;
use quorate_testkit::test_dir::TestDir;

/// When a short lease expires. A holder that cannot renew it for about two seconds steps down.
pub(crate) const SHORT_WAIT_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum time from lease expiry to the end of the takeover.
pub(crate) const TAKEOVER_LIMIT: Duration = Duration::from_secs(10);
/// Typical time from lease expiry to the end of the takeover. Only a test that holds
/// `machine::exclusive` may require it of every takeover.
pub(crate) const PROMPT_TAKEOVER: Duration = Duration::from_secs(4);

/// PartyB with an active instance and a standby.
pub(crate) fn party_b_pair() -> NodeSpec {
    NodeSpec::hot_cold("PartyB", &["", ""])
}

/// A notary, PartyA and the given PartyB.
pub(crate) fn with_peers(party_b: NodeSpec) -> [NodeSpec; 3] {
    [NodeSpec::single("Notary"), NodeSpec::single("PartyA"), party_b]
}

/// Makes an instance send each `COMMIT` in a round trip of its own, from its next start. It can then
/// be suspended inside a PostgreSQL transaction, as if its batch had exceeded the socket's buffer.
pub(crate) fn separate_commits(node: &mut LocalNode) {
    node.launcher.extend(["env".to_owned(), "TEST_SEPARATE_COMMIT=1".to_owned()]);
}

/// A [`LocalNetwork`] in a test directory.
#[derive(Debug)]
pub(crate) struct Network {
    // Dropped in this order.
    local: LocalNetwork,
    /// The proxy between each node instance and PostgreSQL, by instance label.
    database_proxies: BTreeMap<String, Proxy>,
    directory: TestDir,
}

impl Deref for Network {
    type Target = LocalNetwork;

    fn deref(&self) -> &LocalNetwork {
        &self.local
    }
}

impl DerefMut for Network {
    fn deref_mut(&mut self) -> &mut LocalNetwork {
        &mut self.local
    }
}

impl Network {
    /// Creates the configurations, keys and databases. Starts no node.
    pub(crate) fn new(engine: Engine, nodes: &[NodeSpec]) -> Result<Self> {
        Self::with_program(crate::quorate, engine, nodes)
    }

    /// Like [`Self::new`], with another program for the bootstrapper and the nodes.
    pub(crate) fn with_program(
        program: Program,
        engine: Engine,
        nodes: &[NodeSpec],
    ) -> Result<Self> {
        let mut directory = TestDir::new()?;
        // Keep the directory until `finish`, because these tests fail by returning an error instead
        // of panicking.
        directory.set_keep(true);
        let mut nodes = nodes.to_vec();
        // A failover must also work with several writers. Other tests have one.
        let has_writers =
            |node: &&mut NodeSpec| node.instances.len() > 1 && node.role == Role::Party;
        for node in nodes.iter_mut().filter(has_writers).filter(|_| engine == Engine::Postgres) {
            node.extra_config += "\ndatabase.writers = 2\n";
        }
        let local = LocalNetwork::prepare(&NetworkSpec {
            program,
            directory: Some(directory.path().to_owned()),
            keep: false,
            engine,
            // Host crashes are not tested here, so fsync is unnecessary.
            durable: false,
            nodes,
        })?;
        Ok(Self { local, database_proxies: BTreeMap::new(), directory })
    }

    /// Creates a network and starts all its instances.
    pub(crate) async fn launch(engine: Engine, nodes: &[NodeSpec]) -> Result<Self> {
        let mut network = Self::new(engine, nodes)?;
        network.start().await?;
        Ok(network)
    }

    /// Like [`Self::launch`], with [`separate_commits`] on PartyB.
    pub(crate) async fn launch_with_separate_commits(
        engine: Engine,
        nodes: &[NodeSpec],
    ) -> Result<Self> {
        let mut network = Self::new(engine, nodes)?;
        let instances = network.nodes.iter_mut().filter(|node| node.organisation == "PartyB");
        instances.for_each(separate_commits);
        network.start().await?;
        Ok(network)
    }

    /// Makes each instance of a node reach PostgreSQL through a fault proxy of its own.
    pub(crate) fn add_database_proxies(&mut self, organisation: &str) -> Result<()> {
        let postgres = self.postgres.as_ref();
        let server = postgres.context("this is on PostgreSQL")?.port();
        let url = |port: u16| format!("postgresql://127.0.0.1:{port}/");
        for node in self.local.instances(organisation) {
            let proxy = Proxy::start(server)?;
            node.configure(&node.configuration.replace(&url(server), &url(proxy.port())))?;
            self.database_proxies.insert(node.label.clone(), proxy);
        }
        Ok(())
    }

    pub(crate) fn database_proxy(&self, label: &str) -> &Proxy {
        &self.database_proxies[label]
    }

    /// Returns the roles of all instances of a node, sorted.
    pub(crate) async fn roles(&self, organisation: &str) -> Vec<String> {
        let mut roles = Vec::new();
        for node in self.instances(organisation) {
            roles.push(node.role().await);
        }
        roles.sort_unstable();
        roles
    }

    /// A client with the addresses of all instances of a node.
    pub(crate) fn client(&self, organisation: &str) -> Result<Client> {
        let mut options = client_options(&[]);
        options.addresses.extend(self.instances(organisation).map(LocalNode::rpc_address));
        Ok(Client::new(options)?)
    }

    /// Shuts down every process and discards the test directory. Call it at the end of a successful
    /// test.
    pub(crate) async fn finish(mut self) -> Result<()> {
        self.terminate().await?;
        self.directory.set_keep(false);
        Ok(())
    }
}
