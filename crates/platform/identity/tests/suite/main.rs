//! Names, keys, certificates and handshakes as other crates see them.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    reason = "all of this is tests, their helpers included"
)]

mod key_stores;
mod keys;
mod mutual_tls;
mod names;
mod tls;
mod x509;
