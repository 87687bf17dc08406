//! Distinguishes a wrong port from a failover. Both appear to the client as a closed connection.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use rustls::AlertDescription as Alert;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use super::Options;
use super::options::parse_host_and_port;

/// The HTTP/2 connection preface, with an empty SETTINGS frame (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
const HTTP1_REQUEST: &[u8] = b"HEAD / HTTP/1.0\r\n\r\n";

impl Options {
    /// Returns the cause and the remedy if every address responds with another protocol or fails
    /// the TLS handshake, so that retrying is useless. It has no timeout. Cancellation-safe.
    pub async fn diagnose_addresses(&self) -> Option<String> {
        let mut reasons = Vec::new();
        for address in &self.addresses {
            reasons.push(format!("{address}: {}", diagnose(self, address).await?));
        }
        Some(reasons.join("; "))
    }
}

async fn diagnose(options: &Options, address: &str) -> Option<String> {
    // HTTP/2 comes first, because a proxy for the RPC port may serve both versions.
    for request in [HTTP2_PREFACE, HTTP1_REQUEST] {
        let reason = match probe(options, address, request).await {
            Ok([b'H', b'T']) => "this is an HTTP port, such as the webAddress",
            // A TLS alert record.
            Ok([0x15, 0x03]) => {
                "this port requires TLS, so it is the p2pAddress, or the client needs TLS settings \
                 (--tls-trust in quorate shell)"
            }
            Ok(_) => return None,
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                let remedy = handshake_remedy(&error);
                return Some(format!("the TLS handshake failed: {error}; {remedy}"));
            }
            Err(_) => continue,
        };
        return Some(format!("{reason}; use the node's rpcSettings.address"));
    }
    None
}

/// Returns the likely remedy for a failed TLS handshake.
fn handshake_remedy(error: &io::Error) -> &'static str {
    let alert = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::AlertReceived(alert)) => Some(alert),
        _ => None,
    };
    match alert {
        Some(Alert::CertificateRequired) => {
            "the port requires a client certificate (--tls-cert and --tls-key in quorate shell), \
             or it is not the node's rpcSettings.address"
        }
        Some(Alert::CertificateUnknown | Alert::UnknownCA | Alert::UnsupportedCertificate) => {
            "the client certificate must allow clientAuth, and be issued by a CA in the node's \
             rpcSettings.ssl.clientCaPath"
        }
        Some(Alert::DecodeError) => {
            "if a proxy sends the PROXY protocol, add it to the node's rpcSettings.trustedProxies"
        }
        _ => "the port or the TLS settings are wrong; use the node's rpcSettings.address",
    }
}

/// Sends `request` on a new connection, and returns the first bytes of the response.
async fn probe(options: &Options, address: &str, request: &[u8]) -> io::Result<[u8; 2]> {
    let (host, port) = parse_host_and_port(address).map_err(io::Error::other)?;
    let tcp = TcpStream::connect((host, port)).await?;
    let Some(tls) = &options.tls else {
        return exchange(tcp, request).await;
    };
    let name = tls.server_name.as_deref().unwrap_or(host).to_owned();
    let name = ServerName::try_from(name).map_err(io::Error::other)?;
    let mut config = (*tls.config).clone();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    exchange(connector.connect(name, tcp).await?, request).await
}

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &[u8],
) -> io::Result<[u8; 2]> {
    stream.write_all(request).await?;
    stream.flush().await?;
    let mut response = [0; 2];
    stream.read_exact(&mut response).await?;
    Ok(response)
}
