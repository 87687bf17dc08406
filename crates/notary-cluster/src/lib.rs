//! Joins the notary to an ordering service. The crates in `node/` and `orderer/` do not import each
//! other, so the code that needs both is here.

pub mod generate;
mod log;

pub use log::connect;
#[cfg(feature = "fuzzing")]
pub use log::fuzzing;
