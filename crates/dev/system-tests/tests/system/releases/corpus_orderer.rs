//! The orderer of a corpus: a sole consenter with its ledger, WAL and Raft snapshots.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, anyhow, ensure};
use quorate_blockstore::StoredBlock;
use quorate_blockstore::verify::ChainVerifier;
use quorate_devtools::local_network::{Program, run};
use quorate_devtools::local_orderers::{ChannelSpec, ORDERER_MSP, Ports, write_configtx};
use quorate_fabric::msp::LocalMsp;
use quorate_identity::SecureHash;
use quorate_orderer_admin::grpc::{SeekRequest, SeekTarget};
use quorate_testkit::test_dir::TestDir;

use super::corpus::{pack, reader, unpack, writer};
use crate::cluster::support::SETTINGS;
use crate::orderer_harness::client::OrdererClient;
use crate::orderer_harness::{CHANNEL, Orderer};

const ARCHIVE: &str = "orderer.tar.gz";
/// The SHA-256 hash of each block as Deliver returned it, one on each line.
const BLOCKS: &str = "blocks.txt";

const TRANSACTION_BYTES: usize = 2_000;
/// A snapshot after every few transactions.
const CHANNEL_SPEC: ChannelSpec = ChannelSpec { snapshot_bytes: 12_000, ..SETTINGS };

const CRYPTO_CONFIG: &str = "
OrdererOrgs:
  - Name: OrdererOrg
    Domain: orderer.test
    EnableNodeOUs: true
    Specs: [{ Hostname: orderer0, SANS: [localhost, 127.0.0.1] }]
PeerOrgs:
  - { Name: Org1, Domain: org1.test, EnableNodeOUs: true, Template: { Count: 0 } }
";

struct SoleConsenter {
    orderer: Orderer,
    client: OrdererClient,
    admin: LocalMsp,
}

impl SoleConsenter {
    /// Starts the orderer whose keys and data are in `root`.
    async fn start(program: Program, root: &Path) -> Result<Self> {
        let crypto = root.join("crypto");
        let mut orderer = Orderer::new(0, root, &crypto, Ports::reserve());
        // This process has the real clock, so it would reject the orderer's certificate, and the
        // orderer would reject the time in its requests.
        let tls = orderer.tls("");
        let port = orderer.use_cluster_listener(&tls);
        orderer.set("GENERAL_TLS_ENABLED", "false");
        orderer.set("GENERAL_AUTHENTICATION_TIMEWINDOW", "1000000h");
        orderer.set("QUORATE_ACK", "committed");
        orderer.spawn_with(program("orderer"))?;
        orderer.wait_until_listening().await;
        let admin = crypto.join("ordererOrganizations/orderer.test/users/Admin@orderer.test/msp");
        let admin = LocalMsp::load(&admin, ORDERER_MSP)?;
        Ok(Self { orderer, client: OrdererClient::plaintext(port), admin })
    }

    /// Orders `count` transactions, each in a block of its own, and returns the verified chain.
    async fn append(&self, count: usize) -> Result<Vec<StoredBlock>> {
        self.orderer.wait_until_ready().await;
        self.client.submit_large(0..count, TRANSACTION_BYTES, &self.admin).await;
        let request = SeekRequest::new(CHANNEL, SeekTarget::Oldest, SeekTarget::Newest);
        let chain = self.client.deliver(request, &self.admin).await.map_err(|it| anyhow!(it))?;
        let blocks = Vec::from_iter(chain.iter().map(StoredBlock::block));
        ChainVerifier::new(CHANNEL, None, None).verify(&blocks)?;
        Ok(chain)
    }

    async fn stop(mut self) -> Result<()> {
        ensure!(self.orderer.stop().await.success(), "{}", self.orderer.log());
        Ok(())
    }
}

fn hashes(chain: &[StoredBlock]) -> Vec<String> {
    chain.iter().map(|block| SecureHash::sha256(block.encoded()).to_string()).collect()
}

/// Writes the orderer's directories and the list of its blocks into `corpus`.
pub(super) async fn write(corpus: &Path) -> Result<()> {
    let directory = TestDir::new()?;
    let root = directory.path();
    let tool = |subcommand: &str, arguments: &str| -> Command {
        let mut command = writer(subcommand);
        command.args(arguments.split(' ')).current_dir(root);
        command
    };
    fs::write(root.join("crypto.yaml"), CRYPTO_CONFIG)?;
    run(&mut tool("keys", "generate fabric --config crypto.yaml --output crypto"))?;
    let consenter = SoleConsenter::start(writer, root).await?;
    write_configtx(root, &[&consenter.orderer], &CHANNEL_SPEC)?;
    let genesis = format!("genesis --profile Local -c {CHANNEL} --output-block genesis.block");
    run(&mut tool("channel", &genesis))?;
    run(tool("channel", "join -b genesis.block").args(consenter.orderer.admin_options()))?;
    let chain = consenter.append(11).await?;
    consenter.stop().await?;

    pack(root, &["crypto", "orderer0/data"], &corpus.join(ARCHIVE))?;
    Ok(fs::write(corpus.join(BLOCKS), hashes(&chain).join("\n") + "\n")?)
}

/// Starts the orderer of `corpus`. It must serve the same blocks, and continue their chain.
pub(super) async fn resume(corpus: &Path) -> Result<()> {
    let directory = TestDir::new()?;
    let root = directory.path();
    unpack(&corpus.join(ARCHIVE), root)?;
    // The orderer could also start from its blocks alone.
    for part in ["wal/_log".to_owned(), format!("snap/{CHANNEL}")] {
        let mut files = fs::read_dir(root.join("orderer0/data").join(&part))?;
        ensure!(files.next().is_some(), "{part} is empty");
    }
    let listed = fs::read_to_string(corpus.join(BLOCKS))?;
    let old = Vec::from_iter(listed.lines());

    let consenter = SoleConsenter::start(reader, root).await?;
    let served = hashes(&consenter.append(5).await?);
    ensure!(served.len() == old.len() + 5, "{} blocks follow {}", served.len(), old.len());
    ensure!(served[..old.len()] == old[..], "the old blocks have changed");
    consenter.stop().await
}
