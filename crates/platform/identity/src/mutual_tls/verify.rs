//! Validates peer certificates by Go's rules for chains ([`crate::x509`]) and for server names.
//!
//! Every certificate in the root pool is a trust anchor, even if it is not self-signed, because
//! Fabric puts intermediate CAs into its pools. Only server names are checked, and only against the
//! subject alternative names.

use std::net::IpAddr;
use std::time::Duration;

use rustls_pki_types::{CertificateDer, InvalidDnsNameError, ServerName};

use crate::certificate::UnixTime;
use crate::x509::{Certificate, ChainOptions, ExtendedUsage, Pool, X509Error, build_chains};

/// The maximum number of certificates that a peer may present in a handshake.
pub const MAX_PEER_CERTIFICATES: usize = 10;

/// The reason why a peer's certificate is rejected. The messages match Go's.
#[derive(Debug, thiserror::Error)]
pub(super) enum PeerCertificateError {
    #[error("x509: the peer presented more than {MAX_PEER_CERTIFICATES} certificates")]
    TooManyCertificates,
    #[error(transparent)]
    Certificate(#[from] X509Error),
    #[error(transparent)]
    Name(#[from] ServerNameError),
    #[error(
        "certificate presented by the server doesn't match the certificate of the channel's \
         configuration"
    )]
    NotPinned,
}

/// The reason why a certificate is not valid for a server name. The messages match Go's.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerNameError {
    /// The expected TLS server name is neither a DNS name nor an IP address.
    #[error("{0}: {1}")]
    InvalidHost(String, #[source] InvalidDnsNameError),
    /// The server is addressed by IP address, but its certificate lists no IP addresses.
    #[error("x509: cannot validate certificate for {0} because it doesn't contain any IP SANs")]
    NoIpAddresses(IpAddr),
    /// The server's certificate has no subject alternative name extension to match the host name.
    #[error("x509: certificate relies on legacy Common Name field, use SANs instead")]
    CommonNameOnly,
    /// The server is addressed by DNS name, but its certificate lists no DNS names.
    #[error("x509: certificate is not valid for any names, but wanted to match {0}")]
    NoDnsNames(String),
    /// None of the certificate's subject alternative names matches the expected server name.
    #[error("x509: certificate is valid for {}, not {expected}", .listed.join(", "))]
    Mismatch {
        /// The DNS names that the server's certificate lists, or its IP addresses if the server is
        /// addressed by IP address.
        listed: Vec<String>,
        /// The expected DNS name or IP address.
        expected: String,
    },
}

/// Whether a peer presents its certificate as a TLS client or as a TLS server.
#[derive(Debug, Clone, Copy)]
pub(super) enum Purpose<'a> {
    /// The peer authenticates as a TLS client.
    Client,
    /// The peer authenticates as the TLS server with the given name.
    Server(&'a ServerName<'a>),
}

/// Validates the certificate chain that a peer presented. Certificates are still accepted for
/// `grace` after they expire.
pub(super) fn verify_peer(
    roots: &Pool,
    leaf: &CertificateDer<'_>,
    presented_chain: &[CertificateDer<'_>],
    purpose: Purpose<'_>,
    now: UnixTime,
    grace: Duration,
) -> Result<(), PeerCertificateError> {
    if presented_chain.len() >= MAX_PEER_CERTIFICATES {
        return Err(PeerCertificateError::TooManyCertificates);
    }
    let leaf = Certificate::from_der(leaf)?;
    // Intermediates that cannot be parsed are skipped, because the chain may not need them.
    let intermediates =
        presented_chain.iter().filter_map(|der| Certificate::from_der(der).ok()).collect();
    let options = ChainOptions {
        roots,
        intermediates: &intermediates,
        at: now,
        grace,
        usage: match purpose {
            Purpose::Client => ExtendedUsage::Client,
            Purpose::Server(_) => ExtendedUsage::Server,
        },
    };
    build_chains(&leaf, &options)?;
    match purpose {
        Purpose::Client => Ok(()),
        Purpose::Server(name) => Ok(check_name(&leaf, name)?),
    }
}

pub(super) fn check_name(
    leaf: &Certificate,
    expected: &ServerName<'_>,
) -> Result<(), ServerNameError> {
    let listed: Vec<String> = match expected {
        ServerName::IpAddress(address) => {
            let address = IpAddr::from(*address).to_canonical();
            let listed: Vec<_> = leaf.ip_addresses().filter_map(parse_ip).collect();
            if listed.contains(&address) {
                return Ok(());
            }
            if listed.is_empty() {
                return Err(ServerNameError::NoIpAddresses(address));
            }
            listed.iter().map(ToString::to_string).collect()
        }
        ServerName::DnsName(host) => {
            if leaf.dns_names().any(|name| covers(name, host.as_ref())) {
                return Ok(());
            }
            if !leaf.has_alternative_names() {
                return Err(ServerNameError::CommonNameOnly);
            }
            leaf.dns_names().map(str::to_owned).collect()
        }
        _ => Vec::new(),
    };
    let expected = expected.to_str().into_owned();
    Err(if listed.is_empty() {
        ServerNameError::NoDnsNames(expected)
    } else {
        ServerNameError::Mismatch { listed, expected }
    })
}

fn parse_ip(bytes: &[u8]) -> Option<IpAddr> {
    <[u8; 4]>::try_from(bytes)
        .map(IpAddr::from)
        .or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from))
        .ok()
        .map(|address| address.to_canonical())
}

/// Returns whether a DNS name from a certificate matches `host`, either exactly or with a wildcard
/// as the first label.
fn covers(name: &str, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    if name.is_empty() || host.is_empty() {
        return false;
    }
    match name.strip_prefix("*.") {
        Some(rest) => host
            .split_once('.')
            .is_some_and(|(label, parent)| !label.is_empty() && parent.eq_ignore_ascii_case(rest)),
        None => name.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    use super::covers;

    #[test]
    fn wildcard_matches_one_label() {
        for (name, host, covered) in [
            ("orderer.test", "Orderer.Test.", true),
            ("*.orderer.test", "a.orderer.test", true),
            ("*.orderer.test", "a.b.orderer.test", false),
            ("*.orderer.test", "orderer.test", false),
            ("*.orderer.test", ".orderer.test", false),
            ("a.*.test", "a.b.test", false),
            ("", "", false),
        ] {
            assert_eq!(covers(name, host), covered, "{name} {host}");
        }
    }
}
