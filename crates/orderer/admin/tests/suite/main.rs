//! Checks the operator tooling against output recorded from Fabric's own tools.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests and their helpers may panic")]

mod crypto_material;
mod genesis;
mod inspect;
mod yaml;

/// Returns the path of a file or directory recorded from Fabric's tools.
fn fixture(name: &str) -> std::path::PathBuf {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fixtures/fabric");
    std::path::Path::new(dir).join(name)
}
