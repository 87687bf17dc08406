//! Decodes the `httpEndpoints` section: the servers that each application's flows may call.

use std::path::Path;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use quorate_node_flow_runner::http::{HttpEndpoint, IDEMPOTENCY_KEY};
use quorate_runtime::Secret;
use quorate_runtime::config::Section;

use super::oidc::check_url;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_RESPONSE_BYTES: u64 = 256 * 1024;
/// A response is stored in its flow's journal.
const MAX_RESPONSE_BYTES: u64 = 1024 * 1024;
const RESERVED_HEADERS: [&str; 3] = [IDEMPOTENCY_KEY, "content-length", "transfer-encoding"];
const CREDENTIAL_HEADERS: [&str; 3] = ["authorization", "cookie", "x-api-key"];

pub(crate) fn decode(root: &Section<'_>, base: &Path) -> Vec<HttpEndpoint> {
    let apps = root.section("httpEndpoints");
    let mut endpoints = Vec::new();
    for (app, _) in apps.unknown_members() {
        let section = apps.section(app);
        for (name, _) in section.unknown_members() {
            endpoints.extend(endpoint(&section.section(name), format!("{app}.{name}"), base));
        }
    }
    endpoints
}

fn endpoint(section: &Section<'_>, name: String, base: &Path) -> Option<HttpEndpoint> {
    let url = section.required("url", "set it to the URL that all requests start with");
    if let Some(url) = &url {
        check_url(section, "url", url);
    }
    let mut headers = HeaderMap::new();
    add_headers(&section.section("headers"), false, &mut headers);
    add_headers(&section.section("secretHeaders"), true, &mut headers);
    let timeouts = Duration::from_millis(100)..=Duration::from_secs(60);
    let sizes = 1..=MAX_RESPONSE_BYTES;
    Some(HttpEndpoint {
        name,
        headers,
        ca_certificates: section.text("caCertificatesPath").map(|it| base.join(it)),
        timeout: section.duration_or("timeout", "seconds", DEFAULT_TIMEOUT, timeouts),
        max_response_bytes: section.bytes_or("maxResponseSize", DEFAULT_RESPONSE_BYTES, sizes)
            as usize,
        // Last, because an early return would report the unread keys as unknown.
        url: url?,
    })
}

fn add_headers(section: &Section<'_>, is_secret: bool, headers: &mut HeaderMap) {
    for (key, _) in section.unknown_members() {
        let text = match is_secret {
            true => section.secret(key),
            false => section.text(key).map(Secret::new),
        };
        let Some(text) = text else { continue };
        let parsed = (key.parse::<HeaderName>(), text.expose().parse::<HeaderValue>());
        let (Ok(name), Ok(mut value)) = parsed else {
            section.report_problem(key, "is not a valid HTTP header");
            continue;
        };
        value.set_sensitive(is_secret);
        if RESERVED_HEADERS.contains(&name.as_str()) {
            section.report_problem(key, "is set by the node; remove it");
        } else if !is_secret && CREDENTIAL_HEADERS.contains(&name.as_str()) {
            section.report_problem(key, "is a credential; move it to secretHeaders");
        } else if !matches!(headers.try_insert(name, value), Ok(None)) {
            section.report_problem(key, "is set twice");
        }
    }
}
