//! Integration tests of packages and the sandbox.

#![allow(clippy::unwrap_used, clippy::panic)]

mod contracts;
mod flows;
mod package;
mod sandbox;
