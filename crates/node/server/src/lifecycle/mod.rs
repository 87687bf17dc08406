//! The life of a node process: preparation, competing for the lease, serving and stopping.
//!
//! This is the only module that knows all components and connects them. `instance` builds a
//! [`Node`], and `roles` alternates between `standby` and `active`, which starts and stops the
//! services with the steps in `startup`. `membership` reads the leases of all instances, `reach`
//! measures this one's path to its peers, `placement` decides what it does,
//! `ownership` adopts and releases its partitions, and `takeover`
//! restores their flows. `compatibility` compares instances, and `apps` switches to new packages
//! between lease terms. `overview` computes the node's health, and adds the `warnings` of
//! background tasks. `cluster_worker` runs a notary cluster's worker. `offline` opens a node in a
//! command's process, and `restore` has the steps that all recoveries share. `findings` and
//! `departures` keep what the operator must `acknowledge`. `copies` keeps a copy of the node from
//! serving.
//!
//! Start reading at [`Node::run`].

pub mod acknowledge;
mod active;
mod apps;
mod backfill;
mod cluster_worker;
mod compatibility;
pub mod control;
mod copies;
mod crls;
mod database;
mod departures;
mod deposit_warning;
mod findings;
mod grant_warning;
mod instance;
mod instance_api;
mod instances;
mod key_health;
mod key_survey;
mod membership;
mod network_cache;
mod new_key;
mod notary;
mod offline;
mod overview;
mod ownership;
mod peer_health;
mod ping;
mod placement;
mod prepared;
mod quarantine;
mod reach;
mod renewal;
mod reporting;
pub mod restore;
mod retired_notaries;
mod roles;
mod rpc_servers;
pub mod seal;
mod self_check;
mod settings;
mod spent_states;
mod standby;
mod startup;
mod takeover;
mod vault_role;
mod warnings;

pub use database::wait_for_databases;
pub use departures::Departures;
pub use findings::{Findings, ForgeryExtent};
pub use instance::{LogConnector, Node, NodeOptions, write_node_info};
pub use network_cache::clear_network_cache;
pub use new_key::NewKeyRecord;
pub use offline::OfflineNode;
pub use reporting::LifecycleEvent;
pub use restore::{RecoveryError, mark_restored};
pub use rpc_servers::ListenAddresses;
pub use spent_states::SpentStates;

pub use notary::NOTARY_SETTING;
pub use prepared::{IDENTITY_SETTING, LEASE_RESOURCE};
