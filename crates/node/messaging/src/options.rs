//! Messaging options, with their defaults and validation.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_identity::X500Name;

use crate::instances::ForwardingOptions;

/// Maximum size in bytes of the parts of an encoded AMQP message other than its body: the header,
/// properties, and annotations that a broker may add.
pub(crate) const MESSAGE_OVERHEAD_BYTES: usize = 16 * 1024;
/// The bytes by which a query's response may exceed a message. A transaction that arrived in a message
/// must fit together with a 65-byte ticket for each of up to 8,192 parents.
const RESPONSE_OVERHEAD_BYTES: usize = 528 * 1024;
/// The default of [`Options::idle_timeout`], after which a silent connection is considered dead.
pub const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of addresses that are kept for one peer.
pub const MAX_ADDRESSES_PER_PEER: usize = 16;
/// The largest configurable limit on unacknowledged messages per peer. Receivers grant somewhat
/// more AMQP link credit.
pub(crate) const MAX_WINDOW: usize = 256;

// The firewall's float uses these defaults too.
pub(crate) const DEFAULT_MAX_PENDING_HANDSHAKES: usize = 256;
pub(crate) const DEFAULT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const DEFAULT_MAX_CONNECTIONS: usize = 1024;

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
    /// Maximum size in bytes of the body of a sent or received message. The default of 10 MiB is
    /// customary in Corda networks.
    pub max_message_bytes: usize,
    /// Maximum number of inbound connections with an incomplete handshake. A further connection
    /// evicts the oldest, so that idle connections cannot lock out a peer.
    pub max_pending_handshakes: usize,
    /// Maximum number of authenticated inbound connections. Each organisation may use a quarter.
    pub max_connections: usize,
    /// Timeout for the TLS handshake of an inbound connection, and then for opening its AMQP link.
    pub handshake_timeout: Duration,
    /// Timeout for one outbound connection attempt to one address, covering TCP, TLS and AMQP.
    pub connect_timeout: Duration,
    /// The delay before reconnecting after all addresses of a peer have failed. At the start of an
    /// outage, the delay is shorter: it grows from a twentieth of this value.
    pub retry_min: Duration,
    /// The maximum delay before reconnecting to a peer. It ends early if the peer connects first.
    pub retry_max: Duration,
    /// How long a peer may be unreachable before the reconnect delay starts to grow. It should
    /// exceed any failover, so that a peer's standby is reached within about `retry_min` of
    /// becoming active.
    pub retry_grace_period: Duration,
    /// Maximum number of unacknowledged messages per peer.
    pub window: usize,
    /// Maximum size in bytes of the unacknowledged messages per peer. One message may exceed it.
    pub window_bytes: usize,
    /// The time after which a connection that has received nothing is considered dead. Senders
    /// send heartbeats at half this interval, and receivers at least twice per second. A sender
    /// switches earlier if the peer accepts another connection after two seconds of silence.
    pub idle_timeout: Duration,
    /// The time after which an outbound connection with nothing to send is closed. The next message
    /// reopens it.
    pub idle_close: Duration,
    /// Maximum number of concurrent outbound connection attempts across all peers.
    pub max_dialing: usize,
    /// Set if other instances of this node are active at the same time.
    pub forwarding: Option<ForwardingOptions>,
}

impl Options {
    /// Creates default options for the node `own_name` that listens on `listen`.
    pub fn new(own_name: X500Name, listen: SocketAddr) -> Self {
        Self {
            own_name,
            additional_names: Vec::new(),
            listen,
            max_message_bytes: 10 * 1024 * 1024,
            max_pending_handshakes: DEFAULT_MAX_PENDING_HANDSHAKES,
            max_connections: DEFAULT_MAX_CONNECTIONS,
            handshake_timeout: DEFAULT_HANDSHAKE_TIMEOUT,
            connect_timeout: Duration::from_secs(10),
            retry_min: Duration::from_secs(1),
            retry_max: Duration::from_secs(60),
            retry_grace_period: Duration::from_secs(120),
            window: MAX_WINDOW,
            window_bytes: 8 * 1024 * 1024,
            idle_timeout: DEFAULT_IDLE_TIMEOUT,
            idle_close: Duration::from_secs(300),
            max_dialing: 16,
            forwarding: None,
        }
    }

    /// Checks that the options are in range and consistent with each other.
    ///
    /// # Errors
    /// Returns an error that names the first invalid option and its permitted range.
    pub fn validate(&self) -> Result<(), OptionsError> {
        let check = |ok: bool, option, rule| ok.then_some(()).ok_or(OptionsError { option, rule });
        let not_zero =
            |time: Duration, option| check(!time.is_zero(), option, "must be greater than zero");
        let at_least_one = |count: usize, option| check(count > 0, option, "must be at least 1");
        check(
            (1..=i32::MAX as usize).contains(&self.max_message_bytes),
            "max_message_bytes",
            "must be between 1 and 2147483647",
        )?;
        at_least_one(self.max_pending_handshakes, "max_pending_handshakes")?;
        at_least_one(self.max_connections, "max_connections")?;
        not_zero(self.handshake_timeout, "handshake_timeout")?;
        not_zero(self.connect_timeout, "connect_timeout")?;
        check(
            !self.retry_min.is_zero(),
            "retry_min",
            "must be greater than zero, to avoid dialling an unreachable peer in a tight loop",
        )?;
        check(self.retry_max >= self.retry_min, "retry_max", "must not be less than retry_min")?;
        check((1..=MAX_WINDOW).contains(&self.window), "window", "must be between 1 and 256")?;
        at_least_one(self.window_bytes, "window_bytes")?;
        check(
            (Duration::from_secs(1)..=Duration::from_secs(3600)).contains(&self.idle_timeout),
            "idle_timeout",
            "must be between 1 second and 1 hour",
        )?;
        not_zero(self.idle_close, "idle_close")?;
        at_least_one(self.max_dialing, "max_dialing")
    }

    /// Returns the maximum size in bytes of an encoded message, including its header.
    pub(crate) fn max_encoded_bytes(&self) -> u64 {
        (self.max_message_bytes + MESSAGE_OVERHEAD_BYTES) as u64
    }

    /// Returns the maximum size in bytes of the response to a query.
    pub(crate) fn max_response_bytes(&self) -> usize {
        self.max_message_bytes + MESSAGE_OVERHEAD_BYTES + RESPONSE_OVERHEAD_BYTES
    }

    /// Returns the connection idle timeout in milliseconds, as announced to AMQP peers.
    pub(crate) fn idle_timeout_millis(&self) -> u32 {
        u32::try_from(self.idle_timeout.as_millis()).unwrap_or(u32::MAX)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_options_are_named() {
        let name = "O=PartyA, L=Osaka, C=JP".parse().unwrap();
        let good = Options::new(name, ([127, 0, 0, 1], 0).into());
        assert_eq!(good.validate(), Ok(()));
        let bad = Options { window: 0, ..good.clone() };
        assert_eq!(
            bad.validate().unwrap_err().to_string(),
            "messaging option `window` must be between 1 and 256"
        );
        let retry_max = Duration::from_millis(1);
        assert!(Options { retry_max, ..good }.validate().is_err());
    }
}
