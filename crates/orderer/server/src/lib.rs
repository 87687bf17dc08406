//! A Raft ordering service compatible with Hyperledger Fabric. It orders clients' envelopes into
//! blocks and delivers the blocks to peers.

pub mod admin;
pub mod admin_client;
pub mod assembly;
pub mod audit;
pub mod backup;
pub mod broadcast;
pub mod channel;
pub mod checks;
pub mod cluster;
pub mod cutter;
pub mod deliver;
pub mod deliver_client;
pub mod follower;
pub mod grpc;
pub mod https;
pub mod listener;
mod maintenance;
pub mod metrics;
pub mod operations;
pub mod options;
pub mod raw;
pub mod registrar;
pub mod replication;
pub mod service;
mod socket;
pub mod statsd;
pub mod status;
pub mod store;
pub mod throttle;
pub mod trace;
