//! Polls the service and the database, and passes the latest authentic map to the network map.

use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{Crl, SecureHash, X500Name};
use quorate_ledger::canonical;
use quorate_ledger::limits::MAX_NETWORK_MAP_BYTES;
use quorate_ledger::network::{
    NetworkMapContent, ParametersUpdate, SignedNetworkMap, SignedNodeInfo,
};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Metrics, Tasks};
use quorate_storage::{Error as StoreError, Store};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::cache::{self, Record};
use super::members::Members;
use super::receipts::Receipts;
use super::{HeldMap, MapContext, MapService, MapServiceError, MapState, REQUEST_TIMEOUT, report};
use crate::agreement::{accepted_hash, usable};
use crate::map::{MapHandle, MapListing, ParametersProposal, VerifiedParameters};
use crate::metrics::MapMetrics;
use crate::notary_history::HistoryService;

/// The part of the polling interval that lies between two polls. The rest is left for the request,
/// so that a change takes effect within one interval.
const POLL_FRACTION: f64 = 0.75;

/// The shortest time between a poll and an additional one, which any peer can cause.
const MIN_POLL_GAP: Duration = Duration::from_secs(1);

/// The longest time between two polls while they fail.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// How long a starting process that has a cached map waits for a later one.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a poll waits for the database, whose outage must not stop revocations.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Follows the network map service on behalf of one process.
pub struct MapFollower {
    context: MapContext,
    state: MapState,
    members: Members,
    /// The cache, as it was last read.
    record: Record,
    /// The CRLs of the last map, kept so that a malformed one is logged once.
    crls: Vec<Vec<u8>>,
    /// Why the key successions of the last map were not adopted, kept so that it is logged once.
    succession_failure: Option<String>,
    receipts: Receipts,
    metrics: MapMetrics,
    published: watch::Sender<MapState>,
}

impl MapFollower {
    /// Loads the cached map, or fetches the first one. With `waits`, retries until the service
    /// provides a valid map. Cancellation-safe.
    pub async fn open(
        context: MapContext,
        metrics: &Metrics,
        waits: bool,
    ) -> Result<Self, MapServiceError> {
        let mut failure = None;
        let (record, map) = loop {
            let record = Record::read(&context.store).await?;
            let map = match record.map() {
                Some(map) => Ok(map),
                None => download(&context).await,
            };
            if map.is_ok() || !waits {
                break (record, map?);
            }
            report(&mut failure, &map, "waiting for the first network map");
            sleep(MIN_POLL_GAP).await;
        };
        // A node that joins the network accepts the parameters that are in effect at that time.
        let parameters = record.parameters.as_ref().unwrap_or(&map.content.parameters);
        let mut members = Members::new(context.clone());
        members.set_listed(&map.content.node_infos);
        add_stored(&mut members, cache::node_infos(&context.store).await?).await;
        let listing = MapListing {
            nodes: Arc::new(members.nodes()),
            missing: Arc::new(members.missing()),
            former: Arc::new(map.content.former_members.clone()),
            parameters: usable(parameters)?,
            proposed: None,
            poll_requests: Arc::default(),
            history_service: Arc::new(HistoryService {
                client: context.client.clone(),
                url: context.url.clone(),
            }),
        };
        let state = MapState { map, listing, awaits_own_info: true, accepted: None, failure: None };
        Ok(Self {
            context,
            published: watch::Sender::new(state.clone()),
            state,
            members,
            record,
            crls: Vec::new(),
            succession_failure: None,
            receipts: Receipts::default(),
            metrics: MapMetrics::new(metrics),
        })
    }

    pub fn listing(&self) -> MapListing {
        self.state.listing.clone()
    }

    /// Polls once, so that the process starts with the current members if the service is
    /// available, and then spawns the task that keeps polling.
    pub async fn start(mut self, map: MapHandle, tasks: &Tasks) -> MapService {
        let started = Instant::now();
        self.add_crls_and_key_successions(&Arc::clone(&self.state.map), &map).await;
        self.poll(&map, STARTUP_TIMEOUT).await;
        let _ = timeout(REQUEST_TIMEOUT, self.members.download()).await;
        self.apply(&map).await;
        let service =
            MapService { context: self.context.clone(), state: self.published.subscribe() };
        let shutdown = tasks.shutdown().clone();
        tasks.spawn_essential("network map service", async move {
            shutdown.run(Box::pin(self.run(map, started))).await;
        });
        service
    }

    async fn run(mut self, map: MapHandle, mut last_poll: Instant) {
        let requests = Arc::clone(&self.state.listing.poll_requests);
        self.receipts.send(&self.context).await;
        loop {
            let mut period = self.state.map.content.poll_interval().mul_f64(POLL_FRACTION);
            if self.state.failure.is_some() {
                period = period.min(RETRY_INTERVAL);
            }
            let requested = async {
                sleep_until(last_poll + MIN_POLL_GAP).await;
                requests.notified().await;
            };
            let is_downloading = self.members.is_downloading();
            let is_due = tokio::select! {
                biased;
                () = self.members.download(), if is_downloading => false,
                () = sleep_until(last_poll + period) => true,
                () = requested => true,
            };
            if is_due {
                last_poll = Instant::now();
                self.poll(&map, REQUEST_TIMEOUT).await;
            }
            self.apply(&map).await;
            if is_due {
                self.receipts.send(&self.context).await;
            }
        }
    }

    /// Adopts the latest of the held, the stored and the service's map. CRLs take effect first.
    async fn poll(&mut self, map: &MapHandle, limit: Duration) {
        let received = timeout(limit, download(&self.context)).await;
        let received = received.unwrap_or(Err(MapServiceError::Timeout(limit)));
        if let Ok(received) = &received {
            // This is safe even for a replayed map, because no CRL undoes a revocation.
            self.add_crls_and_key_successions(received, map).await;
        }
        // Compare first with the held map. Another instance may have stored a later map while the
        // response was under way, which does not make the response a replay.
        let result = received.and_then(|received| self.adopt(received));
        // The health check of the database reports an outage.
        if let Ok(Ok(stored)) = timeout(DATABASE_TIMEOUT, read_stored(&self.context.store)).await {
            (self.record, self.state.accepted) = stored;
        }
        if let Some(stored) = self.record.map()
            && self.context.supersedes(&stored, &self.state.map)
        {
            self.add_crls_and_key_successions(&stored, map).await;
            self.state.map = stored;
        }
        self.members.set_listed(&self.state.map.content.node_infos);
        match &result {
            Ok(()) => self.metrics.last_success.set(self.context.now().0),
            Err(MapServiceError::Http(_) | MapServiceError::Timeout(_)) => {
                self.metrics.unavailable.inc()
            }
            Err(_) => self.metrics.refused.inc(),
        }
        if result.is_err() {
            self.load_node_infos().await;
        } else {
            self.members.queue_downloads();
            if self.state.failure.is_some() {
                tracing::info!("the network map is up to date again");
            }
        }
        let message = "cannot update the network map; the node keeps using the last valid one";
        report(&mut self.state.failure, &result, message);
    }

    fn adopt(&mut self, received: Arc<HeldMap>) -> Result<(), MapServiceError> {
        let held = &self.state.map;
        if received.content != held.content {
            self.receipts.add(held.signed.receipt());
        }
        if self.context.supersedes(&received, held) {
            self.state.map = received;
        } else if received.content != held.content {
            return Err(MapServiceError::Replayed {
                received: received.content.serial,
                held: held.content.serial,
            });
        }
        Ok(())
    }

    /// Passes on the CRLs and the key successions.
    async fn add_crls_and_key_successions(&mut self, from: &HeldMap, map: &MapHandle) {
        let decode = |bytes: &Vec<u8>| {
            let crl = canonical::decode::<Crl>("CRL", bytes, MAX_NETWORK_MAP_BYTES);
            if let Err(error) = &crl
                && !self.crls.contains(bytes)
            {
                tracing::warn!(
                    error = error_chain(error),
                    "ignoring a malformed CRL in the network map"
                );
            }
            crl.ok()
        };
        let crls = from.content.crls.iter().filter_map(decode).collect();
        map.add_crls(crls).await;
        self.crls.clone_from(&from.content.crls);
        if !from.content.key_successions.is_empty() {
            let added = map.add_key_successions(from.content.key_successions.clone()).await;
            let message = "cannot adopt the key successions of the network map";
            report(&mut self.succession_failure, &added.map_err(Into::into), message);
        }
    }

    /// Uses the node infos that another instance has fetched.
    async fn load_node_infos(&mut self) {
        let mut stored = self.record.nodes.iter();
        if stored.any(|(name, hash)| self.members.needs(name, *hash))
            && let Ok(Ok(infos)) =
                timeout(DATABASE_TIMEOUT, cache::node_infos(&self.context.store)).await
        {
            add_stored(&mut self.members, infos).await;
        }
    }

    /// Returns the map's parameters if the node already uses them or its operator has accepted them,
    /// and otherwise those that the node used last.
    fn parameters_in_effect(&self) -> Arc<VerifiedParameters> {
        let held = &self.state.listing.parameters;
        let listed = &self.state.map.content.parameters;
        let stored = self.record.parameters.as_ref().unwrap_or(&held.signed);
        let agreed = [self.state.accepted, Some(stored.hash()), Some(held.signed.hash())];
        let is_agreed = agreed.contains(&Some(listed.hash()));
        usable(if is_agreed { listed } else { stored }).unwrap_or_else(|_| Arc::clone(held))
    }

    /// Passes the state to the network map, the metrics and the tasks of an active instance.
    async fn apply(&mut self, map: &MapHandle) {
        let parameters = self.parameters_in_effect();
        let listing = MapListing {
            nodes: Arc::new(self.members.nodes()),
            missing: Arc::new(self.members.missing()),
            former: Arc::new(self.state.map.content.former_members.clone()),
            proposed: proposal(&self.state.map.content, parameters.signed.hash()),
            parameters,
            ..self.listing()
        };
        let previous = std::mem::replace(&mut self.state.listing, listing.clone());
        self.state.awaits_own_info = self.members.awaits(self.context.keys.name());
        let status = self.state.status(&self.context);
        if let Some(hash) = status.unaccepted
            && self.metrics.outdated.get() == 0
        {
            tracing::error!(
                "the network has switched to new parameters, but this node keeps the old ones \
                 until an operator runs `run acceptNewNetworkParameters parametersHash: {hash}` \
                 in the shell"
            );
        }
        self.metrics.outdated.set(status.unaccepted.is_some().into());
        self.metrics.listed.set(status.is_listed.into());
        self.metrics.expiry.set(status.expires_at.as_seconds());
        if listing.differs_from(&previous) {
            map.set_listing(listing).await;
        }
        // This comes last, because the publisher needs a snapshot that includes the listing.
        self.published.send_replace(self.state.clone());
    }
}

async fn download(context: &MapContext) -> Result<Arc<HeldMap>, MapServiceError> {
    let bytes = context.client.get(&context.url, MAX_NETWORK_MAP_BYTES).await?;
    let signed = SignedNetworkMap::decode(&bytes)?;
    let content = signed.verify(context.trust(), context.now())?;
    Ok(Arc::new(HeldMap { signed, content }))
}

async fn read_stored(store: &Store) -> Result<(Record, Option<SecureHash>), StoreError> {
    Ok((Record::read(store).await?, accepted_hash(store).await?))
}

async fn add_stored(members: &mut Members, infos: Vec<(X500Name, SignedNodeInfo)>) {
    for (name, signed) in infos {
        // An invalid node info is fetched again, and reported then.
        let _ = members.add(&name, signed);
        tokio::task::yield_now().await;
    }
}

/// Returns what the operator can accept: the network's parameters if the node missed their flag
/// day, and otherwise the planned update.
fn proposal(map: &NetworkMapContent, in_effect: SecureHash) -> Option<Arc<ParametersProposal>> {
    let update = if map.parameters.hash() == in_effect {
        map.update.as_ref()?.unverified().ok()?
    } else {
        ParametersUpdate {
            parameters: map.parameters.clone(),
            description: "The network already uses these parameters.".to_owned(),
            update_deadline: map.parameters.unverified().ok()?.modified_time,
        }
    };
    Some(Arc::new(ParametersProposal {
        signed: None,
        parameters: update.parameters.unverified().ok()?,
        update,
    }))
}
