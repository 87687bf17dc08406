//! A client for Corda's doorman protocol. Retries and the validation of certificates are left to
//! the caller. All requests are cancellation-safe.

use std::time::Duration;

use axum::http::HeaderValue;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use quorate_identity::certificate::{MAX_CERTIFICATE_BYTES, MAX_PATH_CERTIFICATES};
use quorate_identity::{CertificatePath, Csr};
use quorate_ledger::PLATFORM_VERSION;
use quorate_runtime::http_client::{
    HeaderMap, HttpClient, HttpError, HttpResponse, HttpUrl, Method, StatusCode, excerpt,
};

use super::services::{ChainError, NetworkServices, SUBMISSION_TOKEN_HEADER, unzip_chain};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 2 * MAX_PATH_CERTIFICATES * MAX_CERTIFICATE_BYTES;
const MAX_ID_BYTES: usize = 128;
/// The polling interval if the doorman sends no `max-age`, as in Corda.
const DEFAULT_POLL_SECONDS: u64 = 10;
const MAX_POLL_SECONDS: u64 = 600;

/// The state of a submitted CSR.
#[derive(Debug)]
pub enum RequestStatus {
    /// The operator has not decided. Poll again after this time.
    Pending(Duration),
    /// The doorman returned this chain, which has not been validated.
    Approved(CertificatePath),
    /// The operator rejected the CSR for this reason.
    Rejected(String),
    /// The doorman does not have the request, for example because it has expired.
    Unknown,
}

/// The reason why a request to the doorman failed.
#[derive(Debug, thiserror::Error)]
pub enum DoormanError {
    /// The doorman is unreachable or returned an error.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The reply to an approved request is malformed.
    #[error(transparent)]
    Chain(Box<ChainError>),
    /// The reply to a submission is malformed.
    #[error("the doorman's reply is not a request ID; check doormanURL")]
    InvalidId,
    /// The token cannot be sent in an HTTP header.
    #[error("networkServices.csrToken must contain only printable ASCII characters")]
    InvalidToken,
}

impl DoormanError {
    /// Returns whether the same request may succeed later.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Http(HttpError::Request(..)) => true,
            Self::Http(HttpError::Status(_, status, _)) => {
                matches!(status.as_u16(), 408 | 429 | 500..)
            }
            _ => false,
        }
    }
}

/// Submits CSRs to one doorman and fetches their results.
pub struct DoormanClient {
    http: HttpClient,
    url: HttpUrl,
    submission_headers: HeaderMap,
}

impl DoormanClient {
    /// Creates a client without connecting. Fails if the token or the HTTPS trust file is invalid.
    pub fn new(services: &NetworkServices) -> Result<Self, DoormanError> {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        headers.insert("platform-version", PLATFORM_VERSION.into());
        headers.insert("client-version", HeaderValue::from_static(env!("CARGO_PKG_VERSION")));
        if let Some(token) = &services.csr_token {
            let token = HeaderValue::from_str(token.expose());
            let mut token = token.map_err(|_| DoormanError::InvalidToken)?;
            token.set_sensitive(true);
            headers.insert(SUBMISSION_TOKEN_HEADER, token);
        }
        Ok(Self {
            http: services.client(REQUEST_TIMEOUT)?,
            url: services.doorman_url.join("certificate"),
            submission_headers: headers,
        })
    }

    /// Submits a CSR and returns its request ID. Repeating a pending request returns the same ID.
    pub async fn submit(&self, csr: &Csr) -> Result<String, DoormanError> {
        let headers = self.submission_headers.clone();
        let body = csr.der().to_vec();
        let response = self.http.send(Method::POST, &self.url, headers, body, MAX_RESPONSE_BYTES);
        let response = response.await?;
        if response.status() != StatusCode::OK {
            return Err(status_error(&self.url, &response));
        }
        let id = excerpt(response.body());
        let is_valid = (1..=MAX_ID_BYTES).contains(&id.len())
            && id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        is_valid.then_some(id).ok_or(DoormanError::InvalidId)
    }

    /// Fetches the state of the request with this ID.
    pub async fn status(&self, id: &str) -> Result<RequestStatus, DoormanError> {
        let url = self.url.join(id);
        let headers = HeaderMap::new();
        let response = self.http.send(Method::GET, &url, headers, Vec::new(), MAX_RESPONSE_BYTES);
        let response = response.await?;
        match response.status() {
            StatusCode::OK => unzip_chain(response.body())
                .map(RequestStatus::Approved)
                .map_err(|error| DoormanError::Chain(Box::new(error))),
            StatusCode::NO_CONTENT => {
                let seconds = max_age(response.headers()).unwrap_or(DEFAULT_POLL_SECONDS);
                let delay = Duration::from_secs(seconds.clamp(1, MAX_POLL_SECONDS));
                Ok(RequestStatus::Pending(delay))
            }
            StatusCode::UNAUTHORIZED => Ok(RequestStatus::Rejected(excerpt(response.body()))),
            StatusCode::NOT_FOUND => Ok(RequestStatus::Unknown),
            _ => Err(status_error(&url, &response)),
        }
    }
}

fn max_age(headers: &HeaderMap) -> Option<u64> {
    let mut directives = headers.get(CACHE_CONTROL)?.to_str().ok()?.split(',');
    directives.find_map(|directive| directive.trim().strip_prefix("max-age=")?.parse().ok())
}

fn status_error(url: &HttpUrl, response: &HttpResponse) -> DoormanError {
    HttpError::Status(url.to_string(), response.status(), excerpt(response.body())).into()
}
