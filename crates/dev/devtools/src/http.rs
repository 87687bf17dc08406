//! Fetches pages from the operations endpoints of local nodes and orderers.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result};
use axum::body::{Body, to_bytes};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

/// Timeout for one request. An orderer with thousands of channels responds slowly under load.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a response body, in bytes.
const MAX_BODY_BYTES: usize = 64 * 1024 * 1024;

/// Sends a GET request to `port` on 127.0.0.1 and returns the status and body.
pub async fn get(port: u16, page: &str) -> Result<(u16, String)> {
    get_from(Ipv4Addr::LOCALHOST, port, page).await
}

pub(crate) async fn get_from(host: Ipv4Addr, port: u16, page: &str) -> Result<(u16, String)> {
    let url = format!("http://{host}:{port}{page}");
    let request = async {
        let client = Client::builder(TokioExecutor::new()).build_http::<Body>();
        let response = client.get(url.parse()?).await?;
        let status = response.status().as_u16();
        let body = to_bytes(Body::new(response.into_body()), MAX_BODY_BYTES).await?;
        Ok((status, String::from_utf8(body.into())?))
    };
    tokio::time::timeout(TIMEOUT, request)
        .await
        .with_context(|| format!("timed out fetching {url}"))?
}
