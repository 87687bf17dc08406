//! Delivers final transactions to the parties that flows have only informed, and a validating
//! worker's late copies to its notary.
//!
//! The store holds what is owed, so a kill, a restart or a failover only repeats an attempt. Each
//! party has at most one attempt in progress, and an unreachable party has none. A party therefore
//! delays only its own deliveries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use prometheus::IntGauge;
use quorate_flow::Delivery;
use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::TxId;
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::peer_queries::{PeerClient, Ping, QueryError};
use quorate_runtime::Clock;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{CommitError, Store, UnitOfWork, Writer};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::node_flows::NodeFlows;
use crate::system::{SystemFlowError, run_flow};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after a failure, before the party's next delivery.
const FAILURE_PAUSE: Duration = Duration::from_secs(2);

/// The number of deliveries to one party that are read at once.
const PAGE_SIZE: u32 = 500;

#[derive(Debug, thiserror::Error)]
enum DeliveryError {
    #[error("the party is not in the network map")]
    UnknownParty,
    #[error("{0} has no other worker to take a copy; add one")]
    NoOtherWorker(X500Name),
    #[error("{0} is unreachable")]
    Unreachable(X500Name, #[source] QueryError),
    #[error("{0} has not accepted transaction {1}")]
    NotAccepted(X500Name, TxId, #[source] Box<SystemFlowError>),
    #[error(transparent)]
    Store(#[from] quorate_storage::Error),
    #[error(transparent)]
    Commit(#[from] CommitError),
}

impl DeliveryError {
    fn is_refusal(&self) -> bool {
        matches!(self, Self::NotAccepted(.., cause) if matches!(**cause, SystemFlowError::Failed(_)))
    }
}

/// The singleton job that starts the flows of due deliveries.
pub struct DeliveryService {
    pub own_name: X500Name,
    pub store: Store,
    pub writer: Writer,
    pub flows: Arc<NodeFlows>,
    pub peers: PeerClient,
    pub network: watch::Receiver<Arc<NetworkSnapshot>>,
    pub clock: Clock,
    pub failing_parties: IntGauge,
}

impl DeliveryService {
    /// Runs for ever. Cancellation-safe, because a delivery is deleted only after its acceptance.
    pub async fn run(self) {
        let mut running = FuturesUnordered::new();
        let mut busy = BTreeSet::new();
        // The parties for which an attempt has failed since they were last owed nothing.
        let mut failing = BTreeSet::new();
        let mut poll = Box::pin(self.next_recipients());
        loop {
            tokio::select! {
                recipients = &mut poll => {
                    poll.set(self.next_recipients());
                    failing.retain(|key| recipients.contains(key));
                    for key in recipients {
                        if busy.insert(key.clone()) {
                            running.push(self.serve(key));
                        }
                    }
                }
                Some((key, result)) = running.next() => {
                    busy.remove(&key);
                    // Each refused transaction is logged. Its backoff limits the repetitions.
                    if let Err(error) = result
                        && (failing.insert(key.clone()) || error.is_refusal())
                    {
                        tracing::warn!(party = %key, error = error_chain(&error),
                            "cannot deliver to an informed party; the node keeps trying");
                    }
                }
            }
            self.failing_parties.set(failing.len() as i64);
        }
    }

    async fn next_recipients(&self) -> Vec<PublicKey> {
        loop {
            sleep(POLL_INTERVAL).await;
            // The writer and the health check report a database outage.
            if let Ok(recipients) = self.store.delivery_recipients().await {
                return recipients;
            }
        }
    }

    async fn serve(&self, key: PublicKey) -> (PublicKey, Result<(), DeliveryError>) {
        let result = self.deliver_page(&key).await;
        if result.is_err() {
            sleep(FAILURE_PAUSE).await;
        }
        (key, result)
    }

    /// Fails unless `party` responds. For a service, a worker other than this node must respond.
    async fn ping(&self, network: &NetworkSnapshot, party: &X500Name) -> Result<(), DeliveryError> {
        let mut nodes = network.serving_nodes(party);
        nodes.retain(|node| node == party || *node != self.own_name);
        let mut failure = DeliveryError::NoOtherWorker(party.clone());
        for node in nodes {
            let Err(error) = self.peers.ask(&node, Ping, PING_TIMEOUT).await else {
                return Ok(());
            };
            failure = DeliveryError::Unreachable(node, error);
        }
        Err(failure)
    }

    /// Attempts the due deliveries to one party in order, until one fails.
    async fn deliver_page(&self, key: &PublicKey) -> Result<(), DeliveryError> {
        let due = self.store.due_deliveries(key, PAGE_SIZE).await?;
        if due.is_empty() {
            return Ok(());
        }
        let network = Arc::clone(&self.network.borrow());
        let party = network.parties().find(|party| party.owning_key == *key);
        let name = party.ok_or(DeliveryError::UnknownParty)?.name.clone();
        // Each attempt would otherwise leave an offer in the queue of an absent party.
        self.ping(&network, &name).await?;
        for (delivery, failures) in due {
            let tx = delivery.tx;
            let result = run_flow(&self.flows, &self.clock, &delivery).await;
            // A node that is draining or overloaded has made no attempt.
            if !matches!(result, Err(SystemFlowError::Start(_))) {
                let delay =
                    result.is_err().then(|| Delivery::retry_delay(failures.saturating_add(1)));
                let mut unit = UnitOfWork::new();
                unit.delivery_attempt = Some((delivery, delay));
                self.writer.commit(unit).await?;
            }
            result
                .map_err(|error| DeliveryError::NotAccepted(name.clone(), tx, Box::new(error)))?;
        }
        Ok(())
    }
}
