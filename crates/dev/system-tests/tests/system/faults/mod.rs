//! Fault injection with real processes. Nodes, notaries and firewalls are killed, stopped and
//! disconnected while a client makes payments. Afterwards their databases must agree.
//!
//! The default tier injects a few faults in each mode under a light load, with a fixed seed. The
//! full tier injects every kind, in long random schedules under a heavy load. A failed test prints
//! its seed and saves the logs of its processes.
//!
//! The tests run concurrently with other tests, so leases do not expire unless a test asks for that
//! (`NodeSpec::with_wait_interval`). Tight bounds on failover time are checked only by tests that
//! hold `machine::exclusive`.

mod attachments;
mod broker;
mod chaos;
mod checkers;
mod double_spend;
mod fencing;
mod firewall;
mod haproxy;
mod hot_cold;
mod instances;
mod kill;
mod namespaces;
mod node_backup;
mod operators;
mod overload;
mod patroni;
pub(crate) mod recovery;
mod restart;
mod routine;
mod slow_instance;
mod standby;
pub(crate) mod support;
mod table;
mod upgrade;
mod waiting;
mod workers;
