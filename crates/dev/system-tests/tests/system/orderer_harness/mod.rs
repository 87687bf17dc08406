//! What all tests of orderer processes share.
//!
//! `quorate_devtools::local_orderers` configures and launches the processes. [`Orderer`] adds fault
//! injection, waits and assertions. [`client`] builds, submits and fetches envelopes.

pub(crate) mod client;
mod process;

use std::path::{Path, PathBuf};

pub(crate) use process::{Orderer, Program, contains_in_order};

/// The channel of generated clusters. Methods that take no channel name refer to it.
pub(crate) const CHANNEL: &str = "books";

/// Returns the path of a recorded Fabric fixture.
pub(crate) fn fixture(path: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3);
    root.unwrap().join("fixtures/fabric").join(path)
}
