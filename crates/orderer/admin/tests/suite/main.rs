//! Checks the operator tooling against output recorded from Fabric's own tools.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "tests and their helpers may panic"
)]

mod crypto_material;
mod genesis;
mod inspect;
