//! Tests generated clusters with real orderers.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests and their helpers may panic")]

mod generate;
