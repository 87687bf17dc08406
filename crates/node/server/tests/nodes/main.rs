//! Integration tests that run complete nodes in this process, with real sockets, TLS and databases.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "this crate contains only tests and their helpers"
)]

mod any_instance;
mod app;
mod archive;
mod audit;
mod backchains;
mod backup;
mod contract_trust;
mod database_outages;
mod diagnostics;
mod forgeries;
mod hostile_members;
mod hostile_recovery;
mod hot_notary;
mod hsm;
mod in_doubt;
mod inbox_bypass;
mod instances;
mod leases;
mod ledger_recovery;
mod lifecycle;
mod map_server;
mod map_service;
mod metrics;
mod mismatches;
mod modes;
mod notaries;
mod notary_cluster;
mod notary_failover;
mod notary_migration;
mod notary_recovery;
mod operators;
mod payments;
mod peer_queries;
mod read_only;
mod releases;
mod restored_clients;
mod revocation;
mod role_changes;
mod rollback;
mod routing;
mod selection;
mod storage_size;
mod takeover;
mod traces;
mod verdicts;
mod web;
mod witnesses;
mod world;
