//! The failover tests.
