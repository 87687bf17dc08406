//! Runs Fabric's peer without Docker.
//!
//! Its transactions are approvals of chaincode definitions. The built-in `_lifecycle` chaincode
//! endorses them, and the peer validates and commits them like those of any other chaincode.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use quorate_blockstore::{Ledgers, StoredBlock};
use quorate_devtools::local_orderers::ChannelSpec;
use quorate_devtools::process::Process;
use quorate_fabric::proto::common::BlockMetadataIndex;
use quorate_testkit::poll::{until, within};
use quorate_testkit::ports::free_port;
use serde_json::json;
use tokio::sync::watch;

use super::support::{Fabric, ORG1, run};
use crate::cluster::support::{Network, SETTINGS};
use crate::command::CommandOutput;
use crate::orderer_harness::CHANNEL;

/// Channel settings under which each of the peer's transactions gets its own block. The peer
/// cannot validate a transaction that shares a block with the opaque envelopes of a `Load`.
pub(super) const PEER_SETTINGS: ChannelSpec =
    ChannelSpec { preferred_max_bytes: 8 << 10, ..SETTINGS };
/// How long the client waits for a commit before it sends the next transaction. A transaction can
/// be lost in an election.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The validation code of a transaction that the peer has applied to its state.
const VALID: u8 = 0;

/// A peer that has joined the channel. Dropping it kills the process.
pub(super) struct Peer<'a> {
    fabric: &'a Fabric,
    root: PathBuf,
    orderer_ports: Vec<u16>,
    process: Process,
    /// The number of transactions whose writes a query has returned.
    committed: watch::Sender<usize>,
}

impl<'a> Peer<'a> {
    pub(super) async fn start(fabric: &'a Fabric, network: &Network) -> Self {
        fabric.issue(network, "Specs: [{Hostname: peer0, SANS: [127.0.0.1]}]").await;
        let root = network.path().to_owned();
        let keys = root.join(ORG1).join("peers/peer0.org1.test");
        let tls = |name: &str| json!({"file": keys.join("tls").join(name)});
        let [address, chaincode, operations] =
            [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
        let configuration = json!({
            "peer": {
                "id": "peer0",
                "address": address,
                "listenAddress": address,
                "chaincodeListenAddress": chaincode,
                "fileSystemPath": root.join("peer"),
                "localMspId": "Org1MSP",
                "mspConfigPath": keys.join("msp"),
                "BCCSP": {"Default": "SW", "SW": {"Hash": "SHA2", "Security": 256}},
                "tls": {
                    "enabled": true,
                    "cert": tls("server.crt"),
                    "key": tls("server.key"),
                    "rootcert": tls("ca.crt"),
                },
                "gossip": {"orgLeader": true},
                "deliveryclient": {"reConnectBackoffThreshold": "500ms"},
                "handlers": {
                    "endorsers": {"escc": {"name": "DefaultEndorsement"}},
                    "validators": {"vscc": {"name": "DefaultValidation"}},
                },
            },
            "chaincode": {
                // The peer needs Docker or a builder to start. It never calls this one.
                "externalBuilders": [{"name": "unused", "path": root}],
                "system": {"_lifecycle": "enable", "cscc": "enable", "qscc": "enable"},
            },
            "ledger": {"snapshots": {"rootDir": root.join("peer/snapshots")}},
            "operations": {"listenAddress": operations},
            "metrics": {"provider": "disabled"},
        });
        fs::write(root.join("core.yaml"), format!("{configuration:#}")).unwrap();
        let mut process = Process::new(root.join("peer.log"));
        process.spawn(fabric.command(&root, "peer node start").as_std_mut()).unwrap();
        until("the peer serves", async || {
            assert_eq!(process.try_wait().unwrap(), None, "the peer has exited");
            process.output_tail().contains("Started peer")
        })
        .await;
        let orderers = network.orderers.iter();
        let peer = Self {
            fabric,
            root,
            orderer_ports: orderers.map(|orderer| orderer.ports.general).collect(),
            process,
            committed: watch::Sender::new(0),
        };
        peer.client("channel join -b genesis.block").await.assert_success(&[]);
        peer
    }

    /// Runs a client subcommand of `peer` as the organisation's administrator.
    async fn client(&self, line: &str) -> CommandOutput {
        let admin = self.root.join(ORG1).join("users/Admin@org1.test/msp");
        let mut command = self.fabric.command(&self.root, &format!("peer {line}"));
        run(command.env("CORE_PEER_MSPCONFIGPATH", admin)).await
    }

    /// Submits one transaction after another, to each orderer in turn, until it is cancelled.
    pub(super) async fn transact(&self) {
        let padding = "x".repeat(PEER_SETTINGS.preferred_max_bytes as usize);
        for (number, port) in self.orderer_ports.iter().cycle().enumerate() {
            let definition = format!("-C {CHANNEL} --name contract{number} --sequence 1");
            // The peer cannot build events for blocks that contain the envelopes of a `Load`.
            let approve = format!(
                "lifecycle chaincode approveformyorg {definition} --version 1 --waitForEvent=false \
                 --package-id {padding} -o 127.0.0.1:{port} --tls --cafile \
                 crypto/ordererOrganizations/orderer.test/tlsca/tlsca.orderer.test-cert.pem"
            );
            let query = format!("lifecycle chaincode queryapproved {definition}");
            let is_committed = async || self.client(&query).await.code == 0;
            let submitted = self.client(&approve).await;
            if submitted.code != 0 {
                println!(
                    "transaction {number}: {}",
                    submitted.err.lines().last().unwrap_or_default()
                );
            } else if within(COMMIT_TIMEOUT, "it commits", is_committed).await.is_ok() {
                self.committed.send_modify(|count| *count += 1);
            }
        }
    }

    /// Waits until [`Self::transact`] has committed one more transaction per orderer.
    pub(super) async fn wait_for_commits(&self) {
        let goal = *self.committed.borrow() + self.orderer_ports.len();
        until("the peer commits", async || *self.committed.borrow() >= goal).await;
    }

    /// Stops the peer, and checks that its block files contain `chain` and the valid transactions.
    pub(super) async fn check_ledger(mut self, chain: &[StoredBlock]) {
        let last = format!("Committed block [{}]", chain.len() - 1);
        let log = || fs::read_to_string(self.root.join("peer.log")).unwrap();
        until("the peer has all blocks", async || log().contains(&last)).await;
        self.process.kill().unwrap();
        let ledgers = Ledgers::open(&self.root.join("peer/ledgersData/chains")).unwrap();
        let store = ledgers.get(CHANNEL).unwrap().unwrap();
        let mut valid = 0;
        for expected in &chain[1..] {
            let block = store.read(expected.number()).unwrap().unwrap().block();
            assert_eq!(block.header.as_ref(), Some(expected.header()));
            assert_eq!(block.data, expected.block().data);
            let metadata = block.metadata.unwrap().metadata;
            let codes = &metadata[BlockMetadataIndex::TransactionsFilter as usize];
            valid += codes.iter().filter(|code| **code == VALID).count();
        }
        println!("the peer has {valid} valid transactions");
        assert!(valid >= *self.committed.borrow());
    }
}
