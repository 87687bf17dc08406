//! The nodes of a corpus: a notary and two members that were stopped during their payments, and the
//! backup of a third member.

use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate_cash::Payment;
use quorate_devtools::local_network::{Engine, LocalNode, NodeSpec};
use quorate_flow::Flow as _;
use quorate_rpc::api::ClientId;
use quorate_testkit::poll::within;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::Instant;

use super::corpus::{pack, reader, unpack, writer};
use crate::faults::support::consistency::{NodeDatabase, audit, wait_until_idle};
use crate::faults::support::network::Network;
use crate::faults::support::payments::{CURRENCY, ClientIdStatus, Payer, Settled};
use crate::faults::support::{TIMEOUT, ensure_contains, wait_for_synchronous_deposits};

const NODES: &str = "nodes.tar.gz";
const BACKUP: &str = "backup.tar.gz";
const PAYMENTS: &str = "payments.json";

/// The nodes whose base directories are in the corpus.
const STOPPED: [&str; 3] = ["Notary", "PartyA", "PartyB"];
/// The node of which the corpus has only a backup.
const BACKED_UP: &str = "PartyC";

/// What one member has issued and paid to another, in minor units.
#[derive(Serialize, Deserialize)]
struct Paid {
    payer: String,
    recipient: String,
    issued: i64,
    /// The client id and the amount of each payment, finished or not.
    payments: Vec<(String, i64)>,
}

impl Paid {
    fn new(payer: &Payer) -> Self {
        Self {
            payer: payer.organisation.to_owned(),
            recipient: payer.recipient.organisation().to_owned(),
            issued: payer.issued,
            payments: Vec::new(),
        }
    }

    /// Starts a payment of whole currency units, and does not wait for its result.
    async fn start(&mut self, payer: &Payer, units: i64) -> Result<()> {
        let client_id = format!("to {} {units}", self.recipient);
        let arguments = json!({
            "amount": units.to_string(), "currency": CURRENCY, "recipient": payer.recipient
        });
        let id = ClientId::new(client_id.as_str())?;
        payer.client.start_flow_with_client_id(id, Payment::NAME, arguments).await?;
        self.payments.push((client_id, 100 * units));
        Ok(())
    }

    /// Waits for the results of the payments. A payment that the node has lost is not repeated.
    async fn settle(&self, payer: &Payer) -> Result<Vec<Settled>> {
        let mut settled = Vec::new();
        for (client_id, quantity) in self.payments.iter().cloned() {
            match payer.status(&client_id).await? {
                ClientIdStatus::Completed(tx) => {
                    settled.push(Settled { client_id, tx, quantity, elapsed: Duration::ZERO });
                }
                other => bail!("the payment '{client_id}' of {} is {other:?}", self.payer),
            }
        }
        Ok(settled)
    }
}

fn plan() -> Vec<NodeSpec> {
    // By default, the lease history would contain the name of the host.
    let name = "enterpriseConfiguration.mutualExclusionConfiguration.machineName = corpus";
    let members = STOPPED.into_iter().chain([BACKED_UP]);
    members.map(|member| NodeSpec::single(member).with_config(name)).collect()
}

/// Returns a payer for cash that `from` already has.
fn existing_payer(network: &mut Network, from: &str, to: &str, issued: i64) -> Result<Payer> {
    let organisation = network.node(from).organisation;
    Ok(Payer {
        client: network.client(from)?,
        organisation,
        recipient: network.node(to).name.clone(),
        issued,
        prefix: organisation,
        timeouts_start: Arc::new(Mutex::new(Some(Instant::now()))),
    })
}

async fn stop(node: &mut LocalNode) -> Result<()> {
    node.signal(Signal::TERM)?;
    ensure!(node.wait_for_exit().await?.success(), "{}", node.tail());
    Ok(())
}

async fn pending_work(node: &LocalNode) -> Result<String> {
    NodeDatabase::open(&node.database).await?.pending_work().await
}

async fn wait_for_pending(node: &LocalNode, work: &str) -> Result<()> {
    let description = format!("{} has {work}", node.label);
    let waited = within(TIMEOUT, &description, async || {
        ensure_contains(&pending_work(node).await?, &[work])
    });
    Ok(waited.await?)
}

/// Writes the nodes, the backup and the list of payments into `corpus`.
pub(super) async fn write(corpus: &Path) -> Result<()> {
    let mut network = Network::with_program(writer, Engine::Sqlite, &plan())?;
    network.start().await?;
    let a_to_b = Payer::new(&network, "PartyA", "PartyB", 4).await?;
    let b_to_a = Payer::new(&network, "PartyB", "PartyA", 4).await?;
    let a_to_c = existing_payer(&mut network, "PartyA", BACKED_UP, 0)?;
    let mut paid = [&a_to_b, &b_to_a, &a_to_c].map(Paid::new);
    paid[0].start(&a_to_b, 1).await?;
    paid[1].start(&b_to_a, 2).await?;
    paid[2].start(&a_to_c, 4).await?;
    wait_until_idle(&network).await?;

    let backup = network.path().join("backup").display().to_string();
    network.node(BACKED_UP).run(&["backup", "--to", &backup])?;
    // The backup lacks this payment, so a recovery must fetch it.
    paid[2].start(&a_to_c, 8).await?;
    wait_until_idle(&network).await?;

    // The offer of this payment is queued for PartyB.
    stop(network.node("PartyB")).await?;
    wait_for_synchronous_deposits().await;
    paid[0].start(&a_to_b, 16).await?;
    wait_for_pending(network.node("PartyA"), "messages to send").await?;
    // PartyB's responder starts, and both flows then wait for the notary.
    stop(network.node("Notary")).await?;
    network.node("PartyB").start().await?;
    wait_for_pending(network.node("PartyB"), "flows").await?;
    stop(network.node("PartyB")).await?;
    stop(network.node("PartyA")).await?;
    // The offer of this payment is queued for PartyA.
    network.node("Notary").start().await?;
    network.node("PartyB").start().await?;
    paid[1].start(&b_to_a, 32).await?;
    wait_for_pending(network.node("PartyB"), "messages to send").await?;
    wait_for_pending(network.node("PartyB"), "locked states").await?;
    stop(network.node("PartyB")).await?;
    // PartyA continues its payment as far as it can without PartyB, and starts another.
    network.node("PartyA").start().await?;
    paid[0].start(&a_to_b, 64).await?;
    wait_for_pending(network.node("PartyA"), "messages to send").await?;
    network.terminate().await?;

    pack(network.path(), &STOPPED, &corpus.join(NODES))?;
    pack(network.path(), &["backup"], &corpus.join(BACKUP))?;
    fs::write(corpus.join(PAYMENTS), serde_json::to_string_pretty(&paid)? + "\n")?;
    network.finish().await
}

/// Gives each node the ports that this test has reserved, as an operator changes an address. The
/// rest of each `node.conf` stays as the corpus has it.
fn move_to_reserved_ports(network: &Network) -> Result<()> {
    for node in &network.nodes {
        let stored = fs::read_to_string(node.directory.join("node.conf"))?;
        let lines = node.configuration.lines().filter(|line| line.contains("127.0.0.1:"));
        node.configure(&format!("{stored}\n{}\n", Vec::from_iter(lines).join("\n")))?;
        node.run(&["generate-node-info"])?;
        let mut files = fs::read_dir(&node.directory)?.flatten();
        let file = files.find(|it| it.file_name().to_string_lossy().starts_with("nodeInfo-"));
        let file = file.context("the node has no node info file")?;
        for peer in &network.nodes {
            let directory = peer.directory.join("additional-node-infos");
            fs::copy(file.path(), directory.join(file.file_name()))?;
        }
    }
    Ok(())
}

/// Finishes the payments of `corpus`, recovers the member from its backup, and checks the books.
pub(super) async fn resume(corpus: &Path) -> Result<()> {
    let mut network = Network::with_program(reader, Engine::Sqlite, &plan())?;
    for node in &network.nodes {
        fs::remove_dir_all(&node.directory)?;
    }
    unpack(&corpus.join(NODES), network.path())?;
    unpack(&corpus.join(BACKUP), network.path())?;
    let backup = network.path().join("backup").display().to_string();
    network.node(BACKED_UP).run(&["restore", "--from", &backup])?;
    move_to_reserved_ports(&network)?;
    for member in ["PartyA", "PartyB"] {
        let pending = pending_work(network.node(member)).await?;
        println!("{member} has {pending}");
        ensure_contains(&pending, &["flows", "journal rows", "messages to send"])?;
    }

    for member in STOPPED {
        network.node(member).spawn()?;
    }
    for member in STOPPED {
        network.node(member).wait_until_active().await?;
    }
    let mut books = Vec::new();
    for paid in serde_json::from_slice::<Vec<Paid>>(&fs::read(corpus.join(PAYMENTS))?)? {
        let payer = existing_payer(&mut network, &paid.payer, &paid.recipient, paid.issued)?;
        let settled = paid.settle(&payer).await?;
        books.push((payer, settled));
    }

    let restored = network.node(BACKED_UP);
    ensure_contains(&restored.run(&["recover"])?, &["Nothing is known to be missing"])?;
    restored.start().await?;
    // This needs the coin from the backup and the recovered one. PartyB must verify their history.
    let payer = existing_payer(&mut network, BACKED_UP, "PartyB", 0)?;
    let settled = vec![payer.pay(1, 1_100).await?];
    books.push((payer, settled));

    let books = Vec::from_iter(books.iter().map(|(payer, settled)| (payer, &settled[..])));
    audit(&network, &books).await?;
    network.finish().await
}
