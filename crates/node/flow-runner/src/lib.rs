//! Runs a node's flows: the I/O shell around the state machine in `quorate-flow`.
//!
//! The [`driver`] owns the state machine and commits its steps. The [`host`] serves the requests that
//! flows make, using the installed [`applications`]. It also decides which failures are transient,
//! and the state machine retries those. Delivering messages to peers is left to
//! [`quorate_node_network::router`], and starting and stopping these services to `quorate-node`.
//!
//! * [`node_flows`] reaches the flows of the node's other instances through the database.
//! * [`contracts`] decides which contract code is trusted or retired, and fetches modules from peers.
//!   [`catalog`] is the stored list of installed packages.
//! * [`in_flight`] asks the notary about transactions that are in doubt, with the query in
//!   [`notary_status`]. [`notary_availability`] detects unavailable notary workers.
//! * [`scheduler`] is a singleton job that polls the vault for scheduled states that are due.
//! * [`deliveries`] is a singleton job that sends final transactions to informed parties.
//! * [`copy_repair`] is a singleton job that finds the copies that a validating worker has lost.
//! * [`deposits`] stores encrypted copies of transactions with the notary.
//! * [`forgeries`] audits the stored transactions against the histories of retired notaries.
//!   [`forged_states`] is a singleton job that applies the result to the vault.
//! * [`http`] makes each configured HTTP endpoint a side effect.
//! * [`monitor`] reports flows that are stuck.
//!
//! Start reading at [`driver`].

pub mod applications;
pub mod catalog;
pub(crate) mod change_log;
pub mod contracts;
pub mod copy_repair;
pub mod deliveries;
pub mod deposits;
pub mod dispatch;
pub mod driver;
pub mod forged_states;
pub mod forgeries;
pub mod host;
pub mod http;
pub mod in_flight;
mod job_error;
mod load_budget;
pub mod metrics;
pub mod monitor;
pub mod node_flows;
pub mod node_info_exchange;
pub mod notary_availability;
pub mod notary_status;
pub mod open_notaries;
mod permits;
mod query_timeout;
pub mod scheduler;
pub mod system;
