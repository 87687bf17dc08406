//! Groups, their logs and what they say, without a network of real machines.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::needless_range_loop,
    reason = "all of this is tests, their helpers included"
)]

mod group;
mod hostile_bytes;
mod simulation;
mod words;
