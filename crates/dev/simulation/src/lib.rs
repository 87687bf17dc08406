//! The deterministic simulation of a network of nodes. All of its code is in `tests/network`.
