//! Integration tests that run complete nodes in this process, with real sockets, TLS and databases.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "this crate contains only tests and their helpers"
)]

mod app;
mod audit;
mod backup;
mod database_outages;
mod diagnostics;
mod forgeries;
mod hostile_members;
mod hostile_recovery;
mod hsm;
mod in_doubt;
mod leases;
mod ledger_recovery;
mod lifecycle;
mod metrics;
mod notaries;
mod notary_recovery;
mod operators;
mod payments;
mod peer_queries;
mod read_only;
mod releases;
mod restored_clients;
mod rollback;
mod traces;
mod web;
mod witnesses;
mod world;
