//! Tests of the ledger's public API: building, hashing, signing, encoding, tear-offs and
//! verification.

// Clippy allows these in test functions, but not in their helpers.
#![allow(clippy::unwrap_used, clippy::panic)]

mod confidentiality;
mod contracts;
mod golden;
mod host;
mod key_successions;
mod network;
mod notarisation;
mod properties;
mod sample;
mod tampering;
mod transactions;
mod upgrades;
mod verifier;
