//! The background checks behind an instance's health and warnings: its peers, addresses, keys, CRLs,
//! deposits, grants and retired notaries. They report problems, and `roles` decides what follows.

pub(super) mod crls;
pub(super) mod deposit_warning;
pub(super) mod grant_warning;
pub(super) mod key_health;
pub(super) mod key_successions;
mod peer_health;
pub(super) mod ping;
pub(super) mod retired_notaries;
pub(super) mod self_check;
