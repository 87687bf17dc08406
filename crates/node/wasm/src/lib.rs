//! Application packages and their WebAssembly sandbox.
