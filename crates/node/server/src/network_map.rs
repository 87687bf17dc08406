//! The network map: who is in the network, learnt from signed files.
//!
//! A node's base directory holds the `network-parameters`, and in `additional-node-infos` the infos of other nodes; both
//! may be exchanged while the node runs. Everything is verified against the trust root, and what cannot be believed is
//! reported once and ignored. The outcome is a [`NetworkSnapshot`], published through a watch channel whenever it
//! changes. Our own info is made here too, and laid into the base directory for the operator to pass on.
//!
//! There is no server to ask. Of nodes without a file there may be infos that another node has passed on, to a flow that
//! wanted them ([`NetworkMap::introduce`]). The files are the operator's word and the last one: an empty file keeps a node
//! unknown. Nobody is forgotten because he has been silent for the event horizon of the network parameters. Certificates
//! are judged when a file is read; that one expires later is noticed by TLS, at every connection.
//!
//! [`NetworkMap`] reads; [`NetworkSnapshot`] is what others see. `folder` decides which infos count, `parameters` which
//! network parameters are in force, `files` knows the names and bytes, `own_info` makes ours.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{CertRole, UnixTime, X500Name};
use quorate_ledger::Timestamp;
use quorate_ledger::network::{NetworkError, PartyAndCertificate, SignedNodeInfo};
use quorate_runtime::tasks::{TaskFailure, blocking};
use quorate_runtime::{Clock, Shutdown, Tasks};
use tokio::sync::{mpsc, oneshot, watch};

pub(crate) mod files;
mod folder;
mod own_info;
mod parameters;
mod snapshot;

pub use files::{
    ADDITIONAL_NODE_INFOS_DIRECTORY, NETWORK_PARAMETERS_FILE, NODE_INFO_PREFIX, NetworkFileError,
    PARAMETERS_UPDATE_FILE, node_info_file,
};
pub use folder::MAX_NODE_INFOS;
use folder::{Believed, Folder, KnownKeys, Moment, choose};
pub use own_info::{OwnInfo, OwnInfoError, PublishedInfo};
use parameters::Parameters;
pub use parameters::{Agreed, BelievedParameters, Proposal};
pub use snapshot::NetworkSnapshot;

/// How often the files are looked at, unless [`NetworkMap::polling_every`] says otherwise.
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Introductions that wait for the map; beyond it whoever brings them waits.
const INTRODUCTIONS: usize = 16;

/// Where an info comes from that is in no file, for notices.
const PASSED_ON: &str = "what another node has passed on";

/// What came of an info that another node has passed on: its node is known by it, or it is true and does not count, or it is
/// not to be believed.
pub type Introduced = Result<Option<X500Name>, NetworkError>;

/// Why a node has no network map to start with.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NetworkMapError {
    /// There are no network parameters.
    #[error(
        "there are no network parameters: {} is missing. Copy the file from another node of the network, \
         or let `quorate network bootstrap --dir DIR` make it",
        .path.display()
    )]
    ParametersMissing {
        /// Where they should be.
        path: PathBuf,
    },
    /// The network parameters do not count.
    #[error(
        "the network parameters cannot be used; copy the file again from another node of the network"
    )]
    Parameters(#[source] NetworkFileError),
    /// The folder of node infos cannot be made or read.
    #[error("the folder {} cannot be used; check its owner and permissions", .path.display())]
    Folder {
        /// The folder.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// Our own info cannot be made.
    #[error("this node cannot introduce itself to the network")]
    OwnInfo(#[from] OwnInfoError),
}

/// Infos that another node has passed on, and who wants to know what comes of them.
struct Introduction {
    infos: Vec<SignedNodeInfo>,
    answer: oneshot::Sender<Vec<Introduced>>,
}

/// Speaks to a network map that is being watched. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Introducer(mpsc::Sender<Introduction>);

impl Introducer {
    /// [`NetworkMap::introduce`]; `None` if the node is stopping.
    pub(crate) async fn introduce(&self, infos: Vec<SignedNodeInfo>) -> Option<Vec<Introduced>> {
        let (answer, introduced) = oneshot::channel();
        let introduction = Introduction { infos, answer };
        self.0.send(introduction).await.ok()?;
        introduced.await.ok()
    }
}

/// Reads the files and publishes what they say. Does nothing by itself before [`NetworkMap::watch`].
pub struct NetworkMap {
    folder: Folder,
    parameters: Parameters,
    agreed: Agreed,
    own: PublishedInfo,
    /// Infos that other nodes have passed on, by the nodes that they are about.
    passed_on: BTreeMap<X500Name, Arc<Believed>>,
    introductions: mpsc::Receiver<Introduction>,
    /// Kept so that there can always be another one.
    introducer: Introducer,
    known: KnownKeys,
    /// What has been reported and is still so.
    notices: BTreeSet<String>,
    clock: Clock,
    interval: Duration,
    published: watch::Sender<Arc<NetworkSnapshot>>,
}

impl NetworkMap {
    /// Reads the network map of a node, makes its own info, and writes that to `base_directory` if it has changed.
    ///
    /// Blocks: it reads and may write files.
    ///
    /// # Errors
    /// [`NetworkMapError`] if there are no network parameters to be believed, or the directory cannot be used. Infos of
    /// other nodes that do not count are reported in the log and are no error.
    pub fn load(
        base_directory: &Path,
        own: &OwnInfo<'_>,
        clock: Clock,
    ) -> Result<Self, NetworkMapError> {
        let trust_root = own.keys.trust_root();
        let now = moment(&clock);
        let agreed = Agreed::new(None);
        let parameters = Parameters::load(
            base_directory,
            agreed.subscribe(),
            trust_root.clone(),
            now.wall,
        )?;
        let path = base_directory.join(ADDITIONAL_NODE_INFOS_DIRECTORY);
        let folder_failed = |source| NetworkMapError::Folder {
            path: path.clone(),
            source,
        };
        fs::create_dir_all(&path)
            .and_then(|()| fs::read_dir(&path).map(drop))
            .map_err(folder_failed)?;
        let mut folder = Folder::new(path, trust_root.clone());
        folder.look(now, false);
        let published = own.publish(
            base_directory,
            &folder.files_of(own.keys.name()),
            Timestamp::from_micros(clock.now_micros()),
        )?;
        if published.written {
            tracing::info!(file = %published.path.display(),
                "a new node info of this node was written; give it to the other nodes of the network");
        }
        let mut known = KnownKeys::default();
        let mut notices = BTreeSet::new();
        let snapshot = build(
            &folder,
            std::iter::empty(),
            &parameters,
            &published,
            &mut known,
            &mut notices,
        );
        let (introducer, introductions) = mpsc::channel(INTRODUCTIONS);
        Ok(Self {
            folder,
            parameters,
            agreed,
            own: published,
            passed_on: BTreeMap::new(),
            introductions,
            introducer: Introducer(introducer),
            known,
            notices,
            clock,
            interval: POLL_INTERVAL,
            published: watch::Sender::new(Arc::new(snapshot)),
        })
    }

    /// The same map, which looks at the files as often.
    #[must_use]
    pub fn polling_every(mut self, interval: Duration) -> Self {
        self.interval = interval;
        self
    }

    /// The present state.
    #[must_use]
    pub fn snapshot(&self) -> Arc<NetworkSnapshot> {
        self.published.borrow().clone()
    }

    /// The present state and all later ones. The last one stays readable after the map has stopped.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Arc<NetworkSnapshot>> {
        self.published.subscribe()
    }

    /// Where it is to be told which network parameters the node's operator has agreed to.
    #[must_use]
    pub fn agreed(&self) -> Agreed {
        self.agreed.clone()
    }

    /// Who tells the map of nodes, once it is watched.
    pub(crate) fn introducer(&self) -> Introducer {
        self.introducer.clone()
    }

    /// Our own info and its file.
    #[must_use]
    pub fn own(&self) -> &PublishedInfo {
        &self.own
    }

    /// Looks at the files once; the answer is whether a new snapshot was published. Blocks.
    pub fn look(&mut self) -> bool {
        let now = moment(&self.clock);
        let infos = self.folder.look(now, true);
        let parameters = self.parameters.look(now.wall);
        if !infos && !parameters {
            return false;
        }
        self.publish(&[]);
        true
    }

    /// Judges infos that another node has passed on, as if they were files, and says of each what came of it. What counts is
    /// remembered for as long as this map lives. Blocks: it verifies signatures.
    ///
    /// Some things only the operator can say, by a file. What is passed on does not count if there is a file of that node,
    /// or if it speaks for somebody who is known by another key (whoever has stolen one can sign infos as new as he likes),
    /// for this node or a service of it, or for somebody whom the network's authority has not admitted itself.
    pub fn introduce(&mut self, infos: &[SignedNodeInfo]) -> Vec<Introduced> {
        let now = moment(&self.clock).wall;
        let root = self.folder.trust_root();
        let judged: Vec<Result<Arc<Believed>, NetworkError>> = infos
            .iter()
            .map(|signed| {
                let signed = signed.clone();
                let info = signed.verify(root, now);
                info.map(|info| Arc::new(Believed { info, signed }))
            })
            .collect();
        let ours: BTreeSet<X500Name> = self.own.info.parties().map(|party| party.name).collect();
        let before = self.snapshot();
        let may_count = |one: &&Arc<Believed>| {
            one.info.identities.iter().all(|identity| {
                let known = before.party(identity.name());
                known.is_none_or(|known| known.owning_key == *identity.owning_key())
                    && !ours.contains(identity.name())
                    && is_admitted(identity)
            })
        };
        let room = MAX_NODE_INFOS.saturating_sub(self.passed_on.len());
        let candidates: Vec<Arc<Believed>> = judged
            .iter()
            .flatten()
            .filter(may_count)
            .take(room)
            .cloned()
            .collect();
        let network = self.publish(&candidates);
        let counts = |one: &Believed| network.signed_node(one.name()) == Some(&one.signed);
        for one in candidates {
            if counts(&one) {
                self.passed_on.insert(one.name().clone(), one);
            }
        }
        judged
            .into_iter()
            .map(|one| one.map(|one| counts(&one).then(|| one.name().clone())))
            .collect()
    }

    /// Makes a snapshot of everything that is known, and of `candidates` as far as they count.
    fn publish(&mut self, candidates: &[Arc<Believed>]) -> Arc<NetworkSnapshot> {
        let snapshot = Arc::new(build(
            &self.folder,
            self.passed_on.values().chain(candidates),
            &self.parameters,
            &self.own,
            &mut self.known,
            &mut self.notices,
        ));
        self.published.send_replace(Arc::clone(&snapshot));
        snapshot
    }

    /// Looks at the files again and again, in a task of `tasks`, until shutdown is requested.
    pub fn watch(self, tasks: &Tasks) {
        tracing::debug!(folder = %self.folder.path().display(), "watching for node infos");
        tasks.spawn("network map", self.run(tasks.shutdown().clone()));
    }

    /// A failure is a panic of ours; the node goes on with the map that it has.
    async fn run(mut self, shutdown: Shutdown) -> Result<(), TaskFailure> {
        loop {
            let introduction = tokio::select! {
                () = shutdown.requested() => return Ok(()),
                () = self.clock.sleep(self.interval) => None,
                () = self.parameters.agreed() => None,
                introduction = self.introductions.recv() => introduction,
            };
            self = blocking("look at node infos", move || {
                self.look();
                if let Some(Introduction { infos, answer }) = introduction {
                    // Whoever asked may be gone.
                    let _ = answer.send(self.introduce(&infos));
                }
                self
            })
            .await?;
        }
    }
}

/// Whether the network's authority has admitted somebody under this very name. A node's own authority can certify names too,
/// those of any parts of its organisation: one member could be as many nodes as he likes.
fn is_admitted(identity: &PartyAndCertificate) -> bool {
    let issuer = identity.path().certificates().get(1);
    issuer.is_some_and(|issuer| {
        issuer.role() != Some(CertRole::NodeCa) || issuer.subject() == identity.name()
    })
}

fn moment(clock: &Clock) -> Moment {
    Moment {
        wall: UnixTime(clock.now_seconds()),
        monotonic: clock.monotonic(),
    }
}

fn build<'a>(
    folder: &'a Folder,
    passed_on: impl Iterator<Item = &'a Arc<Believed>>,
    parameters: &Parameters,
    own: &PublishedInfo,
    known: &mut KnownKeys,
    reported: &mut BTreeSet<String>,
) -> NetworkSnapshot {
    let in_files: BTreeSet<&X500Name> = folder.believed().map(|(_, one)| one.name()).collect();
    let passed_on = passed_on
        .filter(|one| !in_files.contains(one.name()) && !folder.has_file_of(one.name()))
        .map(|one| (PASSED_ON, one));
    let (nodes, mut notices) = choose(
        folder.believed().chain(passed_on),
        &own.info.identities[0].party(),
        parameters.known().in_force.minimum_platform_version,
        known,
    );
    let own = Believed {
        info: own.info.clone(),
        signed: own.signed.clone(),
    };
    let (snapshot, more) = NetworkSnapshot::build(own, nodes, parameters.known().clone());
    notices.extend(more);
    let notices: BTreeSet<String> = notices.into_iter().collect();
    for notice in notices.difference(reported) {
        tracing::warn!("network map: {notice}");
    }
    *reported = notices;
    snapshot
}
