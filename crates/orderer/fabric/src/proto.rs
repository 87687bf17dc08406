//! Protobuf types generated from `proto/`, grouped by Fabric's package names.
//!
//! Decoding and re-encoding these types drops unknown fields. Always hash, sign and forward the
//! bytes as they were received.

#![allow(unreachable_pub, clippy::all, clippy::pedantic)]

/// Envelopes, blocks, channel configuration, policies and principals.
pub mod common {
    include!(concat!(env!("OUT_DIR"), "/common.rs"));
}

/// The MSP definitions and serialised identities of organisations.
pub mod msp {
    include!(concat!(env!("OUT_DIR"), "/msp.rs"));
}

/// Broadcast, Deliver and Cluster messages, and the configuration values of the orderer group.
pub mod orderer {
    include!(concat!(env!("OUT_DIR"), "/orderer.rs"));
}

/// Consenters, options and metadata of Raft channels.
pub mod etcdraft {
    include!(concat!(env!("OUT_DIR"), "/etcdraft.rs"));
}

/// The configuration values of the application group.
pub mod protos {
    include!(concat!(env!("OUT_DIR"), "/protos.rs"));
}
