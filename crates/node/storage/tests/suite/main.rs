//! Storage tests for both engines. Each test gets its own SQLite file, or its own database on a
//! PostgreSQL server that this process starts.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "this crate contains only tests and their helpers"
)]

mod archive;
mod attachments;
mod child_tables;
mod cleanup;
mod commits;
mod deposits;
mod dumps;
mod epochs;
mod failover;
mod flow_search;
mod group_commit;
mod instances;
mod interleavings;
mod leases;
mod live_schemas;
mod locks;
mod logins;
mod migrations;
mod notary;
mod outage;
mod queues;
mod rates;
mod replica;
mod rollback;
mod schedules;
mod selection;
mod several_writers;
mod shared_leases;
mod staging;
mod support;
mod timeline;
mod urls;
mod vault;
mod vault_queries;
mod write_behind;
mod writers;
