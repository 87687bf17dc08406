//! A client for the channel participation API, the equivalent of `osnadmin` for the `quorate`
//! commands.
//!
//! The client works with both Fabric and Quorate orderers. It opens one connection per request and
//! expects a small JSON response. Formatting the results for users is left to the caller. Start
//! reading at [`AdminClient`].

use std::io;
use std::pin::pin;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use bytes::Bytes;
use futures::future::{Either, select};
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use quorate_blockstore::PruneSummary;
use quorate_fabric::BlockNumber;
use quorate_identity::mutual_tls::ClientTls;
use quorate_runtime::net;
use rustls_pki_types::ServerName;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::status::{OrdererOverview, Progress};

type Result<T, E = AdminError> = std::result::Result<T, E>;

/// The path of the participation API's channel collection.
const CHANNELS_PATH: &str = "/participation/v1/channels";

/// The maximum size of a response body, in bytes. This is enough to list thousands of channels.
const MAX_RESPONSE_BYTES: usize = 4 * 1024 * 1024;

/// The HTTP multipart boundary in a request to join a channel. A block that contained this text on
/// a line of its own would be truncated, and the orderer would reject it.
const BOUNDARY: &str = "quorate-participation-boundary-5f1c3a9e7b2d";

/// An error from a request to an orderer's admin or operations endpoint.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The address of the orderer's endpoint is not of the form `host:port`.
    #[error("invalid address `{0}`: expected host:port")]
    InvalidAddress(String),
    /// The TCP connection or the TLS handshake failed.
    #[error("cannot connect to the orderer endpoint {address}")]
    Unreachable {
        /// The `host:port` of the orderer's admin or operations endpoint.
        address: String,
        /// The underlying connection error.
        #[source]
        source: io::Error,
    },
    /// The orderer did not complete the HTTP request within the timeout.
    #[error("the orderer endpoint {address} did not respond within {timeout:?}")]
    Timeout {
        /// The `host:port` of the orderer's admin or operations endpoint.
        address: String,
        /// How long the client waited for the orderer's HTTP response.
        timeout: Duration,
    },
    /// The orderer closed the connection or did not send a valid HTTP response.
    #[error(
        "the HTTP request to the orderer endpoint {address} failed; check that the port is \
         correct"
    )]
    Http {
        /// The `host:port` of the orderer's admin or operations endpoint.
        address: String,
        /// The underlying HTTP error.
        #[source]
        source: hyper::Error,
    },
    /// The orderer's HTTP response does not have the format that the called API defines.
    #[error("unexpected response from the orderer endpoint {address} with status {status}: {body}")]
    UnexpectedResponse {
        /// The `host:port` of the orderer's admin or operations endpoint.
        address: String,
        /// The HTTP status code.
        status: u16,
        /// The first 200 characters of the response body, or the reason why the body could not be
        /// read.
        body: String,
    },
    /// The orderer rejected the request.
    #[error("the orderer rejected the request with status {status}: {reason}")]
    Rejected {
        /// The HTTP status code.
        status: u16,
        /// The error message that the orderer returned.
        reason: String,
    },
}

/// An entry in an orderer's channel list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedChannel {
    /// The channel name.
    pub name: String,
    /// The URL path of the channel's details.
    pub url: String,
}

/// The response that lists all channels of an orderer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ChannelListResponse {
    /// The orderer's system channel, Fabric's legacy means of creating channels, if it has one.
    pub system_channel: Option<ListedChannel>,
    /// The application channels, or `None` if there are none.
    pub channels: Option<Vec<ListedChannel>>,
}

/// The response that describes one channel of an orderer, with Fabric's field names and values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ChannelInfoResponse {
    /// The channel name.
    pub name: String,
    /// The URL path of the channel's details.
    pub url: String,
    /// The orderer's role in the channel: `consenter`, `follower`, `config-tracker` or `other`.
    pub consensus_relation: String,
    /// The orderer's status in the channel: `active`, `onboarding`, `inactive` or `failed`.
    pub status: String,
    /// The height of the orderer's ledger for the channel, in blocks.
    pub height: u64,
    /// The orderer's progress in copying the channel's missing blocks from other orderers. Fabric
    /// orderers do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication: Option<Progress>,
}

#[derive(Deserialize)]
struct ErrorBody {
    error: String,
}

/// A client for the admin endpoint of one orderer.
#[derive(Clone)]
pub struct AdminClient {
    address: String,
    host: String,
    tls: Option<ClientTls>,
    timeout: Duration,
}

impl AdminClient {
    /// Creates a client for the endpoint at `address` (`host:port`). `timeout` applies to each
    /// request.
    ///
    /// # Errors
    /// Returns [`AdminError::InvalidAddress`] if `address` is not of the form `host:port`.
    pub fn new(
        address: impl Into<String>,
        tls: Option<ClientTls>,
        timeout: Duration,
    ) -> Result<Self> {
        let address = address.into();
        let host = match address.rsplit_once(':') {
            Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
                host.trim_matches(['[', ']']).to_owned()
            }
            _ => return Err(AdminError::InvalidAddress(address)),
        };
        Ok(Self { address, host, tls, timeout })
    }

    /// Lists the orderer's channels.
    ///
    /// # Errors
    /// Returns an error if the request fails or the orderer rejects it.
    pub async fn list(&self) -> Result<ChannelListResponse> {
        self.call(Method::GET, CHANNELS_PATH, None).await
    }

    /// Returns the state of one channel on the orderer.
    ///
    /// # Errors
    /// Returns an error if the request fails or the orderer rejects it. An unknown channel is
    /// rejected with status 404.
    pub async fn info(&self, channel: &str) -> Result<ChannelInfoResponse> {
        let path = channel_path(channel) + "?detailed";
        self.call(Method::GET, &path, None).await
    }

    /// Joins the orderer to a channel. `block` is an encoded config block of that channel.
    ///
    /// # Errors
    /// Returns an error if the request fails or the orderer rejects it.
    pub async fn join(&self, block: &[u8]) -> Result<ChannelInfoResponse> {
        self.call(Method::POST, CHANNELS_PATH, Some(form(block))).await
    }

    /// Removes a channel from the orderer and deletes the orderer's data for that channel.
    ///
    /// # Errors
    /// Returns an error if the request fails or the orderer rejects it.
    pub async fn remove(&self, channel: &str) -> Result<()> {
        let path = channel_path(channel);
        self.exchange(Method::DELETE, &path, None).await.map(drop)
    }

    /// Fetches the detailed status of a Quorate orderer. This client must have been created with
    /// the address of the orderer's *operations* endpoint, not its admin endpoint.
    ///
    /// # Errors
    /// Returns an error if the request fails or is rejected. Fabric orderers do not support this
    /// request.
    pub async fn overview(&self) -> Result<OrdererOverview> {
        self.call(Method::GET, "/healthz/detailed", None).await
    }

    /// Requests that a Quorate orderer delete the channel's block files that contain only blocks
    /// numbered lower than `below`.
    ///
    /// # Errors
    /// Returns an error if the request fails or is rejected. Fabric orderers do not support this
    /// request.
    pub async fn prune(&self, channel: &str, below: BlockNumber) -> Result<PruneSummary> {
        let channel = percent_encode(channel);
        let path = format!("/quorate/v1/channels/{channel}/prune?below={below}");
        self.call(Method::POST, &path, None).await
    }

    /// Fetches any path of the endpoint, and returns the HTTP status and the body.
    ///
    /// # Errors
    /// Returns an error if the orderer does not respond.
    pub async fn get(&self, path: &str) -> Result<(u16, Bytes)> {
        let response = self.request(Method::GET, path, None).await?;
        Ok((response.status.as_u16(), response.body))
    }

    /// Sends a request. Returns an error unless the status is 2xx.
    async fn exchange(
        &self,
        method: Method,
        path: &str,
        form: Option<Bytes>,
    ) -> Result<HttpResponse> {
        let response = self.request(method, path, form).await?;
        let status = response.status;
        if status.is_success() {
            return Ok(response);
        }
        let rejection: ErrorBody = self.decode(&response)?;
        Err(AdminError::Rejected { status: status.as_u16(), reason: rejection.error })
    }

    /// Sends a request on a new connection.
    async fn request(
        &self,
        method: Method,
        path: &str,
        form: Option<Bytes>,
    ) -> Result<HttpResponse> {
        let work = async {
            let unreachable =
                |source| AdminError::Unreachable { address: self.address.clone(), source };
            let stream = net::connect(&self.address).await.map_err(unreachable)?;
            let _ = stream.set_nodelay(true);
            let request = self.build_request(method, path, form)?;
            let Some(tls) = &self.tls else {
                return self.send(stream, request).await;
            };
            let (config, rejection) = tls.handshake_config(&[]);
            let name = ServerName::try_from(self.host.clone())
                .map_err(|_| AdminError::InvalidAddress(self.address.clone()))?;
            let stream = TlsConnector::from(config)
                .connect(name, stream)
                .await
                .map_err(|error| unreachable(rejection.reason().map_or(error, io::Error::other)))?;
            self.send(stream, request).await
        };
        timeout(self.timeout, work).await.unwrap_or_else(|_| {
            Err(AdminError::Timeout { address: self.address.clone(), timeout: self.timeout })
        })
    }

    fn build_request(
        &self,
        method: Method,
        path: &str,
        form: Option<Bytes>,
    ) -> Result<Request<Body>> {
        let mut request = Request::builder().method(method).uri(path).header(HOST, &self.address);
        if form.is_some() {
            let content_type = format!("multipart/form-data; boundary={BOUNDARY}");
            request = request.header(CONTENT_TYPE, content_type);
        }
        request
            .body(Body::from(form.unwrap_or_default()))
            .map_err(|_| AdminError::InvalidAddress(self.address.clone()))
    }

    async fn send<S>(&self, stream: S, request: Request<Body>) -> Result<HttpResponse>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let http_error = |source| AdminError::Http { address: self.address.clone(), source };
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(http_error)?;
        let exchange = async move {
            let response = sender.send_request(request).await?;
            let status = response.status();
            let body = to_bytes(Body::new(response.into_body()), MAX_RESPONSE_BYTES).await;
            Ok::<_, hyper::Error>((status, body))
        };
        // The connection performs the I/O. If it finishes first, the exchange reports the outcome.
        let (status, body) = match select(pin!(exchange), pin!(connection)).await {
            Either::Left((result, _)) => result,
            Either::Right((_, exchange)) => exchange.await,
        }
        .map_err(http_error)?;
        let body = body.map_err(|_| AdminError::UnexpectedResponse {
            address: self.address.clone(),
            status: status.as_u16(),
            body: format!("the body exceeds {MAX_RESPONSE_BYTES} bytes or the connection was lost"),
        })?;
        Ok(HttpResponse { status, body })
    }

    /// Sends a request and decodes the JSON body of its response.
    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        form: Option<Bytes>,
    ) -> Result<T> {
        self.decode(&self.exchange(method, path, form).await?)
    }

    fn decode<T: DeserializeOwned>(&self, response: &HttpResponse) -> Result<T> {
        serde_json::from_slice(&response.body).map_err(|_| self.unexpected_response(response))
    }

    fn unexpected_response(&self, response: &HttpResponse) -> AdminError {
        let text = String::from_utf8_lossy(&response.body);
        let mut body: String = text.trim_end().chars().take(200).collect();
        // Go's HTTP servers and Quorate's both send this text in response to plain HTTP on a TLS
        // port.
        if self.tls.is_none() && body.ends_with("to an HTTPS server.") {
            body.push_str(" To use TLS, pass --ca-file, --client-cert and --client-key");
        }
        AdminError::UnexpectedResponse {
            address: self.address.clone(),
            status: response.status.as_u16(),
            body,
        }
    }
}

struct HttpResponse {
    status: StatusCode,
    body: Bytes,
}

fn channel_path(channel: &str) -> String {
    format!("{CHANNELS_PATH}/{}", percent_encode(channel))
}

/// Percent-encodes a channel name for use as a path segment. Valid names are unchanged, but user
/// input may contain any character.
fn percent_encode(channel: &str) -> String {
    let mut path = String::new();
    for byte in channel.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            path.push(char::from(byte));
        } else {
            path.push_str(&format!("%{byte:02X}"));
        }
    }
    path
}

fn form(block: &[u8]) -> Bytes {
    let head = format!(
        "--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"config-block\"; \
         filename=\"config.block\"\r\n\
         Content-Type: application/octet-stream\r\n\r\n"
    );
    let tail = format!("\r\n--{BOUNDARY}--\r\n");
    [head.as_bytes(), block, tail.as_bytes()].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channel_name_is_percent_encoded() {
        assert_eq!(channel_path("a.b-c"), "/participation/v1/channels/a.b-c");
        assert_eq!(channel_path("../logspec?x"), "/participation/v1/channels/..%2Flogspec%3Fx");
    }

    #[test]
    fn plain_http_to_tls_port_suggests_tls_flags() {
        let client = AdminClient::new("localhost:7053", None, Duration::from_secs(1)).unwrap();
        let response = HttpResponse {
            status: StatusCode::BAD_REQUEST,
            body: Bytes::from_static(b"Client sent an HTTP request to an HTTPS server.\n"),
        };
        let error = client.unexpected_response(&response).to_string();
        assert!(error.ends_with("pass --ca-file, --client-cert and --client-key"), "{error}");
    }

    #[test]
    fn address_requires_host_and_port() {
        let second = Duration::from_secs(1);
        assert!(AdminClient::new("localhost:7053", None, second).is_ok());
        assert!(AdminClient::new("[::1]:7053", None, second).is_ok());
        for invalid in ["localhost", ":7053", "localhost:port"] {
            assert!(AdminClient::new(invalid, None, second).is_err(), "{invalid}");
        }
    }
}
