//! In-process tests of Raft groups, the WAL and log messages.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::needless_range_loop,
    reason = "tests and their helpers may panic and print"
)]

mod group;
mod hostile_bytes;
mod log_messages;
mod member;
mod simulation;
