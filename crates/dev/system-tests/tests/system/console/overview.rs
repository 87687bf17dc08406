//! The overview tests.
