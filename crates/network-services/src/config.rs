//! Decodes `network.conf`. The database and HSM keys are the same as in `node.conf`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_node_config::{
    ConfigurationError, DatabaseConfiguration, LoadOptions, decode_database, decode_hsm,
};
use quorate_node_keys::hsm::HsmConfiguration;
use quorate_runtime::config::{
    DecodeSummary, Report, Section, Unprotected, apply_environment, expand_dotted_keys,
    substitution_variables,
};
use quorate_runtime::operations::decode_token;
use quorate_runtime::{Secret, hocon, net};

use crate::error::Error;
use crate::signers::SignerOptions;

/// The name of the configuration file in the base directory.
pub const FILE_NAME: &str = "network.conf";

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_hours(24);

/// The map and the CRLs are re-signed this many times per validity period.
pub(crate) const SIGNATURES_PER_VALIDITY: u32 = 4;

/// The validated configuration of the network services.
#[derive(Debug, Clone)]
pub struct Configuration {
    /// The listen address of the doorman and the network map, as `host:port`.
    pub address: String,
    /// The PEM files with the HTTPS certificate chain and its key, or `None` for plain HTTP.
    pub tls_files: Option<[PathBuf; 2]>,
    /// The listen address of the operations endpoint, if enabled.
    pub operations_address: Option<String>,
    /// The bearer token that the operations endpoint requires for more than a probe's status.
    pub operations_token: Option<Secret>,
    /// The file that names the newest map. It must not be restored together with the database.
    pub high_water_mark: PathBuf,
    /// The directory that holds the signing keys and their certificates.
    pub certificates_directory: PathBuf,
    /// The password of the signing keys. A migration needs none.
    pub key_store_password: Option<Secret>,
    /// The HSM that holds the signing keys, if any.
    pub hsm: Option<HsmConfiguration>,
    /// The database that all instances share.
    pub database: DatabaseConfiguration,
    /// The token without which no certificate request is accepted over HTTP, if any.
    pub csr_token: Option<Secret>,
    /// How often nodes fetch the map.
    pub polling_interval: Duration,
    /// How long nodes accept a signed map.
    pub map_validity: Duration,
    /// The time from signing a doorman's CRL to its `nextUpdate`.
    pub crl_validity: Duration,
    /// The limits on clients.
    pub limits: Limits,
    /// The warnings from reading the file, and the effective value of every key.
    pub findings: DecodeSummary,
}

/// The `limits` section. A client is an IPv4 address or an IPv6 /64 network.
#[derive(Debug, Clone)]
pub struct Limits {
    /// The number of pending requests at which new applicants are refused.
    pub max_pending_requests: u64,
    /// The same limit for one client.
    pub max_pending_requests_per_client: u64,
    /// How long a pending or rejected request is kept.
    pub request_expiry: Duration,
    /// The certificate requests per minute that one instance accepts from a client.
    pub requests_per_minute_per_client: u64,
    /// The connections that a client may have open to one instance.
    pub max_connections_per_client: u64,
    /// The number of reverse proxies in front of the server that append to `X-Forwarded-For`.
    pub trusted_proxies: usize,
}

impl Configuration {
    /// Loads `file`, or `network.conf` in `base` if `file` is `None`.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or contains invalid settings.
    pub fn load(
        base: &Path,
        file: Option<&Path>,
        options: &LoadOptions,
    ) -> Result<Self, ConfigurationError> {
        let path = file.map_or_else(|| base.join(FILE_NAME), Path::to_owned);
        let environment = &options.environment;
        let tree = hocon::parse_file(&path, &substitution_variables(environment, base))?;
        let mut tree = expand_dotted_keys(tree);
        let report = Report::new(options.on_unknown_keys);
        apply_environment(&mut tree, environment, &options.reserved_variables, &report);
        let decoded = decode(&Section::root(&tree, &report), &report, base, options);
        let findings = report.finish()?;
        let decoded = decoded.expect("a configuration without problems is complete");
        Ok(Self { findings, ..decoded })
    }

    /// Returns where the signing keys are stored.
    ///
    /// # Errors
    /// Returns an error if `keyStorePassword` is not set.
    pub fn signer_options(&self) -> Result<SignerOptions, Error> {
        let missing =
            || Error::Invalid(format!("keyStorePassword is missing; set it in {FILE_NAME}"));
        Ok(SignerOptions {
            directory: self.certificates_directory.clone(),
            password: self.key_store_password.clone().ok_or_else(missing)?,
            hsm: self.hsm.clone(),
        })
    }
}

fn decode(
    root: &Section<'_>,
    report: &Report,
    base: &Path,
    options: &LoadOptions,
) -> Option<Configuration> {
    if !root.has("address") {
        root.report_problem("address", "is missing; set it, for example to \"0.0.0.0:10000\"");
    }
    let address = listen_address(root);
    let ssl = root.section("ssl");
    let tls_files = ssl.is_present().then(|| {
        ["certificatePath", "keyPath"].map(|key| {
            let path = ssl.required::<String>(key, "set it to a PEM file");
            base.join(path.unwrap_or_default())
        })
    });
    root.accept_unprotected(false);
    if tls_files.is_none() && address.as_deref().is_some_and(|it| !net::is_loopback(host(it))) {
        root.report_unprotected("address", Unprotected::NETWORK_SERVICES_WITHOUT_TLS);
    }
    let operations = root.section("operations");
    let operations_address = listen_address(&operations);
    let not_empty = |key, secret: Option<Secret>| {
        if secret.as_ref().is_some_and(Secret::is_empty) {
            root.report_problem(key, "is empty; give it a value");
        }
        secret
    };
    let range = Duration::from_secs(1)..=MINUTE * 60;
    let polling_interval = root.duration_or("pollingInterval", "seconds", MINUTE, range);
    let range = polling_interval * SIGNATURES_PER_VALIDITY..=DAY * 365;
    let database = decode_database(root, base);
    Some(Configuration {
        tls_files,
        operations_token: decode_token(&operations, operations_address.as_deref().map(host)),
        operations_address,
        high_water_mark: base.join("network-high-water-mark"),
        certificates_directory: base.join(root.text_or("certificatesDirectory", "certificates")),
        key_store_password: not_empty("keyStorePassword", root.store_password("keyStorePassword")),
        hsm: decode_hsm(root, report, base, options),
        csr_token: not_empty("csrToken", root.secret("csrToken")),
        polling_interval,
        map_validity: root.duration_or("mapValidity", "seconds", DAY, range.clone()),
        crl_validity: root.duration_or("crlValidity", "seconds", DAY * 7, range),
        limits: limits(&root.section("limits")),
        findings: DecodeSummary::default(),
        // These come last, because keys that are never read are reported as unknown.
        address: address?,
        database: database?,
    })
}

fn listen_address(section: &Section<'_>) -> Option<String> {
    let address = section.text("address")?;
    let port = address.rsplit_once(':').map(|(_, port)| port);
    if port.is_none_or(|port| port.parse::<u16>().is_err()) {
        section.report_problem("address", "must have the form host:port");
    }
    Some(address)
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn limits(section: &Section<'_>) -> Limits {
    let count = |key, default| section.integer_or(key, default, 1..=100_000);
    Limits {
        max_pending_requests: count("maxPendingRequests", 1_000),
        max_pending_requests_per_client: count("maxPendingRequestsPerClient", 50),
        request_expiry: section.duration_or(
            "requestExpiry",
            "seconds",
            DAY * 30,
            MINUTE..=DAY * 365,
        ),
        requests_per_minute_per_client: count("requestsPerMinutePerClient", 60),
        max_connections_per_client: count("maxConnectionsPerClient", 64),
        trusted_proxies: section.integer_or("trustedProxies", 0, 0..=8) as usize,
    }
}
