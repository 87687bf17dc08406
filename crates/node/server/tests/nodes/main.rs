//! The integration tests of the node and its `quorate-node-*` crates, in one binary to save links.
//!
//! Most run complete nodes in this process, with real sockets, TLS and databases. Start reading at
//! `world`. The tests in `rpc` use a fake node, and `bootstrap`, `network_map` and `node_keys` only
//! use files.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "this crate contains only tests and their helpers"
)]

mod accounts;
mod any_instance;
mod app;
mod archive;
mod attachments;
mod audit;
mod backchains;
mod backup;
mod blobs;
mod bootstrap;
mod closed_notary;
mod consent;
mod contract_trust;
mod control_socket;
mod copies;
mod database_outages;
mod deposits;
mod diagnostics;
mod forgeries;
mod fresh_keys;
mod grants;
mod health;
mod history;
mod hostile_members;
mod hostile_payee;
mod hostile_recovery;
mod hostile_submitter;
mod hot_notary;
mod hsm;
mod in_doubt;
mod inbox_bypass;
mod informed;
mod instances;
mod ipv6;
mod large_states;
mod leases;
mod ledger_recovery;
mod lifecycle;
mod limited_users;
mod map_server;
mod map_service;
mod memory_shortage;
mod metrics;
mod mismatches;
mod modes;
mod network_map;
mod node_keys;
mod notaries;
mod notary_cluster;
mod notary_failover;
mod notary_migration;
mod notary_recovery;
mod notary_retirement;
mod notary_succession;
mod operators;
mod payments;
mod peer_queries;
mod read_only;
mod releases;
mod renewal;
mod replaced_keys;
mod restored_clients;
mod revocation;
mod role_changes;
mod rollback;
mod routing;
mod rpc;
mod rpc_certificate;
mod schedules;
mod selection;
mod stand_in;
mod storage_size;
mod succession_hot_hot;
mod takeover;
mod traces;
mod verdicts;
mod verification;
mod web;
mod witnesses;
mod world;

use quorate_identity::X500Name;

fn name(organisation: &str) -> X500Name {
    X500Name::new(organisation, "London", "GB").unwrap()
}
