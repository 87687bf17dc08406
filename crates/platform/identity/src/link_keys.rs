//! TLS keys for the internal links between the processes of one organisation: a node, and the
//! bridges and floats of its firewall.
//!
//! Each link has its own CA, which nothing else trusts, so a machine in the DMZ holds no key that
//! the network's peers would accept. The CA's private keys are discarded, so adding a process to a
//! link requires generating all keys again. The keys are stored in key stores
//! ([`crate::key_store`]) whose paths the caller chooses.

#![cfg(not(target_family = "wasm"))]

use std::path::Path;

use crate::ca::{CertificateAuthority, IssueError};
use crate::certificate::UnixTime;
use crate::key_store::{self, KeyStoreError, KeyStoreReader};
use crate::keys::SignatureScheme;
use crate::name::X500Name;
use crate::node_keys::{KeyPurpose, NodeKeys};
use crate::tls::TlsParty;

/// Generates a new CA with the given name for one internal link, such as from a bridge to a float,
/// and a TLS identity for each process on the link, in the order of `names`.
///
/// # Errors
/// Returns an error if certificates cannot be issued for the names.
pub fn generate(
    ca: &X500Name,
    names: &[X500Name],
    now: UnixTime,
) -> Result<Vec<TlsParty>, IssueError> {
    let ca = CertificateAuthority::generate(ca, SignatureScheme::EcdsaP256, now)?;
    names
        .iter()
        .map(|name| {
            let keys = NodeKeys::generate(&ca, name, SignatureScheme::EcdsaP256, now)?;
            Ok(TlsParty::new(keys.tls().clone(), ca.trust()))
        })
        .collect()
}

/// Loads a process's TLS identity and trust root for an internal link, such as from a bridge to a
/// float. The key store has the same layout as a node's TLS key store.
///
/// # Errors
/// Returns an error if either file cannot be loaded. The error states the file, the cause and the
/// remedy.
pub fn load(
    (key_store, key_store_password): (&Path, &str),
    (trust_store, trust_store_password): (&Path, &str),
) -> Result<TlsParty, KeyStoreError> {
    let trust = key_store::read_trust_store(trust_store, trust_store_password)?;
    let keys = KeyStoreReader::open(key_store, key_store_password)?;
    let identity = keys.identity(KeyPurpose::Tls.alias(), None)?;
    Ok(TlsParty::new(identity, trust))
}

/// Writes the key store and the trust store that [`load`] reads, creating their directories
/// (mode 0700) if necessary. Each file is replaced atomically.
///
/// # Errors
/// Returns an error if a file cannot be written.
pub fn save(
    party: &TlsParty,
    (key_store, key_store_password): (&Path, &str),
    (trust_store, trust_store_password): (&Path, &str),
) -> Result<(), KeyStoreError> {
    for path in [key_store, trust_store] {
        key_store::create_private_dir(path.parent().unwrap_or(Path::new(".")))?;
    }
    key_store::write_trust_store(trust_store, trust_store_password, &party.trust())?;
    let identities = [(KeyPurpose::Tls.alias(), &party.identity())];
    key_store::write_identities(key_store, key_store_password, &identities)
}
