//! The services for clients, peers and administrators.
//!
//! [`broadcast`] receives envelopes, [`deliver`] streams blocks, and [`participation`] joins and
//! removes channels. Each reaches the channels through a trait that the registrar implements.
//! `throttle` and `trace` are optional wrappers around the gRPC services.

pub mod broadcast;
pub mod deliver;
pub mod participation;
pub(crate) mod throttle;
pub(crate) mod trace;
