//! Puts a console's pages below `/console/`, with the embedded assets and the security headers.

use std::sync::LazyLock;

use axum::http::HeaderValue;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{Redirect, Response};
use axum::routing::get;
use axum::{Router, middleware};
use quorate_identity::SecureHash;

const STYLES: &str = concat!(
    include_str!("../vendor/uPlot.min.css"),
    include_str!("../assets/console.css"),
    include_str!("../assets/overview.css"),
    include_str!("../assets/failover.css"),
    include_str!("../assets/flows.css"),
    include_str!("../assets/ledger.css"),
    include_str!("../assets/orderer.css"),
);

const SCRIPT: &str = concat!(
    include_str!("../vendor/idiomorph.min.js"),
    "\n/* uPlot\n",
    include_str!("../vendor/uPlot.LICENSE"),
    "*/\n",
    include_str!("../vendor/uPlot.iife.min.js"),
    include_str!("../assets/console.js"),
);

const ICON: &str = include_str!("../assets/icon.svg");

/// The headers of every response, unless it has its own value.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

/// Returns the query string of asset URLs. It changes with the assets, so browsers can cache them.
pub(crate) fn assets_version() -> &'static str {
    static HASH: LazyLock<String> = LazyLock::new(|| {
        SecureHash::sha256_parts(&[STYLES, SCRIPT, ICON].map(str::as_bytes)).to_string()
    });
    &HASH[..12]
}

/// Returns a router that serves `pages`, such as `/flows`, below `/console`.
pub(crate) fn mount(pages: Router) -> Router {
    let asset = |content_type: &'static str, content: &'static str| {
        let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "max-age=3600")];
        get(move || std::future::ready((headers.clone(), content)))
    };
    let pages = pages
        .route("/console.css", asset("text/css; charset=utf-8", STYLES))
        .route("/console.js", asset("text/javascript; charset=utf-8", SCRIPT))
        .route("/icon.svg", asset("image/svg+xml", ICON))
        .layer(middleware::map_response(add_headers))
        // Builds each route once, instead of for every request.
        .with_state(());
    // As one service, because the servers copy their routes for each connection.
    Router::new()
        .route("/console", get(async || Redirect::to("console/")))
        .nest_service("/console/", pages)
}

async fn add_headers(mut response: Response) -> Response {
    for (name, value) in HEADERS {
        let entry = response.headers_mut().entry(name);
        entry.or_insert(HeaderValue::from_static(value));
    }
    response
}
