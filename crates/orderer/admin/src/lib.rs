//! Clients and tools for operating an ordering service. They work with both Quorate and Fabric
//! orderers. Nothing here prints or reads environment variables, so any front end can use them.
//!
//! * [`reconfigure`] changes a running channel: its consenters, and any setting that a
//!   [`desired`] configuration describes.
//! * [`admin_client`] calls the channel participation API and reads an orderer's [`status`].
//! * [`deliver_client`] fetches one block or submits one envelope at a time.
//! * [`grpc`] has the connections and streaming calls below it, which orderers also use.
//! * [`crypto_material`] generates keys and certificates from `crypto-config.yaml`.
//! * [`genesis`] creates genesis blocks from `configtx.yaml`.
//! * [`inspect`] renders Fabric's messages as JSON and text.
//! * [`warnings`] finds settings that may leave a channel without a leader.

pub mod admin_client;
pub mod crypto_material;
pub mod deliver_client;
pub mod desired;
pub mod genesis;
pub mod grpc;
pub mod inspect;
pub mod reconfigure;
pub mod status;
pub mod warnings;
