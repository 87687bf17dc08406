//! The identities of test parties, which are derived from their names.

use quorate_identity::{KeyPair, Party, SecureHash, X500Name};

/// The organisation of the default notary.
pub(crate) const NOTARY: &str = "Notary";

/// Returns the identity key of a test party. Anyone can derive it, so use it only in tests.
pub fn key(organisation: &str) -> KeyPair {
    KeyPair::ed25519_from_seed(SecureHash::sha256(organisation.as_bytes()).as_bytes())
}

/// Returns the test party with the legal name `O=<organisation>, L=London, C=GB`.
///
/// # Panics
/// Panics if a legal name cannot have this organisation.
#[track_caller]
pub fn party(organisation: &str) -> Party {
    match X500Name::new(organisation, "London", "GB") {
        Ok(name) => Party::new(name, key(organisation).public().clone()),
        Err(error) => panic!("{organisation:?} cannot name a test party: {error}"),
    }
}
