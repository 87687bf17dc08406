//! What becomes of real `quorate orderer` processes and their clients when disks are lost, come back old, rot or are full,
//! and whether the ways out that are named lead out: `quorate orderer verify`, `backup`, `restore` and `prune`.

mod backup;
mod damage;
mod full;
mod lost;
mod prune;
mod retention;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::network::{CHANNEL, Network, Orderer};

/// How a command of the program ended.
#[derive(Debug)]
struct Ended {
    code: i32,
    /// What it said, errors included.
    said: String,
}

/// Runs `quorate orderer <arguments>` with the configuration of an orderer.
fn command(orderer: &Orderer, arguments: &[&str]) -> Ended {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .arg("orderer")
        .args(arguments)
        .env("FABRIC_CFG_PATH", orderer.directory())
        .output()
        .unwrap();
    let said = [output.stdout, output.stderr].concat();
    let ended = Ended {
        code: output.status.code().unwrap(),
        said: String::from_utf8(said).unwrap(),
    };
    println!("quorate orderer {arguments:?}: {ended:?}");
    ended
}

/// The same, and it has to succeed.
fn done(orderer: &Orderer, arguments: &[&str]) -> String {
    let ended = command(orderer, arguments);
    assert_eq!(ended.code, 0, "{}", ended.said);
    ended.said
}

/// Runs `quorate channel <arguments>` where the cluster's `configtx.yaml` is; it has to succeed.
fn channel(network: &Network, arguments: &[&str]) {
    let output = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .arg("channel")
        .args(arguments)
        .current_dir(network.path())
        .env_remove("FABRIC_CFG_PATH")
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// The folder of the channel's chain.
fn chain(orderer: &Orderer) -> PathBuf {
    orderer.data("ledger").join("chains").join(CHANNEL)
}

fn block_file(orderer: &Orderer, number: u32) -> PathBuf {
    chain(orderer).join(format!("blockfile_{number:06}"))
}

/// Changes one bit of a file, at this part of its length, and says where.
fn rot(path: &Path, numerator: usize, denominator: usize) -> usize {
    let mut bytes = fs::read(path).unwrap();
    let at = bytes.len() * numerator / denominator;
    bytes[at] ^= 0x20;
    fs::write(path, bytes).unwrap();
    at
}

/// Flips a bit in the last byte: the length of the newest block's last metadata.
fn rot_end(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    *bytes.last_mut().unwrap() ^= 0x20;
    fs::write(path, bytes).unwrap();
}

/// The segment of the consensus log that is being written, or the oldest one.
fn segment(orderer: &Orderer, newest: bool) -> PathBuf {
    let mut segments: Vec<PathBuf> = fs::read_dir(orderer.data("wal").join("_log"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|kind| kind == "segment"))
        .collect();
    segments.sort();
    if newest {
        segments.pop().unwrap()
    } else {
        segments.swap_remove(0)
    }
}

/// Waits until the orderer can be asked for the chain again, as a consenter.
///
/// Also waits until it votes. A consenter that lost its log can be active and have all blocks before that.
async fn serves(network: &Network, number: usize) {
    network.orderers[number]
        .becomes("consenter", "active")
        .await;
    network.orderers[number].takes_clients().await;
}
