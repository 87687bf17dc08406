//! Integration tests in which parties exchange messages over real sockets and TLS.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "this crate contains only tests and their helpers"
)]

mod delivery;
mod failover;
mod fault_injection;
mod firewall;
mod forwarding;
mod hostile;
mod proton;
mod queries;
mod revocation;
mod support;
mod throughput;
