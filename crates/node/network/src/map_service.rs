//! The node's side of the network map service.
//!
//! Every process runs a `MapFollower`, which polls the service and passes the result to the
//! [network map](super::map). It only reads the database. An active instance also runs
//! `MapService::start_active`: `cache` stores the follower's state under the lease, and
//! `publisher` sends the node info and acknowledgements. Start reading at `MapFollower::poll`.
//!
//! `receipts` returns the signatures of earlier maps, with which the service detects a rollback.
//!
//! The connection to the service is not trusted, so the node acts only on what the map's signature
//! covers. It never returns to a lower serial, unless the later map's signer is revoked or its root
//! is removed. The database is trusted, so a stored map stays usable after it has expired or its
//! root has been removed.

mod cache;
mod follower;
mod members;
mod publisher;
mod receipts;

use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{NodeKeys, SecureHash, TrustStore, UnixTime, X500Name};
use quorate_ledger::network::{
    NetworkError, NetworkHostAndPort, NetworkMapContent, SignedNetworkMap,
};
use quorate_ledger::{DecodeError, Timestamp};
use quorate_runtime::http_client::{HttpClient, HttpError, HttpUrl};
use quorate_runtime::tasks::{TaskFailure, error_chain};
use quorate_runtime::{Clock, Tasks};
use quorate_storage::{CommitError, Store, Writer};
use tokio::sync::watch;

pub use self::cache::clearing_unit;
pub(crate) use self::cache::stored_parameters;
pub use self::follower::MapFollower;
use super::map::{
    AddKeySuccessionsError, AddressConflict, MapListing, NetworkSnapshot, VerifiedParameters,
};
use super::services::NetworkServices;

/// The timeout of each request to the service.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A failure to fetch, verify, store or publish part of the network map.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MapServiceError {
    /// The service is unreachable or has returned an error.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The service did not respond to a poll within this time.
    #[error("the network map service did not respond within {0:?}")]
    Timeout(Duration),
    /// A response cannot be decoded.
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    /// A signature or certificate path is invalid, the map has expired, or signing failed.
    #[error(transparent)]
    Invalid(#[from] NetworkError),
    /// The map is authentic, but this node has already seen a later one.
    #[error("the network map is replayed: its serial {received} is not above {held}")]
    Replayed {
        /// The serial of the refused map.
        received: u64,
        /// The serial of the map in use.
        held: u64,
    },
    /// A node info does not have the name and hash that the map lists.
    #[error("the service returned a different node info than the network map lists")]
    WrongNodeInfo,
    /// The node cannot tell whether publishing would move it to other addresses.
    #[error(
        "the network map lists a node info of this node that cannot be read; to replace it, run \
         `quorate node generate-node-info`"
    )]
    UnknownOwnInfo,
    /// The key successions in the map are invalid or cannot be stored.
    #[error(transparent)]
    KeySuccessions(#[from] AddKeySuccessionsError),
    /// The cache cannot be read.
    #[error(transparent)]
    Store(#[from] quorate_storage::Error),
    /// The cache cannot be written.
    #[error(transparent)]
    Commit(#[from] CommitError),
    /// Signing panicked.
    #[error(transparent)]
    Task(#[from] TaskFailure),
}

/// A map that this process or another instance has verified.
struct HeldMap {
    signed: SignedNetworkMap,
    content: NetworkMapContent,
}

/// The follower's state after a poll.
#[derive(Clone)]
struct MapState {
    map: Arc<HeldMap>,
    listing: MapListing,
    /// Whether the first attempt to fetch this node's own listed node info has yet to finish.
    awaits_own_info: bool,
    /// The hash of the parameters that the node's operator accepted last.
    accepted: Option<SecureHash>,
    /// Why the last poll failed, if it did.
    failure: Option<String>,
}

/// The service's address, and the parts of the node that all tasks of this module use.
#[derive(Clone)]
pub struct MapContext {
    client: HttpClient,
    /// The URL that ends with `/network-map`.
    url: HttpUrl,
    keys: Arc<NodeKeys>,
    /// The addresses that the map should list. `None` on a read-only instance, which serves no peers.
    addresses: Option<Vec<NetworkHostAndPort>>,
    store: Store,
    clock: Clock,
}

impl MapContext {
    pub fn new(
        services: &NetworkServices,
        keys: &NodeKeys,
        addresses: Option<Vec<NetworkHostAndPort>>,
        store: &Store,
        clock: &Clock,
    ) -> Result<Self, MapServiceError> {
        Ok(Self {
            client: services.client(REQUEST_TIMEOUT)?,
            url: services.network_map_url.join("network-map"),
            keys: Arc::new(keys.clone()),
            addresses,
            store: store.clone(),
            clock: clock.clone(),
        })
    }

    fn trust(&self) -> &TrustStore {
        self.keys.trust()
    }

    fn now(&self) -> UnixTime {
        UnixTime(self.clock.now_seconds())
    }

    /// Returns whether `map` replaces `other`. The serial of a revoked signer does not count,
    /// because a stolen key could otherwise block all later maps with the highest possible serial.
    fn supersedes(&self, map: &HeldMap, other: &HeldMap) -> bool {
        let rank = |map: &HeldMap| {
            let checked = self.trust().check_revocation(map.signed.signer(), self.now());
            (checked.is_ok(), map.content.serial)
        };
        rank(map) > rank(other)
    }
}

/// The facts about the network map that determine a node's warnings.
pub struct MapStatus {
    /// Why the last poll failed, if it did.
    pub failure: Option<String>,
    pub expires_at: Timestamp,
    /// Whether the map lists this node, and with the addresses that this instance advertises.
    pub is_listed: bool,
    /// The hash of the network's parameters, if this node still uses older ones.
    pub unaccepted: Option<SecureHash>,
}

impl MapState {
    fn status(&self, context: &MapContext) -> MapStatus {
        let name = context.keys.name();
        let listed = self.listing.nodes.get(name).zip(context.addresses.as_ref());
        let conflict =
            listed.and_then(|(it, own)| AddressConflict::between(&it.info.addresses, own));
        let content = &self.map.content;
        let hash = content.parameters.hash();
        MapStatus {
            failure: self.failure.clone(),
            expires_at: content.expires_at,
            is_listed: content.node_infos.contains_key(name) && conflict.is_none(),
            unaccepted: (hash != self.parameters().signed.hash()).then_some(hash),
        }
    }

    fn parameters(&self) -> &VerifiedParameters {
        &self.listing.parameters
    }
}

/// A handle to a running [`MapFollower`]. Cheap to clone.
#[derive(Clone)]
pub struct MapService {
    context: MapContext,
    state: watch::Receiver<MapState>,
}

impl MapService {
    pub fn status(&self) -> MapStatus {
        self.state.borrow().status(&self.context)
    }

    /// Returns the names of the current and the former members.
    pub fn all_members(&self) -> Vec<X500Name> {
        let map = &self.state.borrow().map.content;
        map.node_infos.keys().chain(&map.former_members).cloned().collect()
    }

    /// Publishes the node's own node info until the map lists the node. Cancellation-safe.
    pub async fn publish_until_listed(&self, network: watch::Receiver<Arc<NetworkSnapshot>>) {
        let mut state = self.state.clone();
        let name = self.context.keys.name();
        let is_listed = |state: &MapState| state.map.content.node_infos.contains_key(name);
        tokio::select! {
            biased;
            () = async { drop(state.wait_for(is_listed).await) } => {}
            () = publisher::run(self.clone(), network) => {}
        }
    }

    /// Spawns the tasks that store the map and publish the node's own node info in `network`. Every
    /// active instance runs them, because each may have other certificates. Nothing is published
    /// before `may_publish` completes.
    pub fn start_active(
        &self,
        network: watch::Receiver<Arc<NetworkSnapshot>>,
        may_publish: impl Future<Output = ()> + Send + 'static,
        writer: &Writer,
        tasks: &Tasks,
    ) {
        let storing = cache::keep_current(self.clone(), writer.clone());
        let service = self.clone();
        let publishing = async move {
            may_publish.await;
            publisher::run(service, network).await;
        };
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("network map cache and publisher", async move {
            shutdown.run(futures::future::join(storing, publishing)).await;
        });
    }
}

/// Logs the failure of a repeated operation, unless it equals `last`, and updates `last`.
fn report<T>(last: &mut Option<String>, result: &Result<T, MapServiceError>, message: &str) {
    let failure = result.as_ref().err().map(|error| error_chain(error));
    if let Some(error) = failure.as_ref().filter(|_| failure != *last) {
        tracing::warn!(error, "{message}");
    }
    *last = failure;
}
