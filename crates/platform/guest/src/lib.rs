//! The functions that a WebAssembly application imports from the node.
