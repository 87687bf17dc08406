//! Messaging options, with their defaults and validation.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use quorate_identity::X500Name;

/// Default maximum size of a message body: 10 MiB, the customary limit in Corda networks.
pub const DEFAULT_MAX_MESSAGE_BYTES: usize = 10_485_760;
/// Maximum size in bytes of the parts of an encoded message other than its body: the header,
/// properties, and annotations that a broker may add.
pub const MESSAGE_OVERHEAD_BYTES: usize = 16 * 1024;
/// Default limit of inbound connections with an incomplete handshake. A further connection evicts
/// the oldest, so that idle connections cannot lock out a peer.
pub const DEFAULT_MAX_PENDING_HANDSHAKES: usize = 256;
/// Default timeout for the TLS handshake of an inbound connection. The same timeout then applies to
/// opening the AMQP link.
pub const DEFAULT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Default timeout for one outbound connection attempt to one address, covering TCP, TLS and AMQP.
pub const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Default initial backoff after all addresses of a peer have failed.
pub const DEFAULT_RETRY_MIN: Duration = Duration::from_secs(1);
/// Default maximum backoff for an unreachable peer. The wait ends early if the peer connects to
/// this node.
pub const DEFAULT_RETRY_MAX: Duration = Duration::from_secs(60);
/// Default time for which an unreachable peer is retried at the initial backoff, before the backoff
/// starts to grow. It exceeds any failover, so that a peer's standby is reached within about
/// [`DEFAULT_RETRY_MIN`] of becoming active.
pub const DEFAULT_RETRY_GRACE_PERIOD: Duration = Duration::from_secs(120);
/// Default maximum number of unacknowledged messages in flight to one peer.
pub const DEFAULT_WINDOW: usize = 256;
/// Default maximum size in bytes of the unacknowledged messages in flight to one peer. A single
/// message may exceed it.
pub const DEFAULT_WINDOW_BYTES: usize = 8 * 1024 * 1024;
/// Default AMQP idle timeout, after which a connection that has received nothing is considered
/// dead. Both sides send heartbeats at half this interval.
pub const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Default time after which an outbound connection with nothing to send is closed. The next message
/// reopens it.
pub const DEFAULT_IDLE_CLOSE: Duration = Duration::from_secs(300);
/// Default limit of concurrent outbound connection attempts across all peers.
pub const DEFAULT_MAX_DIALING: usize = 16;
/// Default limit of authenticated inbound connections. One organisation may use a quarter of them.
pub const DEFAULT_MAX_CONNECTIONS: usize = 1024;
/// Maximum number of addresses that are kept for one peer.
pub const MAX_ADDRESSES_PER_PEER: usize = 16;
/// The largest configurable send window, in messages. Receivers grant somewhat more link credit
/// than this.
pub const MAX_WINDOW: usize = 256;
/// Maximum number of messages in one call of [`Inbound::deliver`](crate::Inbound::deliver).
pub const MAX_BATCH: usize = 256;
/// The total body size in bytes at which a batch of received messages takes no further messages.
pub const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// The configuration of the messaging service.
#[derive(Debug, Clone)]
pub struct Options {
    /// This node's legal name, which is the `sender` of all outgoing messages.
    pub own_name: X500Name,
    /// Other legal names for which this node accepts messages, such as a notary service's. The list
    /// does not need to include `own_name`.
    pub additional_names: Vec<X500Name>,
    /// The address on which to listen for peers. Port 0 selects a free port, which
    /// [`Messaging::address`](crate::Messaging::address) returns.
    pub listen: SocketAddr,
    /// Maximum size in bytes of the body of a sent or received message.
    pub max_message_bytes: usize,
    /// Maximum number of inbound connections with an incomplete handshake. See
    /// [`DEFAULT_MAX_PENDING_HANDSHAKES`].
    pub max_pending_handshakes: usize,
    /// Maximum number of authenticated inbound connections. See [`DEFAULT_MAX_CONNECTIONS`].
    pub max_connections: usize,
    /// Timeout for the handshake of an inbound connection. See [`DEFAULT_HANDSHAKE_TIMEOUT`].
    pub handshake_timeout: Duration,
    /// Timeout for one outbound connection attempt. See [`DEFAULT_CONNECT_TIMEOUT`].
    pub connect_timeout: Duration,
    /// The initial reconnect backoff. See [`DEFAULT_RETRY_MIN`].
    pub retry_min: Duration,
    /// The maximum reconnect backoff. See [`DEFAULT_RETRY_MAX`].
    pub retry_max: Duration,
    /// How long a peer may be unreachable before the reconnect backoff starts to grow. See
    /// [`DEFAULT_RETRY_GRACE_PERIOD`].
    pub retry_grace_period: Duration,
    /// Maximum number of unacknowledged messages per peer. See [`DEFAULT_WINDOW`].
    pub window: usize,
    /// Maximum size in bytes of the unacknowledged messages per peer. See [`DEFAULT_WINDOW_BYTES`].
    pub window_bytes: usize,
    /// The time after which a connection that has received nothing is considered dead. See
    /// [`DEFAULT_IDLE_TIMEOUT`].
    pub idle_timeout: Duration,
    /// The time after which an outbound connection with nothing to send is closed. See
    /// [`DEFAULT_IDLE_CLOSE`].
    pub idle_close: Duration,
    /// Maximum number of concurrent outbound connection attempts. See [`DEFAULT_MAX_DIALING`].
    pub max_dialing: usize,
}

impl Options {
    /// Creates default options for the node `own_name` that listens on `listen`.
    pub fn new(own_name: X500Name, listen: SocketAddr) -> Self {
        Self {
            own_name,
            additional_names: Vec::new(),
            listen,
            max_message_bytes: DEFAULT_MAX_MESSAGE_BYTES,
            max_pending_handshakes: DEFAULT_MAX_PENDING_HANDSHAKES,
            max_connections: DEFAULT_MAX_CONNECTIONS,
            handshake_timeout: DEFAULT_HANDSHAKE_TIMEOUT,
            connect_timeout: DEFAULT_CONNECT_TIMEOUT,
            retry_min: DEFAULT_RETRY_MIN,
            retry_max: DEFAULT_RETRY_MAX,
            retry_grace_period: DEFAULT_RETRY_GRACE_PERIOD,
            window: DEFAULT_WINDOW,
            window_bytes: DEFAULT_WINDOW_BYTES,
            idle_timeout: DEFAULT_IDLE_TIMEOUT,
            idle_close: DEFAULT_IDLE_CLOSE,
            max_dialing: DEFAULT_MAX_DIALING,
        }
    }

    /// Checks that the options are in range and consistent with each other.
    ///
    /// # Errors
    /// Returns an error that names the first invalid option and its permitted range.
    pub fn validate(&self) -> Result<(), OptionsError> {
        let check = |ok: bool, option: &'static str, rule: &'static str| {
            if ok {
                Ok(())
            } else {
                Err(OptionsError { option, rule })
            }
        };
        check(
            (1..=i32::MAX as usize).contains(&self.max_message_bytes),
            "max_message_bytes",
            "must be between 1 and 2147483647",
        )?;
        check(
            self.max_pending_handshakes > 0,
            "max_pending_handshakes",
            "must be at least 1",
        )?;
        check(
            self.max_connections > 0,
            "max_connections",
            "must be at least 1",
        )?;
        check(
            !self.handshake_timeout.is_zero(),
            "handshake_timeout",
            "must be greater than zero",
        )?;
        check(
            !self.connect_timeout.is_zero(),
            "connect_timeout",
            "must be greater than zero",
        )?;
        check(
            !self.retry_min.is_zero(),
            "retry_min",
            "must be greater than zero, to avoid dialling an unreachable peer in a tight loop",
        )?;
        check(
            self.retry_max >= self.retry_min,
            "retry_max",
            "must not be less than retry_min",
        )?;
        check(
            (1..=MAX_WINDOW).contains(&self.window),
            "window",
            "must be between 1 and 256",
        )?;
        check(self.window_bytes > 0, "window_bytes", "must be at least 1")?;
        check(
            (Duration::from_secs(1)..=Duration::from_secs(3600)).contains(&self.idle_timeout),
            "idle_timeout",
            "must be between 1 second and 1 hour",
        )?;
        check(
            !self.idle_close.is_zero(),
            "idle_close",
            "must be greater than zero",
        )?;
        check(self.max_dialing > 0, "max_dialing", "must be at least 1")
    }

    /// Returns whether this node accepts messages addressed to `name`.
    pub(crate) fn is_local_name(&self, name: &X500Name) -> bool {
        *name == self.own_name || self.additional_names.contains(name)
    }
}

/// The error for a messaging option with an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("messaging option `{option}` {rule}")]
pub struct OptionsError {
    /// The name of the invalid option.
    pub option: &'static str,
    /// The rule that the option's value violates.
    pub rule: &'static str,
}

/// A host name or IP address, and a port: `host:10002`, `192.0.2.7:10002`, `[2001:db8::7]:10002`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostAndPort {
    /// The host name or IP address, without brackets.
    pub host: String,
    /// The TCP port, which is never 0.
    pub port: u16,
}

/// Maximum length of a DNS host name.
const MAX_HOST_CHARS: usize = 253;

/// The error for text that is not a valid `host:port` address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not an address: expected `host:port`, with an IPv6 address in brackets")]
pub struct AddressError {
    text: String,
}

impl FromStr for HostAndPort {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let invalid = || AddressError {
            text: text.chars().take(MAX_HOST_CHARS).collect(),
        };
        let (host, port) = text.rsplit_once(':').ok_or_else(invalid)?;
        let port: u16 = port
            .parse()
            .ok()
            .filter(|port| *port != 0)
            .ok_or_else(invalid)?;
        let bracketed = host
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        let valid = match bracketed {
            Some(inside) => inside.parse::<std::net::Ipv6Addr>().is_ok(),
            None => {
                !host.is_empty()
                    && host.len() <= MAX_HOST_CHARS
                    && host.bytes().all(|byte| {
                        byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_')
                    })
            }
        };
        if !valid {
            return Err(invalid());
        }
        Ok(Self {
            host: bracketed.unwrap_or(host).to_owned(),
            port,
        })
    }
}

impl fmt::Display for HostAndPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl From<SocketAddr> for HostAndPort {
    fn from(address: SocketAddr) -> Self {
        Self {
            host: address.ip().to_string(),
            port: address.port(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_round_trip() {
        for text in [
            "localhost:10002",
            "192.0.2.7:1",
            "[2001:db8::7]:65535",
            "party-a.example.com:10002",
        ] {
            assert_eq!(text.parse::<HostAndPort>().unwrap().to_string(), text);
        }
        for text in [
            "",
            "localhost",
            "localhost:",
            "localhost:0",
            "localhost:65536",
            ":1",
            "2001:db8::7:1",
            "[x]:1",
            "a b:1",
            "[]:1",
        ] {
            assert!(text.parse::<HostAndPort>().is_err(), "{text}");
        }
    }

    #[test]
    fn invalid_options_are_named() {
        let name = "O=PartyA, L=Osaka, C=JP".parse().unwrap();
        let good = Options::new(name, ([127, 0, 0, 1], 0).into());
        assert_eq!(good.validate(), Ok(()));
        let bad = Options {
            window: 0,
            ..good.clone()
        };
        assert_eq!(
            bad.validate().unwrap_err().to_string(),
            "messaging option `window` must be between 1 and 256"
        );
        assert!(
            Options {
                retry_max: Duration::from_millis(1),
                ..good
            }
            .validate()
            .is_err()
        );
    }
}
