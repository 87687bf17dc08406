//! The fuzz targets, as ordinary functions. `main.rs` connects them to libFuzzer, and
//! `tests/seeds.rs` replays their seeds. See `README.md`.

#![cfg(feature = "targets")]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a target reports a finding by panicking")]

mod support;
mod targets;

pub use support::scratch_directory;
pub use targets::{TARGETS, Target};
