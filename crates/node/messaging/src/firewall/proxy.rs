//! Opens outbound connections through a SOCKS4, SOCKS4a, SOCKS5 (RFC 1928, 1929) or HTTP CONNECT
//! proxy.
//!
//! The proxy resolves host names, because the internal network may be unable to. The proxy is not
//! trusted to connect to the right host: the TLS handshake that follows authenticates the peer.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_runtime::Secret;
use quorate_runtime::tasks::error_chain;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::dial::connect;
use crate::options::HostAndPort;

/// Maximum size in bytes of the status line and headers of an HTTP proxy's response.
const MAX_HEAD_BYTES: usize = 16 * 1024;
/// Maximum length in bytes of a SOCKS5 user name or password.
pub(super) const MAX_CREDENTIAL_BYTES: usize = 255;

/// The protocol of a proxy (`proxyConfig.version`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyVersion {
    /// SOCKS4, with the SOCKS4a extension for host names.
    Socks4,
    /// SOCKS5, as defined in RFC 1928.
    Socks5,
    /// An HTTP proxy that supports the CONNECT method.
    Http,
}

/// The error for an unknown proxy protocol name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("must be one of SOCKS4, SOCKS5, HTTP")]
pub struct ProxyVersionError;

impl FromStr for ProxyVersion {
    type Err = ProxyVersionError;

    fn from_str(text: &str) -> Result<Self, ProxyVersionError> {
        match text.to_ascii_uppercase().as_str() {
            "SOCKS4" => Ok(Self::Socks4),
            "SOCKS5" => Ok(Self::Socks5),
            "HTTP" => Ok(Self::Http),
            _ => Err(ProxyVersionError),
        }
    }
}

impl fmt::Display for ProxyVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Socks4 => "SOCKS4",
            Self::Socks5 => "SOCKS5",
            Self::Http => "HTTP",
        })
    }
}

/// The proxy for outbound peer connections (`outboundConfig.proxyConfig`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proxy {
    /// The protocol of the proxy.
    pub version: ProxyVersion,
    /// The host and port of the proxy.
    pub address: HostAndPort,
    /// The user name for authenticating to the proxy.
    pub user: Option<String>,
    /// The password for authenticating to the proxy.
    pub password: Option<Secret>,
    /// Timeout for establishing a connection through the proxy.
    pub timeout: Duration,
}

/// Connects to `address` through `proxy`, or directly if `proxy` is `None`.
pub(super) async fn connect_via(
    proxy: Option<&Proxy>,
    address: &HostAndPort,
) -> io::Result<TcpStream> {
    let direct = |target: HostAndPort| async move {
        connect(&target)
            .await
            .map_err(|error| io::Error::other(error_chain(&error)))
    };
    let Some(proxy) = proxy else {
        return direct(address.clone()).await;
    };
    let via_proxy = async {
        let mut tcp = direct(proxy.address.clone()).await?;
        match proxy.version {
            ProxyVersion::Socks4 => socks4(&mut tcp, proxy, address).await?,
            ProxyVersion::Socks5 => socks5(&mut tcp, proxy, address).await?,
            ProxyVersion::Http => http(&mut tcp, proxy, address).await?,
        }
        Ok(tcp)
    };
    let outcome = match timeout(proxy.timeout, via_proxy).await {
        Ok(outcome) => outcome,
        Err(_) => Err(proxy_error(format!(
            "the connection was not established within {:?}",
            proxy.timeout
        ))),
    };
    outcome.map_err(|error: io::Error| {
        io::Error::other(format!(
            "the {} proxy {}: {error}",
            proxy.version, proxy.address
        ))
    })
}

fn proxy_error(reason: impl Into<String>) -> io::Error {
    io::Error::other(reason.into())
}

async fn socks4(tcp: &mut TcpStream, proxy: &Proxy, target: &HostAndPort) -> io::Result<()> {
    let mut request = vec![4, 1];
    request.extend(target.port.to_be_bytes());
    let (address, name) = match target.host.parse::<IpAddr>() {
        Ok(IpAddr::V4(address)) => (address, None),
        Ok(IpAddr::V6(_)) => {
            return Err(proxy_error(
                "SOCKS4 does not support IPv6 addresses; use SOCKS5",
            ));
        }
        // In SOCKS4a, the invalid address 0.0.0.1 signals that a host name follows.
        Err(_) => (Ipv4Addr::new(0, 0, 0, 1), Some(&target.host)),
    };
    request.extend(address.octets());
    request.extend(proxy.user.as_deref().unwrap_or_default().as_bytes());
    request.push(0);
    if let Some(name) = name {
        request.extend(name.as_bytes());
        request.push(0);
    }
    tcp.write_all(&request).await?;
    let mut response = [0; 8];
    tcp.read_exact(&mut response).await?;
    match (response[0], response[1]) {
        (0, 90) => Ok(()),
        (0, 91) => Err(proxy_error(format!(
            "the request to connect to {target} was rejected or failed"
        ))),
        (0, 92 | 93) => Err(proxy_error("the identd check failed")),
        _ => Err(proxy_error("the response is not valid SOCKS4")),
    }
}

async fn socks5(tcp: &mut TcpStream, proxy: &Proxy, target: &HostAndPort) -> io::Result<()> {
    const NO_AUTHENTICATION: u8 = 0;
    const PASSWORD: u8 = 2;
    const NONE_ACCEPTABLE: u8 = 0xff;
    let greeting: &[u8] = match proxy.user {
        Some(_) => &[5, 2, NO_AUTHENTICATION, PASSWORD],
        None => &[5, 1, NO_AUTHENTICATION],
    };
    tcp.write_all(greeting).await?;
    let mut chosen = [0; 2];
    tcp.read_exact(&mut chosen).await?;
    match (chosen, &proxy.user) {
        ([5, NO_AUTHENTICATION], _) => {}
        ([5, PASSWORD], Some(user)) => {
            let password = proxy.password.as_ref().map_or("", Secret::expose);
            let mut request = vec![1];
            for text in [user, password] {
                let length = u8::try_from(text.len())
                    .map_err(|_| proxy_error("the user name or password is too long"))?;
                request.push(length);
                request.extend(text.as_bytes());
            }
            tcp.write_all(&request).await?;
            let mut response = [0; 2];
            tcp.read_exact(&mut response).await?;
            if response[1] != 0 {
                return Err(proxy_error("the user name or password was rejected"));
            }
        }
        ([5, NONE_ACCEPTABLE], Some(_)) => {
            return Err(proxy_error("password authentication is not supported"));
        }
        ([5, _], _) => return Err(proxy_error("a user name and password are required")),
        _ => return Err(proxy_error("the response is not valid SOCKS5")),
    }
    let mut request = vec![5, 1, 0];
    match target.host.parse::<IpAddr>() {
        Ok(IpAddr::V4(address)) => {
            request.push(1);
            request.extend(address.octets());
        }
        Ok(IpAddr::V6(address)) => {
            request.push(4);
            request.extend(address.octets());
        }
        Err(_) => {
            let length = u8::try_from(target.host.len())
                .map_err(|_| proxy_error("the host name is too long for SOCKS5"))?;
            request.extend([3, length]);
            request.extend(target.host.as_bytes());
        }
    }
    request.extend(target.port.to_be_bytes());
    tcp.write_all(&request).await?;
    let mut head = [0; 4];
    tcp.read_exact(&mut head).await?;
    if head[0] != 5 {
        return Err(proxy_error("the response is not valid SOCKS5"));
    }
    let reason = match head[1] {
        0 => None,
        1 => Some("general SOCKS server failure"),
        2 => Some("not allowed by the proxy's rules"),
        3 => Some("the network cannot be reached"),
        4 => Some("the host cannot be reached"),
        5 => Some("the connection was refused"),
        6 => Some("TTL expired"),
        7 => Some("command not supported"),
        8 => Some("address type not supported"),
        _ => Some("unknown reply code"),
    };
    if let Some(reason) = reason {
        return Err(proxy_error(format!("cannot connect to {target}: {reason}")));
    }
    // Read and discard the proxy's bound address, which precedes the peer's data.
    let length = match head[3] {
        1 => 4,
        4 => 16,
        3 => usize::from(tcp.read_u8().await?),
        _ => return Err(proxy_error("the response is not valid SOCKS5")),
    };
    let mut bound = vec![0; length + 2];
    tcp.read_exact(&mut bound).await?;
    Ok(())
}

async fn http(tcp: &mut TcpStream, proxy: &Proxy, target: &HostAndPort) -> io::Result<()> {
    let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n");
    if let Some(user) = &proxy.user {
        let password = proxy.password.as_ref().map_or("", Secret::expose);
        let credentials = BASE64.encode(format!("{user}:{password}"));
        request.push_str(&format!("Proxy-Authorization: Basic {credentials}\r\n"));
    }
    request.push_str("\r\n");
    tcp.write_all(request.as_bytes()).await?;
    // Read byte by byte, so that none of the peer's data is consumed. The header is short.
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() >= MAX_HEAD_BYTES {
            return Err(proxy_error("the response header is too long"));
        }
        head.push(tcp.read_u8().await?);
    }
    let head = String::from_utf8_lossy(&head);
    let line = head.lines().next().unwrap_or_default();
    let mut fields = line.split(' ');
    let version = fields.next().unwrap_or_default();
    if !version.starts_with("HTTP/1.") {
        return Err(proxy_error("the response is not valid HTTP"));
    }
    match fields.next().unwrap_or_default() {
        code if code.len() == 3 && code.starts_with('2') => Ok(()),
        "407" => Err(proxy_error(
            "the user name or password is missing or was rejected (407 Proxy Authentication \
             Required)",
        )),
        _ => Err(proxy_error(format!(
            "cannot connect to {target}: {}",
            line.escape_debug()
                .to_string()
                .chars()
                .take(200)
                .collect::<String>()
        ))),
    }
}
