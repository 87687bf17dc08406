//! The orderer tests.
