//! Workers of a notary cluster, each with its own database, on a log in memory.

mod chaos;
mod clocks;
mod fixture;
mod keys;
mod memory_log;
mod refusals;
mod replicas;
mod snapshots;
mod workload;
