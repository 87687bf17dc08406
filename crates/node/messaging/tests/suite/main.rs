//! Parties that exchange messages over real sockets and real TLS.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    reason = "all of this is tests, their helpers included"
)]

mod delivery;
mod firewall;
mod proton;
mod storm;
mod strangers;
mod support;
mod throughput;
