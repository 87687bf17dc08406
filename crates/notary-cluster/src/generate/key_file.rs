//! The `record-keys` file: one key per line, of which the first encrypts.

use std::path::{Path, PathBuf};

use quorate_atomic_file::SECRET_MODE;
use quorate_identity::SealingKey;
use quorate_node_config::read_record_keys;
use zeroize::Zeroizing;

use super::{GenerateError, Result};

pub(super) fn path(directory: &Path) -> PathBuf {
    directory.join("record-keys")
}

/// Reads the file in `directory`, which must have at least one key.
pub(super) fn read(directory: &Path) -> Result<Vec<SealingKey>> {
    let path = path(directory);
    read_record_keys(&path).map_err(GenerateError::read(&path))
}

/// Creates or atomically replaces the file in `directory`.
pub(super) fn write(directory: &Path, keys: &[SealingKey]) -> Result<()> {
    let header = "# The first key encrypts new records. All keys decrypt.\n";
    let mut text = Zeroizing::new(header.to_owned());
    for key in keys {
        text.push_str(&format!("\n# Key {}\n", key.id()));
        text.push_str(&key.to_text());
        text.push('\n');
    }
    let path = path(directory);
    quorate_atomic_file::replace(&path, text.as_bytes(), SECRET_MODE)
        .map_err(GenerateError::write(&path))
}
