//! Generates payments with client ids and records their results.
//!
//! The client retries starting a flow and fetching its result, unaware of the injected faults. A
//! payment without a result fails the test.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_cash::{Issue, Payment, PaymentResult};
use quorate_devtools::local_network::LocalNetwork;
use quorate_flow::Flow;
use quorate_identity::X500Name;
use quorate_ledger::TxId;
use quorate_rpc::api::ClientId;
use quorate_rpc::{Client, ClientError, RunningFlow};
use quorate_testkit::poll::within;
use serde_json::json;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::network::Network;

/// How long a payment may take, all faults included.
const PAYMENT_TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_CONCURRENT_ISSUES: usize = 8;
/// What each issued coin is worth, in minor units.
const COIN_VALUE: i64 = 1_000_000;

pub(crate) const CURRENCY: &str = "GBP";

/// A payment whose flow succeeded.
#[derive(Debug, Clone)]
pub(crate) struct Settled {
    pub(crate) client_id: String,
    pub(crate) tx: TxId,
    /// The amount paid, in minor currency units.
    pub(crate) quantity: i64,
    /// Time from the first request to start the payment flow until its result arrived.
    pub(crate) elapsed: Duration,
}

/// A paying client and its recipient.
#[derive(Debug, Clone)]
pub(crate) struct Payer {
    pub(crate) client: Client,
    pub(crate) organisation: &'static str,
    pub(crate) recipient: X500Name,
    /// The amount that the payer has issued to itself, in minor units.
    pub(crate) issued: i64,
    /// The prefix of the client ids (idempotency keys) of this payer's payment flows.
    pub(crate) prefix: &'static str,
}

/// Issues `coins` states, so that many payments can run concurrently.
pub(crate) async fn issue(client: &Client, coins: usize) -> Result<()> {
    let mut issues = JoinSet::new();
    for number in 0..coins {
        if issues.len() >= MAX_CONCURRENT_ISSUES {
            issues.join_next().await.transpose()?.transpose()?;
        }
        let client = client.clone();
        let arguments = json!({ "amount": decimal(COIN_VALUE), "currency": CURRENCY });
        issues.spawn(async move {
            let id = ClientId::new(format!("issue {number}"))?;
            let started = client.start_flow_with_client_id(id, Issue::NAME, arguments);
            started.await?.result(PAYMENT_TIMEOUT).await?;
            anyhow::Ok(())
        });
    }
    while let Some(issued) = issues.join_next().await {
        issued??;
    }
    Ok(())
}

fn decimal(quantity: i64) -> String {
    format!("{}.{:02}", quantity / 100, quantity % 100)
}

impl Payer {
    /// Connects to the node `from`, issues `coins` there, and returns a payer that pays `to`.
    pub(crate) async fn new(
        network: &Network,
        from: &'static str,
        to: &str,
        coins: usize,
    ) -> Result<Self> {
        Self::with_client(network.client(from)?, network, from, to, coins).await
    }

    /// Like [`Self::new`], with a client of the caller's choice.
    pub(crate) async fn with_client(
        client: Client,
        network: &LocalNetwork,
        from: &'static str,
        to: &str,
        coins: usize,
    ) -> Result<Self> {
        issue(&client, coins).await?;
        let recipient = network.instances(to).next().expect("the recipient exists");
        Ok(Self {
            client,
            organisation: from,
            recipient: recipient.name.clone(),
            issued: coins as i64 * COIN_VALUE,
            prefix: from,
        })
    }

    /// Makes a payment whose client id is derived from `number`.
    pub(crate) async fn pay(&self, number: u64, quantity: i64) -> Result<Settled> {
        let started_at = Instant::now();
        let client_id = format!("{} {number}", self.prefix);
        let payment = async {
            let flow = self.start(&client_id, quantity, started_at).await?;
            loop {
                match flow.result(PAYMENT_TIMEOUT).await {
                    Ok(json) => return anyhow::Ok(serde_json::from_value::<PaymentResult>(json)?),
                    Err(error) => wait_before_retry(error, started_at).await?,
                }
            }
        };
        let paid = match payment.await {
            Ok(paid) => paid,
            Err(error) => {
                let flows = self.client.flows().await;
                let context =
                    format!("payment '{client_id}', while the payer has these flows: {flows:#?}");
                return Err(error.context(context));
            }
        };
        ensure!(
            paid.amount.quantity == quantity,
            "payment '{client_id}' was of {}, not {quantity}",
            paid.amount
        );
        Ok(Settled { client_id, tx: paid.tx, quantity, elapsed: started_at.elapsed() })
    }

    /// Like [`Self::pay`], but returns `None` if the payment `may_fail` and does so in time.
    async fn attempt(&self, number: u64, quantity: i64, may_fail: bool) -> Result<Option<Settled>> {
        let started_at = Instant::now();
        match self.pay(number, quantity).await {
            Err(error) if may_fail && started_at.elapsed() < PAYMENT_TIMEOUT => {
                println!("'{} {number}' failed: {}", self.prefix, error.root_cause());
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    async fn start(&self, id: &str, quantity: i64, started_at: Instant) -> Result<RunningFlow> {
        let arguments = json!({
            "amount": decimal(quantity), "currency": CURRENCY, "recipient": self.recipient
        });
        loop {
            let id = ClientId::new(id)?;
            let started =
                self.client.start_flow_with_client_id(id, Payment::NAME, arguments.clone());
            match started.await {
                Ok(flow) => return Ok(flow),
                Err(error) => wait_before_retry(error, started_at).await?,
            }
        }
    }

    /// Reattaches to every payment and checks that it returns the same transaction.
    pub(crate) async fn verify_results(&self, settled: &[Settled]) -> Result<()> {
        for payment in settled {
            let id = ClientId::new(payment.client_id.clone())?;
            let flow = self.client.reattach_flow_with_client_id(id).await?;
            let paid: PaymentResult = serde_json::from_value(flow.result(PAYMENT_TIMEOUT).await?)?;
            ensure!(
                paid.tx == payment.tx,
                "'{}' returned transaction {} first and {} later",
                payment.client_id,
                payment.tx,
                paid.tx
            );
        }
        Ok(())
    }
}

/// Sleeps before a retry. Returns `error` if it is not retryable or the payment has timed out.
async fn wait_before_retry(error: ClientError, started_at: Instant) -> Result<()> {
    if !error.is_retryable() || started_at.elapsed() > PAYMENT_TIMEOUT {
        return Err(error.into());
    }
    sleep(RETRY_DELAY).await;
    Ok(())
}

/// What a [`Load`] has done so far. Its payments are numbered from 1.
#[derive(Debug, Default)]
struct Progress {
    started: u64,
    running: BTreeSet<u64>,
    settled: u64,
    slowest: Duration,
}

/// A background task that starts payments at a fixed rate or a fixed concurrency.
#[derive(Debug)]
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    progress: Arc<Mutex<Progress>>,
    task: JoinHandle<Result<Vec<Settled>>>,
}

impl Drop for Load {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Load {
    /// Starts a payment every `delay` while fewer than `in_flight` are running. Without that limit,
    /// a backlog would build up during a fault and overload the node afterwards.
    pub(crate) fn at_rate(payer: Payer, in_flight: usize, delay: Duration) -> Self {
        Self::new(payer, in_flight, delay, u64::MAX, false)
    }

    /// Like [`Self::at_rate`], but a payment may fail. It still has to end in time.
    pub(crate) fn tolerant(payer: Payer, in_flight: usize, delay: Duration) -> Self {
        Self::new(payer, in_flight, delay, u64::MAX, true)
    }

    /// Keeps `in_flight` payments running until `total` have been made (a closed-loop load).
    pub(crate) fn closed(payer: Payer, in_flight: usize, total: u64) -> Self {
        Self::new(payer, in_flight, Duration::from_millis(1), total, false)
    }

    fn new(payer: Payer, in_flight: usize, delay: Duration, total: u64, may_fail: bool) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let progress = Arc::new(Mutex::new(Progress::default()));
        let stopped = Arc::clone(&stop);
        let reported = Arc::clone(&progress);
        let task = tokio::spawn(async move {
            let mut payments: JoinSet<(u64, Result<Option<Settled>>)> = JoinSet::new();
            let mut settled = Vec::new();
            let mut tick = interval(delay);
            tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let mut number = 0;
            loop {
                let more = !stopped.load(Ordering::Relaxed) && number < total;
                if !more && payments.is_empty() {
                    return Ok(settled);
                }
                tokio::select! {
                    Some(payment) = payments.join_next() => {
                        let (number, payment) = payment?;
                        let payment = payment.inspect_err(|error| println!("{error:#}"))?;
                        let mut progress = reported.lock().unwrap();
                        progress.running.remove(&number);
                        if let Some(payment) = payment {
                            progress.settled += 1;
                            progress.slowest = progress.slowest.max(payment.elapsed);
                            settled.push(payment);
                        }
                    }
                    _ = tick.tick(), if more && payments.len() < in_flight => {
                        number += 1;
                        let mut progress = reported.lock().unwrap();
                        progress.started = number;
                        progress.running.insert(number);
                        let payer = payer.clone();
                        // Vary the amounts, so that a lost and a duplicated payment do not cancel
                        // out, and so that payments produce change. From 160 on, a payment can merge
                        // dust in a transaction that no member sees, which a rollback loses.
                        let amounts = if may_fail { 59 } else { 97 };
                        let quantity = 100 + (number % amounts) as i64;
                        payments.spawn(async move {
                            (number, payer.attempt(number, quantity, may_fail).await)
                        });
                    }
                }
            }
        });
        Self { stop, progress, task }
    }

    /// Returns the number of payments settled so far.
    pub(crate) fn count(&self) -> u64 {
        self.progress.lock().unwrap().settled
    }

    /// Returns the number of payments started so far.
    pub(crate) fn started(&self) -> u64 {
        self.progress.lock().unwrap().started
    }

    /// Returns the duration of the slowest payment that has settled since the previous call.
    pub(crate) fn take_slowest(&self) -> Duration {
        std::mem::take(&mut self.progress.lock().unwrap().slowest)
    }

    /// Waits until each of the first `count` payments has ended.
    pub(crate) async fn wait_for_first(&self, count: u64) -> Result<()> {
        let waited = within(super::TIMEOUT, "payments settle", async || {
            assert!(!self.is_finished(), "the load has ended early");
            let progress = self.progress.lock().unwrap();
            let has_ended = progress.running.iter().all(|number| *number > count);
            ensure!(progress.started >= count && has_ended, "{progress:?}");
            Ok(())
        });
        Ok(waited.await?)
    }

    /// Waits until `more` further payments have settled.
    pub(crate) async fn wait_for_payments(&self, more: u64) -> Result<()> {
        let from = self.count();
        let waited = within(super::TIMEOUT, "payments settle", async || {
            assert!(!self.is_finished(), "the load has ended early");
            let made = self.count() - from;
            ensure!(made >= more, "{made} of {more} payments were settled");
            Ok(())
        });
        Ok(waited.await?)
    }

    /// Returns whether all payments have settled or one has failed.
    pub(crate) fn is_finished(&self) -> bool {
        self.task.is_finished()
    }

    /// Stops starting payments and waits for the running ones.
    pub(crate) async fn stop(self) -> Result<Vec<Settled>> {
        self.stop.store(true, Ordering::Relaxed);
        self.join().await
    }

    /// Waits until all payments have settled.
    pub(crate) async fn join(mut self) -> Result<Vec<Settled>> {
        (&mut self.task).await?
    }
}
