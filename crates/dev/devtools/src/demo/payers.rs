//! The clients through which PartyA and PartyB pay each other continuously during a demo.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use quorate_cash::{Currency, Issue, IssueResult, Payment, PaymentResult};
use quorate_flow::Flow;
use quorate_ledger::TxId;
use quorate_rpc::Client;
use quorate_rpc::api::ClientId;
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::audit::{check_ledgers, check_vaults};
use super::monitors::VaultMonitor;
use super::timeline::Timeline;
use super::{FLOW_TIMEOUT, HumanDuration, PARTY_A, PARTY_B, run_flow};
use crate::local_network::LocalNetwork;

/// The number of clients of each party. Each client makes one payment at a time.
const PAYERS: usize = 2;
/// The time between a client's payments.
const PAYMENT_INTERVAL: Duration = Duration::from_millis(200);
/// The minimum time for which payments run after each change.
const OBSERVATION: Duration = Duration::from_secs(1);
/// The amount that is issued for each client, in major currency units.
const ISSUED: i64 = 10_000;
/// The amount of each payment by PartyA and by PartyB, in major currency units.
const PAID: [i64; 2] = [3, 1];

/// Issues the cash that the clients of both parties pay with.
pub(super) async fn issue(clients: &[Client; 2], currency: Currency) -> Result<()> {
    for client in clients.iter().cycle().take(2 * PAYERS) {
        let arguments = json!({ "amount": ISSUED, "currency": currency });
        run_flow::<Issue, IssueResult>(client, arguments).await?;
    }
    Ok(())
}

/// A completed payment.
struct Paid {
    /// The number of the client. Even numbers belong to PartyA, and odd ones to PartyB.
    payer: usize,
    tx: TxId,
    started_at: Instant,
    finished_at: Instant,
}

/// The clients that make payments in the background.
pub(super) struct Payers {
    currency: Currency,
    /// The payments that have been reported.
    paid: Vec<Paid>,
    completed: mpsc::Receiver<Result<Paid>>,
    stop: watch::Sender<bool>,
    // The tasks are aborted when the set is dropped.
    _tasks: JoinSet<()>,
}

impl Payers {
    /// The number of results that may wait for the demo. The clients pause at this limit.
    const MAX_UNREAD: usize = 4096;

    /// Starts the clients of both parties, after [`issue`].
    pub(super) fn start(
        network: &mut LocalNetwork,
        clients: &[Client; 2],
        currency: Currency,
    ) -> Self {
        let arguments = [(PAID[0], PARTY_B), (PAID[1], PARTY_A)].map(|(amount, recipient)| {
            let recipient = &network.node(recipient).name;
            json!({ "amount": amount, "currency": currency, "recipient": recipient })
        });
        let (sender, completed) = mpsc::channel(Self::MAX_UNREAD);
        let (stop, stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        for payer in 0..2 * PAYERS {
            let party = payer % 2;
            let client = clients[party].clone();
            let arguments = arguments[party].clone();
            let sender = sender.clone();
            let stopped = stopped.clone();
            tasks.spawn(async move {
                for number in (1_u64..).take_while(|_| !*stopped.borrow()) {
                    let started_at = Instant::now();
                    let id = format!("demo client {payer}: payment {number}");
                    let paid = pay(&client, id, arguments.clone()).await.map(|tx| Paid {
                        payer,
                        tx,
                        started_at,
                        finished_at: Instant::now(),
                    });
                    // The receiver lives as long as the task.
                    let _ = sender.send(paid).await;
                    sleep(PAYMENT_INTERVAL).await;
                }
            });
        }
        Self { currency, paid: Vec::new(), completed, stop, _tasks: tasks }
    }

    /// Lets the clients pay for a while, until each has completed another payment. Prints the
    /// number of payments since the last report, and the duration of the slowest.
    pub(super) async fn report(&mut self, timeline: &mut Timeline) -> Result<()> {
        let reported = self.paid.len();
        let until = Instant::now() + OBSERVATION;
        let mut waiting: Vec<usize> = (0..2 * PAYERS).collect();
        while !waiting.is_empty() {
            let paid = self.completed.recv().await;
            let paid = paid.context("the clients have stopped")??;
            waiting.retain(|payer| *payer != paid.payer || paid.finished_at < until);
            self.paid.push(paid);
        }
        let recent = &self.paid[reported..];
        let durations = recent.iter().map(|paid| paid.finished_at - paid.started_at);
        let slowest = HumanDuration(durations.max().unwrap_or_default());
        let text = format!("{} completed, none failed; the slowest took {slowest}", recent.len());
        timeline.print_note("payments", &text);
        Ok(())
    }

    /// Returns the transaction of the first payment that was reported.
    pub(super) fn first(&self) -> Option<TxId> {
        self.paid.first().map(|paid| paid.tx)
    }

    /// Stops the clients, and compares the parties' vaults and ledgers with the payments' results.
    pub(super) async fn audit(
        &mut self,
        timeline: &mut Timeline,
        clients: [&Client; 2],
        vault: &mut VaultMonitor,
    ) -> Result<()> {
        self.stop.send_replace(true);
        while let Some(paid) = self.completed.recv().await {
            self.paid.push(paid?);
        }
        let mut balances = [PAYERS as i64 * ISSUED * 100; 2];
        for paid in &self.paid {
            let party = paid.payer % 2;
            balances[party] -= PAID[party] * 100;
            balances[1 - party] += PAID[party] * 100;
            vault.wait_for_transaction(paid.tx).await?;
        }
        check_vaults(timeline, clients, self.currency, balances).await?;
        let payments = self.paid.iter().map(|paid| paid.tx).collect();
        check_ledgers(timeline, clients, payments, &[], vault).await
    }
}

/// Makes one payment. The client id lets the client repeat the request on another instance.
pub(super) async fn pay(client: &Client, id: String, arguments: Value) -> Result<TxId> {
    let started = client.start_flow_with_client_id(ClientId::new(id)?, Payment::NAME, arguments);
    let result = started.await?.result(FLOW_TIMEOUT).await?;
    Ok(serde_json::from_value::<PaymentResult>(result)?.tx)
}
