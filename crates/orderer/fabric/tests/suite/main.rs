//! Fabric's formats and rules, judged by what Fabric's own tools wrote and answered.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "all of this is tests, their helpers included"
)]

mod authorities;
mod chain;
mod channel_creation;
mod config_rules;
mod config_updates;
mod crypto_material;
mod envelopes;
mod genesis;
mod hostile;
mod hostile_bytes;
mod inspect;
mod membership;
mod support;
