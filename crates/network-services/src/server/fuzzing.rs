//! Exposes the HTTP API, without a listener, to the fuzz targets in `fuzz/`.

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::{Extension, Router};
use quorate_runtime::Metrics;

use super::api::{self, Peer};
use crate::registry::Registry;

/// Returns the routes for a connection from the loopback address, with unused rate limits.
pub fn router(registry: Arc<Registry>) -> Router {
    let peer = Peer { address: Ipv4Addr::LOCALHOST.into(), _permit: Arc::default() };
    api::router(registry, &Metrics::default()).layer(Extension(Arc::new(peer)))
}
