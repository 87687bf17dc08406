//! The machine by hand, and the bytes that outlive this program. (Its simulation is a target of its own.)

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "all of this is tests, their helpers included"
)]

mod bench;
mod decoders;
mod golden;
mod identities;
mod machine;
mod memory;
mod notaries;
