//! Runs Fabric's tools, and moves orderers between Fabric's program and Quorate.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::{env, fs};

use prost::Message as _;
use quorate_devtools::local_orderers::ChannelSpec;
use quorate_fabric::config::{ChannelConfig, compute_update};
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::Config;
use quorate_fabric::proto::orderer::BatchTimeout;
use quorate_testkit::poll::until;
use tokio::process::Command;

use crate::cluster::support::{Load, Network};
use crate::command::{CommandOutput, quorate_command};
use crate::orderer_harness::client::{Submissions, SubmitOutcome, orderer_group, signed_update};
use crate::orderer_harness::{CHANNEL, Orderer, Program};

/// The directory of the peer organisation's keys, relative to a network's directory.
pub(super) const ORG1: &str = "crypto/peerOrganizations/org1.test";

/// The directory of one Fabric release's programs.
pub(super) struct Fabric(PathBuf);

impl Fabric {
    pub(super) fn from_variable(name: &str) -> Self {
        let directory = env::var_os(name).map(PathBuf::from);
        let found = directory.filter(|path| path.is_absolute() && path.join("orderer").exists());
        Self(
            found.unwrap_or_else(|| panic!("set {name} to the absolute path of Fabric's programs")),
        )
    }

    pub(super) fn orderer(&self) -> Program {
        Program::Other(self.0.join("orderer"))
    }

    /// Returns a command that runs in `directory` and reads its configuration from there. `line`
    /// is the name of a program and its arguments, separated by spaces.
    pub(super) fn command(&self, directory: &Path, line: &str) -> Command {
        let mut words = line.split_whitespace();
        let mut command = Command::new(self.0.join(words.next().unwrap()));
        command.args(words).current_dir(directory).env_clear();
        command.env("FABRIC_CFG_PATH", directory);
        command
    }

    /// Creates `count` consenters that run Fabric's orderer, and starts none. `configtxgen` builds
    /// the genesis block, after `edit` has changed the text of `configtx.yaml`.
    pub(super) async fn network(
        &self,
        count: usize,
        settings: &ChannelSpec,
        edit: fn(String) -> String,
    ) -> Network {
        let mut network = Network::create(count, count, settings, |_| ()).await;
        let configtx = network.path().join("configtx.yaml");
        fs::write(&configtx, edit(fs::read_to_string(&configtx).unwrap())).unwrap();
        let line =
            format!("configtxgen -profile Local -channelID {CHANNEL} -outputBlock genesis.block");
        run(&mut self.command(network.path(), &line)).await.assert_success(&[]);
        network.genesis = fs::read(network.path().join("genesis.block")).unwrap();
        for orderer in &mut network.orderers {
            orderer.program = self.orderer();
            // Fabric 3 refuses this key.
            let cluster = orderer.configuration["General"]["Cluster"].as_object_mut();
            cluster.unwrap().remove("ReplicationBackgroundRefreshInterval");
        }
        network
    }

    /// Adds `members`, in the syntax of `crypto-config.yaml`, to the peer organisation.
    pub(super) async fn issue(&self, network: &Network, members: &str) {
        let config = format!(
            "PeerOrgs: [{{Name: Org1, Domain: org1.test, EnableNodeOUs: true, {members}}}]"
        );
        fs::write(network.path().join("members.yaml"), config).unwrap();
        let line = "cryptogen extend --input crypto --config members.yaml";
        run(&mut self.command(network.path(), line)).await.assert_success(&[]);
    }
}

pub(super) async fn run(command: &mut Command) -> CommandOutput {
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    output.await.unwrap().into()
}

/// Returns the numbers of all orderers.
pub(super) fn members(network: &Network) -> Vec<usize> {
    (0..network.orderers.len()).collect()
}

/// Starts and joins all orderers, and waits for a leader.
pub(super) async fn start(network: &mut Network) {
    for number in members(network) {
        network.run_and_join(number).await;
    }
    network.leader(&members(network)).await;
}

/// Runs a subcommand of `quorate orderer` with the configuration of `orderer`.
pub(super) async fn tool(orderer: &Orderer, arguments: &[&str]) -> CommandOutput {
    let command = quorate_command(orderer.directory(), &[&["orderer"], arguments].concat());
    run(Command::from(command).env("FABRIC_CFG_PATH", orderer.directory())).await
}

/// Stops one orderer of a running cluster, and starts `program` on its directories.
pub(super) async fn replace(network: &mut Network, number: usize, program: Program) {
    println!("orderer{number} changes to {program:?}");
    let orderer = &mut network.orderers[number];
    orderer.stop().await;
    if orderer.program == Program::Subcommand {
        tool(orderer, &["export", "--to", "fabric"]).await.assert_success(&[]);
    }
    orderer.program = program;
    network.run(number).await;
    if network.orderers[number].program == Program::Subcommand {
        network.orderers[number].wait_until_ready().await;
    }
}

/// Waits until every orderer has written `count` more blocks of `load`.
pub(super) async fn wait_for_blocks(network: &Network, load: &Load, count: u64) {
    load.at_high_rate(async {
        let height = network.wait_for_sync(&members(network)).await + count;
        for orderer in &network.orderers {
            orderer.wait_for_height(CHANNEL, height).await;
        }
    })
    .await;
}

/// Stops a load that Fabric's orderers have served. They acknowledge an envelope before it is
/// committed and can lose it in an election, so every outcome is unknown.
pub(super) async fn stop_unconfirmed(load: Load) -> Submissions {
    let submissions = load.stop().await.into_iter();
    submissions.map(|(name, _)| (name, SubmitOutcome::Unknown)).collect()
}

/// Loads the identity of a user of the peer organisation.
pub(super) fn user(network: &Network, name: &str) -> LocalMsp {
    let msp = format!("{ORG1}/users/{name}@org1.test/msp");
    LocalMsp::load(&network.path().join(msp), "Org1MSP").unwrap()
}

async fn config(network: &Network, number: usize) -> ChannelConfig {
    ChannelConfig::from_block(&network.latest_config(number).await).unwrap()
}

/// Returns a configuration update that the administrators of both organisations have signed.
pub(super) async fn config_update(
    network: &Network,
    edit: impl FnOnce(&mut Config),
) -> RawEnvelope {
    let current = config(network, 0).await;
    let mut desired = current.proto().clone();
    edit(&mut desired);
    let update = compute_update(CHANNEL, current.proto(), &desired).unwrap();
    signed_update(&update, &[&network.admin, &user(network, "Admin")])
}

/// Changes the channel's configuration through orderer 0, and waits until all orderers have it.
pub(super) async fn reconfigure(network: &Network, edit: impl FnOnce(&mut Config)) {
    let previous = config(network, 0).await.sequence();
    let update = config_update(network, edit).await;
    until("the update is ordered", async || {
        // A repeated update is rejected, because its versions are out of date.
        let response = network.orderers[0].client().submit(update.clone()).await;
        let is_applied = config(network, 0).await.sequence() > previous;
        is_applied.then_some(()).ok_or(format!("{response:?}"))
    })
    .await;
    network.wait_for_sync(&members(network)).await;
}

pub(super) fn set_batch_timeout(config: &mut Config, millis: u64) {
    let timeout = format!("{millis}ms");
    let value = orderer_group(config).values.get_mut("BatchTimeout");
    value.unwrap().value = BatchTimeout { timeout }.encode_to_vec();
}
