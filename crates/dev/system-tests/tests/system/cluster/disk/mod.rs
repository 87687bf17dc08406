//! Tests orderers with lost, rolled-back, corrupt and full disks, and the recovery commands
//! `quorate orderer verify`, `backup`, `restore` and `prune`.

mod backup;
mod damage;
mod full;
mod lost;
mod prune;
mod retention;

use std::fs;
use std::path::{Path, PathBuf};

use crate::cluster::support::Network;
use crate::command::{CommandOutput, quorate_command};
use crate::orderer_harness::{CHANNEL, Orderer};

/// Runs `quorate orderer <arguments>` with the configuration of an orderer.
fn command(orderer: &Orderer, arguments: &[&str]) -> CommandOutput {
    let mut command = quorate_command(orderer.directory(), &["orderer"]);
    command.env("FABRIC_CFG_PATH", orderer.directory());
    let outcome = command.args(arguments).output().unwrap().into();
    println!("quorate orderer {arguments:?}: {outcome:?}");
    outcome
}

/// Runs `quorate orderer <arguments>`, asserts success and returns the output.
fn run_ok(orderer: &Orderer, arguments: &[&str]) -> String {
    let outcome = command(orderer, arguments);
    outcome.assert_success(&[]);
    outcome.text()
}

/// Runs `quorate channel <arguments>` against an orderer's admin endpoint and asserts success.
fn channel(orderer: &Orderer, arguments: &[&str]) {
    let mut command = quorate_command(orderer.directory(), &["channel"]);
    command.args(arguments).args(orderer.admin_options());
    CommandOutput::from(command.output().unwrap()).assert_success(&[]);
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Returns the directory of the channel's block files.
fn chain_dir(orderer: &Orderer) -> PathBuf {
    orderer.data("ledger").join("chains").join(CHANNEL)
}

fn block_file(orderer: &Orderer, number: u32) -> PathBuf {
    chain_dir(orderer).join(format!("blockfile_{number:06}"))
}

/// Flips one bit at the given fraction of a file's length. Returns the byte offset.
fn flip_bit(path: &Path, numerator: usize, denominator: usize) -> usize {
    let mut bytes = fs::read(path).unwrap();
    let at = bytes.len() * numerator / denominator;
    bytes[at] ^= 0x20;
    fs::write(path, bytes).unwrap();
    at
}

/// Flips a bit in the last byte: the length of the newest block's last metadata.
fn flip_last_bit(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    *bytes.last_mut().unwrap() ^= 0x20;
    fs::write(path, bytes).unwrap();
}

fn newest_wal_segment(orderer: &Orderer) -> PathBuf {
    fs::read_dir(orderer.data("wal").join("_log"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|kind| kind == "segment"))
        .max()
        .unwrap()
}

/// Waits until the orderer is an active consenter and votes. A consenter that lost its WAL can be
/// active and have all blocks before it votes again.
async fn wait_until_voting(network: &Network, number: usize) {
    network.orderers[number].wait_until_consenter().await;
    network.orderers[number].wait_until_ready().await;
}
