//! Compatibility between releases.
//!
//! [`network`] upgrades a running network from one build to another. [`corpus`] uses the data that
//! each release has left in `fixtures/releases`. `scripts/test-upgrade` runs both with two builds.

mod corpus;
mod corpus_nodes;
mod corpus_orderer;
mod network;

use std::ffi::OsString;
use std::process::Command;

/// Returns the path of an earlier `quorate`, if the run names one.
fn older_binary() -> Option<OsString> {
    std::env::var_os("TEST_OLDER_BINARY")
}

/// Returns the path of a `quorate` with `tests/upgrade/next-release.patch`, if the run names one.
fn patched_binary() -> Option<OsString> {
    std::env::var_os("TEST_PATCHED_BINARY")
}

/// Returns a command of this build, with only the applications of the released `quorate`.
fn plain(subcommand: &str) -> Command {
    let mut command = crate::quorate(subcommand);
    command.env("TEST_NO_APPS", "1");
    command
}
