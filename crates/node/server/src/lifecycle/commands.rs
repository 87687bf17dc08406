//! The parts of a node that operators' commands use from their own process, and the records that
//! those commands leave for the instances. Start reading at [`offline::OfflineNode`].

pub mod acknowledge;
pub(super) mod departures;
pub(super) mod findings;
pub(super) mod network_cache;
pub(super) mod new_key;
pub(super) mod offline;
pub mod restore;
