//! Tests bootstrapping, the network map and node keys. Running nodes are tested in separate
//! targets.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "this crate contains only tests and their helpers"
)]

mod bootstrap;
mod network_map;
mod node_keys;

use quorate_identity::X500Name;

fn name(organisation: &str) -> X500Name {
    X500Name::new(organisation, "London", "GB").unwrap()
}
