//! Step-by-step tests of the flow machine and golden tests of its formats. `quorate-simulation` runs
//! the machine under random faults.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "this crate contains only tests and their helpers"
)]

mod copies;
mod decoders;
mod finality;
mod golden;
mod harness;
mod identities;
mod late_decisions;
mod machine;
mod memory;
mod node;
mod notaries;
mod notarisation;
mod partitions;
mod recovery;
mod reset;
mod signatures;
mod takeover;
mod uncommitted;
