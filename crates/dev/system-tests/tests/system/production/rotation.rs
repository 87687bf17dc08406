//! The procedures of `docs/how-to/rotate-certificates.md` and `rotate-a-ca.md`. PartyB has two
//! instances, and payments run in both directions throughout.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use quorate_devtools::local_network::{Engine, LocalNode, Mode, NodeSpec, run};
use quorate_identity::Certificate;
use quorate_rpc::api::Identity;
use quorate_testkit::poll::within;
use quorate_testkit::{directory, machine};
use rustix::process::Signal;

use super::support::{PASSWORD, Production, Traffic, share_certificates};
use crate::command::{CommandOutput, quorate_command};
use crate::faults::support::network::with_peers;
use crate::faults::support::{TIMEOUT, ensure_contains};

const ORGANISATIONS: [&str; 3] = ["PartyB", "Notary", "PartyA"];

/// A production network with payments running.
struct Rotation {
    production: Production,
    traffic: Traffic,
}

impl Rotation {
    async fn start(engine: Engine, mode: Mode) -> Result<Self> {
        // PartyB disconnects if any step leaves a doorman without a CRL.
        let party_b = NodeSpec::in_mode("PartyB", mode, 2);
        let nodes = with_peers(party_b.with_config("crlCheckSoftFail = false"));
        let production = Production::launch(engine, &nodes).await?;
        let traffic = Traffic::start(&production.network).await?;
        traffic.wait_for_progress().await?;
        Ok(Self { production, traffic })
    }

    async fn finish(self) -> Result<()> {
        self.traffic.finish(self.production.network).await
    }

    fn node(&mut self, label: &str) -> &mut LocalNode {
        self.production.network.node(label)
    }

    /// Restarts a node's instances one at a time, the standby first. If there are several,
    /// payments must settle while each is down.
    async fn restart(&mut self, organisation: &str) -> Result<()> {
        let mut instances = Vec::new();
        for node in self.production.network.instances(organisation) {
            instances.push((node.role().await == "active", node.label.clone()));
        }
        instances.sort();
        for (_, label) in &instances {
            let node = self.production.network.node(label);
            node.signal(Signal::TERM)?;
            ensure!(node.wait_for_exit().await?.success(), "{}", node.tail());
            if instances.len() > 1 {
                self.traffic.wait_for_progress().await?;
                node.join().await?;
            } else {
                node.start().await?;
            }
            self.traffic.wait_for_progress().await?;
        }
        Ok(())
    }

    /// Puts the changed key stores of a node's first instance into effect.
    async fn roll_out(&mut self, organisation: &str) -> Result<()> {
        share_certificates(&self.production.network, organisation)?;
        self.restart(organisation).await
    }

    /// Runs `renew` on a node's first instance. Waits until all its instances have reloaded their
    /// certificates, and all nodes know them. Nothing is copied or restarted.
    async fn renew_with(
        &self,
        organisation: &str,
        renew: impl AsyncFnOnce(&LocalNode) -> Result<()>,
    ) -> Result<()> {
        let before = self.identity_in_map(organisation, organisation).await?;
        let instances = Vec::from_iter(self.production.network.instances(organisation));
        let reloads = |node: &LocalNode| node.log().matches("reloaded the key stores").count();
        let earlier = Vec::from_iter(instances.iter().map(|node| reloads(node)));
        renew(instances[0]).await?;
        for (node, earlier) in instances.into_iter().zip(earlier) {
            let has_reloaded = async || reloads(node) > earlier;
            let reloaded = within(TIMEOUT, "the instance has the new certificates", has_reloaded);
            reloaded.await.with_context(|| node.tail())?;
        }
        for peer in ORGANISATIONS {
            within(TIMEOUT, "the new node info is distributed", async || {
                let known = self.identity_in_map(peer, organisation).await?;
                ensure!(known != before, "{peer} has the old one of {organisation}");
                Ok(())
            })
            .await?;
        }
        self.traffic.wait_for_progress().await
    }

    async fn identity_in_map(&self, peer: &str, organisation: &str) -> Result<Identity> {
        let client = self.production.network.client(peer)?;
        let map = client.network_map_snapshot().await?;
        let mut identities = map.into_iter().flat_map(|info| info.legal_identities);
        let found = identities.find(|identity| identity.party.name.organisation() == organisation);
        found.with_context(|| format!("{peer} does not know {organisation}"))
    }

    async fn renew_with_doorman(&self, organisation: &str) -> Result<()> {
        let operator = &self.production.operator;
        let register =
            async |node: &LocalNode| operator.recertify(node, &["renew", "--node-ca"]).await;
        self.renew_with(organisation, register).await
    }

    async fn restart_services(&mut self) -> Result<()> {
        let process = &mut self.production.operator.process;
        process.signal(Signal::TERM)?;
        let status = process.wait_or_kill(TIMEOUT).await?;
        ensure!(status.is_some_and(|status| status.success()), "{status:?}");
        self.production.operator.start().await
    }

    /// Replaces the signers, and renews every node under the new doorman.
    async fn replace_doorman(&mut self) -> Result<()> {
        self.production.operator.replace_signers();
        self.restart_services().await?;
        for organisation in ORGANISATIONS {
            self.renew_with_doorman(organisation).await?;
        }
        Ok(())
    }

    async fn retire_former_doorman(&mut self) -> Result<()> {
        let operator = &self.production.operator;
        let signers = operator.run(&["signers", "list"]).text();
        let former = signers.lines().find(|line| line.contains("former"));
        let id = former.and_then(|line| line.split_whitespace().next());
        let retire = ["signers", "retire", id.with_context(|| signers.clone())?];
        operator.run(&retire).assert_success(&[]);
        self.restart_services().await
    }

    /// Returns the chain that PartyB presents on its P2P port: TLS, node CA, doorman and so on.
    async fn served_chain(&self) -> Result<Vec<Certificate>> {
        let mut port = 0;
        for node in self.production.network.instances("PartyB") {
            if node.role().await == "active" {
                port = node.ports.p2p;
            }
        }
        chain_on(port)
    }
}

fn chain_on(port: u16) -> Result<Vec<Certificate>> {
    let mut connect = Command::new("openssl");
    connect.args(["s_client", "-showcerts", &format!("127.0.0.1:{port}")]);
    let output = CommandOutput::from(connect.stdin(Stdio::null()).output()?);
    let chain = Certificate::from_pem(output.out.as_bytes()).with_context(|| output.text())?;
    ensure!(chain.len() >= 3, "{}", output.text());
    Ok(chain)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts a production network"]
async fn running_instances_share_renewed_certificates() -> Result<()> {
    let _machine = machine::shared();
    let mut rotation = Rotation::start(Engine::Postgres, Mode::HotHot).await?;
    let first = chain_on(rotation.node("PartyB-2").ports.p2p)?;
    let identity = rotation.identity_in_map("PartyA", "PartyB").await?;
    let node = rotation.production.network.node("PartyB-1");
    rotation.production.operator.recertify(node, &["renew", "--node-ca"]).await?;
    within(TIMEOUT, "every instance and the peer have the new certificates", async || {
        for node in rotation.production.network.instances("PartyB") {
            ensure!(chain_on(node.ports.p2p)?[1] != first[1], "{}", node.tail());
        }
        ensure!(rotation.identity_in_map("PartyA", "PartyB").await? != identity);
        Ok(())
    })
    .await?;
    // The second instance has written them to its own key stores.
    rotation.restart("PartyB").await?;
    ensure!(chain_on(rotation.node("PartyB-2").ports.p2p)?[1] != first[1]);
    rotation.finish().await
}

/// Restarts the services and the only node with their clocks ahead by `offset`.
async fn restart_in_future(production: &mut Production, offset: &'static str) -> Result<()> {
    let Production { network, operator, .. } = production;
    network.terminate().await?;
    operator.process.signal(Signal::TERM)?;
    operator.process.wait_or_kill(TIMEOUT).await?;
    operator.clock = Some(offset);
    operator.start().await?;
    network.node("Notary").clock = Some(offset);
    network.node("Notary").start().await.map(drop)
}

/// The TLS certificate is valid for 3,650 days, and that of the node CA for 7,300.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts a production network three times"]
async fn node_renews_its_certificates_before_they_expire() -> Result<()> {
    const NODE_CA_IS_DUE: &str = "+7230d";
    let _machine = machine::shared();
    let mut production = Production::launch(Engine::Sqlite, &[NodeSpec::single("Notary")]).await?;
    let port = production.network.node("Notary").ports.p2p;
    let first = chain_on(port)?;
    let is_renewed = async |index: usize| chain_on(port).is_ok_and(|it| it[index] != first[index]);
    restart_in_future(&mut production, "+3600d").await?;
    within(TIMEOUT, "the TLS certificate is renewed", async || is_renewed(0).await).await?;

    restart_in_future(&mut production, NODE_CA_IS_DUE).await?;
    let Production { network, operator, .. } = &mut production;
    let node = network.node("Notary");
    let id = operator.pending_request().await.with_context(|| node.tail())?;
    let warns = async || node.get("/healthz").await.unwrap().1.contains("certificate-renewal");
    within(TIMEOUT, "health shows the pending request", async || warns().await).await?;
    let mut approve =
        quorate_command(&operator.directory, &["network", "requests", "approve", &id]);
    quorate_testkit::clock::shift(&mut approve, NODE_CA_IS_DUE);
    run(&mut approve)?;
    let is_done = async || is_renewed(1).await && !warns().await;
    within(TIMEOUT, "the node CA is renewed", is_done).await.with_context(|| node.tail())?;
    production.network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts a production network"]
async fn tls_and_node_certificates_are_renewed() -> Result<()> {
    let _machine = machine::shared();
    let rotation = Rotation::start(Engine::Sqlite, Mode::HotCold).await?;
    let first = rotation.served_chain().await?;

    let reissue = async |node: &LocalNode| node.run_keys(&["renew"]).map(drop);
    rotation.renew_with("PartyB", reissue).await?;
    let second = rotation.served_chain().await?;
    ensure!(second[0].key_hash() != first[0].key_hash() && second[1] == first[1]);

    rotation.renew_with_doorman("PartyB").await?;
    let third = rotation.served_chain().await?;
    ensure!(third[1] != first[1] && third[1].key_hash() == first[1].key_hash());
    rotation.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: renews every node of a production network under load"]
async fn intermediate_is_replaced_and_revoked() -> Result<()> {
    let _machine = machine::shared();
    let mut rotation = Rotation::start(Engine::Sqlite, Mode::HotWarm).await?;
    let old = rotation.served_chain().await?;
    let files = rotation.production.operator.directory.clone();
    for name in ["doorman.pem", "network-map.pem"] {
        fs::rename(files.join(name), files.join(format!("old-{name}")))?;
    }
    rotation.replace_doorman().await?;
    ensure!(rotation.served_chain().await?[2].key_hash() != old[2].key_hash());

    let operator = &rotation.production.operator;
    operator.run_root(&["revoke", "old-doorman.pem", "old-network-map.pem"]);
    operator.run(&["publish", "root-1/root.crl"]).assert_success(&[]);
    for node in &rotation.production.network.nodes {
        within(TIMEOUT, "the root's CRL arrives", async || {
            let (_, metrics) = node.get("/metrics").await?;
            ensure!(metrics.contains("quorate_revoked_certificates 2"), "{}", node.label);
            Ok(())
        })
        .await?;
    }
    rotation.retire_former_doorman().await?;
    // Nothing that a node has stored may depend on the revoked signers.
    rotation.renew_with_doorman("PartyB").await?;
    rotation.finish().await
}

async fn rotate_root(engine: Engine, mode: Mode) -> Result<()> {
    let _machine = machine::shared();
    let mut rotation = Rotation::start(engine, mode).await?;
    let old = rotation.production.operator.root_file();
    rotation.production.operator.create_root();
    let new = rotation.production.operator.root_file();
    let add = ["trust", new.to_str().unwrap()];
    let remove = ["distrust", old.to_str().unwrap()];

    for organisation in ORGANISATIONS {
        rotation.node(organisation).run_keys(&add)?;
        rotation.roll_out(organisation).await?;
    }
    let too_early = rotation.node("PartyB").keys_command(&remove).output()?;
    CommandOutput::from(too_early).assert_failure(&["keys renew --node-ca"]);
    rotation.replace_doorman().await?;
    for organisation in ORGANISATIONS {
        rotation.node(organisation).run_keys(&remove)?;
        rotation.roll_out(organisation).await?;
    }
    rotation.retire_former_doorman().await?;

    for node in &rotation.production.network.nodes {
        let roots = node.run_keys(&["list"])?;
        ensure_contains(&roots, &["Root CA 2"])?;
        ensure!(!roots.contains("Root CA 1"), "{roots}");
    }
    // The doorman and the map work without the old root.
    rotation.renew_with_doorman("PartyA").await?;
    rotation.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: restarts the nodes of a production network one by one under load"]
async fn root_is_replaced_in_hot_cold() -> Result<()> {
    rotate_root(Engine::Sqlite, Mode::HotCold).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: restarts the nodes of a production network one by one under load"]
async fn root_is_replaced_in_hot_hot() -> Result<()> {
    rotate_root(Engine::Postgres, Mode::HotHot).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: restarts the nodes of a production network one by one under load"]
async fn passwords_of_a_node_and_of_the_services_change() -> Result<()> {
    const SETTINGS: &str = "certificatesDirectory = next\nkeyStorePassword = new-password\n";
    let change = |base: &Path, stores: &[&str]| {
        fs::write(base.join("old"), PASSWORD)?;
        fs::write(base.join("new"), "new-password")?;
        directory::copy(&base.join("certificates"), &base.join("next"))?;
        let mut command = quorate_command(&base.join("next"), &["keys", "change-password"]);
        run(command.args(stores).args(["--password-file=../old", "--new-password-file=../new"]))
    };
    let _machine = machine::shared();
    let mut rotation = Rotation::start(Engine::Postgres, Mode::HotHot).await?;

    for node in rotation.production.network.instances("PartyB") {
        change(&node.directory, &["nodekeystore.json", "sslkeystore.json", "truststore.json"])?;
        let old = &node.configuration;
        node.configure(&format!("{old}{SETTINGS}trustStorePassword = new-password\n"))?;
    }
    rotation.restart("PartyB").await?;

    let base = &rotation.production.operator.directory;
    change(base, &["signers.json"])?;
    let file = base.join("network.conf");
    fs::write(&file, fs::read_to_string(&file)? + SETTINGS)?;
    rotation.restart_services().await?;
    rotation.renew_with_doorman("PartyA").await?;
    rotation.finish().await
}
