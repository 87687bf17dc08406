//! The cash demo: three nodes issue and pay cash, are killed and recover.
//!
//! Each step prints its transactions and the resulting balances of both parties. At the end, the
//! vaults are compared with the reported results. A wrong balance fails the demo.

use std::collections::BTreeSet;
use std::fmt;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Result;
use quorate_cash::{
    Amount, Currency, Issue, IssueAndPay, IssueAndPayResult, IssueIou, IssueIouResult, IssueResult,
    Payment, PaymentResult, SettleIou, SettleIouResult,
};
use quorate_flow::Flow;
use quorate_ledger::TxId;
use quorate_rpc::Client;
use quorate_rpc::api::ClientId;
use serde_json::json;

use super::{
    FLOW_TIMEOUT, HumanDuration, NOTARY, PARTY_A, PARTY_B, SETTLE_TIMEOUT, balance_mismatch,
    count_unfinished_flows, print_nodes, print_verdict, run_flow, shut_down,
};
use crate::holdings;
use crate::local_network::{LocalNetwork, NetworkSpec};

/// Number of concurrent payments during which a node is killed.
const PAYMENTS: usize = 20;
/// Number of the demo's concurrent payments that complete before a node is killed.
const PAYMENTS_BEFORE_KILL: usize = 5;

pub(super) async fn run(plan: &NetworkSpec) -> Result<ExitCode> {
    let started_at = Instant::now();
    println!("Two parties and a notary run as three local processes, each with its own");
    println!("{} database, keys and ports.", plan.engine.name());
    println!();
    let mut demo = CashDemo::start(plan).await?;
    demo.issue().await?;
    demo.pay().await?;
    demo.pay_back().await?;
    demo.settle().await?;
    for victim in [PARTY_B, PARTY_A, NOTARY] {
        demo.kill_during_payments(victim).await?;
    }
    let correct = demo.compare_vaults().await?;
    let rpc_address = format!("127.0.0.1:{}", demo.network.node(PARTY_A).ports.rpc);
    shut_down(&mut demo.network, &[rpc_address]).await?;
    Ok(print_verdict(correct, "All balances", started_at))
}

/// The state of the cash demo: the network, an RPC client for each party and the expected balances.
struct CashDemo {
    network: LocalNetwork,
    client_a: Client,
    client_b: Client,
    currency: Currency,
    /// The expected balances of PartyA and PartyB, in minor currency units.
    expected: [i64; 2],
    steps: u32,
    correct: bool,
}

impl CashDemo {
    async fn start(plan: &NetworkSpec) -> Result<Self> {
        let mut network = LocalNetwork::prepare(plan)?;
        let started_at = Instant::now();
        network.start().await?;
        let elapsed = HumanDuration(started_at.elapsed());
        print_nodes(&network, "node", 8);
        let client_a = network.node(PARTY_A).client().await?;
        let client_b = network.node(PARTY_B).client().await?;
        println!("\n  all three nodes are ready after {elapsed}");
        Ok(Self {
            network,
            client_a,
            client_b,
            currency: "GBP".parse()?,
            expected: [0, 0],
            steps: 0,
            correct: true,
        })
    }

    fn start_step(&mut self, title: impl fmt::Display) {
        self.steps += 1;
        println!("\n{:>2}. {title}", self.steps);
    }

    async fn issue(&mut self) -> Result<()> {
        self.start_step("PartyA issues 100.00 GBP to itself");
        let arguments = json!({ "amount": "100.00", "currency": self.currency });
        let (issued, elapsed) = run_flow::<Issue, IssueResult>(&self.client_a, arguments).await?;
        self.print_transaction(issued.tx, elapsed).await?;
        self.expect_change(10_000, 0).await
    }

    async fn pay(&mut self) -> Result<()> {
        self.start_step("PartyA pays 40.25 GBP to PartyB");
        self.payment(PARTY_A, PARTY_B, "40.25").await?;
        self.expect_change(-4_025, 4_025).await
    }

    async fn pay_back(&mut self) -> Result<()> {
        self.start_step("PartyB pays 10.00 GBP back");
        self.payment(PARTY_B, PARTY_A, "10.00").await?;
        self.expect_change(1_000, -1_000).await
    }

    async fn payment(&mut self, from: &str, to: &str, amount: &str) -> Result<()> {
        let recipient = self.network.node(to).name.clone();
        let arguments =
            json!({ "amount": amount, "currency": self.currency, "recipient": recipient });
        let payer = if from == PARTY_A { &self.client_a } else { &self.client_b };
        let (paid, elapsed) = run_flow::<Payment, PaymentResult>(payer, arguments).await?;
        self.print_transaction(paid.tx, elapsed).await
    }

    async fn settle(&mut self) -> Result<()> {
        self.start_step("PartyB owes PartyA 20.00 GBP and settles 12.50 of the debt in cash");
        let lender = self.network.node(PARTY_A).name.clone();
        let arguments = json!({ "amount": "20.00", "currency": self.currency, "lender": lender });
        let (owed, elapsed) =
            run_flow::<IssueIou, IssueIouResult>(&self.client_b, arguments).await?;
        self.print_transaction(owed.tx, elapsed).await?;
        let arguments = json!({ "iou": owed.iou, "amount": "12.50" });
        let (settled, elapsed) =
            run_flow::<SettleIou, SettleIouResult>(&self.client_b, arguments).await?;
        self.print_transaction(settled.tx, elapsed).await?;
        println!("    still owed   {}", settled.outstanding);
        self.correct &= settled.outstanding == Amount::new(750, self.currency);
        self.expect_change(1_250, -1_250).await
    }

    /// Starts many concurrent payments from PartyA, then kills and restarts `victim` while they are
    /// running.
    async fn kill_during_payments(&mut self, victim: &str) -> Result<()> {
        self.start_step(format_args!(
            "PartyA issues and pays 0.50 GBP {PAYMENTS} times concurrently; kill -9 of \
             {victim}"
        ));
        let recipient = self.network.node(PARTY_B).name.clone();
        let arguments =
            json!({ "amount": "0.50", "currency": self.currency, "recipient": recipient });
        let mut payments = tokio::task::JoinSet::new();
        for number in 1..=PAYMENTS {
            let client = self.client_a.clone();
            let id = ClientId::new(format!("demo {}: payment {number}", self.steps))?;
            let arguments = arguments.clone();
            payments.spawn(async move {
                let flow =
                    client.start_flow_with_client_id(id, IssueAndPay::NAME, arguments).await?;
                let result = flow.result(FLOW_TIMEOUT).await?;
                let at = Instant::now();
                flow.remove_client_id().await?;
                let payment = serde_json::from_value::<IssueAndPayResult>(result)?;
                anyhow::Ok((payment.paid.tx, at))
            });
        }
        let mut done = Vec::new();
        while done.len() < PAYMENTS_BEFORE_KILL {
            done.extend(payments.join_next().await.transpose()?.transpose()?);
        }
        let node = self.network.node(victim);
        let process = node.pid();
        node.kill()?;
        let killed = Instant::now();
        while let Some(payment) = payments.try_join_next() {
            done.push(payment??);
        }
        println!("    killed       process {process}, after {} payments had completed", done.len());
        let elapsed = HumanDuration(node.start().await?);
        let process = node.pid();
        println!("    restarted    process {process}, ready after {elapsed}");
        while let Some(payment) = payments.join_next().await {
            done.push(payment??);
        }
        let last = done.iter().map(|(_, at)| *at).max().unwrap_or(killed);
        println!(
            "    completed    {} payments, the last one {} after the kill",
            done.len(),
            HumanDuration(last.saturating_duration_since(killed))
        );
        let transactions: BTreeSet<TxId> = done.iter().map(|(tx, _)| *tx).collect();
        self.correct &= transactions.len() == PAYMENTS;
        self.expect_change(0, 50 * PAYMENTS as i64).await
    }

    /// Prints the id, the encoded size and the flow duration of a transaction.
    async fn print_transaction(&self, id: TxId, elapsed: HumanDuration) -> Result<()> {
        let transaction = self.client_a.transaction(id).await?;
        let size = transaction.signed.encode().len();
        println!("    transaction  {id}  {size:>5} bytes  {elapsed:>8}");
        Ok(())
    }

    /// Adds the deltas (in minor currency units) to the expected balances, then prints and checks
    /// the actual balances.
    async fn expect_change(&mut self, delta_a: i64, delta_b: i64) -> Result<()> {
        self.expected = [self.expected[0] + delta_a, self.expected[1] + delta_b];
        let clients = [&self.client_a, &self.client_b];
        let held = holdings::settle(clients, self.currency, self.expected, SETTLE_TIMEOUT).await?;
        let amount = |quantity| Amount::new(quantity, self.currency);
        let [actual_a, actual_b] = held.map(|holdings| amount(holdings.quantity));
        println!("    balances     PartyA {actual_a:<12}  PartyB {actual_b}");
        let expected = self.expected.map(amount);
        if let Some(mistake) = balance_mismatch([actual_a, actual_b], expected) {
            println!("    WRONG        {mistake}");
            self.correct = false;
        }
        Ok(())
    }

    /// Checks that the two vaults are consistent and that all flows have finished. Returns whether
    /// every check of the demo passed.
    async fn compare_vaults(&mut self) -> Result<bool> {
        self.start_step("Comparing both vaults");
        let holdings_a = holdings::query_cash(&self.client_a, self.currency).await?;
        let holdings_b = holdings::query_cash(&self.client_b, self.currency).await?;
        let shared = holdings_a.states.intersection(&holdings_b.states).count();
        let total = Amount::new(holdings_a.quantity + holdings_b.quantity, self.currency);
        let issued = Amount::new(self.expected[0] + self.expected[1], self.currency);
        println!(
            "    states       PartyA {}, PartyB {}, claimed by both {shared}",
            holdings_a.states.len(),
            holdings_b.states.len()
        );
        println!("    total        {total} of {issued} issued");
        let remaining = count_unfinished_flows([&self.client_a, &self.client_b]).await?;
        println!("    flows        {remaining} unfinished");
        self.correct &= shared == 0 && total == issued && remaining == 0;
        self.expect_change(0, 0).await?;
        Ok(self.correct)
    }
}
