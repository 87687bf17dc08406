//! The key successions that a node needs after it has replaced its legal identity key (decision 0069).

use std::path::{Path, PathBuf};

use quorate_identity::{FreshKeys, NodeKeys};
use quorate_ledger::network::{KeySuccessionRequest, KeySuccessions};

/// Returns one request for each replaced identity of the node, oldest first.
pub fn requests(keys: &NodeKeys) -> Vec<KeySuccessionRequest> {
    let paths = keys.replaced().iter().map(|it| &it.path).chain([keys.legal_identity().path()]);
    let successors = paths.skip(1).zip(keys.earlier_secrets());
    Vec::from_iter(successors.map(|(path, secret)| KeySuccessionRequest {
        party: keys.party(),
        signing_key: path.public_key().clone(),
        link_secret: FreshKeys::new(keys.owning_key().clone(), &secret).link_secret().clone(),
    }))
}

/// Returns the file in the certificates `directory` that holds the last of the [`requests`].
pub fn request_file(directory: &Path, keys: &NodeKeys) -> PathBuf {
    directory.join(format!("key-succession-{}.request", keys.replaced().len()))
}

/// Returns whether the node's key successions among `known` are exactly its [`requests`]. If one were
/// skipped, the thief's fresh keys would stay valid.
pub fn is_granted(keys: &NodeKeys, known: &KeySuccessions) -> bool {
    let granted = known.as_slice().iter().map(|it| it.content().request());
    granted.filter(|it| it.party.owning_key == *keys.owning_key()).eq(requests(keys))
}
