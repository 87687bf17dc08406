//! Checks Fabric's formats and validation rules against output recorded from Fabric's own tools and
//! orderer.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests and their helpers may panic")]

mod authorities;
mod chain;
mod channel_creation;
mod config_rules;
mod config_updates;
mod envelopes;
mod hostile;
mod hostile_bytes;
mod membership;
mod support;
