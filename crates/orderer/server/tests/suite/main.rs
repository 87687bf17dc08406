//! In-process channel tests: simulated clusters, and comparisons with responses recorded from
//! Fabric's orderer.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests and their helpers may panic")]

mod assembly;
mod broadcast;
mod channel;
mod checks;
mod fixtures;
mod hostile_bytes;
mod simulated;
