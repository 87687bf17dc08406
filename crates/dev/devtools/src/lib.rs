//! The `quorate demo`, `quorate bench` and `quorate network dev` subcommands. Start with
//! [`demo::run`], [`bench::run`] and [`dev_network::run`].
//!
//! They start nodes or orderers as child processes of the running binary, which must therefore
//! provide the `node`, `network` and `orderer` subcommands. `local_network`, `local_orderers` and
//! `local_notary_cluster` launch those processes, for the system tests too. No server depends on
//! this crate.

#![allow(clippy::print_stdout, clippy::print_stderr)]

pub mod bench;
pub mod console_client;
pub mod demo;
pub mod dev_network;
mod holdings;
pub mod http;
pub mod local_network;
pub mod local_notary_cluster;
pub mod local_orderers;
mod network_dir;
pub mod process;
