//! Implements the RPC methods that `quorate-node-api` serves.
//!
//! [`queries`] has the methods that need only the database and the network map. [`operations`] (the
//! active instance) and [`read_only`] implement what differs, and fall back to `queries`. A method
//! that must work on a standby is in `lifecycle::roles::instance_api`.

pub(crate) mod operations;
pub(crate) mod queries;
pub(crate) mod read_only;
pub(crate) mod restored_ids;
pub(crate) mod rpc_audit;
mod stopping;
