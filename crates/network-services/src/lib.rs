//! The network operator's services: the doorman, which certifies members, and the signed network
//! map, which lists them.
//!
//! All state is in the database. Any number of server instances and operator commands work on it
//! at the same time, each through its own [`Registry`]. The signed formats are in `quorate-ledger`,
//! and the members' side is in `quorate-node-network`.
//!
//! Each module imports only modules below it in this table.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`server`] | The HTTP API, its limits, periodic re-signing, health checks and metrics |
//! | [`parameters`] | The first network parameters, proposals and the flag day |
//! | [`key_successions`] | Checking and publishing the replacements of stolen identity keys |
//! | [`members`] | Published node infos, acknowledgements and revocation |
//! | [`doorman`] | Certificate requests and the operator's decisions |
//! | `registry` | Transactions that commit a change together with the map and CRLs that follow from it |
//! | [`config`] | `network.conf` |
//! | [`root`], [`signers`] | The offline root CA; the keys of the doorman and the map |
//! | `ca_keys` | Their private keys, in a key store or an HSM |
//!
//! The database is never a node's. A name has at most one unrevoked key, and a revoked key is never
//! certified again. A signer that has been replaced never signs again, even if an instance still
//! holds it. A database that is known to have lost a signed map is quarantined, and its map is not
//! served.
//!
//! Start reading at [`Registry`].

mod ca_keys;
pub mod config;
pub mod doorman;
mod error;
pub mod key_successions;
pub mod members;
pub mod parameters;
mod registry;
pub mod root;
pub mod server;
pub mod signers;

pub use error::Error;
pub use registry::Registry;
