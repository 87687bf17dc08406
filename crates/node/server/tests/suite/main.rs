//! What a node reads before it runs: networks, maps, keys. (Running nodes are targets of their own.)

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "all of this is tests, their helpers included"
)]

mod bootstrap;
mod network_map;
mod node_keys;
