//! Application packages and their WebAssembly sandbox.
//!
//! Start with [`WasmApp`], which presents a [`Package`] to the node as an ordinary application. It
//! runs the package's [`contract`] module and its flow module in the [`sandbox`].
//!
//! `quorate-node` stores packages, `quorate-node-flow-runner` decides which to trust, and
//! `quorate-app-build` compiles them. The code inside the sandbox is in `quorate-guest`, and in the
//! `guest` module of `quorate-flow`.

pub mod app;
pub mod contract;
mod flow;
mod guard;
pub mod package;
pub mod sandbox;

pub use app::{LoadError, WasmApp};
pub use package::Package;
