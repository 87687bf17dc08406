//! Checks that clusters of real `quorate orderer` processes lose no acknowledged envelope when
//! orderers are killed, paused, partitioned, wiped, added or removed.
//!
//! Each test generates its crypto material and channel. Clients submit through all orderers in
//! *committed* mode and never repeat an envelope. At the end, the test compares all chains and
//! checks every response against them.
//!
//! [`disk`] tests disk faults and the recovery commands. [`procedures`] tests the reconfiguration
//! guide.
//!
//! Tests run in parallel, so an election can happen at any time. A test that needs a stable leader
//! uses `STABLE_LEADER`.

mod disk;
mod failover;
mod log_messages;
mod members;
mod mixed;
mod notary_log;
mod procedures;
mod schedule;
pub(crate) mod support;
