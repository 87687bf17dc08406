//! An operator at a shell.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use quorate_testkit::clock;
use tokio::process::Command;

use crate::support::network::{CHANNEL, Network};
use crate::support::until;

/// How a run of the program ended.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) code: i32,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Ended {
    /// It went well, and says all of this.
    pub(crate) fn well(&self, words: &[&str]) -> &Self {
        assert_eq!(self.code, 0, "{}{}", self.out, self.err);
        self.says(words)
    }

    /// It was refused, and says all of this.
    pub(crate) fn refused(&self, words: &[&str]) -> &Self {
        assert_eq!(self.code, 1, "{}{}", self.out, self.err);
        self.says(words)
    }

    /// Whether the command failed because an orderer knew no leader.
    fn failed_without_leader(&self) -> bool {
        let no_block = self.err.contains("no orderer gives a block")
            && self.err.contains("SERVICE_UNAVAILABLE");
        self.code == 1 && (no_block || self.err.contains("knows no leader"))
    }

    fn says(&self, words: &[&str]) -> &Self {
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

/// The administrator of the orderers, who asks one of them first.
pub(crate) struct Operator {
    folder: PathBuf,
    /// Where others reach each orderer.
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
    pub(crate) fn of(network: &Network, first: usize) -> Self {
        let orderers = network.orderers.iter();
        Self {
            folder: network.path().to_owned(),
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

    /// Sits at a machine whose clock is ahead by that much.
    pub(crate) fn at(self, ahead: &'static str) -> Self {
        Self {
            clock: Some(ahead),
            ..self
        }
    }

    /// Looks after another channel.
    pub(crate) fn on(self, channel: &str) -> Self {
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

    /// Where others reach an orderer.
    pub(crate) fn address(&self, number: usize) -> &str {
        &self.addresses[number]
    }

    /// A file beside the others.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// Runs a command as it is.
    pub(crate) async fn run(&self, arguments: &[&str]) -> Ended {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        if let Some(offset) = self.clock {
            clock::shift(command.as_std_mut(), offset);
        }
        let output = command
            .args(arguments)
            .current_dir(&self.folder)
            .env_remove("FABRIC_CFG_PATH")
            .env_remove("CORE_PEER_MSPCONFIGPATH")
            .env_remove("CORE_PEER_LOCALMSPID")
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await
            .unwrap();
        Ended {
            code: output.status.code().unwrap(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }

    /// Runs a command that talks to the orderers, as their administrator.
    pub(crate) async fn channel(&self, arguments: &[&str]) -> Ended {
        let who = [
            "--msp-id",
            "OrdererOrgMSP",
            "--msp-dir",
            &format!("{ORDERER_ORG}/users/Admin@orderer.test/msp"),
        ];
        self.channel_as(arguments, &who).await
    }

    /// The same as the administrator of Org1.
    pub(crate) async fn channel_as_org1(&self, arguments: &[&str]) -> Ended {
        let who = self.org1();
        let who: Vec<&str> = who.iter().map(String::as_str).collect();
        self.channel_as(arguments, &who).await
    }

    /// The options that make somebody the administrator of Org1.
    pub(crate) fn org1(&self) -> [String; 4] {
        [
            "--msp-id".to_owned(),
            "Org1MSP".to_owned(),
            "--msp-dir".to_owned(),
            format!("{ORG1}/users/Admin@org1.test/msp"),
        ]
    }

    /// The commands fail at once if an orderer knows no leader, as after a restart or during an election. Such a command is
    /// repeated. It continues where it stopped, so the result includes the standard output of all attempts.
    async fn channel_as(&self, arguments: &[&str], who: &[&str]) -> Ended {
        let roots = format!("{ORDERER_ORG}/users/Admin@orderer.test/tls/ca.crt");
        let mut all = vec!["channel"];
        all.extend(arguments);
        all.extend(["-c", &self.channel, "-o", self.address(self.first)]);
        all.extend(["--tls-ca", &roots]);
        all.extend(who);
        let mut out = String::new();
        let last = until("the orderers know a leader", async || {
            let ended = self.run(&all).await;
            out.push_str(&ended.out);
            if self.waits_for_leader && ended.failed_without_leader() {
                println!("retrying {arguments:?}: {}", ended.err);
                return None;
            }
            Some(ended)
        })
        .await;
        Ended { out, ..last }
    }

    /// Adds an orderer, lets it join and waits until it orders.
    pub(crate) async fn add(&self, network: &Network, number: usize) -> Ended {
        let certificate = network.orderers[number].tls("server.crt");
        self.add_as(number, self.address(number), &certificate)
            .await
    }

    /// The same, with whatever address and certificate the operator believes it to have.
    pub(crate) async fn add_as(&self, number: usize, address: &str, certificate: &Path) -> Ended {
        self.add_with(number, address, certificate, &[]).await
    }

    /// The same, with more options.
    pub(crate) async fn add_with(
        &self,
        number: usize,
        address: &str,
        certificate: &Path,
        options: &[&str],
    ) -> Ended {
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
    pub(crate) async fn remove(&self, number: usize) -> Ended {
        self.channel(&["consenter", "remove", self.address(number), "--wait"])
            .await
    }
}
