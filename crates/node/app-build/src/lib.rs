//! Builds an application package from a Rust crate, for `quorate app build` and for tests.
//!
//! [`Compiler`] runs cargo once for each module. [`Release`] turns the modules into a signed
//! package and loads it as a node would. All functions block.
//!
//! To make builds reproducible, the compiler reads `CARGO_HOME` and removes the variables that
//! override cargo's profiles and resolver.

mod compiler;
mod floats;
mod release;

pub use compiler::{CompileError, CompiledModule, Compiler};
pub use release::{Contracts, Predecessor, Release, ReleaseError};
