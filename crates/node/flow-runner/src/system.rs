//! The flows that a node starts by itself: notary health checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorate_flow::standard::CheckNotary;
use quorate_flow::{Flow, FlowId, FlowOutcome, FlowStart, Origin};
use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use quorate_node_network::map::NetworkSnapshot;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Shutdown};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::driver::{StartError, failure_message};
use crate::metrics::NotaryCheckMetrics;
use crate::node_flows::{FoundFlow, NodeFlows};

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
pub enum SystemFlowError {
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Store(#[from] quorate_storage::Error),
    /// The flow failed with this stored error.
    #[error("{}", failure_message(.0))]
    Failed(String),
    #[error("an operator killed the flow")]
    Killed,
    #[error("the node started an internal flow, but the flow's outcome is unknown")]
    Unknown,
}

/// Starts a flow on behalf of the node and waits for its result.
pub async fn run_flow<F: Flow>(
    flows: &NodeFlows,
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
    let started = flows.driver().start(start, None, None).await?;
    let shutdown = flows.driver().tasks().shutdown();
    let outcome = shutdown.run(wait_for_outcome(flows, started.flow)).await;
    match outcome.transpose()?.flatten() {
        Some(FlowOutcome::Completed { result }) => Ok(serde_json::from_str(&result)?),
        Some(FlowOutcome::Failed { error }) => Err(SystemFlowError::Failed(error)),
        Some(FlowOutcome::Killed) => Err(SystemFlowError::Killed),
        Some(FlowOutcome::Unknown(_)) | None => Err(SystemFlowError::Unknown),
    }
}

/// Follows a flow to its end, even if its partition moves to another instance. Returns `None` if
/// the flow is unknown.
async fn wait_for_outcome(
    flows: &NodeFlows,
    flow: FlowId,
) -> Result<Option<FlowOutcome>, quorate_storage::Error> {
    loop {
        let possible_finish = flows.possible_finish(flow);
        match flows.find(flow).await? {
            None => return Ok(None),
            Some(FoundFlow::Stored { flow, .. }) if flow.record.outcome.is_some() => {
                return Ok(flow.record.outcome);
            }
            Some(_) => possible_finish.await,
        }
    }
}

/// Starts the node's periodic flows.
pub struct SystemFlows {
    pub flows: Arc<NodeFlows>,
    pub clock: Clock,
    pub shutdown: Shutdown,
}

impl SystemFlows {
    /// Periodically checks the health of every worker of every notary, until shutdown is requested.
    pub async fn check_notaries(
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
pub fn notary_workers(network: &NetworkSnapshot) -> Vec<(X500Name, X500Name)> {
    let mut workers = Vec::new();
    for notary in network.notaries() {
        let name = &notary.identity.name;
        let nodes = network.serving_nodes(name).into_iter();
        workers.extend(nodes.map(|node| (name.clone(), node)));
    }
    workers
}
