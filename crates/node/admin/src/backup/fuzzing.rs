//! Exposes the manifest of a backup to the fuzz targets.

use std::path::Path;

use quorate_identity::SecureHash;

use super::layout::{DATABASE, certificates_name};
use super::manifest::{Entry, FORMAT_VERSION, Manifest};

/// Returns a valid manifest.
pub fn sample_manifest() -> Vec<u8> {
    let names = [DATABASE.to_owned(), certificates_name("keys")];
    let manifest = Manifest {
        version: FORMAT_VERSION,
        release: "1.0.0".to_owned(),
        created_at: "2026-01-01T00:00:00Z".to_owned(),
        identity: "O=Bank, L=Oslo, C=NO".to_owned(),
        files: names.map(|name| Entry { name, size: 1, sha256: SecureHash::ZERO }).into(),
    };
    serde_json::to_vec(&manifest).expect("a manifest has a JSON encoding")
}

/// Reads the manifest in `root`, and returns the names of its files if it is valid.
pub fn backup_files(root: &Path) -> Option<Vec<String>> {
    let manifest = Manifest::read(root).map_err(|error| error.to_string()).ok()?;
    let _ = (manifest.size(), manifest.has_shared_database());
    Some(manifest.files.into_iter().map(|entry| entry.name).collect())
}
