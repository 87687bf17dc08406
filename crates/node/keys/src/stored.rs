//! Reads the certificates in a key store without validating them and without an HSM, for commands
//! that must work on a node that cannot start.

use std::path::Path;

use quorate_identity::{Certificate, KeyStore, KeyStoreError};
use quorate_runtime::Secret;

/// Returns each readable certificate in the store with its alias. An alias's own certificate comes
/// before those of its issuers.
pub fn certificates(
    file: &Path,
    password: &Secret,
) -> Result<Vec<(String, Certificate)>, KeyStoreError> {
    let store = KeyStore::read(file, password.expose())?;
    let mut found = Vec::new();
    for alias in store.aliases() {
        let path = store.certificates(alias).unwrap_or_default().iter();
        let path = path.filter_map(|der| Certificate::from_der(der).ok());
        found.extend(path.map(|certificate| (alias.to_owned(), certificate)));
    }
    Ok(found)
}
