//! The RPC client's addresses, credentials, TLS settings and timeouts.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use zeroize::Zeroizing;

/// The maximum number of node addresses that a client accepts.
const MAX_ADDRESSES: usize = 32;

/// A password that is redacted in `Debug` output and zeroed in memory when dropped.
#[derive(Clone)]
pub struct Password(Arc<Zeroizing<String>>);

impl Password {
    /// Wraps a password.
    pub fn new(password: impl Into<String>) -> Self {
        Self(Arc::new(Zeroizing::new(password.into())))
    }

    /// Returns the password in plain text.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<&str> for Password {
    fn from(password: &str) -> Self {
        Self::new(password)
    }
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Password(***)")
    }
}

/// The TLS settings of the RPC client.
#[derive(Clone, Debug)]
pub struct Tls {
    /// The trusted roots, the protocol versions and, if the node requires one, the client
    /// certificate.
    pub config: Arc<rustls::ClientConfig>,
    /// The name to verify in the node's certificate. Defaults to the host part of the address.
    pub server_name: Option<String>,
}

/// The addresses, credentials and timeouts of an RPC client.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `host:port` address of every instance of the node, or of a load balancer in front of
    /// them.
    pub addresses: Vec<String>,
    /// The name of the RPC user.
    pub user: String,
    /// The password of the RPC user.
    pub password: Password,
    /// The TLS settings, or `None` to connect without TLS.
    pub tls: Option<Tls>,
    /// The timeout for connecting to one address, including the TLS handshake, and then for the
    /// login. After a login has timed out, the next may take four times as long, up to 64 times
    /// this value.
    pub connect_timeout: Duration,
    /// The timeout for one call, including the time spent waiting for a connection.
    pub call_timeout: Duration,
    /// The idle time after which the client sends an HTTP/2 keep-alive ping.
    pub keep_alive_interval: Duration,
    /// The time to wait for a ping response before closing the connection. After a third of this
    /// time, the client starts to connect again, and switches if that succeeds first.
    pub keep_alive_timeout: Duration,
    /// The initial reconnect backoff, applied after all addresses have failed once.
    pub backoff_min: Duration,
    /// The maximum reconnect backoff. The backoff is a tenth of the time without a connection.
    pub backoff_max: Duration,
}

impl Options {
    /// Creates options with the default timeouts: 5 s to connect, 30 s per call, and 5 s to give up
    /// on an unresponsive server, or 2 s if another instance responds.
    pub fn new<A: Into<String>>(
        addresses: impl IntoIterator<Item = A>,
        user: impl Into<String>,
        password: Password,
    ) -> Self {
        Self {
            addresses: addresses.into_iter().map(Into::into).collect(),
            user: user.into(),
            password,
            tls: None,
            connect_timeout: Duration::from_secs(5),
            call_timeout: Duration::from_secs(30),
            keep_alive_interval: Duration::from_millis(500),
            keep_alive_timeout: Duration::from_millis(4500),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_secs(5),
        }
    }

    pub(super) fn validate(&self) -> Result<(), OptionsError> {
        if self.addresses.is_empty() {
            return Err(OptionsError::NoAddress);
        }
        if self.addresses.len() > MAX_ADDRESSES {
            return Err(OptionsError::TooManyAddresses(self.addresses.len()));
        }
        for address in &self.addresses {
            parse_host_and_port(address)?;
        }
        if self.user.is_empty() || self.user.contains(':') || self.user.contains(char::is_control) {
            return Err(OptionsError::User);
        }
        Ok(())
    }
}

/// Splits a `host:port` address. An IPv6 host must be enclosed in brackets, which are removed.
pub(super) fn parse_host_and_port(address: &str) -> Result<(&str, u16), OptionsError> {
    let invalid = || OptionsError::Address(address.chars().take(300).collect());
    let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
    let port = port.parse().map_err(|_| invalid())?;
    let bare = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']').ok_or_else(invalid)?,
        None => host,
    };
    let colon_outside_brackets = bare.len() == host.len() && host.contains(':');
    let is_illegal = |c: char| c.is_whitespace() || c.is_control() || "/@[]".contains(c);
    if bare.is_empty() || colon_outside_brackets || bare.contains(is_illegal) {
        return Err(invalid());
    }
    Ok((bare, port))
}

/// The error returned for invalid RPC client options.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// The list of node addresses is empty.
    #[error("no node address is configured for the RPC client")]
    NoAddress,
    /// The list of node addresses exceeds the limit.
    #[error("{0} node addresses are configured, but at most {MAX_ADDRESSES} are allowed")]
    TooManyAddresses(usize),
    /// An address is not of the form `host:port`.
    #[error("'{0}' is not an address of the form host:port")]
    Address(String),
    /// The user name cannot be used in HTTP basic authentication.
    #[error("the user name must not be empty or contain ':' or control characters")]
    User,
    /// The TLS server name is not a valid DNS name or IP address.
    #[error("'{0}' is not a valid TLS server name")]
    ServerName(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed_and_validated() {
        assert_eq!(parse_host_and_port("node-a:10003"), Ok(("node-a", 10003)));
        assert_eq!(parse_host_and_port("127.0.0.1:1"), Ok(("127.0.0.1", 1)));
        assert_eq!(parse_host_and_port("[::1]:10003"), Ok(("::1", 10003)));
        for bad in [
            "",
            ":",
            "node",
            "node:",
            ":1",
            "node:70000",
            "::1:1",
            "[::1:1",
            "no de:1",
            "a/b:1",
            "u@h:1",
            "[]:1",
        ] {
            assert!(parse_host_and_port(bad).is_err(), "{bad}");
        }
    }
}
