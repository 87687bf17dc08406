//! Polls the directory of other nodes' node infos, verifies the files and selects one node info for
//! each node.
//!
//! Unchanged files are not read again. An invalid file is logged once with the reason and does not
//! affect the other files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{Party, PublicKey, TrustStore, UnixTime, X500Name};
use quorate_ledger::network::{NodeInfo, SignedNodeInfo};
use quorate_runtime::tasks::error_chain;

use super::files::{
    FileFingerprint, NODE_INFO_PREFIX, NetworkFileError, is_revocation, node_info_file,
    read_node_info,
};
use super::{PEER_SOURCE, SERVICE_SOURCE};

/// The maximum number of node info files that are read. Further files, in name order, are skipped
/// with a warning.
pub const MAX_NODE_INFOS: usize = 10_000;

/// The maximum number of directory entries of any kind that are examined for node info files.
const MAX_DIRECTORY_ENTRIES: usize = 8 * MAX_NODE_INFOS;

/// How often an unchanged invalid node info file is verified again. Its certificates may have
/// become valid in the meantime.
const REVALIDATE_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct NodeInfoDirectory {
    path: PathBuf,
    trust: TrustStore,
    files: BTreeMap<String, FileEntry>,
    /// The current problem with the node info directory itself, kept so that it is logged once.
    problem: Option<String>,
}

struct FileEntry {
    fingerprint: Option<FileFingerprint>,
    status: FileStatus,
}

enum FileStatus {
    Valid(Arc<VerifiedNodeInfo>),
    Invalid {
        validated_at: Duration,
        /// Whether the failure to load this node info file has been logged. The first failure of a
        /// new file is not logged, because a copy may still be in progress.
        reported: bool,
    },
}

/// A verified node info together with its signed form.
#[derive(Debug)]
pub struct VerifiedNodeInfo {
    pub info: NodeInfo,
    pub signed: SignedNodeInfo,
}

impl VerifiedNodeInfo {
    /// Returns the legal name of the node that this node info describes.
    pub fn name(&self) -> &X500Name {
        self.info.identities[0].name()
    }
}

/// The wall-clock and monotonic time of one poll of the node info directory.
#[derive(Clone, Copy)]
pub(super) struct PollTime {
    pub(super) wall: UnixTime,
    pub(super) monotonic: Duration,
}

impl NodeInfoDirectory {
    pub(super) fn new(path: PathBuf, trust: TrustStore) -> Self {
        Self { path, trust, files: BTreeMap::new(), problem: None }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn trust(&self) -> &TrustStore {
        &self.trust
    }

    /// Returns whether a file with the standard node info name of `node` exists, whether or not its
    /// content is valid.
    pub(super) fn has_file_of(&self, node: &X500Name) -> bool {
        self.files.contains_key(&node_info_file(node))
    }

    /// Returns the names of the empty node info files, with which the operator revokes nodes.
    pub(super) fn empty_files(&self) -> BTreeSet<String> {
        let files = self.files.iter();
        let empty = files.filter(|(_, entry)| entry.fingerprint.is_some_and(|it| it.is_empty()));
        empty.map(|(name, _)| name.clone()).collect()
    }

    /// Polls the node info directory. Returns whether its files or verified node infos changed.
    ///
    /// With `defer_reports`, an invalid file is logged only when a second poll finds it unchanged.
    pub(super) fn poll(&mut self, now: PollTime, defer_reports: bool) -> bool {
        let names = match list_node_info_files(&self.path) {
            Ok((names, skipped)) => {
                let problem = (skipped > 0).then(|| {
                    format!(
                        "{skipped} entries were skipped, because at most {MAX_NODE_INFOS} \
                         node infos are read"
                    )
                });
                self.report_directory_problem(problem);
                names
            }
            Err(error) => {
                // Keep the known node infos. A brief file system outage must not empty the network
                // map.
                self.report_directory_problem(Some(error_chain(&error)));
                return false;
            }
        };
        let mut changed = false;
        for (name, entry) in self.files.extract_if(.., |name, _| !names.contains(name)) {
            changed = true;
            if let FileStatus::Valid(verified) = entry.status {
                tracing::info!(file = %self.path.join(&name).display(), node = %verified.name(),
                    "a node info was removed");
            }
        }
        for name in names {
            changed |= self.poll_file(name, now, defer_reports);
        }
        changed
    }

    fn poll_file(&mut self, name: String, now: PollTime, defer_reports: bool) -> bool {
        let path = self.path.join(&name);
        let fingerprint = FileFingerprint::of(&path);
        let previous = self.files.get(&name);
        let unchanged = previous.filter(|entry| entry.fingerprint == fingerprint);
        let reported = match unchanged.map(|entry| &entry.status) {
            Some(FileStatus::Valid(_)) => return false,
            Some(FileStatus::Invalid { validated_at, reported: true })
                if now.monotonic.saturating_sub(*validated_at) < REVALIDATE_INTERVAL =>
            {
                return false;
            }
            Some(FileStatus::Invalid { reported, .. }) => *reported,
            None => false,
        };
        let was_valid = previous.is_some_and(|entry| matches!(entry.status, FileStatus::Valid(_)));
        let is_new = previous.is_none();
        let is_second_poll = unchanged.is_some();
        let (status, changed) = match read_node_info(&path, &self.trust, now.wall) {
            Ok((signed, info)) => {
                tracing::info!(file = %path.display(), node = %info.identities[0].name(),
                    serial = info.serial, "read a node info");
                let verified = VerifiedNodeInfo { info, signed };
                (FileStatus::Valid(Arc::new(verified)), true)
            }
            Err(error) => {
                let report = !reported && (is_second_poll || !defer_reports);
                let is_revoked = matches!(&error, NetworkFileError::Rejected { source, .. } if is_revocation(source));
                if report && fingerprint.is_some_and(|it| it.is_empty()) {
                    tracing::warn!(file = %path.display(),
                        "a node info file is empty, so its node is revoked on this node only");
                } else if report && !is_revoked {
                    tracing::warn!(error = %error_chain(&error),
                        "ignoring an invalid node info file");
                }
                let status = FileStatus::Invalid {
                    validated_at: now.monotonic,
                    reported: reported || report,
                };
                (status, was_valid || is_new)
            }
        };
        let entry = FileEntry { fingerprint, status };
        self.files.insert(name, entry);
        changed
    }

    fn report_directory_problem(&mut self, problem: Option<String>) {
        if problem == self.problem {
            return;
        }
        let dir = self.path.display();
        match &problem {
            Some(problem) => {
                tracing::warn!(%dir, "cannot fully read the node info directory: {problem}");
            }
            None => tracing::info!(%dir, "the node info directory is readable again"),
        }
        self.problem = problem;
    }

    /// Returns the verified node infos with their file names, sorted by file name.
    pub(super) fn verified(&self) -> impl Iterator<Item = (&str, &Arc<VerifiedNodeInfo>)> {
        self.files.iter().filter_map(|(name, entry)| match &entry.status {
            FileStatus::Valid(verified) => Some((name.as_str(), verified)),
            FileStatus::Invalid { .. } => None,
        })
    }

    /// Returns the paths of the files that contain a valid node info of `node`.
    pub(super) fn files_of(&self, node: &X500Name) -> Vec<PathBuf> {
        self.verified()
            .filter(|(_, verified)| verified.name() == node)
            .map(|(name, _)| self.path.join(name))
            .collect()
    }
}

/// Returns the names of up to [`MAX_NODE_INFOS`] node info files, and a count of skipped entries.
fn list_node_info_files(dir: &Path) -> io::Result<(BTreeSet<String>, usize)> {
    let mut names = BTreeSet::new();
    let mut skipped = 0;
    for (index, entry) in fs::read_dir(dir)?.enumerate() {
        let entry = entry?;
        if index >= MAX_DIRECTORY_ENTRIES {
            skipped += 1;
            break;
        }
        // Skip unrelated files, including temporary files that are still being written.
        let Ok(name) = entry.file_name().into_string() else {
            continue;
        };
        if !name.starts_with(NODE_INFO_PREFIX) {
            continue;
        }
        names.insert(name);
        if names.len() > MAX_NODE_INFOS {
            names.pop_last();
            skipped += 1;
        }
    }
    Ok((names, skipped))
}

/// The serial and identity key last seen in each node's node info file. It prevents an older node
/// info from changing a node's key.
#[derive(Default)]
pub(super) struct KnownKeys(BTreeMap<X500Name, (u64, PublicKey)>);

/// Selects one node info for each node except this one. Also returns warnings about anomalies.
///
/// The highest serial wins. A node may change its key, because its certificates prove that it owns
/// the new key. The node info with the new key must have a higher serial than the one with the old
/// key. Otherwise, copying an old file would bring back a key that its owner has retired.
pub(super) fn select_node_infos<'a>(
    verified: impl Iterator<Item = (&'a str, &'a Arc<VerifiedNodeInfo>)>,
    own: &Party,
    minimum_platform_version: u32,
    known: &mut KnownKeys,
) -> (BTreeMap<X500Name, Arc<VerifiedNodeInfo>>, Vec<String>) {
    let mut notices = Vec::new();
    let mut best: BTreeMap<&X500Name, (&str, &Arc<VerifiedNodeInfo>)> = BTreeMap::new();
    for (file, candidate) in verified {
        let info = &candidate.info;
        let identity = &info.identities[0];
        let name = identity.name();
        if *name == own.name {
            if *identity.owning_key() != own.owning_key {
                notices.push(format!(
                    "{file} has this node's name but a different key ({}); if the keys were \
                     renewed, remove that file, otherwise find out which other node uses the \
                     name",
                    identity.owning_key().to_string_short()
                ));
            }
            continue;
        }
        if info.platform_version < minimum_platform_version {
            notices.push(format!(
                "{file}: {name} runs platform version {}, but the network requires \
                 {minimum_platform_version}; upgrade that node",
                info.platform_version
            ));
            continue;
        }
        if let Some((serial, key)) = known.0.get(name)
            && key != identity.owning_key()
            && *serial >= info.serial
        {
            notices.push(format!(
                "ignoring {file}: it gives {name} the key {} instead of the known key {}, \
                 but its serial {} is not higher than {serial}",
                identity.owning_key().to_string_short(),
                key.to_string_short(),
                info.serial
            ));
            continue;
        }
        match best.get(name) {
            Some((other_file, other)) if other.info.serial == info.serial => {
                let hash = candidate.signed.hash();
                let other_hash = other.signed.hash();
                if other_hash != hash {
                    notices.push(format!(
                        "{file} and {other_file} are different node infos of {name} with the \
                         same serial {}; generate a new node info on that node and remove \
                         these two",
                        info.serial
                    ));
                }
                // Break the tie by hash, not by file name, so that all nodes select the same one.
                if hash > other_hash {
                    best.insert(name, (file, candidate));
                }
            }
            Some((_, other)) if other.info.serial > info.serial => {}
            _ => {
                best.insert(name, (file, candidate));
            }
        }
    }
    let mut selected = BTreeMap::new();
    for (name, (file, candidate)) in best {
        let info = &candidate.info;
        let key = info.identities[0].owning_key();
        if let Some((_, known_key)) = known.0.get(name)
            && known_key != key
        {
            notices.push(format!(
                "{name} has a new certified key ({}) that replaces the previously known key \
                 ({}): {file}",
                key.to_string_short(),
                known_key.to_string_short()
            ));
        }
        // Remember only keys from files. A node info from a peer, whatever its serial, must not
        // block a file that is added later.
        let in_file = ![PEER_SOURCE, SERVICE_SOURCE].contains(&file);
        if in_file && (known.0.len() < MAX_NODE_INFOS || known.0.contains_key(name)) {
            known.0.insert(name.clone(), (info.serial, key.clone()));
        }
        selected.insert(name.clone(), Arc::clone(candidate));
    }
    (selected, notices)
}
