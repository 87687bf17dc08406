//! The HTTP/1.1 server of the operations and admin endpoints, with optional TLS. Connection limits
//! and timeouts are those of [`quorate_runtime::http`].
//!
//! The caller supplies the router. Every request carries a [`ConnectionSecurity`] extension.

use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use hyper::StatusCode;
use hyper::header::{self, HeaderValue};
use quorate_identity::mutual_tls::{ServerTls, failure_text};
use quorate_runtime::listener::Listener;
use quorate_runtime::telemetry::LogLimiter;
use quorate_runtime::{Entropy, Tasks, http};
use rustls_pki_types::CertificateDer;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::rejection::{LINGER_TIMEOUT, linger};

/// The timeout for a new connection's first byte, and separately for its TLS handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for reading a request body.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of bytes that are discarded from an oversized request body.
const MAX_DISCARDED_BYTES: usize = 256 << 20;

/// The response that Go's HTTP server sends to a plain HTTP request on a TLS port.
const PLAIN_HTTP_RESPONSE: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";

/// The transport security of the connection on which an HTTP request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionSecurity {
    /// The connection is plain TCP.
    Plain,
    /// The connection uses TLS.
    Tls {
        /// Whether the client presented a certificate. A presented certificate has been verified.
        has_client_certificate: bool,
    },
}

/// Serves `router` until `tasks` shut down. Requests in progress at shutdown get a limited time to
/// finish.
pub(crate) fn serve(listener: Listener, tasks: &Tasks, tls: Option<ServerTls>, router: Router) {
    let Some(tls) = tls else {
        let router = router.layer(Extension(ConnectionSecurity::Plain));
        return http::serve(listener, tasks, router);
    };
    serve_tls(listener, tasks, tls, move |chain| {
        router
            .clone()
            .layer(Extension(ConnectionSecurity::Tls { has_client_certificate: !chain.is_empty() }))
    });
}

/// Serves each TLS connection with the router that `router` returns for the client's certificate
/// chain, which may be empty. That router must add the [`ConnectionSecurity`] extension.
pub(crate) fn serve_tls(
    listener: Listener,
    tasks: &Tasks,
    tls: ServerTls,
    router: impl Fn(&[CertificateDer<'_>]) -> Router + Send + Sync + 'static,
) {
    let router = Arc::new(router);
    let address = listener.address();
    let limiter = Arc::new(LogLimiter::default());
    http::serve_with(listener, tasks, move |tcp| {
        let tls = tls.clone();
        let router = router.clone();
        let limiter = limiter.clone();
        async move {
            let peer = tcp.peer_addr().map(quorate_runtime::net::canonical).ok()?;
            let log_failure = |reason: &str| {
                if let Some(suppressed) = limiter.admit() {
                    tracing::warn!(target: "orderer.operations", listener = %address,
                        "http: TLS handshake error from {peer}: {reason}{suppressed}");
                }
            };
            let stream = accept_tls(tcp, &tls, log_failure).await?;
            let certificates = stream.get_ref().1.peer_certificates();
            let router = router(certificates.unwrap_or_default());
            Some((stream, router))
        }
    });
}

/// Performs the TLS handshake. A client that sends plain HTTP receives status 400.
async fn accept_tls(
    mut stream: TcpStream,
    tls: &ServerTls,
    log_failure: impl FnOnce(&str),
) -> Option<TlsStream<TcpStream>> {
    let mut first_byte = [0];
    // Load balancer probes send no data, and must not be logged as failed handshakes.
    let Ok(Ok(1)) = timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first_byte)).await else {
        return None;
    };
    if first_byte[0].is_ascii_uppercase() {
        log_failure("client sent an HTTP request to an HTTPS server");
        let written = timeout(HANDSHAKE_TIMEOUT, stream.write_all(PLAIN_HTTP_RESPONSE));
        written.await.ok()?.ok()?;
        linger(stream).await;
        return None;
    }
    let (config, rejection) = tls.handshake_config();
    let handshake = TlsAcceptor::from(config).accept(stream).into_fallible();
    match timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(stream)) => return Some(stream),
        Ok(Err((error, stream))) => {
            log_failure(&failure_text(&error, &rejection));
            linger(stream).await;
        }
        Err(_) => log_failure("the handshake timed out"),
    }
    None
}

/// The request ID header that Fabric assigns to every HTTP request.
pub(crate) const REQUEST_ID_HEADER: &str = "x-request-id";

/// Adds the client's request ID to `response`, or a random one if the client sent none.
pub(crate) fn set_request_id(
    response: &mut Response,
    sent: Option<HeaderValue>,
    entropy: &Entropy,
) {
    if let Some(id) = sent.or_else(|| random_uuid(entropy).parse().ok()) {
        response.headers_mut().insert(REQUEST_ID_HEADER, id);
    }
}

fn random_uuid(entropy: &Entropy) -> String {
    let mut bytes: [u8; 16] = entropy.bytes();
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    let groups = [0..4, 4..6, 6..8, 8..10, 10..16];
    groups.map(|group| hex::encode(&bytes[group])).join("-")
}

/// Builds the 404 response that Go's HTTP server sends for an unknown path.
pub(crate) fn not_found() -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/plain; charset=utf-8"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (StatusCode::NOT_FOUND, headers, "404 page not found\n").into_response()
}

/// Reads a request body of at most `max_bytes` within [`BODY_TIMEOUT`].
pub(crate) async fn read_body(
    body: axum::body::Body,
    max_bytes: usize,
) -> Result<bytes::Bytes, BodyError> {
    use futures::StreamExt as _;
    let mut stream = body.into_data_stream();
    let reading = async {
        let mut buffer = Vec::new();
        while let Some(chunk) = stream.next().await {
            let chunk = chunk.map_err(|_| BodyError::Incomplete)?;
            if buffer.len() + chunk.len() > max_bytes {
                return Err(BodyError::TooLarge);
            }
            buffer.extend_from_slice(&chunk);
        }
        Ok(buffer.into())
    };
    let result = timeout(BODY_TIMEOUT, reading).await.unwrap_or(Err(BodyError::Incomplete));
    if result == Err(BodyError::TooLarge) {
        // A client that is still sending would get a connection reset instead of the response.
        let draining = async {
            let mut discarded = 0;
            while discarded < MAX_DISCARDED_BYTES
                && let Ok(Some(Ok(chunk))) = timeout(LINGER_TIMEOUT, stream.next()).await
            {
                discarded += chunk.len();
            }
        };
        let _ = timeout(BODY_TIMEOUT, draining).await;
    }
    result
}

/// An error from reading a request body. The messages match Go's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("http: request body too large")]
    TooLarge,
    #[error("unexpected EOF")]
    Incomplete,
}
