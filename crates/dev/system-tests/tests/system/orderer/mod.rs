//! Runs `quorate orderer` processes and replays requests recorded from Fabric's orderer.
//!
//! Most modules replay one recording over real sockets and compare every response. [`kill`] tests
//! crash recovery, [`process`] externally visible process behaviour, [`benchmarks`] the benchmarks,
//! and [`hostile`] an orderer under attack. Intentional differences from Fabric are noted where a
//! case is skipped, and in `docs/decisions`.

mod benchmarks;
mod cluster;
mod configuration;
mod fabric_v3;
mod hostile;
mod hsm;
mod kill;
mod migration;
mod operations;
mod participation;
mod process;
mod single;
pub(crate) mod support;
mod system;
mod system_network;
