//! The `externalBroker` section, which is the same in `node.conf` and `firewall.conf`.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_identity::Clock;
use quorate_identity::rpc_tls::rpc_client_config;
use quorate_runtime::config::{Section, Unprotected};
use quorate_runtime::{Secret, net};
use rustls::ClientConfig;

use crate::transport::HostAndPort;

/// The default control address, in RabbitMQ's syntax.
const DEFAULT_CONTROL_ADDRESS: &str = "/queues/quorate.bridge.control";
/// Maximum number of brokers. A bridge links to each instance through each of them, and an instance
/// accepts 32 links.
const MAX_BROKERS: usize = 8;

/// The addresses of the external brokers, and the settings that apply to all of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerConfig {
    /// The brokers, which are all used at the same time.
    pub addresses: Vec<HostAndPort>,
    /// The user name for SASL PLAIN.
    pub user: String,
    /// The password of `user`.
    pub password: Secret,
    /// The AMQP address that delivers each message to all of its receivers.
    pub control_address: String,
    /// A PEM file with the brokers' certificates or their CA's. `None` disables TLS to the brokers.
    pub trusted_certificates: Option<PathBuf>,
}

/// The error for a file of trusted broker certificates that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot load externalBroker.trustedCertificates from {}", path.display())]
pub struct BrokerTlsError {
    path: PathBuf,
    #[source]
    source: Box<dyn Error + Send + Sync>,
}

/// A broker configuration whose certificates are loaded.
pub struct BrokerConnector {
    pub(super) config: BrokerConfig,
    pub(super) tls: Option<Arc<ClientConfig>>,
}

impl BrokerConfig {
    /// The name of the configuration section.
    pub const SECTION: &str = "externalBroker";

    /// Decodes the section [`Self::SECTION`] of `parent`, resolving paths against `base`. Returns
    /// `None` only after reporting a problem.
    pub fn decode(parent: &Section<'_>, addresses: Vec<HostAndPort>, base: &Path) -> Option<Self> {
        if addresses.len() > MAX_BROKERS {
            let rule = format!("supports at most {MAX_BROKERS} broker addresses");
            parent.report_problem(Self::SECTION, rule);
        }
        let section = parent.section(Self::SECTION);
        let user = section.required::<String>("userName", "specify the user on the broker");
        let password = section.secret("password");
        if password.is_none() {
            section.report_problem("password", "is missing; specify the broker user's password");
        }
        let control_address = section.text_or("controlAddress", DEFAULT_CONTROL_ADDRESS);
        let trusted = section.text("trustedCertificates");
        if trusted.is_none() && !addresses.iter().all(|address| net::is_loopback(&address.host)) {
            parent.report_unprotected(Self::SECTION, Unprotected::BROKER_WITHOUT_TLS);
        }
        section.finish();
        Some(Self {
            addresses,
            user: user?,
            password: password?,
            control_address,
            trusted_certificates: trusted.map(|path| base.join(path)),
        })
    }

    /// Loads the trusted certificates. `clock` is used to check the brokers' certificates.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or contains no usable certificate.
    pub fn load(&self, clock: Clock) -> Result<BrokerConnector, BrokerTlsError> {
        let load = |path: &PathBuf| {
            let error = |source| BrokerTlsError { path: path.clone(), source };
            let pem = fs::read(path).map_err(|source| error(source.into()))?;
            // As for RPC, the operator supplies the certificate and the Web PKI rules apply.
            rpc_client_config(&pem, &[], clock).map_err(|source| error(source.into()))
        };
        Ok(BrokerConnector {
            tls: self.trusted_certificates.as_ref().map(load).transpose()?,
            config: self.clone(),
        })
    }
}
