//! A minimal HTTP client that sends recorded requests unchanged and exposes every response header.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::sync::Arc;

use quorate_testkit::poll::TIMEOUT;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::calls::ROOTS;
use super::{Identity, text};
use crate::orderer_harness::fixture;

/// Separates the parts of recorded forms.
const BOUNDARY: &str = "fixture-boundary-0123456789";

/// Where the participation API lives.
const CHANNELS: &str = "/participation/v1/channels";

#[derive(Debug, Clone)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    /// Keyed by lower-case name.
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: String,
    /// The body as it was received, for binary responses.
    pub(crate) raw_body: Vec<u8>,
}

/// Returns a TLS connector for an orderer, with an optional client certificate and the given ALPN
/// protocols.
pub(crate) fn connector(identity: Option<&Identity>, protocols: &[&[u8]]) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    let pem = fs::read(fixture(ROOTS)).unwrap();
    for certificate in CertificateDer::pem_slice_iter(&pem) {
        roots.add(certificate.unwrap()).unwrap();
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let mut config = match identity {
        None => config.with_no_client_auth(),
        Some(own) => {
            let chain =
                CertificateDer::pem_slice_iter(&own.certificate).map(Result::unwrap).collect();
            let key = PrivateKeyDer::from_pem_slice(&own.key).unwrap();
            config.with_client_auth_cert(chain, key).unwrap()
        }
    };
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    TlsConnector::from(Arc::new(config))
}

/// A client for one HTTP or HTTPS port of an orderer.
pub(crate) struct HttpClient {
    port: u16,
    tls: Option<TlsConnector>,
}

impl HttpClient {
    /// Creates an HTTPS client.
    pub(crate) fn new(port: u16, identity: Option<Identity>) -> Self {
        Self { port, tls: Some(connector(identity.as_ref(), &[])) }
    }

    pub(crate) fn plain(port: u16) -> Self {
        Self { port, tls: None }
    }

    /// Sends one request on a new connection.
    pub(crate) async fn request(
        &self,
        method: &str,
        path: &str,
        headers: &[(String, String)],
        body: &[u8],
    ) -> HttpResponse {
        self.try_request(method, path, headers, body).await.unwrap()
    }

    /// Like [`Self::request`], but returns I/O errors instead of panicking.
    pub(crate) async fn try_request(
        &self,
        method: &str,
        path: &str,
        headers: &[(String, String)],
        body: &[u8],
    ) -> io::Result<HttpResponse> {
        let work = async {
            let socket = TcpStream::connect(("127.0.0.1", self.port)).await?;
            match &self.tls {
                None => exchange(socket, method, path, headers, body).await,
                Some(tls) => {
                    let name = ServerName::try_from("localhost").unwrap();
                    let socket = tls.connect(name, socket).await?;
                    exchange(socket, method, path, headers, body).await
                }
            }
        };
        timeout(TIMEOUT, work).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }

    pub(crate) async fn get(&self, path: &str) -> HttpResponse {
        self.request("GET", path, &[], b"").await
    }

    /// Sends the method, path and headers of a recorded case with `body`.
    pub(crate) async fn replay(&self, case: &Value, body: &[u8]) -> HttpResponse {
        let headers = case["request_headers"].as_object().into_iter().flatten();
        let headers: Vec<_> = headers
            .map(|(name, value)| (name.clone(), value.as_str().unwrap().to_owned()))
            .collect();
        let method = text(case, "method");
        let path = text(case, "path");
        self.request(method, path, &headers, body).await
    }

    /// Submits a configuration update envelope.
    pub(crate) async fn update(&self, envelope: &[u8]) -> HttpResponse {
        let (header, body) = form(&[("config-update-envelope", Some("update.pb"), envelope)]);
        self.request("PUT", CHANNELS, &[header], &body).await
    }

    pub(crate) async fn fetch(&self, channel: &str, block: &str) -> HttpResponse {
        self.get(&format!("{CHANNELS}/{channel}/blocks/{block}")).await
    }

    /// Joins a channel with this block.
    pub(crate) async fn join(&self, block: &[u8]) -> HttpResponse {
        let (header, body) = form(&[("config-block", Some("join.block"), block)]);
        self.request("POST", CHANNELS, &[header], &body).await
    }
}

/// A form with these parts (name, file name, content), and the header that belongs to it.
pub(crate) fn form(parts: &[(&str, Option<&str>, &[u8])]) -> ((String, String), Vec<u8>) {
    let mut body = Vec::new();
    for (name, file, content) in parts {
        let file = file.map_or_else(String::new, |file| format!("; filename=\"{file}\""));
        let disposition = format!("Content-Disposition: form-data; name=\"{name}\"{file}");
        body.extend_from_slice(format!("--{BOUNDARY}\r\n{disposition}\r\n").as_bytes());
        body.extend_from_slice(b"Content-Type: application/octet-stream\r\n\r\n");
        body.extend_from_slice(content);
        body.extend_from_slice(b"\r\n");
    }
    body.extend_from_slice(format!("--{BOUNDARY}--\r\n").as_bytes());
    let content_type = format!("multipart/form-data; boundary={BOUNDARY}");
    (("Content-Type".to_owned(), content_type), body)
}

async fn exchange(
    mut socket: impl AsyncRead + AsyncWrite + Unpin,
    method: &str,
    path: &str,
    headers: &[(String, String)],
    body: &[u8],
) -> io::Result<HttpResponse> {
    let mut request = format!(
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {}\r\n",
        body.len()
    );
    for (name, value) in headers {
        request.push_str(&format!("{name}: {value}\r\n"));
    }
    request.push_str("\r\n");
    socket.write_all(request.as_bytes()).await?;
    // The server may respond and close the connection before it has read the whole body.
    let _ = socket.write_all(body).await;
    let _ = socket.flush().await;
    let mut received = Vec::new();
    let ended = socket.read_to_end(&mut received).await;
    read(&received).ok_or_else(|| ended.err().unwrap_or(io::ErrorKind::UnexpectedEof.into()))
}

fn read(received: &[u8]) -> Option<HttpResponse> {
    let text = String::from_utf8_lossy(received);
    let (head, body) = text.split_once("\r\n\r\n")?;
    let mut lines = head.split("\r\n");
    let status = lines.next()?.split(' ').nth(1)?.parse().ok()?;
    let headers: BTreeMap<String, String> = lines
        .filter_map(|line| line.split_once(": "))
        .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
        .collect();
    let body = match headers.get("transfer-encoding").map(String::as_str) {
        Some("chunked") => unchunk(body)?,
        _ => body.to_owned(),
    };
    Some(HttpResponse { status, headers, body, raw_body: received.get(head.len() + 4..)?.to_vec() })
}

fn unchunk(mut body: &str) -> Option<String> {
    let mut whole = String::new();
    loop {
        let (length, rest) = body.split_once("\r\n")?;
        let length = usize::from_str_radix(length.trim(), 16).ok()?;
        if length == 0 {
            return Some(whole);
        }
        whole.push_str(rest.get(..length)?);
        body = rest.get(length..)?.strip_prefix("\r\n")?;
    }
}
