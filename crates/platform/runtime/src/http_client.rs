//! An HTTP client for small requests to other services, with limits on time and size.
//!
//! It never follows redirects. It uses the proxy that `HTTP_PROXY`, `HTTPS_PROXY`, `ALL_PROXY` and
//! `NO_PROXY` select, except for loopback addresses. Retries and the meaning of status codes are
//! left to the caller. Start reading at [`HttpClient::send`].

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

pub use axum::http::{HeaderMap, Method, StatusCode};
use reqwest::{Certificate, Client, ClientBuilder};
use url::{Host, Url};

/// Shorter than the idle timeout of common servers, so that a request is not sent on a connection
/// that the server is closing.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of bytes of a response that an error quotes.
const MAX_EXCERPT_BYTES: usize = 1024;

type Cause = Box<dyn std::error::Error + Send + Sync>;

/// A response whose body has been read completely.
pub type HttpResponse = axum::http::Response<Vec<u8>>;

/// An absolute `http` or `https` URL without a user name, password or fragment.
///
/// `Display` and `Debug` omit the query, which may contain a secret.
#[derive(Clone, PartialEq, Eq)]
pub struct HttpUrl(Url);

/// The reason why a text is not an [`HttpUrl`]. It does not quote the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HttpUrlError {
    /// The text is malformed or has another scheme.
    #[error("must be a valid URL that starts with http:// or https://")]
    Invalid,
    /// The URL has a part that is not supported.
    #[error("must be a URL without a user name, password or #fragment")]
    UnsupportedPart,
}

impl FromStr for HttpUrl {
    type Err = HttpUrlError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let url = Url::parse(text).map_err(|_| HttpUrlError::Invalid)?;
        if !matches!(url.scheme(), "http" | "https") {
            return Err(HttpUrlError::Invalid);
        }
        if !url.username().is_empty() || url.password().is_some() || url.fragment().is_some() {
            return Err(HttpUrlError::UnsupportedPart);
        }
        Ok(Self(url))
    }
}

impl HttpUrl {
    /// Appends `path` to this URL's path, with one slash between them. Segments are
    /// percent-encoded, and the segments `.` and `..` are dropped.
    pub fn join(&self, path: &str) -> Self {
        let mut url = self.0.clone();
        url.path_segments_mut()
            .expect("an HTTP URL has a path")
            .pop_if_empty()
            .extend(path.trim_start_matches('/').split('/'));
        Self(url)
    }

    /// Returns whether requests to this URL use TLS.
    pub fn is_https(&self) -> bool {
        self.0.scheme() == "https"
    }

    /// Returns whether the host is `localhost` or a loopback address. Does not resolve names.
    pub fn is_loopback(&self) -> bool {
        match self.0.host() {
            Some(Host::Ipv4(address)) => address.is_loopback(),
            Some(Host::Ipv6(address)) => address.to_canonical().is_loopback(),
            host => host == Some(Host::Domain("localhost")),
        }
    }

    /// Returns the complete URL, including its query.
    pub fn as_url(&self) -> &Url {
        &self.0
    }
}

impl fmt::Display for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0[..url::Position::AfterPath])
    }
}

impl fmt::Debug for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A failure to create a client or to complete a request. URLs appear without their query.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The CA file is unreadable or contains no valid certificates.
    #[error("cannot load PEM CA certificates from {}", .0.display())]
    CaFile(PathBuf, #[source] Cause),
    /// The HTTP library could not be initialised.
    #[error("cannot create an HTTP client")]
    Setup(#[source] Cause),
    /// An HTTPS request was made without any trusted roots.
    #[error(
        "cannot verify {0}: this system has no CA certificates; install the ca-certificates \
         package or set SSL_CERT_FILE"
    )]
    NoRoots(String),
    /// The connection failed, or the request timed out. The server may have executed it.
    #[error("the request to {0} failed")]
    Request(String, #[source] Cause),
    /// The response body exceeds the given number of bytes.
    #[error("the response from {0} exceeds the limit of {1} bytes")]
    TooLarge(String, usize),
    /// The status is not 2xx. The last field is the [`excerpt`] of the response.
    #[error("{0} returned {1}: {2}")]
    Status(String, StatusCode, String),
}

/// An HTTP/1.1 client. Clones share a connection pool. All requests are cancellation-safe.
#[derive(Clone)]
pub struct HttpClient {
    proxied: Client,
    direct: Client,
    has_roots: bool,
}

impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The proxy settings may contain a password.
        f.debug_struct("HttpClient").finish_non_exhaustive()
    }
}

impl HttpClient {
    /// Creates a client that trusts only the PEM certificates in `ca_file`, or else the system's
    /// roots. On a system without roots, only HTTPS requests fail.
    ///
    /// `timeout` limits each request, from name resolution to the last byte of the response.
    pub fn new(timeout: Duration, ca_file: Option<&Path>) -> Result<Self, HttpError> {
        match ca_file {
            Some(path) => read_certificates(path)
                .and_then(|roots| Self::build(timeout, Some(&roots)))
                .map_err(|cause| HttpError::CaFile(path.to_owned(), cause)),
            None => Self::build(timeout, None)
                .or_else(|_| Self::build(timeout, Some(&[])))
                .map_err(HttpError::Setup),
        }
    }

    fn build(timeout: Duration, roots: Option<&[Certificate]>) -> Result<Self, Cause> {
        let builder = || {
            let builder = ClientBuilder::new()
                .user_agent("quorate")
                .timeout(timeout)
                .pool_idle_timeout(POOL_IDLE_TIMEOUT)
                .redirect(reqwest::redirect::Policy::none());
            match roots {
                Some(roots) => builder.tls_certs_only(roots.iter().cloned()),
                None => builder,
            }
        };
        Ok(Self {
            proxied: builder().build()?,
            direct: builder().no_proxy().build()?,
            has_roots: roots.is_none_or(|roots| !roots.is_empty()),
        })
    }

    /// Returns the body at `url`, of at most `max_bytes`. A status other than 2xx is an error.
    pub async fn get(&self, url: &HttpUrl, max_bytes: usize) -> Result<Vec<u8>, HttpError> {
        let response = self.send(Method::GET, url, HeaderMap::new(), Vec::new(), max_bytes);
        successful_body(url, response.await?)
    }

    /// Posts `body` as `application/octet-stream`, and returns the response body like
    /// [`get`](Self::get).
    pub async fn post(
        &self,
        url: &HttpUrl,
        body: Vec<u8>,
        max_bytes: usize,
    ) -> Result<Vec<u8>, HttpError> {
        let content_type = axum::http::HeaderValue::from_static("application/octet-stream");
        let headers = HeaderMap::from_iter([(axum::http::header::CONTENT_TYPE, content_type)]);
        let response = self.send(Method::POST, url, headers, body, max_bytes);
        successful_body(url, response.await?)
    }

    /// Sends a request and returns the response, whatever its status. Fails if the response body
    /// exceeds `max_bytes`.
    pub async fn send(
        &self,
        method: Method,
        url: &HttpUrl,
        headers: HeaderMap,
        body: Vec<u8>,
        max_bytes: usize,
    ) -> Result<HttpResponse, HttpError> {
        if url.is_https() && !self.has_roots {
            return Err(HttpError::NoRoots(url.to_string()));
        }
        let client = if url.is_loopback() { &self.direct } else { &self.proxied };
        let failed =
            |error: reqwest::Error| HttpError::Request(url.to_string(), error.without_url().into());
        let request = client.request(method, url.0.clone());
        let mut incoming = request.headers(headers).body(body).send().await.map_err(failed)?;
        let mut response = HttpResponse::default();
        *response.status_mut() = incoming.status();
        *response.headers_mut() = incoming.headers().clone();
        while let Some(chunk) = incoming.chunk().await.map_err(failed)? {
            if response.body().len() + chunk.len() > max_bytes {
                return Err(HttpError::TooLarge(url.to_string(), max_bytes));
            }
            response.body_mut().extend_from_slice(&chunk);
        }
        Ok(response)
    }
}

/// Returns the start of a response body without control characters, for an error message.
pub fn excerpt(body: &[u8]) -> String {
    let start = String::from_utf8_lossy(&body[..body.len().min(MAX_EXCERPT_BYTES)]);
    start.trim().replace(char::is_control, " ")
}

fn successful_body(url: &HttpUrl, response: HttpResponse) -> Result<Vec<u8>, HttpError> {
    let status = response.status();
    if !status.is_success() {
        return Err(HttpError::Status(url.to_string(), status, excerpt(response.body())));
    }
    Ok(response.into_body())
}

fn read_certificates(path: &Path) -> Result<Vec<Certificate>, Cause> {
    let certificates = Certificate::from_pem_bundle(&std::fs::read(path)?)?;
    if certificates.is_empty() {
        return Err("the file contains no certificate".into());
    }
    Ok(certificates)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;
    use crate::tasks::error_chain;

    /// Requests at most 4 bytes from a server that sends `response` and keeps the connection open.
    async fn get(response: &str, timeout: Duration) -> Result<Vec<u8>, HttpError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/a?key=secret", listener.local_addr().unwrap());
        let url = url.parse().unwrap();
        let client = HttpClient::new(timeout, None).unwrap();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_u8().await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
            std::future::pending().await
        };
        tokio::select! {
            outcome = client.get(&url, 4) => outcome,
            never = serve => never,
        }
    }

    #[tokio::test]
    async fn refuses_large_slow_and_redirected_responses() {
        let long = Duration::from_secs(60);
        let short = Duration::from_millis(100);
        let complete = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\n1234";
        assert_eq!(get(complete, long).await.unwrap(), b"1234");
        let redirect = "HTTP/1.1 302 Found\r\nlocation: /b\r\ncontent-length: 3\r\n\r\na\nb";
        for (response, timeout, reason) in [
            ("HTTP/1.1 200 OK\r\n\r\n12345", long, "limit of 4 bytes"),
            ("HTTP/1.1 200 OK\r\n\r\n12", short, "timed out"),
            (redirect, long, "returned 302 Found: a b"),
        ] {
            let error = get(response, timeout).await.unwrap_err();
            let text = format!("{} {error:?}", error_chain(&error));
            assert!(text.contains(reason) && !text.contains("secret"), "{text}");
        }
    }

    #[test]
    fn urls_are_validated_and_joined() {
        for base in ["https://example.com/zone", "https://example.com/zone/"] {
            let joined = base.parse::<HttpUrl>().unwrap().join("/a/../b?c");
            assert_eq!(joined.to_string(), "https://example.com/zone/a/b%3Fc");
            assert!(!joined.is_loopback());
        }
        assert!(HttpUrl::from_str("http://[::1]:80").unwrap().is_loopback());
        assert_eq!(HttpUrl::from_str("host:80"), Err(HttpUrlError::Invalid));
        assert_eq!(HttpUrl::from_str("http://a:b@host"), Err(HttpUrlError::UnsupportedPart));
    }
}
