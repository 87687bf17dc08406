//! The `host:port` address of a peer, proxy or firewall component.

use std::fmt;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::str::FromStr;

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
        let invalid = || AddressError { text: text.chars().take(MAX_HOST_CHARS).collect() };
        let (host, port) = text.rsplit_once(':').ok_or_else(invalid)?;
        let port = port.parse::<NonZeroU16>().map_err(|_| invalid())?.get();
        let bracketed = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        let is_host_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        let valid = match bracketed {
            Some(inside) => inside.parse::<std::net::Ipv6Addr>().is_ok(),
            None => (1..=MAX_HOST_CHARS).contains(&host.len()) && host.bytes().all(is_host_byte),
        };
        if !valid {
            return Err(invalid());
        }
        Ok(Self { host: bracketed.unwrap_or(host).to_owned(), port })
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
        Self { host: address.ip().to_string(), port: address.port() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_round_trip() {
        for text in
            ["localhost:10002", "192.0.2.7:1", "[2001:db8::7]:65535", "party-a.example.com:10002"]
        {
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
}
