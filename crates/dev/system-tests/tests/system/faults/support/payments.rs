//! Generates payments with client ids and records their results.
//!
//! The client retries starting a flow and fetching its result, unaware of the injected faults. A
//! payment without a result fails the test.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use quorate_cash::{Issue, IssueResult, Payment, PaymentResult};
use quorate_devtools::local_network::LocalNetwork;
use quorate_flow::Flow;
use quorate_identity::X500Name;
use quorate_ledger::TxId;
use quorate_rpc::api::ClientId;
use quorate_rpc::{Client, ClientError, ErrorCode, RunningFlow};
use quorate_testkit::poll::within;
use serde_json::json;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::network::Network;

/// How long a payment may take, all faults included. See also [`Payer::suspend_timeouts`].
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

/// A payment whose client does not know whether it was made.
#[derive(Debug)]
pub(crate) struct InDoubt {
    pub(crate) payer: Payer,
    pub(crate) client_id: String,
    pub(crate) quantity: i64,
}

/// What the client saw of a payment.
enum Outcome {
    Settled(Settled),
    InDoubt(Box<InDoubt>),
    Failed,
}

/// What a node reports for a client id.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ClientIdStatus {
    /// The flow has returned this transaction.
    Completed(TxId),
    /// The flow is lost, and a recovery has found this transaction of it.
    Recovered(TxId),
    OutcomeUnknown,
    /// The flow has failed or the id is unused, so a client may repeat the payment.
    Unpaid,
}

/// Returns whether the node promises that a flow's payment will never be made.
fn is_definite_failure(error: &ClientError) -> bool {
    matches!(error, ClientError::FlowFailed { failure: Some(failure), .. }
        if failure.kind != quorate_rpc::api::FailureKind::OutcomeUnknown)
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
    /// No payment's timeout starts before this time. It is `None` while timeouts are suspended.
    pub(crate) timeouts_start: Arc<Mutex<Option<Instant>>>,
}

/// Issues `coins` states, so that many payments can run concurrently.
pub(crate) async fn issue(client: &Client, coins: usize) -> Result<()> {
    let mut issues = JoinSet::new();
    for number in 0..coins {
        if issues.len() >= MAX_CONCURRENT_ISSUES {
            issues.join_next().await.transpose()?.transpose()?;
        }
        let client = client.clone();
        issues
            .spawn(async move { issue_coin(&client, format!("issue {number}"), COIN_VALUE).await });
    }
    while let Some(issued) = issues.join_next().await {
        issued??;
    }
    Ok(())
}

/// Issues one state of `quantity` minor units, and returns its transaction.
pub(crate) async fn issue_coin(client: &Client, client_id: String, quantity: i64) -> Result<TxId> {
    let arguments = json!({ "amount": decimal(quantity), "currency": CURRENCY });
    let id = ClientId::new(client_id)?;
    let flow = client.start_flow_with_client_id(id, Issue::NAME, arguments).await?;
    let issued: IssueResult = serde_json::from_value(flow.result(PAYMENT_TIMEOUT).await?)?;
    Ok(issued.tx)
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
            timeouts_start: Arc::new(Mutex::new(Some(Instant::now()))),
        })
    }

    /// Returns a payer that uses the same node and the same cash to pay `recipient`.
    pub(crate) fn paying(&self, recipient: &X500Name, prefix: &'static str) -> Self {
        Self { recipient: recipient.clone(), prefix, issued: 0, ..self.clone() }
    }

    /// Lets no payment time out until [`Self::restart_timeouts`]. Call this while the test itself
    /// keeps a node down for an operator's recovery, whose duration depends on the machine's load.
    pub(crate) fn suspend_timeouts(&self) {
        *self.timeouts_start.lock().unwrap() = None;
    }

    /// Gives each running payment its whole timeout from now.
    pub(crate) fn restart_timeouts(&self) {
        *self.timeouts_start.lock().unwrap() = Some(Instant::now());
    }

    fn has_timed_out(&self, started_at: Instant) -> bool {
        let start = *self.timeouts_start.lock().unwrap();
        start.is_some_and(|start| start.max(started_at).elapsed() > PAYMENT_TIMEOUT)
    }

    /// Sleeps before a retry. Returns `error` if it is not retryable or the payment has timed out.
    async fn wait_before_retry(&self, error: ClientError, started_at: Instant) -> Result<()> {
        if !error.is_retryable() || self.has_timed_out(started_at) {
            return Err(error.into());
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }

    fn client_id(&self, number: u64) -> String {
        format!("{} {number}", self.prefix)
    }

    /// Makes a payment whose client id is derived from `number`.
    pub(crate) async fn pay(&self, number: u64, quantity: i64) -> Result<Settled> {
        let started_at = Instant::now();
        let client_id = self.client_id(number);
        let payment = async {
            let flow = self.start(&client_id, quantity, started_at).await?;
            loop {
                match flow.result(PAYMENT_TIMEOUT).await {
                    Ok(json) => return anyhow::Ok(serde_json::from_value::<PaymentResult>(json)?),
                    Err(error) => self.wait_before_retry(error, started_at).await?,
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

    /// Like [`Self::pay`], but returns no error if the payment `may_fail` and does so in time.
    async fn attempt(&self, number: u64, quantity: i64, may_fail: bool) -> Result<Outcome> {
        let started_at = Instant::now();
        let error = match self.pay(number, quantity).await {
            Err(error) if may_fail && !self.has_timed_out(started_at) => error,
            result => return result.map(Outcome::Settled),
        };
        let client_id = self.client_id(number);
        println!("'{client_id}' failed: {}", error.root_cause());
        if is_definite_failure(&error.downcast::<ClientError>()?) {
            return Ok(Outcome::Failed);
        }
        Ok(Outcome::InDoubt(Box::new(InDoubt { payer: self.clone(), client_id, quantity })))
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
                Err(error) => self.wait_before_retry(error, started_at).await?,
            }
        }
    }

    /// Asks the node about a payment, without starting one.
    pub(crate) async fn status(&self, client_id: &str) -> Result<ClientIdStatus> {
        let id = ClientId::new(client_id)?;
        let result = match self.client.reattach_flow_with_client_id(id).await {
            Ok(flow) => flow.result(PAYMENT_TIMEOUT).await,
            Err(error) => Err(error),
        };
        Ok(match result {
            Ok(json) => {
                ClientIdStatus::Completed(serde_json::from_value::<PaymentResult>(json)?.tx)
            }
            Err(error) if is_definite_failure(&error) => ClientIdStatus::Unpaid,
            Err(ClientError::FlowFailed { .. }) => ClientIdStatus::OutcomeUnknown,
            Err(error) if error.code() == Some(ErrorCode::NotFound) => ClientIdStatus::Unpaid,
            Err(error) if error.code() == Some(ErrorCode::Conflict) => {
                let text = error.to_string();
                let mut words = text.split(|c: char| !c.is_alphanumeric());
                let tx = words.find_map(|word| word.parse::<TxId>().ok());
                ClientIdStatus::Recovered(tx.with_context(|| format!("no transaction in: {text}"))?)
            }
            Err(error) => return Err(error.into()),
        })
    }

    /// Reattaches to every payment and checks that it returns the same transaction.
    pub(crate) async fn verify_results(&self, settled: &[Settled]) -> Result<()> {
        for Settled { client_id, tx, .. } in settled {
            let status = self.status(client_id).await?;
            let is_same = matches!(status, ClientIdStatus::Completed(later) if later == *tx);
            ensure!(is_same, "'{client_id}' returned transaction {tx} first and {status:?} later");
        }
        Ok(())
    }
}

/// What a [`Load`] has done so far. Its payments are numbered from 1.
#[derive(Debug, Default)]
struct Progress {
    started: u64,
    /// The number of the last payment that may start for now.
    limit: Option<u64>,
    /// When each running payment started.
    running: BTreeMap<u64, Instant>,
    settled: u64,
    slowest: Duration,
    /// The time before this instant does not count towards `slowest`.
    timed_from: Option<Instant>,
}

/// A background task that starts payments at a fixed rate or a fixed concurrency.
#[derive(Debug)]
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    progress: Arc<Mutex<Progress>>,
    task: JoinHandle<Result<(Vec<Settled>, Vec<InDoubt>)>>,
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
            let mut payments: JoinSet<(u64, Result<Outcome>)> = JoinSet::new();
            let mut settled = Vec::new();
            let mut in_doubt = Vec::new();
            let mut tick = interval(delay);
            tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let mut number = 0;
            loop {
                let more = !stopped.load(Ordering::Relaxed) && number < total;
                if !more && payments.is_empty() {
                    return Ok((settled, in_doubt));
                }
                tokio::select! {
                    Some(payment) = payments.join_next() => {
                        let (number, payment) = payment?;
                        let payment = payment.inspect_err(|error| println!("{error:#}"))?;
                        let mut progress = reported.lock().unwrap();
                        progress.running.remove(&number);
                        match payment {
                            Outcome::Settled(payment) => {
                                progress.settled += 1;
                                let timed = progress.timed_from.map_or(Duration::MAX, |at| at.elapsed());
                                progress.slowest = progress.slowest.max(payment.elapsed.min(timed));
                                settled.push(payment);
                            }
                            Outcome::InDoubt(payment) => in_doubt.push(*payment),
                            Outcome::Failed => {}
                        }
                    }
                    _ = tick.tick(), if more && payments.len() < in_flight => {
                        let mut progress = reported.lock().unwrap();
                        if progress.limit.is_some_and(|limit| number >= limit) {
                            continue;
                        }
                        number += 1;
                        progress.started = number;
                        progress.running.insert(number, Instant::now());
                        let payer = payer.clone();
                        // Vary the amounts, so that a lost and a duplicated payment do not cancel
                        // out, and so that payments produce change.
                        let quantity = 100 + (number % 97) as i64;
                        payments.spawn(async move {
                            (number, payer.attempt(number, quantity, may_fail).await)
                        });
                    }
                }
            }
        });
        Self { stop, progress, task }
    }

    /// Lets `more` further payments start, and then none until [`Self::resume`].
    pub(crate) fn pause_after(&self, more: u64) {
        let mut progress = self.progress.lock().unwrap();
        progress.limit = Some(progress.started + more);
    }

    /// Ends the effect of [`Self::pause_after`].
    pub(crate) fn resume(&self) {
        self.progress.lock().unwrap().limit = None;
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

    /// Makes [`Self::take_slowest`] count only the part of a running payment after `instant`.
    pub(crate) fn time_from(&self, instant: Instant) {
        self.progress.lock().unwrap().timed_from = Some(instant);
    }

    /// Waits until each of the first `count` payments has ended.
    pub(crate) async fn wait_for_first(&self, count: u64) -> Result<()> {
        let waited = within(super::TIMEOUT, "payments settle", async || {
            assert!(!self.is_finished(), "the load has ended early");
            let progress = self.progress.lock().unwrap();
            let has_ended = progress.running.keys().all(|number| *number > count);
            ensure!(progress.started >= count && has_ended, "{progress:?}");
            Ok(())
        });
        Ok(waited.await?)
    }

    /// Waits until no running payment has used a third of its timeout, or the load has ended.
    ///
    /// Call this before each fault of an endless series. On a busy machine, restarts take so long that
    /// the faults could otherwise keep a payment's path down until it times out.
    pub(crate) async fn wait_for_late_payments(&self) -> Result<()> {
        let waited = within(PAYMENT_TIMEOUT, "late payments settle", async || {
            let progress = self.progress.lock().unwrap();
            let is_late = progress.running.values().any(|at| at.elapsed() > PAYMENT_TIMEOUT / 3);
            ensure!(!is_late || self.is_finished(), "{progress:?}");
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

    /// Like [`Self::stop`], for a [`Self::tolerant`] load.
    pub(crate) async fn stop_tolerant(mut self) -> Result<(Vec<Settled>, Vec<InDoubt>)> {
        self.stop.store(true, Ordering::Relaxed);
        (&mut self.task).await?
    }

    /// Waits until all payments have settled.
    pub(crate) async fn join(mut self) -> Result<Vec<Settled>> {
        Ok((&mut self.task).await??.0)
    }
}
