//! Channels without processes: simulated clusters, and judgements compared with those of Fabric's orderer.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "all of this is tests, their helpers included"
)]

mod assembly;
mod broadcast;
mod channel;
mod checks;
mod hostile_bytes;
mod simulated;
