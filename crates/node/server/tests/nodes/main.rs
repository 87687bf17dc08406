//! Integration tests that run complete nodes in this process, with real sockets, TLS and databases.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "this crate contains only tests and their helpers"
)]

mod app;
mod audit;
mod forgeries;
mod hsm;
mod leases;
mod lifecycle;
mod metrics;
mod notaries;
mod operators;
mod payments;
mod read_only;
mod releases;
mod traces;
mod web;
mod world;
