//! Clusters of real `quorate orderer` processes: what becomes of acknowledged envelopes when orderers are killed, stopped,
//! cut off, emptied, added and removed?
//!
//! The material and the channel are made by the test. Clients submit through all orderers at once, in *committed* mode and
//! without ever repeating an envelope; afterwards the chains of all orderers are compared and every answer is looked up
//! in them (`support::judge`).
//!
//! [`disk`] tests disk faults and the recovery commands. [`procedures`] tests the reconfiguration guide.
//!
//! These tests run beside others, so an election can happen at any time. A test that needs its leader to stay uses
//! `Rules::stable_leader`.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "all of this is tests, their helpers included"
)]

mod disk;
mod members;
mod mixed;
mod procedures;
mod schedule;
mod support;
mod takeover;
mod words;
