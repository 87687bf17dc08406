//! Checks from an active instance that peers respond and that notaries sign.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use quorate_flow::standard::CheckNotary;
use quorate_identity::{PartyName, ResolveError, X500Name};
use quorate_node_flow_runner::node_flows::NodeFlows;
use quorate_node_flow_runner::system::{notary_workers, run_flow};
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::peer_queries::{PeerClient, Ping};
use quorate_rpc::api::PingResult;
use quorate_runtime::Clock;
use quorate_runtime::tasks::error_chain;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The time limit for one peer or notary worker.
const TARGET_TIMEOUT: Duration = Duration::from_secs(5);

/// The time after which no further checks are started, so that the response is sent before the
/// control connection times out.
const START_DEADLINE: Duration = Duration::from_secs(20);

const MAX_CONCURRENT_CHECKS: usize = 64;

/// A node, and the notary for which it is to sign.
type Target = (Option<X500Name>, X500Name);

/// The services of the active instance that the checks use.
#[derive(Clone)]
pub(crate) struct Pinger {
    pub(crate) flows: Arc<NodeFlows>,
    pub(crate) peers: PeerClient,
    pub(crate) network: watch::Receiver<Arc<NetworkSnapshot>>,
}

impl Pinger {
    /// Checks every peer or, if `notaries` is set, every worker of every notary. `name` selects
    /// those with that legal name or organisation.
    pub(crate) async fn ping(
        &self,
        name: Option<&PartyName>,
        notaries: bool,
        clock: &Clock,
    ) -> Result<Vec<PingResult>, ResolveError> {
        let deadline = Instant::now() + START_DEADLINE;
        let mut checks = Vec::new();
        for (notary, node) in self.targets(name, notaries)? {
            checks.push(self.check(notary, node, deadline, clock));
        }
        let running = stream::iter(checks).buffer_unordered(MAX_CONCURRENT_CHECKS);
        let mut results: Vec<PingResult> = running.collect().await;
        results.sort_by(|left, right| left.node.cmp(&right.node));
        Ok(results)
    }

    /// Returns the selected nodes.
    fn targets(
        &self,
        name: Option<&PartyName>,
        notaries: bool,
    ) -> Result<Vec<Target>, ResolveError> {
        let network = self.network.borrow();
        let notary_names = network.notaries().iter().map(|notary| &notary.identity.name);
        let known = network.parties().map(|party| &party.name).chain(notary_names);
        let names = match name.map(|name| name.resolve(known)) {
            None => None,
            Some(Ok(name)) => Some(vec![name]),
            // A notary's workers share an organisation, and checking several nodes does no harm.
            Some(Err(ResolveError::Ambiguous { candidates, .. })) => Some(candidates),
            Some(Err(unknown)) => return Err(unknown),
        };
        let is_selected = |name: &X500Name| names.as_ref().is_none_or(|it| it.contains(name));
        if notaries {
            let workers = notary_workers(&network).into_iter();
            let workers = workers.filter(|(notary, node)| is_selected(notary) || is_selected(node));
            return Ok(workers.map(|(notary, node)| (Some(notary), node)).collect());
        }
        let peers = network.nodes().filter_map(|node| {
            let legal_name = node.parties().next()?.name;
            let is_own = network.own().parties().any(|own| own.name == legal_name);
            let is_named = node.parties().any(|party| is_selected(&party.name));
            (is_named && !is_own).then_some((None, legal_name))
        });
        Ok(peers.collect())
    }

    async fn check(
        &self,
        notary: Option<X500Name>,
        node: X500Name,
        deadline: Instant,
        clock: &Clock,
    ) -> PingResult {
        let start_time = Instant::now();
        let failure = if start_time > deadline {
            Some("not checked, because too many others timed out; check it by name".to_owned())
        } else if let Some(notary) = &notary {
            let flow = CheckNotary {
                notary: notary.clone(),
                node: Some(node.clone()),
                timeout_seconds: Some(TARGET_TIMEOUT.as_secs()),
            };
            match timeout(TARGET_TIMEOUT, run_flow(&self.flows, clock, &flow)).await {
                Ok(checked) => checked.err().map(|error| error_chain(&error)),
                Err(_) => Some(format!("no signature within {TARGET_TIMEOUT:?}")),
            }
        } else {
            let responded = self.peers.ask(&node, Ping, TARGET_TIMEOUT).await;
            responded.err().map(|error| error_chain(&error))
        };
        PingResult { node, notary, elapsed: start_time.elapsed(), failure }
    }
}
