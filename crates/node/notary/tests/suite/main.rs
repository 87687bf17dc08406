//! Notary tests for both database engines. Each test runs a notary on its own database and uses the
//! inbox and outbox as a node does.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "this crate contains only tests and their helpers"
)]

mod batches;
mod checker;
mod cluster;
mod cut_off;
mod history;
mod instances;
mod model;
mod overload;
mod requests;
mod service;
mod support;
mod workers;
