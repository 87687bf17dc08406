//! Hyperledger Fabric's wire formats and the validation rules that apply to them.
//!
//! The rules are pure functions from bytes to values or errors, with the current time as an
//! argument. Networking, ledger storage and clocks belong to the `orderer` crate.
//!
//! * [`proto`]: the generated protobuf types.
//! * [`envelope`]: the messages that clients submit, and channel names.
//! * [`block`]: block hashes, metadata and signatures.
//! * [`config`]: channel configurations and the rules for updating them.
//! * [`msp`]: organisation membership and roles.
//! * [`policy`]: signature policies and their evaluation.
//! * [`raftpb`]: conversion between etcd's Raft messages and the types of the `raft` crate.
//! * [`wire`] and [`yaml`]: field-by-field protobuf access, and YAML parsing.
//!
//! The orderer's crates and tools use the generated types directly. For varints, use
//! `prost::encoding`, and for Go's durations, `GoDuration`.

pub mod block;
pub mod config;
pub mod envelope;
pub mod msp;
mod number;
pub mod policy;
pub mod proto;
pub mod raftpb;
pub mod wire;
pub mod yaml;

pub use number::BlockNumber;
