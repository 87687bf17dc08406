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
//! * [`crypto_material`]: keys and certificates generated from `crypto-config.yaml`.
//! * [`genesis`]: genesis blocks created from `configtx.yaml`.
//! * [`inspect`]: JSON and text renderings of Fabric messages.
//! * [`raftpb`]: conversion between etcd's Raft messages and the types of the `raft` crate.

pub mod block;
pub mod config;
pub mod crypto_material;
pub mod envelope;
pub mod genesis;
pub mod inspect;
pub mod msp;
pub mod policy;
pub mod proto;
pub mod raftpb;
mod wire;
mod yaml;
