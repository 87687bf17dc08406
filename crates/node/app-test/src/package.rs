//! Loads a built package, so that a test runs it in the node's sandbox.

use std::path::Path;
use std::sync::Arc;

use quorate_flow::App;
use quorate_wasm::{Package, WasmApp};

use crate::contracts::error_chain;

/// Loads a package from `quorate app build`. Its contracts and flows run with the limits on fuel,
/// memory and names that a node applies, and need the same [grants](crate::MockNetwork::grant).
///
/// # Panics
/// Panics if the file cannot be read, or if a node would reject it for anything but its signers.
#[track_caller]
pub fn load_package(path: impl AsRef<Path>) -> Arc<dyn App> {
    let path = path.as_ref();
    let package = Package::read(path).map_err(|error| error_chain(&error));
    match package.and_then(|it| WasmApp::load(Arc::new(it)).map_err(|error| error_chain(&error))) {
        Ok(app) => Arc::new(app),
        Err(reason) => panic!("cannot load {}: {reason}; run `quorate app build`", path.display()),
    }
}
