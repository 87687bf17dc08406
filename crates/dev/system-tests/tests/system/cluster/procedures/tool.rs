//! Runs `quorate` commands as an operator would.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use quorate_testkit::clock;
use tokio::process::Command;

use crate::cluster::support::network::{CHANNEL, Network};
use crate::cluster::support::until;

/// The exit code and output of a command.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl CommandOutput {
    /// Asserts that the command succeeded and printed all the given strings.
    pub(crate) fn assert_success(&self, words: &[&str]) -> &Self {
        assert_eq!(self.code, 0, "{}{}", self.out, self.err);
        self.assert_contains(words)
    }

    /// Asserts that the command exited with code 1 and printed all the given strings.
    pub(crate) fn assert_failure(&self, words: &[&str]) -> &Self {
        assert_eq!(self.code, 1, "{}{}", self.out, self.err);
        self.assert_contains(words)
    }

    /// Whether the command failed because an orderer knew no leader.
    fn failed_without_leader(&self) -> bool {
        let no_block = self.err.contains("cannot fetch a block from any orderer")
            && self.err.contains("SERVICE_UNAVAILABLE");
        self.code == 1 && (no_block || self.err.contains("knows no leader"))
    }

    fn assert_contains(&self, words: &[&str]) -> &Self {
        for word in words {
            assert!(
                self.out.contains(word) || self.err.contains(word),
                "no {word:?} in:\n{}{}",
                self.out,
                self.err
            );
        }
        self
    }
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
const ORG1: &str = "crypto/peerOrganizations/org1.test";

impl Operator {
    pub(crate) fn new(network: &Network, first: usize) -> Self {
        let orderers = network.orderers.iter();
        Self {
            dir: network.path().to_owned(),
            addresses: orderers
                .clone()
                .map(|orderer| format!("127.0.0.1:{}", orderer.cluster))
                .collect(),
            admins: orderers
                .map(|orderer| format!("127.0.0.1:{}", orderer.admin))
                .collect(),
            first,
            channel: CHANNEL.to_owned(),
            clock: None,
            waits_for_leader: true,
        }
    }

    /// Runs commands with the clock shifted by the given offset.
    pub(crate) fn with_clock_offset(self, ahead: &'static str) -> Self {
        Self {
            clock: Some(ahead),
            ..self
        }
    }

    /// Selects the channel that commands apply to.
    pub(crate) fn for_channel(self, channel: &str) -> Self {
        Self {
            channel: channel.to_owned(),
            ..self
        }
    }

    /// Runs each command once. For tests that expect the channel to have no leader.
    pub(crate) fn without_retries(self) -> Self {
        Self {
            waits_for_leader: false,
            ..self
        }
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
        let mut command = Command::new(crate::binary());
        if let Some(offset) = self.clock {
            clock::shift(command.as_std_mut(), offset);
        }
        let output = command
            .args(arguments)
            .current_dir(&self.dir)
            .env_remove("FABRIC_CFG_PATH")
            .env_remove("CORE_PEER_MSPCONFIGPATH")
            .env_remove("CORE_PEER_LOCALMSPID")
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await
            .unwrap();
        CommandOutput {
            code: output.status.code().unwrap(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }

    /// Runs a `quorate channel` command as the orderer administrator.
    pub(crate) async fn channel(&self, arguments: &[&str]) -> CommandOutput {
        let identity = [
            "--msp-id",
            "OrdererOrgMSP",
            "--msp-dir",
            &format!("{ORDERER_ORG}/users/Admin@orderer.test/msp"),
        ];
        self.channel_as(arguments, &identity).await
    }

    /// Runs a `quorate channel` command as the Org1 administrator.
    pub(crate) async fn channel_as_org1(&self, arguments: &[&str]) -> CommandOutput {
        let identity = self.org1();
        let identity: Vec<&str> = identity.iter().map(String::as_str).collect();
        self.channel_as(arguments, &identity).await
    }

    /// Returns the options that select the Org1 administrator's identity.
    pub(crate) fn org1(&self) -> [String; 4] {
        [
            "--msp-id".to_owned(),
            "Org1MSP".to_owned(),
            "--msp-dir".to_owned(),
            format!("{ORG1}/users/Admin@org1.test/msp"),
        ]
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
            if self.waits_for_leader && outcome.failed_without_leader() {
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
        self.add_as(number, self.address(number), &certificate)
            .await
    }

    /// Like [`Self::add`], with an explicit address and certificate.
    pub(crate) async fn add_as(
        &self,
        number: usize,
        address: &str,
        certificate: &Path,
    ) -> CommandOutput {
        self.add_with(number, address, certificate, &[]).await
    }

    /// Like [`Self::add_as`], with additional options.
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
        let add = [
            "consenter",
            "add",
            address,
            "--tls-cert",
            &certificate,
            "--join",
            &self.admins[number],
            "--admin-ca-file",
            &files[0],
            "--admin-client-cert",
            &files[1],
            "--admin-client-key",
            &files[2],
            "--wait",
        ];
        self.channel(&[&add, options].concat()).await
    }

    /// Removes an orderer.
    pub(crate) async fn remove(&self, number: usize) -> CommandOutput {
        self.channel(&["consenter", "remove", self.address(number), "--wait"])
            .await
    }
}
