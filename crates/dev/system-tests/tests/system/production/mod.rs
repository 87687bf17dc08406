//! Networks with `devMode = false`, whose nodes register with real network services.

mod cas;
mod key_succession;
mod outage;
pub(crate) mod registration;
mod rotation;
mod service;
pub(crate) mod support;
mod tutorial;
