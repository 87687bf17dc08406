//! The disaster recovery drill: a lagging replica is promoted, first for a payer and then for the
//! notary. Each detects its loss, stops, and is recovered with the commands that an operator uses.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Result;
use quorate_cash::{Amount, Currency, Issue, IssueResult, Payment, PaymentResult};
use quorate_ledger::TxId;
use quorate_rpc::Client;
use quorate_testkit::postgres::ReplicationMode;
use serde_json::{Value, json};

use super::{
    HumanDuration, NOTARY, PARTY_A, PARTY_B, SETTLE_TIMEOUT, count_unfinished_flows, print_nodes,
    print_verdict, run_flow, shut_down,
};
use crate::holdings;
use crate::local_network::{LocalNetwork, NetworkSpec, NodeSpec};

/// The amount that PartyA issues to itself, in pounds.
const ISSUED: i64 = 100;
/// The number of payments of one pound that each failover loses.
const LOST_PAYMENTS: usize = 10;

pub(super) async fn run(mut plan: NetworkSpec) -> Result<ExitCode> {
    let started_at = Instant::now();
    println!("PartyA and the notary each have a PostgreSQL primary with an asynchronous replica.");
    println!();
    let replicated = |name| NodeSpec::single(name).with_replica(ReplicationMode::Asynchronous);
    plan.nodes = vec![replicated(NOTARY), replicated(PARTY_A), NodeSpec::single(PARTY_B)];
    let mut network = LocalNetwork::prepare(&plan)?;
    network.start().await?;
    print_nodes(&network, "node", 8);
    let mut drill = Drill {
        payer: network.node(PARTY_A).client().await?,
        payee: network.node(PARTY_B).client().await?,
        network,
        currency: "GBP".parse()?,
        payments: BTreeSet::new(),
        correct: true,
    };
    let arguments = json!({ "amount": ISSUED.to_string(), "currency": drill.currency });
    run_flow::<Issue, IssueResult>(&drill.payer, arguments).await?;
    for victim in [PARTY_A, NOTARY] {
        drill.lose_payments(victim).await?;
        drill.recover(victim).await?;
        drill.pay(1).await?;
        println!("    paid         once more after the recovery");
        drill.compare_ledgers().await?;
    }
    shut_down(&mut drill.network, &[]).await?;
    Ok(print_verdict(drill.correct, "Both ledgers", started_at))
}

struct Drill {
    network: LocalNetwork,
    payer: Client,
    payee: Client,
    currency: Currency,
    /// The transactions of the payments that the client saw complete.
    payments: BTreeSet<TxId>,
    correct: bool,
}

impl Drill {
    async fn pay(&mut self, count: usize) -> Result<()> {
        let recipient = self.network.node(PARTY_B).name.clone();
        for _ in 0..count {
            let arguments =
                json!({ "amount": "1", "currency": self.currency, "recipient": recipient });
            let (paid, _) = run_flow::<Payment, PaymentResult>(&self.payer, arguments).await?;
            self.payments.insert(paid.tx);
        }
        Ok(())
    }

    async fn lose_payments(&mut self, victim: &str) -> Result<()> {
        println!("\nThe database of {victim} fails over to a replica that lags behind");
        let (primary, replica) = self.network.node(victim).servers()?;
        replica.catch_up_with(&primary)?;
        replica.cut_replication();
        self.pay(LOST_PAYMENTS).await?;
        println!("    paid         {LOST_PAYMENTS} times 1.00 GBP while replication was cut");
        let node = self.network.node(victim);
        node.fail_over_database()?;
        println!("    promoted     the replica, after a crash of the primary");
        let promoted_at = Instant::now();
        let health: Value = serde_json::from_str(&node.wait_for_quarantine().await?)?;
        let elapsed = HumanDuration(promoted_at.elapsed());
        let reason = health["failed_checks"][0]["reason"].as_str();
        println!("    detected     after {elapsed}; /healthz reports:");
        println!("      {}", reason.unwrap_or_default());
        Ok(())
    }

    async fn recover(&mut self, victim: &str) -> Result<()> {
        let node = self.network.node(victim);
        let started_at = Instant::now();
        if victim == NOTARY {
            for command in ["recover", "resume"] {
                print_command("notary", command, &node.run_notary(&[command])?);
            }
        } else {
            print_command("node", "recover", &node.run(&["recover"])?);
        }
        node.wait_until_active().await?;
        let elapsed = HumanDuration(started_at.elapsed());
        println!("    recovered    in {elapsed}, and the same process serves again");
        Ok(())
    }

    /// Checks the balances, and that the payee holds exactly the payments that the client saw.
    async fn compare_ledgers(&mut self) -> Result<()> {
        let clients = [&self.payer, &self.payee];
        let paid = 100 * self.payments.len() as i64;
        let expected = [100 * ISSUED - paid, paid];
        let [a, b] = holdings::settle(clients, self.currency, expected, SETTLE_TIMEOUT).await?;
        let received: BTreeSet<TxId> = b.states.iter().map(|state| state.tx).collect();
        let flows = count_unfinished_flows(clients).await?;
        self.correct &=
            [a.quantity, b.quantity] == expected && received == self.payments && flows == 0;
        let [a, b] = [a, b].map(|holdings| Amount::new(holdings.quantity, self.currency));
        println!(
            "    compared     {PARTY_A} has {a}; {PARTY_B} has {b} from {} of {} payments; \
             {flows} flows are unfinished",
            received.intersection(&self.payments).count(),
            self.payments.len()
        );
        Ok(())
    }
}

fn print_command(group: &str, command: &str, output: &str) {
    println!("    $ quorate {group} {command}");
    for line in output.lines() {
        println!("      {line}");
    }
}
