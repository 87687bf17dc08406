//! The flows that the active instance starts by itself: recovery of in-flight transactions, and
//! notary health checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use prometheus::IntGauge;
use quorate_flow::standard::{CheckNotary, FinalityOutcome, RecoverFinality, RecoveryResult};
use quorate_flow::{Flow, FlowOutcome, FlowStart, Origin};
use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Shutdown};
use quorate_storage::Store;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::flows::driver::{DriverHandle, StartError, failure_message};
use crate::metrics::NotaryCheckMetrics;
use crate::network::map::NetworkSnapshot;

/// The interval between checks for transactions that have stayed unfinalised for too long.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(600);
const FIRST_RECOVERY_DELAY: Duration = Duration::from_secs(60);

/// How long a transaction may be unfinalised before the node tries to recover it. Notarisation
/// normally takes much less time.
const OVERDUE_AFTER: Duration = Duration::from_secs(600);

/// The maximum number of overdue unfinalised transactions that one periodic check counts.
const MAX_OVERDUE_COUNT: u32 = 10_000;

/// The longest delay before the first notary health check. It gives peers time to start too.
const MAX_FIRST_CHECK_DELAY: Duration = Duration::from_secs(10);

/// The `notaryHealthCheck` section, which makes the node check the network's notaries periodically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotaryHealthCheck {
    /// The interval between health checks of one notary worker.
    pub period: Duration,
    /// How long a notary health check may take before the notary worker counts as unhealthy. No
    /// further check of that worker starts in the meantime.
    pub timeout: Duration,
}

/// The reason why a flow that the node started returned no result.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SystemFlowError {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The flow failed with this stored error.
    #[error("{}", failure_message(.0))]
    Failed(String),
    #[error("an operator killed the flow")]
    Killed,
    #[error("the node started an internal flow, but the flow's outcome is unknown")]
    Unknown,
}

/// Starts a flow on behalf of the node and waits for its result.
pub(crate) async fn run_flow<F: Flow>(
    flows: &DriverHandle,
    clock: &Clock,
    flow: &F,
) -> Result<F::Output, SystemFlowError> {
    let start = FlowStart {
        class: F::NAME.to_owned(),
        arguments: serde_json::to_string(flow)?,
        client_id: None,
        origin: Origin::Service,
        started_at: Timestamp::from_micros(clock.now_micros()),
    };
    let started = flows.start(start, None).await?;
    match flows.wait_for_outcome(started.flow).await {
        Some(FlowOutcome::Completed { result }) => Ok(serde_json::from_str(&result)?),
        Some(FlowOutcome::Failed { error }) => Err(SystemFlowError::Failed(error)),
        Some(FlowOutcome::Killed) => Err(SystemFlowError::Killed),
        None => Err(SystemFlowError::Unknown),
    }
}

/// Starts the node's periodic flows: transaction recovery and notary health checks.
#[derive(Clone)]
pub(crate) struct SystemFlows {
    pub(crate) flows: DriverHandle,
    pub(crate) clock: Clock,
    pub(crate) shutdown: Shutdown,
}

impl SystemFlows {
    /// Periodically runs the recovery flow for transactions that have stayed unfinalised for too
    /// long, until shutdown is requested.
    pub(crate) async fn recover_in_flight(self, store: Store, overdue: IntGauge) {
        let mut ticker = interval_at(Instant::now() + FIRST_RECOVERY_DELAY, RECOVERY_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.shutdown.run(ticker.tick()).await.is_some() {
            let cutoff = Timestamp::from_micros(self.clock.now_micros()) - OVERDUE_AFTER;
            let count_overdue = async || {
                let query = store.transactions_in_flight(cutoff, None, MAX_OVERDUE_COUNT);
                let found = query.await.inspect_err(|error| {
                    let error = error_chain(error);
                    tracing::warn!(error, "cannot query in-flight transactions");
                });
                found.map_or(0, |found| found.len())
            };
            let mut count = count_overdue().await;
            if count > 0 {
                let recovery = RecoverFinality {
                    transaction: None,
                    force: false,
                };
                let recovering = run_flow(&self.flows, &self.clock, &recovery);
                tokio::select! {
                    () = self.shutdown.requested() => return,
                    recovered = recovering => log_recovery(recovered),
                }
                count = count_overdue().await;
            }
            overdue.set(count as i64);
        }
    }

    /// Periodically checks the health of every worker of every notary, until shutdown is requested.
    pub(crate) async fn check_notaries(
        self,
        check: NotaryHealthCheck,
        network: watch::Receiver<Arc<NetworkSnapshot>>,
        metrics: NotaryCheckMetrics,
    ) {
        type Target = (X500Name, X500Name);
        let initial_delay = check.period.min(MAX_FIRST_CHECK_DELAY);
        let mut ticker = interval_at(Instant::now() + initial_delay, check.period);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The result of each worker's last check, and the checks in progress.
        let mut last_results: BTreeMap<Target, bool> = BTreeMap::new();
        let mut in_progress: BTreeSet<Target> = BTreeSet::new();
        let mut running: FuturesUnordered<BoxFuture<'_, (Target, Result<u64, SystemFlowError>)>> =
            FuturesUnordered::new();
        loop {
            tokio::select! {
                () = self.shutdown.requested() => return,
                Some((target, result)) = running.next(), if !running.is_empty() => {
                    let (notary, node) = &target;
                    let was_healthy = last_results.get(&target).copied();
                    let millis = result.as_ref().ok().copied();
                    metrics.record_check(notary.as_str(), node.as_str(), millis);
                    match &result {
                        Err(error) if was_healthy != Some(false) => {
                            let error = error_chain(error);
                            tracing::warn!(%notary, %node, error,
                                "a notary worker failed its health check");
                        }
                        Ok(millis) if was_healthy == Some(false) => {
                            tracing::info!(%notary, %node, millis,
                                "a notary worker is healthy again");
                        }
                        _ => {}
                    }
                    in_progress.remove(&target);
                    last_results.insert(target, result.is_ok());
                }
                _ = ticker.tick() => {
                    let targets = notary_workers(&network.borrow());
                    last_results.retain(|target, _| targets.contains(target));
                    for target in targets {
                        // Skip a worker whose previous check has not finished.
                        if !in_progress.insert(target.clone()) {
                            continue;
                        }
                        let flow = CheckNotary {
                            notary: target.0.clone(),
                            node: Some(target.1.clone()),
                            timeout_seconds: Some(check.timeout.as_secs()),
                        };
                        let this = &self;
                        running.push(Box::pin(async move {
                            let checked = run_flow(&this.flows, &this.clock, &flow).await;
                            (target, checked.map(|checked| checked.milliseconds))
                        }));
                    }
                }
            }
        }
    }
}

/// Returns the name of each notary together with the name of each of its workers.
fn notary_workers(network: &NetworkSnapshot) -> Vec<(X500Name, X500Name)> {
    let mut workers = Vec::new();
    for notary in network.notaries() {
        let name = &notary.identity.name;
        let nodes = network.serving_nodes(name).into_iter();
        workers.extend(nodes.map(|node| (name.clone(), node)));
    }
    workers
}

fn log_recovery(recovered: Result<Vec<RecoveryResult>, SystemFlowError>) {
    let recovered = match recovered {
        Ok(recovered) => recovered,
        Err(error) => {
            let error = error_chain(&error);
            tracing::warn!(error, "cannot recover in-flight transactions");
            return;
        }
    };
    for result in recovered {
        let transaction = result.transaction;
        match (result.outcome, result.error) {
            (FinalityOutcome::Final, _) => {
                tracing::info!(%transaction,
                    "an in-flight transaction had been notarised and is now final")
            }
            (FinalityOutcome::Void, _) => {
                tracing::info!(%transaction,
                    "discarded an in-flight transaction that can never be notarised")
            }
            (FinalityOutcome::InFlight, Some(error)) => {
                tracing::warn!(%transaction, error,
                    "cannot query the notary of an in-flight transaction")
            }
            (FinalityOutcome::InFlight, None) => {
                tracing::debug!(%transaction, "an in-flight transaction has not been notarised")
            }
        }
    }
}
