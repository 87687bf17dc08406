//! Tests the public API for names, keys, certificates and TLS handshakes.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests and their helpers may panic")]

mod external_ca;
mod key_stores;
mod keys;
mod mutual_tls;
mod names;
mod requests;
mod tls;
mod trust;
mod x509;
