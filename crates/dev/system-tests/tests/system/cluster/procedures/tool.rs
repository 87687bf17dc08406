//! Runs `quorate` commands as an operator would.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_testkit::clock;
use quorate_testkit::poll::until;
use tokio::process::Command;

use crate::cluster::support::Network;
use crate::command::{CommandOutput, quorate_command};
use crate::orderer_harness::CHANNEL;

/// Returns whether a command failed because an orderer knew no leader.
fn failed_without_leader(output: &CommandOutput) -> bool {
    let no_block = output.err.contains("cannot fetch a block from any orderer")
        && output.err.contains("SERVICE_UNAVAILABLE");
    output.code == 1 && (no_block || output.err.contains("knows no leader"))
}

/// Runs commands as the orderer administrator against a chosen orderer.
pub(crate) struct Operator {
    dir: PathBuf,
    /// The cluster address of each orderer.
    addresses: Vec<String>,
    admins: Vec<String>,
    first: usize,
    channel: String,
    clock: Option<&'static str>,
    /// Whether a channel command is repeated while an orderer knows no leader.
    waits_for_leader: bool,
}

const ORDERER_ORG: &str = "crypto/ordererOrganizations/orderer.test";

/// The options that select the orderer administrator's identity.
pub(crate) const ORDERER_ADMIN: [&str; 4] = [
    "--msp-id",
    "OrdererOrgMSP",
    "--msp-dir",
    "crypto/ordererOrganizations/orderer.test/users/Admin@orderer.test/msp",
];
/// The options that select the Org1 administrator's identity.
pub(crate) const ORG1_ADMIN: [&str; 4] = [
    "--msp-id",
    "Org1MSP",
    "--msp-dir",
    "crypto/peerOrganizations/org1.test/users/Admin@org1.test/msp",
];

impl Operator {
    pub(crate) fn new(network: &Network, first: usize) -> Self {
        let orderers = network.orderers.iter();
        Self {
            dir: network.path().to_owned(),
            addresses: orderers
                .clone()
                .map(|orderer| format!("127.0.0.1:{}", orderer.advertised_port))
                .collect(),
            admins: orderers.map(|orderer| format!("127.0.0.1:{}", orderer.ports.admin)).collect(),
            first,
            channel: CHANNEL.to_owned(),
            clock: None,
            waits_for_leader: true,
        }
    }

    /// Runs commands with the clock shifted by the given offset.
    pub(crate) fn with_clock_offset(self, ahead: &'static str) -> Self {
        Self { clock: Some(ahead), ..self }
    }

    /// Selects the channel that commands apply to.
    pub(crate) fn for_channel(self, channel: &str) -> Self {
        Self { channel: channel.to_owned(), ..self }
    }

    /// Runs each command once. For tests that expect the channel to have no leader.
    pub(crate) fn without_retries(self) -> Self {
        Self { waits_for_leader: false, ..self }
    }

    /// Returns the cluster address of an orderer.
    pub(crate) fn address(&self, number: usize) -> &str {
        &self.addresses[number]
    }

    /// Returns the path of a file in the working directory.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Runs `quorate` with exactly the given arguments.
    pub(crate) async fn run(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = Command::from(quorate_command(&self.dir, arguments));
        if let Some(offset) = self.clock {
            clock::shift(command.as_std_mut(), offset);
        }
        command.kill_on_drop(true).output().await.unwrap().into()
    }

    /// Writes a channel's genesis block to `<channel>.block` and returns it.
    pub(crate) async fn genesis(&self, profile: &str, channel: &str) -> Vec<u8> {
        let file = format!("{channel}.block");
        let genesis = ["channel", "genesis", "--profile", profile, "-c", channel];
        self.run(&[&genesis[..], &["--output-block", &file]].concat())
            .await
            .assert_success(&[&format!("genesis block of channel {channel}")]);
        fs::read(self.file(&file)).unwrap()
    }

    /// Signs the update in `file` with the given identity options.
    pub(crate) async fn sign(
        &self,
        file: &str,
        identity: [&str; 4],
        options: &[&str],
    ) -> CommandOutput {
        self.run(&[&["channel", "sign", file][..], &identity, options].concat()).await
    }

    /// Runs a `quorate channel` command as the orderer administrator.
    pub(crate) async fn channel(&self, arguments: &[&str]) -> CommandOutput {
        self.channel_as(arguments, &ORDERER_ADMIN).await
    }

    /// Runs a `quorate channel` command as the Org1 administrator.
    pub(crate) async fn channel_as_org1(&self, arguments: &[&str]) -> CommandOutput {
        self.channel_as(arguments, &ORG1_ADMIN).await
    }

    /// The commands fail at once if an orderer knows no leader, as after a restart or during an
    /// election. Such a command is repeated. It continues where it stopped, so the result includes
    /// the standard output of all attempts.
    async fn channel_as(&self, arguments: &[&str], identity: &[&str]) -> CommandOutput {
        let roots = format!("{ORDERER_ORG}/users/Admin@orderer.test/tls/ca.crt");
        let mut all = vec!["channel"];
        all.extend(arguments);
        all.extend(["-c", &self.channel, "-o", self.address(self.first)]);
        all.extend(["--tls-ca", &roots]);
        all.extend(identity);
        let mut out = String::new();
        let last = until("the orderers know a leader", async || {
            let outcome = self.run(&all).await;
            out.push_str(&outcome.out);
            if self.waits_for_leader && failed_without_leader(&outcome) {
                println!("retrying {arguments:?}: {}", outcome.err);
                return None;
            }
            Some(outcome)
        })
        .await;
        CommandOutput { out, ..last }
    }

    /// Joins an orderer to the channel, adds it as a consenter and waits until it is active.
    pub(crate) async fn add(&self, network: &Network, number: usize) -> CommandOutput {
        let certificate = network.orderers[number].tls("server.crt");
        let address = self.address(number);
        self.add_with(number, address, &certificate, &[]).await
    }

    /// Runs [`Self::add`] and asserts that the orderer became an active consenter.
    pub(crate) async fn assert_adds(&self, network: &Network, number: usize) {
        let added = self.add(network, number).await;
        added.assert_success(&["is an active consenter with"]);
    }

    /// Like [`Self::add`], with an explicit address, certificate and options.
    pub(crate) async fn add_with(
        &self,
        number: usize,
        address: &str,
        certificate: &Path,
        options: &[&str],
    ) -> CommandOutput {
        let certificate = certificate.display().to_string();
        let admin = format!("{ORDERER_ORG}/users/Admin@orderer.test/tls");
        let files = ["ca.crt", "client.crt", "client.key"].map(|file| format!("{admin}/{file}"));
        let mut add = vec!["consenter", "add", address, "--tls-cert", &certificate];
        add.extend(["--join", &self.admins[number], "--admin-ca-file", &files[0]]);
        add.extend(["--admin-client-cert", &files[1]]);
        add.extend(["--admin-client-key", &files[2], "--wait"]);
        add.extend(options);
        self.channel(&add).await
    }

    /// Changes an orderer's TLS certificate in the channel to the one in the directory `tls`.
    pub(crate) async fn rotate(
        &self,
        number: usize,
        tls: &Path,
        options: &[&str],
    ) -> CommandOutput {
        let address = self.address(number);
        let certificate = tls.join("server.crt");
        let certificate = certificate.to_str().unwrap();
        let rotate = ["consenter", "rotate", address, "--tls-cert", certificate];
        self.channel(&[&rotate, options].concat()).await
    }

    /// Removes an orderer.
    pub(crate) async fn remove(&self, number: usize) -> CommandOutput {
        self.channel(&["consenter", "remove", self.address(number), "--wait"]).await
    }
}
