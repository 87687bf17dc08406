//! Exposes the authentication of witnesses to the fuzz targets.

use quorate_identity::{KeyPair, PublicKey};
use quorate_ledger::Timestamp;
use quorate_storage::Position;

use super::{KEY_DOMAIN, Positions, TermKey, authenticate, encode};

/// Returns a witness of the node with the key `identity`, in a lease term with the key `pair`.
pub fn sample_witness(identity: &KeyPair, pair: KeyPair) -> Vec<u8> {
    let position = Position {
        database: [1; 16],
        resource: "node".to_owned(),
        generation: 2,
        term: [3; 16],
        started: Timestamp::from_seconds(4),
        batch: 5,
    };
    let certificate = identity.sign(&encode(KEY_DOMAIN, pair.public()));
    let positions = Positions { own: Some(position.clone()), shared: Some(position), pages: 6 };
    TermKey { pair, certificate }.sign(&positions)
}

/// Returns whether the holder of `identity` has signed `witness`.
pub fn is_authentic_witness(witness: &[u8], identity: &PublicKey) -> bool {
    authenticate(witness, identity).is_some()
}
