//! A Raft ordering service compatible with Hyperledger Fabric. It orders clients' envelopes into
//! blocks and delivers the blocks to peers.
//!
//! To run an orderer, read its configuration with [`config::load`] and pass it to
//! [`service::Orderer::start`]. [`restore`] works on the ledgers of a stopped orderer, and
//! [`console`] is the interface to the web console.
//! The other public modules are public for tests and fuzz targets.
//!
//! Each module imports only modules below it in this table.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`service`], [`restore`] | Start and stop the orderer; restore its ledgers from a backup |
//! | [`console`] | The data and the access rules of the web console, but not its pages |
//! | `registrar` | Tracks the channels and this orderer's role in each; pulls missing blocks |
//! | [`api`] | Broadcast, Deliver and the channel participation API |
//! | `ops` | The operations endpoint and the StatsD exporter |
//! | `cluster` | Carries Raft messages and forwarded transactions between orderers |
//! | [`channel`] | Validates messages and orders them into the blocks of one channel |
//! | [`transport`] | TCP and TLS listeners, and the gRPC and HTTP servers |
//! | [`metrics`] | All metrics, under Fabric's names |
//! | [`config`] | `orderer.yaml` and its environment overrides |
//!
//! Raft and the WAL are in [`quorate_consensus`], block files in [`quorate_blockstore`], Fabric's
//! formats and rules in [`quorate_fabric`], and the clients in [`quorate_orderer_admin`].

pub mod api;
pub mod channel;
mod cluster;
pub mod config;
pub mod console;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod metrics;
mod ops;
mod registrar;
pub mod restore;
pub mod service;
pub mod transport;
