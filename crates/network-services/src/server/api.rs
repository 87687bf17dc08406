//! The HTTP API, with Corda's paths and status codes. Errors are plain text.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{MatchedPath, Path, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use quorate_identity::{SecureHash, X500Name};
use quorate_ledger::network::{MapReceipt, SignedNodeInfo, SignedParametersAck};
use quorate_node_network::services::{SUBMISSION_TOKEN_HEADER, zip_chain};
use quorate_runtime::Metrics;
use quorate_runtime::listener::client;
use quorate_runtime::metrics::families::IntCounterVec;
use quorate_runtime::tasks::error_chain;
use quorate_storage::network::Status;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::limits::{RateLimit, origin};
use crate::error::Error;
use crate::registry::Registry;
use crate::{doorman, members, parameters};

/// The maximum size of a request body, and therefore of a stored node info.
const MAX_BODY_BYTES: usize = 64 * 1024;
/// The time allowed for a client to send the body, and for the server to respond after that.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// A client's reads per minute. A new node fetches every member's node info.
const READS_PER_MINUTE: u64 = 30_000;
/// A client's node infos and acknowledgements per minute. Each costs several signature checks.
const POSTS_PER_MINUTE: u64 = 600;
/// A member's new node infos per minute. Each costs a signed map, and a download by every node.
const CHANGES_PER_MINUTE: u64 = 20;
/// Limits the certificate requests in progress on one instance, so that a flood of them does not
/// delay the members' writes.
const MAX_CONCURRENT_SUBMISSIONS: usize = 8;
/// The longest interval at which an applicant polls for the decision.
const MAX_DECISION_POLL_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_AFTER_SECONDS: &str = "10";
/// The failures that are logged per minute. Every request fails during a database outage.
const LOGGED_FAILURES_PER_MINUTE: u64 = 10;

const NO_PRIVATE_MAPS: &str =
    "this service has no private network maps: every member is listed in the one public map";
const NO_REVOCATION_REQUESTS: &str = "revocation requests are not accepted over HTTP; ask the network operator to run `quorate \
     network revoke`";

/// The other end of a connection. The server adds it to each request.
pub(super) struct Peer {
    pub(super) address: IpAddr,
    pub(super) _permit: Arc<()>,
}

/// The address from which a request came, through any trusted proxies.
#[derive(Clone, Copy)]
struct Origin(IpAddr);

/// The cause of a failed request, for the log.
#[derive(Clone)]
struct Failure(String);

struct Api {
    registry: Arc<Registry>,
    reads: RateLimit<IpAddr>,
    posts: RateLimit<IpAddr>,
    receipts: RateLimit<IpAddr>,
    submissions: RateLimit<IpAddr>,
    changes: RateLimit<X500Name>,
    logged_failures: RateLimit<String>,
    submitting: Semaphore,
    responses: IntCounterVec,
}

type Shared = State<Arc<Api>>;
type Result<T = Response> = std::result::Result<T, Error>;

pub(super) fn router(registry: Arc<Registry>, metrics: &Metrics) -> Router {
    let submissions = registry.configuration().limits.requests_per_minute_per_client;
    let api = Arc::new(Api {
        registry,
        reads: RateLimit::new(READS_PER_MINUTE, "reads"),
        posts: RateLimit::new(POSTS_PER_MINUTE, "uploads"),
        receipts: RateLimit::new(POSTS_PER_MINUTE, "map receipts"),
        submissions: RateLimit::new(submissions, "certificate requests"),
        changes: RateLimit::new(CHANGES_PER_MINUTE, "new node infos"),
        logged_failures: RateLimit::new(LOGGED_FAILURES_PER_MINUTE, "log lines"),
        submitting: Semaphore::new(MAX_CONCURRENT_SUBMISSIONS),
        responses: metrics.counter_family(
            "quorate_network_services_requests_total",
            "The HTTP requests to the doorman and the network map.",
            &["endpoint", "status"],
        ),
    });
    let unsupported = StatusCode::NOT_IMPLEMENTED;
    Router::new()
        .route("/certificate", post(submit))
        .route("/certificate/{id}", get(decision))
        .route("/certificate-revocation-list/{ca}", get(crl))
        .route("/certificate-revocation-request", post((unsupported, NO_REVOCATION_REQUESTS)))
        .route("/network-map", get(map))
        .route("/network-map/publish", post(publish))
        .route("/network-map/ack-parameters", post(acknowledge))
        .route("/network-map/receipt", post(receipt))
        .route("/network-map/node-info/{hash}", get(node_info))
        .route("/network-map/network-parameters/{hash}", get(network_parameters))
        .route("/network-map/notary-history/{hash}", get(notary_history))
        .route("/network-map/my-hostname", get(my_hostname))
        .route("/network-map/{uuid}", get((unsupported, NO_PRIVATE_MAPS)))
        .fallback((StatusCode::NOT_FOUND, "there is no such endpoint"))
        .layer(from_fn_with_state(api.clone(), observe))
        .with_state(api)
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let retry = [(header::RETRY_AFTER, RETRY_AFTER_SECONDS)];
        match self {
            Self::Invalid(text) => (StatusCode::BAD_REQUEST, text).into_response(),
            Self::Forbidden(text) => (StatusCode::FORBIDDEN, text).into_response(),
            Self::NotFound(text) => (StatusCode::NOT_FOUND, text).into_response(),
            Self::Conflict(text) => (StatusCode::CONFLICT, text).into_response(),
            Self::ClientLimit(text) => (StatusCode::TOO_MANY_REQUESTS, retry, text).into_response(),
            Self::Unavailable(text) => {
                (StatusCode::SERVICE_UNAVAILABLE, retry, text).into_response()
            }
            failure => {
                let text = "the service cannot use its database or signing keys; try again later";
                let cause = Extension(Failure(error_chain(&failure)));
                (cause, Self::Unavailable(text.into())).into_response()
            }
        }
    }
}

/// Counts each response and logs failures.
async fn observe(
    State(api): Shared,
    Extension(peer): Extension<Arc<Peer>>,
    request: Request,
    next: Next,
) -> Response {
    let path = request.extensions().get::<MatchedPath>();
    let endpoint = path.map_or("other", MatchedPath::as_str).to_owned();
    let response = limit(&api, &peer, request, next).await.into_response();
    let status = response.status();
    api.responses.with_label_values(&[endpoint.as_str(), status.as_str()]).inc();
    if let Some(Failure(cause)) = response.extensions().get()
        && api.logged_failures.count(&endpoint, api.registry.clock()).is_ok()
    {
        tracing::warn!(endpoint, "a request failed: {cause}");
    }
    response
}

/// Applies the limits on rate, size and time. A handler runs only once the whole body has arrived,
/// so a slow client holds nothing but its connection.
async fn limit(api: &Api, peer: &Peer, request: Request, next: Next) -> Result {
    let (mut head, body) = request.into_parts();
    let Ok(body) = timeout(BODY_TIMEOUT, to_bytes(body, MAX_BODY_BYTES)).await else {
        let text = format!("the request body did not arrive within {BODY_TIMEOUT:?}");
        return Ok((StatusCode::REQUEST_TIMEOUT, text).into_response());
    };
    let Ok(body) = body else {
        let text = format!("the request body is incomplete or exceeds {MAX_BODY_BYTES} bytes");
        return Ok((StatusCode::PAYLOAD_TOO_LARGE, text).into_response());
    };
    let proxies = api.registry.configuration().limits.trusted_proxies;
    let origin = origin(peer.address, &head.headers, proxies);
    let rate = match (&head.method, head.uri.path()) {
        (&Method::POST, "/certificate") => &api.submissions,
        (&Method::POST, "/network-map/receipt") => &api.receipts,
        (&Method::POST, _) => &api.posts,
        _ => &api.reads,
    };
    rate.count(&client(origin), api.registry.clock())?;
    head.extensions.insert(Origin(origin));
    let response = next.run(Request::from_parts(head, Body::from(body)));
    let response = timeout(RESPONSE_TIMEOUT, response).await;
    response.map_err(|_| Error::Unavailable("the request timed out; try again later".into()))
}

/// Returns the header with the polling interval. `private` stops proxies from delaying a revocation.
fn poll_after(interval: Duration) -> [(header::HeaderName, String); 1] {
    let value = format!("private, max-age={}", interval.as_secs());
    [(header::CACHE_CONTROL, value)]
}

async fn submit(
    State(api): Shared,
    Extension(Origin(origin)): Extension<Origin>,
    headers: HeaderMap,
    csr: Bytes,
) -> Result<String> {
    if let Some(token) = &api.registry.configuration().csr_token {
        // Comparing hashes reveals nothing about the token through timing.
        let given = headers.get(SUBMISSION_TOKEN_HEADER);
        let given = given.map(|given| SecureHash::sha256(given.as_bytes()));
        if given != Some(SecureHash::sha256(token.expose().as_bytes())) {
            return Err(Error::Forbidden(
                "the submission token is missing or wrong; ask the network operator for it, and \
                 set networkServices.csrToken"
                    .into(),
            ));
        }
    }
    if headers.get("private-network-map").is_some_and(|it| !it.is_empty()) {
        return Err(Error::Invalid(NO_PRIVATE_MAPS.into()));
    }
    let busy = "the doorman is busy with other certificate requests; try again later";
    let _permit = api.submitting.try_acquire().map_err(|_| Error::Unavailable(busy.into()))?;
    doorman::submit(&api.registry, &csr, &client(origin).to_string()).await
}

async fn decision(State(api): Shared, Path(id): Path<String>) -> Result {
    let request = doorman::by_id(&mut api.registry.read().await?, &id).await?;
    Ok(match request.status {
        Status::Pending => {
            let interval = api.registry.configuration().polling_interval;
            let interval = poll_after(interval.min(MAX_DECISION_POLL_INTERVAL));
            (StatusCode::NO_CONTENT, interval).into_response()
        }
        Status::Approved(path) => {
            ([(header::CONTENT_TYPE, "application/zip")], zip_chain(&path)).into_response()
        }
        Status::Rejected(reason) => (StatusCode::UNAUTHORIZED, reason).into_response(),
        Status::Revoked(_) => {
            (StatusCode::UNAUTHORIZED, "the certificate is revoked").into_response()
        }
    })
}

async fn crl(State(api): Shared, Path(ca): Path<String>) -> Result {
    let published = api.registry.served().await?;
    let chain = api.registry.signers().doorman().path().certificates();
    let issuer = match ca.as_str() {
        "subordinate" => chain.first(),
        "root" => chain.last(),
        _ => None,
    };
    let missing = "there is no such CRL; the service has `subordinate`, and `root` once the network \
                   operator has imported it";
    let crl = issuer.and_then(|issuer| published.crl_of(issuer));
    let der = crl.ok_or_else(|| Error::NotFound(missing.into()))?.der();
    Ok(([(header::CONTENT_TYPE, "application/pkix-crl")], der.to_vec()).into_response())
}

async fn map(State(api): Shared) -> Result {
    let published = api.registry.served().await?;
    let (signed, content) = published.map.as_ref().ok_or_else(parameters::not_set)?;
    Ok((poll_after(content.poll_interval()), signed.clone()).into_response())
}

async fn publish(State(api): Shared, body: Bytes) -> Result<()> {
    let signed = SignedNodeInfo::decode(&body).map_err(Error::invalid)?;
    let throttle = |name: &X500Name| api.changes.count(name, api.registry.clock());
    members::publish(&api.registry, &signed, throttle).await
}

async fn acknowledge(State(api): Shared, body: Bytes) -> Result<()> {
    let ack = SignedParametersAck::decode(&body).map_err(Error::invalid)?;
    members::acknowledge(&api.registry, &ack).await
}

async fn receipt(State(api): Shared, body: Bytes) -> Result<()> {
    api.registry.check_receipt(&MapReceipt::decode(&body).map_err(Error::invalid)?).await
}

async fn node_info(State(api): Shared, Path(hash): Path<String>) -> Result<Vec<u8>> {
    let hash: SecureHash = hash.parse().map_err(Error::invalid)?;
    let found = api.registry.read().await?.node_info(&hash).await?;
    found.ok_or_else(|| Error::NotFound(format!("the node info {hash} is unknown or replaced")))
}

async fn network_parameters(State(api): Shared, Path(hash): Path<String>) -> Result<Vec<u8>> {
    let hash: SecureHash = hash.parse().map_err(Error::invalid)?;
    let found = api.registry.read().await?.parameters(&hash).await?;
    found.ok_or_else(|| Error::NotFound(format!("the network parameters {hash} are unknown")))
}

async fn notary_history(State(api): Shared, Path(hash): Path<String>) -> Result<Vec<u8>> {
    let hash: SecureHash = hash.parse().map_err(Error::invalid)?;
    let found = api.registry.read().await?.history_part(&hash).await?;
    found.ok_or_else(|| Error::NotFound(format!("no notary history has the part {hash}")))
}

async fn my_hostname(Extension(Origin(origin)): Extension<Origin>) -> String {
    origin.to_string()
}
