//! Application packages and their WebAssembly sandbox.
pub mod app;
pub mod contract;
mod flow;
pub mod package;
pub mod sandbox;

pub use app::{LoadError, WasmApp};
pub use package::Package;
