//! Where a client connects, as whom, and how patiently.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use zeroize::Zeroizing;

use super::connection;

/// Most addresses that a client is given.
const MAX_ADDRESSES: usize = 32;

/// A password that does not show itself and is wiped from memory.
#[derive(Clone)]
pub struct Password(Arc<Zeroizing<String>>);

impl Password {
    /// Wraps a password.
    pub fn new(password: impl Into<String>) -> Self {
        Self(Arc::new(Zeroizing::new(password.into())))
    }

    /// The password itself.
    pub fn reveal(&self) -> &str {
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

/// How to speak TLS.
#[derive(Clone, Debug)]
pub struct Tls {
    /// Roots, versions, and a client certificate if the node wants one.
    pub config: Arc<rustls::ClientConfig>,
    /// The name that the node's certificate must carry; by default the host of the address.
    pub server_name: Option<String>,
}

/// Where to connect, as whom, and how patiently.
#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port` of every instance that may serve the node, or of the load balancer.
    pub addresses: Vec<String>,
    /// The user.
    pub user: String,
    /// The user's password.
    pub password: Password,
    /// TLS, if the node's RPC address has it.
    pub tls: Option<Tls>,
    /// Time for TCP, TLS and login at one address.
    pub connect_timeout: Duration,
    /// Time for a call, waiting for a connection included.
    pub call_timeout: Duration,
    /// A ping is sent after this long without traffic.
    pub keep_alive_interval: Duration,
    /// An unanswered ping ends the connection after this long.
    pub keep_alive_timeout: Duration,
    /// Pause after the first round of addresses that failed.
    pub backoff_min: Duration,
    /// The pause doubles up to this.
    pub backoff_max: Duration,
}

impl Options {
    /// Options with the defaults: 5 s to connect, 30 s for a call, a dead server noticed in 5 s.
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
            keep_alive_interval: Duration::from_secs(2),
            keep_alive_timeout: Duration::from_secs(3),
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_secs(5),
        }
    }

    pub(super) fn check(&self) -> Result<(), OptionsError> {
        if self.addresses.is_empty() {
            return Err(OptionsError::NoAddress);
        }
        if self.addresses.len() > MAX_ADDRESSES {
            return Err(OptionsError::TooManyAddresses(self.addresses.len()));
        }
        for address in &self.addresses {
            connection::host_and_port(address)?;
        }
        if self.user.is_empty() || self.user.contains(':') || self.user.contains(char::is_control) {
            return Err(OptionsError::User);
        }
        Ok(())
    }
}

/// The options cannot be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// There is nowhere to connect to.
    #[error("no address of the node is given")]
    NoAddress,
    /// More than the client tries.
    #[error("{0} addresses are given; at most {MAX_ADDRESSES} are tried")]
    TooManyAddresses(usize),
    /// Not `host:port`.
    #[error("'{0}' is not an address of the form host:port")]
    Address(String),
    /// Not a name that basic authorization can carry.
    #[error("a user name is not empty and has neither ':' nor control characters")]
    User,
    /// Not a name that a certificate can carry.
    #[error("'{0}' is not a name that a TLS certificate can carry")]
    ServerName(String),
}
