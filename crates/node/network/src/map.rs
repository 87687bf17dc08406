//! The network map: the members of the network, read from signed files.
//!
//! A node's base directory holds the `network-parameters` file and, in `additional-node-infos`, the
//! node infos of other nodes. Both may be replaced while the node runs. Every file is verified
//! against the trust root, and an invalid file is logged once and ignored. The result is a
//! [`NetworkSnapshot`], which is published on a watch channel whenever it changes. This module also
//! generates the node's own node info and writes it to the base directory, for the operator to
//! distribute. It never changes the addresses in that file: see `announced`.
//!
//! With a network map service, [`map_service`](super::map_service) supplies the parameters and
//! further node infos, and the parameter files are not used.
//!
//! Without a service, a flow may receive node infos from a peer for nodes that have no file
//! ([`NetworkMap::import`]). Files always take precedence, so an operator can block a node with an
//! empty file. Nodes are not dropped when they are inactive for longer than the event horizon.
//! Certificates are validated when a file is read. Later expiry is detected by TLS on each
//! connection.
//!
//! [`NetworkMap`] reads the files. Other components use the [`NetworkSnapshot`].

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{Crl, UnixTime, X500Name};
use quorate_ledger::Timestamp;
use quorate_ledger::network::{KeySuccessions, NetworkError, SignedKeySuccession, SignedNodeInfo};
use quorate_runtime::tasks::{TaskFailure, blocking};
use quorate_runtime::{Clock, Shutdown, Tasks};
use tokio::sync::{mpsc, oneshot, watch};

mod announced;
mod directory;
pub mod files;
mod histories;
mod key_successions;
mod listing;
mod own_info;
mod parameters;
mod revocations;
mod snapshot;
mod verified;

pub use announced::AddressConflict;
use announced::AnnouncedAddresses;
pub use directory::MAX_NODE_INFOS;
pub(crate) use directory::VerifiedNodeInfo;
use directory::{KnownKeys, NodeInfoDirectory, PollTime, select_node_infos};
pub use files::{
    ADDITIONAL_NODE_INFOS_DIRECTORY, NETWORK_PARAMETERS_FILE, NODE_INFO_PREFIX, NetworkFileError,
    PARAMETERS_UPDATE_FILE, node_info_file,
};
pub use key_successions::AddKeySuccessionsError;
use key_successions::KeySuccessionFile;
pub use listing::MapListing;
use own_info::Write;
pub use own_info::{LocalNodeInfo, LocalNodeInfoError, PublishedNodeInfo};
pub use parameters::AcceptedParametersSender;
use parameters::ParametersWatcher;
use revocations::Revocations;
pub use revocations::revoked_certificates;
pub use snapshot::{NetworkSnapshot, look_up};
pub use verified::{ParametersProposal, VerifiedParameters};

/// The default interval for polling the network map files. See [`NetworkMap::with_poll_interval`].
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of queued node info imports. Beyond it, callers wait.
const IMPORT_QUEUE_CAPACITY: usize = 16;

/// The text logged instead of a file name for a node info that was received from a peer.
const PEER_SOURCE: &str = "a node info received from a peer";

/// The text logged instead of a file name for a node info that the service lists.
const SERVICE_SOURCE: &str = "a node info from the network map service";

/// The result of importing one node info from a peer.
///
/// The value is the node's name if the network map now uses the node info, `None` if the node info
/// is valid but not used, or an error if it failed verification.
pub type ImportResult = Result<Option<X500Name>, NetworkError>;

/// An error that prevents the network map from being loaded at startup.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NetworkMapError {
    /// The network parameters file does not exist.
    #[error(
        "the network parameters file {} is missing; copy it from another node of the \
         network, or generate it with `quorate network bootstrap --dir DIR`",
        .path.display()
    )]
    ParametersMissing {
        /// The expected path of the network parameters file.
        path: PathBuf,
    },
    /// The network parameters file is unreadable or invalid.
    #[error(
        "cannot use the network parameters; copy the file again from another node of the \
         network, or run the build of quorate that wrote it"
    )]
    Parameters(#[source] NetworkFileError),
    /// The file with the known key successions is unreadable or damaged.
    #[error("cannot use the stored key successions")]
    KeySuccessions(#[source] NetworkFileError),
    /// The node info directory cannot be created or read.
    #[error("cannot create or read the directory {}; check its owner and permissions",
        .path.display())]
    Directory {
        /// The path of the node info directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// This node's own node info cannot be generated.
    #[error("cannot generate this node's node info")]
    OwnInfo(#[from] LocalNodeInfoError),
}

/// A change to the network map that does not come from its files, and the channel for the result.
enum MapRequest {
    SetListing(MapListing, oneshot::Sender<()>),
    Import(Vec<SignedNodeInfo>, oneshot::Sender<Vec<ImportResult>>),
    AddCrls(Vec<Crl>, oneshot::Sender<()>),
    AddKeySuccessions(
        Vec<SignedKeySuccession>,
        oneshot::Sender<Result<(), AddKeySuccessionsError>>,
    ),
    SetRevoked(BTreeSet<String>, oneshot::Sender<()>),
    /// The keys, and whether the node provides their notary service.
    RenewOwnInfo(Box<quorate_identity::NodeKeys>, bool, oneshot::Sender<()>),
}

/// A handle for importing node infos and revocations into a running network map. Cheap to clone.
#[derive(Clone)]
pub struct MapHandle {
    requests: mpsc::Sender<MapRequest>,
    empty_files: watch::Sender<BTreeSet<String>>,
}

impl MapHandle {
    /// Replaces what the network map service provides, and returns once the change is published.
    pub(crate) async fn set_listing(&self, listing: MapListing) {
        self.request(|reply| MapRequest::SetListing(listing, reply)).await;
    }

    /// Runs [`NetworkMap::import`] on the map's task. Returns `None` if the node is stopping.
    pub async fn import(&self, infos: Vec<SignedNodeInfo>) -> Option<Vec<ImportResult>> {
        self.request(|reply| MapRequest::Import(infos, reply)).await
    }

    /// Runs `NetworkMap::add_crls` on the map's task, and returns once it has finished.
    pub async fn add_crls(&self, crls: Vec<Crl>) {
        self.request(|reply| MapRequest::AddCrls(crls, reply)).await;
    }

    /// Verifies those of `successions` that follow the known ones, stores them durably, and returns once
    /// a snapshot has them. Cancellation-safe.
    ///
    /// # Errors
    /// Returns an error, and adopts none, if they are invalid or cannot be stored.
    pub async fn add_key_successions(
        &self,
        successions: Vec<SignedKeySuccession>,
    ) -> Result<(), AddKeySuccessionsError> {
        let added = self.request(|reply| MapRequest::AddKeySuccessions(successions, reply)).await;
        added.unwrap_or(Err(AddKeySuccessionsError::Stopping))
    }

    /// Excludes the nodes whose node info files have these names, whatever this map's own files
    /// contain. Replaces the earlier set, and returns once the change is published.
    pub async fn set_revoked(&self, files: BTreeSet<String>) {
        self.request(|reply| MapRequest::SetRevoked(files, reply)).await;
    }

    /// Gives the node's own node info the certificates of `info`, and returns once a snapshot has it. A
    /// failure is logged.
    pub async fn renew_own_info(&self, info: &LocalNodeInfo<'_>) {
        let keys = Box::new(info.keys.clone());
        self.request(|reply| MapRequest::RenewOwnInfo(keys, info.provides_notary_service, reply))
            .await;
    }

    /// Subscribes to the names of the empty files in the node info directory.
    pub fn empty_files(&self) -> watch::Receiver<BTreeSet<String>> {
        self.empty_files.subscribe()
    }

    /// Sends a request to the map's task, and returns its reply, or `None` if the node is stopping.
    async fn request<T>(&self, build: impl FnOnce(oneshot::Sender<T>) -> MapRequest) -> Option<T> {
        let (reply, result) = oneshot::channel();
        self.requests.send(build(reply)).await.ok()?;
        result.await.ok()
    }
}

/// Reads the network map files and publishes snapshots. It polls only after
/// [`NetworkMap::spawn_watcher`] is called.
pub struct NetworkMap {
    directory: NodeInfoDirectory,
    parameters: ParametersWatcher,
    agreed: AcceptedParametersSender,
    own: PublishedNodeInfo,
    announced: AnnouncedAddresses,
    /// The node infos received from peers, by the legal name of the node they describe.
    from_peers: BTreeMap<X500Name, Arc<VerifiedNodeInfo>>,
    /// The names of the node info files that some instance of this node has found empty.
    revoked_files: BTreeSet<String>,
    revocations: Revocations,
    key_successions: KeySuccessionFile,
    import_requests: mpsc::Receiver<MapRequest>,
    /// Cloned to create handles for importing node infos. It also keeps the import channel open.
    handle: MapHandle,
    known_keys: KnownKeys,
    /// The network map warnings that still apply, kept so that each is logged only once.
    notices: BTreeSet<String>,
    clock: Clock,
    interval: Duration,
    published: watch::Sender<Arc<NetworkSnapshot>>,
}

impl NetworkMap {
    /// Loads a node's network map. Also generates the node's own node info and writes it to
    /// `base_directory` if anything but its addresses has changed.
    ///
    /// Blocks on file I/O.
    ///
    /// # Errors
    /// Returns a [`NetworkMapError`] if the network parameters are missing or invalid, or if the
    /// directory cannot be used. Invalid node infos of other nodes are only logged.
    pub fn load(
        base_directory: &Path,
        parameters_directory: &Path,
        own: &LocalNodeInfo<'_>,
        clock: Clock,
    ) -> Result<Self, NetworkMapError> {
        Self::load_listed(base_directory, parameters_directory, own, clock, None)
    }

    /// Like [`load`](Self::load). A `listing` from the service replaces the parameter files.
    pub fn load_listed(
        base_directory: &Path,
        parameters_directory: &Path,
        own: &LocalNodeInfo<'_>,
        clock: Clock,
        listing: Option<MapListing>,
    ) -> Result<Self, NetworkMapError> {
        let trust = own.keys.trust();
        let now = poll_time(&clock);
        let agreed = AcceptedParametersSender::new(None);
        let parameters = ParametersWatcher::load(
            listing,
            base_directory,
            parameters_directory,
            agreed.subscribe(),
            trust.clone(),
            now.wall,
        )?;
        let path = base_directory.join(ADDITIONAL_NODE_INFOS_DIRECTORY);
        if let Err(source) = fs::create_dir_all(&path).and_then(|()| fs::read_dir(&path)) {
            return Err(NetworkMapError::Directory { path, source });
        }
        let mut directory = NodeInfoDirectory::new(path, trust.clone());
        directory.poll(now, false);
        let listing = parameters.known().listing.as_ref();
        let mut announced = AnnouncedAddresses::new(base_directory, own);
        announced.poll(&directory, listing);
        // A new file would count as confirmed, and a cached listing may not show the conflict yet.
        let may_write = listing.is_none() && !announced.has_conflict();
        let published = own.generate(
            base_directory,
            &directory.files_of(own.keys.name()),
            Timestamp::from_micros(clock.now_micros()),
            if may_write { Write::IfChanged } else { Write::Never },
        )?;
        if published.written {
            announced.poll(&directory, listing);
            tracing::info!(file = %published.path.display(),
                "wrote a new node info for this node; distribute it to the other nodes of \
                 the network");
        }
        let revocations = Revocations::new(own.keys.trust(), now.wall);
        let key_successions =
            KeySuccessionFile::load(base_directory).map_err(NetworkMapError::KeySuccessions)?;
        let mut known_keys = KnownKeys::default();
        let mut notices = BTreeSet::new();
        let snapshot = build_snapshot(
            &directory,
            std::iter::empty(),
            (&BTreeSet::new(), &revocations, key_successions.known()),
            &parameters,
            (&published, &announced),
            &mut known_keys,
            &mut notices,
        );
        let (requests, import_requests) = mpsc::channel(IMPORT_QUEUE_CAPACITY);
        let handle =
            MapHandle { requests, empty_files: watch::Sender::new(directory.empty_files()) };
        let mut map = Self {
            directory,
            revocations,
            key_successions,
            parameters,
            agreed,
            own: published,
            announced,
            from_peers: BTreeMap::new(),
            revoked_files: BTreeSet::new(),
            import_requests,
            handle,
            known_keys,
            notices,
            clock,
            interval: POLL_INTERVAL,
            published: watch::Sender::new(Arc::new(snapshot)),
        };
        // Take note of the CRLs that the trust store already has.
        map.add_crls(&[]);
        Ok(map)
    }

    /// Sets the interval for polling the node info and network parameters files.
    #[must_use]
    pub fn with_poll_interval(mut self, interval: Duration) -> Self {
        self.interval = interval;
        self
    }

    /// Returns the current snapshot of the network's nodes and parameters.
    #[must_use]
    pub fn snapshot(&self) -> Arc<NetworkSnapshot> {
        self.published.borrow().clone()
    }

    /// Subscribes to the current network snapshot and all later ones. The last snapshot stays
    /// readable after the map has stopped.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Arc<NetworkSnapshot>> {
        self.published.subscribe()
    }

    /// Returns the sender that notifies the map when network parameters accepted by the operator
    /// take effect.
    #[must_use]
    pub fn agreed(&self) -> AcceptedParametersSender {
        self.agreed.clone()
    }

    /// Returns a handle for importing node infos. Imports are processed once the watcher task is
    /// running.
    pub fn handle(&self) -> MapHandle {
        self.handle.clone()
    }

    /// Returns this node's own node info and the path of its file.
    #[must_use]
    pub fn own(&self) -> &PublishedNodeInfo {
        &self.own
    }

    /// Polls the network map files once and returns whether a new snapshot was published. Blocks on
    /// file I/O.
    pub fn poll(&mut self) -> bool {
        let now = poll_time(&self.clock);
        let crls_changed = self.add_crls(&[]);
        let infos_changed = self.directory.poll(now, true);
        let empty_files = self.directory.empty_files();
        if *self.handle.empty_files.borrow() != empty_files {
            self.handle.empty_files.send_replace(empty_files);
        }
        let parameters_changed = self.parameters.poll(now.wall);
        let own_changed = self.poll_announced();
        if !infos_changed && !parameters_changed && !own_changed {
            return crls_changed;
        }
        self.publish(&[]);
        true
    }

    /// Returns whether the addresses at which the network knows this node have changed.
    fn poll_announced(&mut self) -> bool {
        let listing = self.parameters.known().listing.as_ref();
        let has_changed = self.announced.poll(&self.directory, listing);
        if let Some(listing) = listing.filter(|_| has_changed) {
            // The node publishes confirmed addresses after a poll.
            listing.poll_requests.notify_one();
        }
        has_changed
    }

    /// Adds `crls` to the node's trust store, and removes the members that its CRLs revoke.
    /// Skips CRLs of untrusted CAs. Returns whether a new snapshot was published. Blocks.
    fn add_crls(&mut self, crls: &[Crl]) -> bool {
        let network = self.snapshot();
        let now = poll_time(&self.clock).wall;
        let changed = self.revocations.update(crls, &network, now);
        if changed {
            self.publish(&[]);
        }
        changed
    }

    /// Verifies node infos received from a peer, as if they were files, and returns a result for
    /// each. Accepted node infos are kept for the lifetime of this map. Blocks while it verifies
    /// signatures.
    ///
    /// Some changes can be made only by the operator, through a file. A received node info is
    /// ignored if:
    ///
    /// * the network has a map service
    /// * a file for that node exists
    /// * it gives a known party a different key, because the holder of a stolen key can sign node
    ///   infos with any serial
    /// * it names this node or one of its services
    /// * it names an identity that the network's CA did not admit directly
    pub fn import(&mut self, infos: &[SignedNodeInfo]) -> Vec<ImportResult> {
        let now = poll_time(&self.clock).wall;
        let root = self.directory.trust();
        let verify = |signed: &SignedNodeInfo| {
            let info = signed.verify(root, now)?;
            let signed = signed.clone();
            Ok::<_, NetworkError>(Arc::new(VerifiedNodeInfo { info, signed }))
        };
        let verified: Vec<_> = infos.iter().map(verify).collect();
        let ours: BTreeSet<X500Name> = self.own.info.parties().map(|party| party.name).collect();
        let before = self.snapshot();
        let is_eligible = |candidate: &&Arc<VerifiedNodeInfo>| {
            candidate.info.identities.iter().all(|identity| {
                let known_party = before.party(identity.name());
                known_party
                    .is_none_or(|known_party| known_party.owning_key == *identity.owning_key())
                    && !before.has_service()
                    && !ours.contains(identity.name())
            })
        };
        let capacity = MAX_NODE_INFOS.saturating_sub(self.from_peers.len());
        let eligible = verified.iter().flatten().filter(is_eligible);
        let candidates: Vec<Arc<VerifiedNodeInfo>> = eligible.take(capacity).cloned().collect();
        let network = self.publish(&candidates);
        let is_selected = |candidate: &VerifiedNodeInfo| {
            network.signed_node(candidate.name()) == Some(&candidate.signed)
        };
        for candidate in candidates {
            if is_selected(&candidate) {
                self.from_peers.insert(candidate.name().clone(), candidate);
            }
        }
        verified
            .into_iter()
            .map(|candidate| match candidate {
                Ok(candidate) => Ok(is_selected(&candidate).then(|| candidate.name().clone())),
                // The sender may not have the CRL yet, which must not fail its flow.
                Err(error) if files::is_revocation(&error) => Ok(None),
                Err(error) => Err(error),
            })
            .collect()
    }

    fn renew_own_info(&mut self, keys: &quorate_identity::NodeKeys, provides_notary_service: bool) {
        let addresses = &self.own.info.addresses;
        let local = LocalNodeInfo { keys, addresses, provides_notary_service };
        // As at startup, a new file would count as a confirmation of the addresses.
        let may_write = self.parameters.known().listing.is_none() && !self.announced.has_conflict();
        let renewed = local.generate(
            self.own.path.parent().unwrap_or(Path::new("")),
            &self.directory.files_of(keys.name()),
            Timestamp::from_micros(self.clock.now_micros()),
            if may_write { Write::IfChanged } else { Write::Never },
        );
        match renewed {
            Ok(own) => {
                if own.written {
                    tracing::info!(file = %own.path.display(),
                        "wrote a node info with the new certificates; distribute it to the other nodes");
                }
                self.own = own;
                self.publish(&[]);
            }
            Err(error) => tracing::error!(
                error = quorate_runtime::tasks::error_chain(&error),
                "cannot put the new certificates into the node info"
            ),
        }
    }

    /// Builds and publishes a network snapshot from all known node infos plus `candidates`.
    fn publish(&mut self, candidates: &[Arc<VerifiedNodeInfo>]) -> Arc<NetworkSnapshot> {
        let snapshot = Arc::new(build_snapshot(
            &self.directory,
            self.from_peers.values().chain(candidates),
            (&self.revoked_files, &self.revocations, self.key_successions.known()),
            &self.parameters,
            (&self.own, &self.announced),
            &mut self.known_keys,
            &mut self.notices,
        ));
        self.published.send_replace(Arc::clone(&snapshot));
        snapshot
    }

    /// Spawns a task in `tasks` that polls the network map files until shutdown is requested.
    pub fn spawn_watcher(self, tasks: &Tasks) {
        tracing::debug!(directory = %self.directory.path().display(), "watching for node infos");
        let completing = histories::keep_complete(self.subscribe());
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("notary histories", async move {
            shutdown.run(Box::pin(completing)).await;
        });
        tasks.spawn("network map", self.run(tasks.shutdown().clone()));
    }

    /// Polls the network map files in a loop. It fails only if polling panics, and the node then
    /// keeps its last snapshot.
    async fn run(mut self, shutdown: Shutdown) -> Result<(), TaskFailure> {
        loop {
            let request = tokio::select! {
                () = shutdown.requested() => return Ok(()),
                () = self.clock.sleep(self.interval) => None,
                () = self.parameters.agreed() => None,
                request = self.import_requests.recv() => request,
            };
            self = blocking("poll node infos", move || {
                self.poll();
                // The caller may have stopped waiting for the reply.
                match request {
                    Some(MapRequest::SetListing(listing, reply)) => {
                        self.parameters.set_listing(listing);
                        self.poll_announced();
                        self.publish(&[]);
                        let _ = reply.send(());
                    }
                    Some(MapRequest::Import(infos, reply)) => drop(reply.send(self.import(&infos))),
                    Some(MapRequest::AddCrls(crls, reply)) => {
                        self.add_crls(&crls);
                        let _ = reply.send(());
                    }
                    Some(MapRequest::AddKeySuccessions(successions, reply)) => {
                        let added = self.key_successions.add(&successions, self.directory.trust());
                        if matches!(added, Ok(true)) {
                            self.publish(&[]);
                        }
                        let _ = reply.send(added.map(drop));
                    }
                    Some(MapRequest::SetRevoked(files, reply)) => {
                        if files != self.revoked_files {
                            self.revoked_files = files;
                            self.publish(&[]);
                        }
                        let _ = reply.send(());
                    }
                    Some(MapRequest::RenewOwnInfo(keys, provides_notary_service, reply)) => {
                        self.renew_own_info(&keys, provides_notary_service);
                        let _ = reply.send(());
                    }
                    None => {}
                }
                self
            })
            .await?;
        }
    }
}

fn poll_time(clock: &Clock) -> PollTime {
    PollTime { wall: UnixTime(clock.now_seconds()), monotonic: clock.monotonic() }
}

fn build_snapshot<'a>(
    directory: &'a NodeInfoDirectory,
    from_peers: impl Iterator<Item = &'a Arc<VerifiedNodeInfo>>,
    (revoked, revocations, key_successions): (&BTreeSet<String>, &Revocations, &KeySuccessions),
    parameters: &'a ParametersWatcher,
    (own, announced): (&PublishedNodeInfo, &AnnouncedAddresses),
    known_keys: &mut KnownKeys,
    reported: &mut BTreeSet<String>,
) -> NetworkSnapshot {
    let in_files: BTreeSet<&X500Name> = directory.verified().map(|(_, info)| info.name()).collect();
    let from_peers = from_peers
        .filter(|candidate| {
            !in_files.contains(candidate.name()) && !directory.has_file_of(candidate.name())
        })
        .map(|candidate| (PEER_SOURCE, candidate));
    let is_revoked = |(file, info): &(&str, &Arc<VerifiedNodeInfo>)| {
        !revoked.is_empty()
            && (revoked.contains(*file) || revoked.contains(&node_info_file(info.name())))
    };
    let listed = parameters.known().listing.iter().flat_map(|it| it.nodes.values());
    let listed = listed
        .filter(|node| in_files.contains(node.name()) || !directory.has_file_of(node.name()))
        .map(|node| (SERVICE_SOURCE, node));
    let candidates = directory.verified().chain(from_peers).chain(listed);
    let (candidates, unauthorised): (Vec<_>, Vec<_>) =
        candidates.partition(|(_, node)| key_successions.admits(&node.info));
    let (nodes, mut notices) = select_node_infos(
        candidates
            .into_iter()
            .filter(|candidate| !is_revoked(candidate) && !revocations.excludes(&candidate.1.info)),
        &own.info.identities[0].party(),
        parameters.known().current.minimum_platform_version,
        known_keys,
    );
    notices.extend(directory.verified().filter(is_revoked).map(|(file, info)| {
        format!(
            "ignoring {file}: the node's database records that {} is revoked; to admit it again, \
             replace its empty node info file on the instance that has it",
            info.name()
        )
    }));
    notices.extend(unauthorised.into_iter().map(|(source, node)| {
        let name = node.name();
        format!("ignoring {source}: the key successions give {name} another signing key")
    }));
    let own = VerifiedNodeInfo { info: own.info.clone(), signed: own.signed.clone() };
    let (snapshot, snapshot_notices) =
        NetworkSnapshot::build(own, nodes, parameters.known().clone(), revocations.names());
    let snapshot =
        snapshot.with_announced(announced.current()).with_key_successions(key_successions.clone());
    notices.extend(snapshot_notices);
    let notices: BTreeSet<String> = notices.into_iter().collect();
    for notice in notices.difference(reported) {
        tracing::warn!("network map: {notice}");
    }
    *reported = notices;
    snapshot
}
