//! Runs flows: the I/O shell around the state machine in `quorate-flow`.
//!
//! The [`driver`] owns the state machine and commits its steps. The [`host`] serves the requests
//! that flows make, using the installed [`applications`]. Delivering messages to peers is left to
//! the router in [`crate::network`]. [`node_flows`] adds the flows of the node's other instances.
//! Start reading at [`driver`].

pub(crate) mod applications;
pub(crate) mod catalog;
pub(crate) mod change_log;
pub(crate) mod contracts;
pub(crate) mod dispatch;
pub(crate) mod driver;
pub(crate) mod host;
pub(crate) mod http;
pub(crate) mod in_flight;
mod load_budget;
pub(crate) mod monitor;
pub(crate) mod node_flows;
pub(crate) mod node_info_exchange;
pub(crate) mod notary_availability;
pub(crate) mod notary_evidence;
pub(crate) mod notary_status;
mod permits;
pub(crate) mod scheduler;
pub(crate) mod system;
