//! Test harness: orderer clusters, background load and the ledger checker.

mod checker;
mod load;
mod network;
mod switch;

pub(crate) use checker::{check_ledgers, check_load};
pub(crate) use load::Load;
pub(crate) use network::{ALL, Network, SETTINGS, STABLE_LEADER, failover_limit};
pub(crate) use switch::Interruption;
