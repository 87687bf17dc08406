//! The tests that start real `quorate` processes. They form one binary, because linking is slow.
//!
//! Each module describes its tests. All of them run [`binary`].

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "test code"
)]

mod app_features;
mod apps;
mod channel_tool;
mod clients;
mod cluster;
mod command;
mod console;
mod cordapps;
mod dev_network;
mod fabric_programs;
mod failpoints;
mod faults;
mod interactive_demo;
mod keys;
mod notary_cluster;
mod notary_migration;
mod notary_runbook;
mod npm;
mod orderer;
mod orderer_harness;
mod production;
mod releases;
mod sdk;
mod soak;
mod watchdog;

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::time::SystemTime;
use std::{fs, io};

/// Returns the path of the program under test.
///
/// The path is a symbolic link named `quorate`, in a directory of its own, because usage messages
/// contain the program's name and the tutorials find it through `PATH`.
fn binary() -> &'static str {
    static LINK: LazyLock<String> = LazyLock::new(|| {
        let program = Path::new(env!("CARGO_BIN_EXE_quorate-under-test"));
        let dir = program.with_file_name("system-tests");
        fs::create_dir_all(&dir).unwrap();
        let link = dir.join("quorate");
        if let Err(error) = std::os::unix::fs::symlink("../quorate-under-test", &link) {
            assert_eq!(error.kind(), io::ErrorKind::AlreadyExists, "{error}");
        }
        link.to_str().unwrap().to_owned()
    });
    &LINK
}

/// Returns the option with which `quorate node archive` keeps none of the history so far.
fn keep_no_history() -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
    let seconds = i64::try_from(now.as_secs()).unwrap() + 30;
    format!("--keep-from={}", quorate_ledger::Timestamp::from_seconds(seconds))
}

/// Returns a command that runs a subcommand of [`binary`], without the environment variables
/// that configure Quorate or Fabric's tools.
fn quorate(subcommand: &str) -> Command {
    quorate_at(binary(), subcommand)
}

/// Like [`quorate`], for another build.
fn quorate_at(program: impl AsRef<OsStr>, subcommand: &str) -> Command {
    let mut command = Command::new(program);
    command.arg(subcommand);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("QUORATE_")
            || text.starts_with("CORE_PEER_")
            || text == "FABRIC_CFG_PATH"
        {
            command.env_remove(&name);
        }
    }
    command
}
