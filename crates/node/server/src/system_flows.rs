//! Flows that the node starts by itself, on the active instance only: what became of transactions in flight, and do the
//! notaries answer?

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_flow::standard::{CheckNotary, Fate, RecoverFinality, Recovered};
use quorate_flow::{Flow, FlowError, FlowOutcome, FlowStart, Origin};
use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use quorate_runtime::tasks::chain;
use quorate_runtime::{Clock, Shutdown};
use quorate_storage::Store;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::config::NotaryHealthCheck;
use crate::driver::Flows;
use crate::metrics::{InFlightMetrics, NotaryCheckMetrics};
use crate::network_map::NetworkSnapshot;

/// Between two looks at transactions in flight, and before the first one.
const REVIEW: Duration = Duration::from_secs(600);
const FIRST_REVIEW: Duration = Duration::from_secs(60);

/// A transaction is in flight for less while all goes well.
const OVERDUE: Duration = Duration::from_secs(600);

/// Transactions that are counted at the most.
const COUNTED: u32 = 10_000;

/// What the node's own flows need.
#[derive(Clone)]
pub(crate) struct SystemFlows {
    pub(crate) flows: Flows,
    pub(crate) clock: Clock,
    pub(crate) shutdown: Shutdown,
}

impl SystemFlows {
    /// Runs a flow to its end.
    async fn run<F: Flow>(&self, flow: &F) -> Result<F::Output, String> {
        let start = FlowStart {
            class: F::NAME.to_owned(),
            arguments: serde_json::to_string(flow).map_err(|error| error.to_string())?,
            client_id: None,
            origin: Origin::Service,
            started_at: Timestamp::from_micros(self.clock.now_micros()),
        };
        let started = self.flows.start(start).await.map_err(|e| chain(&e))?;
        match self.flows.outcome(started.flow).await {
            Some(FlowOutcome::Completed { result }) => {
                serde_json::from_str(&result).map_err(|error| error.to_string())
            }
            Some(FlowOutcome::Failed { error }) => {
                Err(serde_json::from_str::<FlowError>(&error)
                    .map_or(error, |error| error.to_string()))
            }
            Some(FlowOutcome::Killed) => Err("an operator killed the flow".to_owned()),
            None => Err("it is not known how the flow ended".to_owned()),
        }
    }

    /// Looks after transactions in flight until shutdown is requested.
    pub(crate) async fn review_in_flight(self, store: Store, metrics: InFlightMetrics) {
        let mut due = interval_at(Instant::now() + FIRST_REVIEW, REVIEW);
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.shutdown.requested() => return,
                _ = due.tick() => {}
            }
            let before = Timestamp::from_micros(self.clock.now_micros()) - OVERDUE;
            let overdue = async || match store.transactions_in_flight(before, None, COUNTED).await {
                Ok(found) => found.len(),
                Err(error) => {
                    tracing::warn!(
                        error = chain(&error),
                        "cannot look for transactions in flight"
                    );
                    0
                }
            };
            let mut count = overdue().await;
            if count > 0 {
                let recovery = RecoverFinality {
                    transaction: None,
                    force: false,
                };
                tokio::select! {
                    () = self.shutdown.requested() => return,
                    recovered = self.run(&recovery) => report(recovered),
                }
                count = overdue().await;
            }
            metrics.overdue.set(count as i64);
        }
    }

    /// Checks every node of every notary, again and again, until shutdown is requested.
    pub(crate) async fn check_notaries(
        self,
        check: NotaryHealthCheck,
        network: watch::Receiver<Arc<NetworkSnapshot>>,
        metrics: NotaryCheckMetrics,
    ) {
        type Target = (X500Name, X500Name);
        let mut due = interval_at(Instant::now() + check.first(), check.period);
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // How the last check went, and which are under way.
        let mut known: BTreeMap<Target, bool> = BTreeMap::new();
        let mut under_way: BTreeSet<Target> = BTreeSet::new();
        let mut running: FuturesUnordered<BoxFuture<'_, (Target, Result<u64, String>)>> =
            FuturesUnordered::new();
        loop {
            tokio::select! {
                () = self.shutdown.requested() => return,
                Some((target, result)) = running.next(), if !running.is_empty() => {
                    let (notary, node) = &target;
                    let before = known.get(&target).copied();
                    metrics.checked(notary.as_str(), node.as_str(), result.as_ref().ok().copied());
                    match &result {
                        Err(error) if before != Some(false) => {
                            tracing::warn!(%notary, %node, error, "a notary does not sign");
                        }
                        Ok(millis) if before == Some(false) => {
                            tracing::info!(%notary, %node, millis, "a notary signs again");
                        }
                        _ => {}
                    }
                    under_way.remove(&target);
                    known.insert(target, result.is_ok());
                }
                _ = due.tick() => {
                    let targets: Vec<Target> = {
                        let network = network.borrow();
                        let notaries = network.notaries().iter().map(|notary| &notary.identity.name);
                        notaries
                            .flat_map(|notary| {
                                let nodes = network.answering(notary).into_iter();
                                nodes.map(move |node| (notary.clone(), node))
                            })
                            .collect()
                    };
                    known.retain(|target, _| targets.contains(target));
                    for target in targets {
                        // One that has not answered yet is not asked once more.
                        if !under_way.insert(target.clone()) {
                            continue;
                        }
                        let flow = CheckNotary {
                            notary: target.0.clone(),
                            node: Some(target.1.clone()),
                            timeout_seconds: Some(check.patience.as_secs()),
                        };
                        let this = &self;
                        running.push(Box::pin(async move {
                            let checked = this.run(&flow).await;
                            (target, checked.map(|checked| checked.milliseconds))
                        }));
                    }
                }
            }
        }
    }
}

fn report(recovered: Result<Vec<Recovered>, String>) {
    let recovered = match recovered {
        Ok(recovered) => recovered,
        Err(error) => {
            tracing::warn!(error, "transactions in flight could not be looked after");
            return;
        }
    };
    for Recovered {
        transaction,
        fate,
        error,
    } in recovered
    {
        match (fate, error) {
            (Fate::Final, _) => {
                tracing::info!(%transaction, "a transaction in flight had been notarised, and is final")
            }
            (Fate::Void, _) => {
                tracing::info!(%transaction, "a transaction in flight can never be notarised, and is forgotten")
            }
            (Fate::InFlight, Some(error)) => {
                tracing::warn!(%transaction, error, "a transaction is in flight, and its notary cannot be asked")
            }
            (Fate::InFlight, None) => {
                tracing::debug!(%transaction, "a transaction is in flight, and was not notarised")
            }
        }
    }
}
