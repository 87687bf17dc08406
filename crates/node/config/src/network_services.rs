//! Decodes `networkServices`, and `compatibilityZoneURL`, which is Corda's older form of it.

use std::path::Path;

use quorate_node_network::services::NetworkServices;
use quorate_runtime::config::{Section, Unprotected};
use quorate_runtime::http_client::HttpUrl;

/// The maximum length of `csrToken`, as in Corda.
const MAX_TOKEN_BYTES: usize = 8192;

pub(crate) fn decode(root: &Section<'_>, base: &Path) -> Option<NetworkServices> {
    const ZONE: &str = "compatibilityZoneURL";
    const TOKEN: &str = "csrToken";
    let zone = root.parsed::<HttpUrl>(ZONE);
    let section = root.section("networkServices");
    if section.is_present() && root.has(ZONE) {
        root.report_problem(ZONE, "cannot be combined with networkServices; remove it");
    }
    let url = |key| match section.is_present() {
        true => section.required(key, "set it to the URL from the network's operator"),
        false => section.parsed(key).or_else(|| zone.clone()),
    };
    let doorman_url = url("doormanURL");
    let network_map_url = url("networkMapURL");
    for (section, key, url) in [
        (root, ZONE, zone.as_ref()),
        (&section, "doormanURL", doorman_url.as_ref()),
        (&section, "networkMapURL", network_map_url.as_ref()),
    ] {
        if section.has(key) && url.is_some_and(|url| !url.is_https() && !url.is_loopback()) {
            section.report_unprotected(key, Unprotected::NETWORK_SERVICES_WITHOUT_TLS);
        }
    }
    let csr_token = section.secret(TOKEN);
    if let Some(token) = &csr_token {
        let token = token.expose();
        if token.len() > MAX_TOKEN_BYTES || !token.chars().all(|c| matches!(c, ' '..='~')) {
            let reason = format!("must be at most {MAX_TOKEN_BYTES} printable ASCII characters");
            section.report_problem(TOKEN, reason);
        }
    }
    let ca_certificates = section.text("caCertificatesPath").map(|file| base.join(file));
    section.warn_ignored(
        "pnm",
        "private network maps are not supported, so every member can see this node",
    );
    section.finish();
    Some(NetworkServices {
        doorman_url: doorman_url?,
        network_map_url: network_map_url?,
        csr_token,
        ca_certificates,
    })
}
