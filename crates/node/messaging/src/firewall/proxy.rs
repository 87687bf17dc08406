//! Opens outbound connections through a SOCKS4, SOCKS4a, SOCKS5 (RFC 1928, 1929) or HTTP CONNECT
//! proxy.
//!
//! The proxy resolves host names, because the internal network may be unable to. The proxy is not
//! trusted to connect to the right host: the TLS handshake that follows authenticates the peer.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use quorate_runtime::Secret;
use quorate_runtime::proxy::{TunnelError, tunnel};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_socks::Error as SocksError;
use tokio_socks::tcp::{Socks4Stream, Socks5Stream};

use crate::transport::{ConnectError, HostAndPort, connect};

/// Maximum length in bytes of a SOCKS5 user name or password.
pub(super) const MAX_CREDENTIAL_BYTES: usize = 255;
/// Maximum combined length in bytes of the user name and host name in a SOCKS4a request.
/// `tokio-socks` panics if they exceed its buffer.
const MAX_SOCKS4_NAME_BYTES: usize = 503;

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

/// The reason why a proxy did not provide a connection. It never contains credentials.
#[derive(Debug, thiserror::Error)]
pub(super) enum ProxyError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Http(#[from] TunnelError),
    #[error("the connection was not established within {0:?}")]
    Timeout(Duration),
    #[error("the identd check failed")]
    Identd,
    #[error("a user name and password are required")]
    CredentialsRequired,
    #[error("the user name or password was rejected")]
    CredentialsRejected,
    #[error("password authentication is not supported")]
    PasswordUnsupported,
    #[error("the user name and host name are too long for SOCKS4")]
    NamesTooLong,
    #[error("cannot connect to {0}")]
    Socks(HostAndPort, #[source] SocksError),
}

impl Proxy {
    /// Connects to `target` through this proxy, within the proxy's timeout.
    pub(super) async fn connect(&self, target: &HostAndPort) -> Result<TcpStream, ProxyError> {
        let connecting = async {
            let mut tcp = connect(&self.address).await?;
            match self.version {
                ProxyVersion::Socks4 | ProxyVersion::Socks5 => {
                    socks(&mut tcp, self, target).await?
                }
                ProxyVersion::Http => {
                    let password = self.password.as_ref().map_or("", Secret::expose);
                    let login =
                        self.user.as_ref().map(|user| format!("{user}:{password}").into_bytes());
                    tunnel(&mut tcp, &target.to_string(), login.as_deref()).await?;
                }
            }
            Ok(tcp)
        };
        timeout(self.timeout, connecting).await.map_err(|_| ProxyError::Timeout(self.timeout))?
    }
}

async fn socks(tcp: &mut TcpStream, proxy: &Proxy, target: &HostAndPort) -> Result<(), ProxyError> {
    let to = (target.host.as_str(), target.port);
    let password = proxy.password.as_ref().map_or("", Secret::expose);
    let outcome = match (proxy.version, proxy.user.as_deref()) {
        (ProxyVersion::Socks4, None) => Socks4Stream::connect_with_socket(tcp, to).await.map(drop),
        (ProxyVersion::Socks4, Some(user)) => {
            if user.len() + target.host.len() > MAX_SOCKS4_NAME_BYTES {
                return Err(ProxyError::NamesTooLong);
            }
            Socks4Stream::connect_with_userid_and_socket(tcp, to, user).await.map(drop)
        }
        (_, None) => Socks5Stream::connect_with_socket(tcp, to).await.map(drop),
        (_, Some(user)) => {
            Socks5Stream::connect_with_password_and_socket(tcp, to, user, password).await.map(drop)
        }
    };
    outcome.map_err(|error| match error {
        SocksError::IdentdAuthFailure | SocksError::InvalidUserIdAuthFailure => ProxyError::Identd,
        SocksError::PasswordAuthFailure(_) => ProxyError::CredentialsRejected,
        SocksError::NoAcceptableAuthMethods if proxy.user.is_some() => {
            ProxyError::PasswordUnsupported
        }
        SocksError::NoAcceptableAuthMethods | SocksError::AuthorizationRequired => {
            ProxyError::CredentialsRequired
        }
        error => ProxyError::Socks(target.clone(), error),
    })
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn longest_socks4_names_do_not_panic() {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Proxy {
            version: ProxyVersion::Socks4,
            address: silent.local_addr().unwrap().into(),
            user: Some("u".repeat(MAX_CREDENTIAL_BYTES)),
            password: None,
            timeout: Duration::from_millis(500),
        };
        let target = |length| format!("{}:1", "h".repeat(length)).parse().unwrap();
        let longest = MAX_SOCKS4_NAME_BYTES - MAX_CREDENTIAL_BYTES;
        let sent = proxy.connect(&target(longest)).await;
        assert!(matches!(sent, Err(ProxyError::Timeout(_))));
        let rejected = proxy.connect(&target(longest + 1)).await;
        assert!(matches!(rejected, Err(ProxyError::NamesTooLong)));
    }
}
