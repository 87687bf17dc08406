//! The notary cluster demo: two parties pay each other while the cluster loses a machine and a
//! worker's database, and a thief attempts a double spend at each worker.

use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result};
use quorate_cash::Currency;
use quorate_ledger::{HashedTxId, NotaryError};
use quorate_rpc::Client;

use super::monitors::VaultMonitor;
use super::payers::{self, Payers};
use super::thief::Thief;
use super::timeline::Timeline;
use super::{PARTY_A, PARTY_B, print_verdict, shut_down};
use crate::local_network::{NetworkSpec, NodeSpec};
use crate::local_notary_cluster::{LocalNotaryCluster, WORKERS};

pub(super) async fn run(mut plan: NetworkSpec) -> Result<ExitCode> {
    let started_at = Instant::now();
    println!(
        "PartyA and PartyB pay each other. Their notary is a generated cluster of three machines.\n\
         Each machine runs an orderer, and a worker with a SQLite database of its own.\n"
    );
    plan.nodes = ["Thief", PARTY_A, PARTY_B].map(NodeSpec::single).into();
    let mut cluster = LocalNotaryCluster::prepare(&plan)?;
    let thief = Thief::start(&cluster.network.nodes.remove(0))?;
    let mut demo = Demo::start(cluster).await?;
    let machine = demo.kill_leader().await?;
    demo.wipe_and_restart(machine).await?;
    demo.attempt_double_spends(&thief).await?;
    demo.compare().await?;
    thief.stop().await;

    let cluster = &mut demo.cluster;
    cluster.stop().await?;
    let addresses = [PARTY_A, PARTY_B].map(|party| cluster.network.node(party).rpc_address());
    shut_down(&mut cluster.network, &addresses).await?;
    if cluster.network.is_kept() && cluster.network.postgres.is_none() {
        println!("The workers also need the orderers:");
        for orderer in &cluster.orderers {
            let directory = orderer.directory().display();
            println!("  FABRIC_CFG_PATH={directory} quorate orderer");
        }
    }
    let subject = "Refusals, digests, ledgers and balances";
    Ok(print_verdict(demo.timeline.is_correct(), subject, started_at))
}

struct Demo {
    payers: Payers,
    cluster: LocalNotaryCluster,
    /// The clients of PartyA and PartyB.
    clients: [Client; 2],
    vault: VaultMonitor,
    timeline: Timeline,
}

impl Demo {
    async fn start(mut cluster: LocalNotaryCluster) -> Result<Self> {
        cluster.start().await?;
        println!("  name      process  port   operations");
        let orderers = cluster.orderers.iter().map(|it| {
            let process = it.pid().unwrap_or_default();
            (&it.label, process, it.ports.general, it.ports.operations)
        });
        let nodes = cluster.network.nodes.iter();
        let nodes = nodes.map(|it| (&it.label, it.pid(), it.ports.p2p, it.ports.operations));
        for (label, process, port, operations) in nodes.chain(orderers) {
            println!("  {label:<9} {process:<8} {port:<6} {operations}");
        }
        let clients = [
            cluster.network.node(PARTY_A).client().await?,
            cluster.network.node(PARTY_B).client().await?,
        ];
        let currency: Currency = "GBP".parse()?;
        payers::issue(&clients, currency).await?;
        let mut demo = Self {
            vault: VaultMonitor::follow(&clients[1]).await?,
            payers: Payers::start(&mut cluster.network, &clients, currency),
            cluster,
            clients,
            timeline: Timeline::start(),
        };
        demo.timeline.start_step("Both parties start paying");
        demo.payers.report(&mut demo.timeline).await?;
        Ok(demo)
    }

    /// Kills the machine of the Raft leader, and returns its index.
    async fn kill_leader(&mut self) -> Result<usize> {
        let machine = self.cluster.leader().await?;
        let orderer = &self.cluster.orderers[machine].label;
        let worker = WORKERS[machine];
        let title = format!("kill -9 of {orderer}, which is the Raft leader, and of {worker}");
        self.timeline.start_step(&title);
        self.cluster.kill(machine)?;
        self.timeline.record_now("both are dead".to_owned());
        let leader = &self.cluster.orderers[self.cluster.leader().await?].label;
        let text = format!("{leader} is the new leader");
        self.timeline.record_now(text);
        self.payers.report(&mut self.timeline).await?;
        Ok(machine)
    }

    async fn wipe_and_restart(&mut self, machine: usize) -> Result<()> {
        let worker = WORKERS[machine];
        let title = format!("The database of {worker} is wiped, and the machine is restarted");
        self.timeline.start_step(&title);
        self.cluster.wipe_database(machine)?;
        let text = "the database files are deleted".to_owned();
        self.timeline.record_now(text);
        self.cluster.start().await?;
        let text = format!("{worker} has rebuilt its spent states from the channel, and signs");
        self.timeline.record_now(text);
        self.payers.report(&mut self.timeline).await
    }

    /// The first payment precedes the wipe, so the wiped worker knows it only from the channel.
    async fn attempt_double_spends(&mut self, thief: &Thief) -> Result<()> {
        let title = "A thief asks each worker to spend the inputs of the first payment again";
        self.timeline.start_step(title);
        let first = self.payers.first().context("no payment has completed")?;
        self.vault.wait_for_transaction(first).await?;
        let payment = self.clients[1].transaction(first).await?.signed;
        let consumer = HashedTxId::of(&first);
        for (machine, label) in WORKERS.into_iter().enumerate() {
            let worker = self.cluster.worker(machine);
            match thief.spend_again(payment.wire(), worker).await? {
                Some(NotaryError::Conflict { consumed, .. })
                    if consumed.values().any(|by| by.tx_hash == consumer) =>
                {
                    let text = format!("{label} refused: its signed conflict names that payment");
                    self.timeline.record_now(text);
                }
                Some(error) => self.timeline.check(false, &format!("{label} responded: {error}")),
                None => self.timeline.check(false, &format!("{label} signed the double spend")),
            }
        }
        self.payers.report(&mut self.timeline).await
    }

    async fn compare(&mut self) -> Result<()> {
        let timeline = &mut self.timeline;
        timeline.start_step("Final consistency checks");
        let clients = self.clients.each_ref();
        self.payers.audit(timeline, clients, &mut self.vault).await?;
        let statuses = self.cluster.settled_statuses().await?;
        for (label, status) in WORKERS.iter().zip(&statuses) {
            let text = format!("digest {} after {} pages", status.digest, status.pages);
            timeline.print_note(label, &text);
        }
        let agree = statuses.iter().all(|it| it.digest == statuses[0].digest);
        timeline.check(agree, "the workers' digests differ");
        Ok(())
    }
}
