//! Exposes the authentication of witnesses to the fuzz targets.

use quorate_identity::{KeyPair, PublicKey};
use quorate_ledger::Timestamp;
use quorate_storage::Position;

use super::{KEY_DOMAIN, Positions, TermKey, authenticate, encode};

/// Returns a witness of the node with the key `identity`, in a lease term with the key `pair`.
pub fn sample_witness(identity: &KeyPair, pair: KeyPair) -> Vec<u8> {
    let position = Position {
        database: [1; 16],
        slot: 0,
        log: [3; 16],
        generation: 2,
        started: Timestamp::from_seconds(4),
        commit: 5,
    };
    let certificate = identity.sign(&encode(KEY_DOMAIN, pair.public()));
    let positions = Positions { own: position.clone().into(), shared: position.into(), pages: 6 };
    TermKey { pair, certificate }.sign(1, &positions)
}

/// Returns whether the holder of `identity` has signed `witness`.
pub fn is_authentic_witness(witness: &[u8], identity: &PublicKey) -> bool {
    authenticate(witness, identity).is_some()
}
