//! Clients for operating an ordering service. They work with both Quorate and Fabric orderers.
//!
//! * [`admin_client`] calls the channel participation API and reads an orderer's [`status`].
//! * [`deliver_client`] fetches one block or submits one envelope at a time.
//! * [`grpc`] has the connections and streaming calls below it, which orderers also use.

pub mod admin_client;
pub mod deliver_client;
pub mod grpc;
pub mod status;
