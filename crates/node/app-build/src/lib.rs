//! Builds an application package from a Rust crate, for `quorate app build` and for tests.
//!
//! [`Compiler`] runs cargo once for each module. [`Release`] turns the modules into a signed
//! package and loads it as a node would. All functions block.

mod compiler;
mod release;

pub use compiler::{CompileError, CompiledModule, Compiler};
pub use release::{Contracts, Predecessor, Release, ReleaseError};
