//! Verifies that each consenter's TLS certificates were issued by a TLS CA of one of the orderer
//! organisations.

use std::fmt;
use std::time::Duration;

use quorate_identity::UnixTime;
use quorate_identity::pem;
use quorate_identity::x509::{
    Certificate, ChainOptions, ExtendedUsage, Pool, X509Error, build_chains,
};

use super::error::{Context, reject};
use super::{ChannelConfig, ConfigError};
use crate::proto::etcdraft::Consenter;

/// The maximum number of bytes of an invalid certificate that an error message quotes.
pub(super) const MAX_QUOTED_BYTES: usize = 16 * 1024;

/// Whether validation accepts or rejects an expired certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpiryPolicy {
    /// Accepts an expired consenter certificate without checking its chain, as Fabric does. The
    /// certificates of all consenters and their CA may expire together, and the only remedy is to
    /// replace them one update at a time.
    Accept,
    Reject,
}

pub(super) fn check_certificates(
    consenter: &Consenter,
    tls_cas: &TlsCaPools,
    now: UnixTime,
    expiry_policy: ExpiryPolicy,
) -> Result<(), ConfigError> {
    let address = ConsenterAddress(consenter);
    let read = |role: &str, bytes: &[u8]| {
        read_certificate(bytes).context(format_args!("parsing tls {role} cert of {address}"))
    };
    let certificates = [
        ("client", read("client", &consenter.client_tls_cert)?),
        ("server", read("server", &consenter.server_tls_cert)?),
    ];
    for (role, certificate) in certificates {
        match tls_cas.verify(&certificate, now) {
            Ok(()) => {}
            Err(X509Error::Expired { .. }) if expiry_policy == ExpiryPolicy::Accept => {}
            Err(error) => {
                return reject(format!(
                    "verifying tls {role} cert with serial number {}: {error}",
                    certificate.serial_decimal()
                ));
            }
        }
    }
    Ok(())
}

fn read_certificate(bytes: &[u8]) -> Result<Certificate, ConfigError> {
    let Some((block, _)) = pem::first(bytes) else {
        let quoted = bytes.iter().take(MAX_QUOTED_BYTES);
        let quoted: Vec<String> = quoted.map(|byte| format!("{byte:02x}")).collect();
        return reject(format!("no PEM data found in cert[{}]", quoted.join(" ")));
    };
    Certificate::from_der(&block.bytes).map_err(|error| {
        ConfigError::new(format!("{error} TLS certificate has invalid ASN1 structure"))
    })
}

/// The TLS root and intermediate CAs of all organisations in the orderer group.
pub(super) struct TlsCaPools {
    roots: Pool,
    intermediates: Pool,
}

impl TlsCaPools {
    pub(super) fn from_config(config: &ChannelConfig) -> Self {
        let mut roots = Vec::new();
        let mut intermediates = Vec::new();
        for org in config.orderer().organisations.values() {
            if let Some(msp) = config.membership().msp(&org.organisation.msp_id) {
                roots.extend_from_slice(msp.tls_roots());
                intermediates.extend_from_slice(msp.tls_intermediates());
            }
        }
        Self { roots: Pool::from_iter(roots), intermediates: Pool::from_iter(intermediates) }
    }

    /// Checks that the certificate chains to a trusted root and may be used for TLS client or
    /// server authentication.
    fn verify(&self, certificate: &Certificate, now: UnixTime) -> Result<(), X509Error> {
        let verify = |usage| {
            let options = ChainOptions {
                roots: &self.roots,
                intermediates: &self.intermediates,
                at: now,
                grace: Duration::ZERO,
                usage,
            };
            build_chains(certificate, &options).map(|_| ())
        };
        match verify(ExtendedUsage::Client) {
            Err(X509Error::IncompatibleUsage) => verify(ExtendedUsage::Server),
            result => result,
        }
    }
}

/// Displays a consenter as `host:port`.
pub(super) struct ConsenterAddress<'a>(pub(super) &'a Consenter);

impl fmt::Display for ConsenterAddress<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.0.host, self.0.port)
    }
}
