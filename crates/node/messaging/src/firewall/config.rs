//! Parses `firewall.conf`, a HOCON file with the same keys as the Corda firewall's configuration.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use quorate_identity::node_keys::{
    DEVELOPMENT_KEY_STORE_PASSWORD, DEVELOPMENT_TRUST_STORE_PASSWORD, SSL_KEY_STORE, TRUST_STORE,
};
use quorate_identity::{
    CertRole, KeyStoreError, PathError, TlsParty, UnixTime, X500Name, link_keys, validate_path,
};
use quorate_runtime::config::{
    ConfigError, DecodeSummary, OnUnknownKeys, Report, Section, apply_environment,
    expand_dotted_keys, substitution_variables,
};
use quorate_runtime::hocon::{self, Environment, Value};
use quorate_runtime::operations::decode_token;
use quorate_runtime::reload::WatchedFiles;
use quorate_runtime::{Backoff, Secret};
use quorate_runtime::{Clock, Metrics, Tasks};

use super::proxy::{MAX_CREDENTIAL_BYTES, Proxy, ProxyVersion};
use crate::broker::BrokerConfig;
use crate::options::{
    DEFAULT_HANDSHAKE_TIMEOUT, DEFAULT_MAX_CONNECTIONS, DEFAULT_MAX_PENDING_HANDSHAKES,
};
use crate::transport::HostAndPort;

/// The name of the firewall's configuration file in the base directory.
pub const FILE_NAME: &str = "firewall.conf";
/// Maximum number of node addresses, including standby instances, that one bridge can link to.
const MAX_NODES: usize = 64;
/// Maximum number of floats that one bridge can link to.
const MAX_FLOATS: usize = 16;
/// The default initial delay before a bridge reconnects (`artemisReconnectionIntervalMin`).
const DEFAULT_RECONNECTION_MIN: Duration = Duration::from_secs(1);
/// The default maximum delay before a bridge reconnects (`artemisReconnectionIntervalMax`). It is
/// shorter than Corda's, because it limits how long the bridge takes to notice a repaired link.
const DEFAULT_RECONNECTION_MAX: Duration = Duration::from_secs(10);
/// The default statistics logging interval (`auditServiceConfiguration.loggingIntervalSec`).
const DEFAULT_STATISTICS_INTERVAL: Duration = Duration::from_secs(60);
/// The default timeout for connecting through a proxy
/// (`outboundConfig.proxyConfig.proxyTimeoutMS`).
const DEFAULT_PROXY_TIMEOUT: Duration = Duration::from_secs(10);
/// A warning is logged if the certificates of an internal firewall link expire within this many
/// days.
const EXPIRY_WARNING_DAYS: i64 = 30;
/// Maximum length in bytes of `healthCheckPhrase`, the text that a float echoes to health probes.
const MAX_PHRASE_BYTES: usize = 256;

/// The firewall components that a process runs (`firewallMode`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirewallMode {
    /// The bridge and the float run in one process.
    SenderReceiver,
    /// This process runs only the firewall's bridge, in the internal network.
    BridgeInner,
    /// This process runs only the firewall's float, in the DMZ.
    FloatOuter,
}

/// The error for an unknown `firewallMode` value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("must be one of SenderReceiver, BridgeInner, FloatOuter")]
pub struct FirewallModeError;

impl FromStr for FirewallMode {
    type Err = FirewallModeError;

    fn from_str(text: &str) -> Result<Self, FirewallModeError> {
        match text {
            "SenderReceiver" => Ok(Self::SenderReceiver),
            "BridgeInner" => Ok(Self::BridgeInner),
            "FloatOuter" => Ok(Self::FloatOuter),
            _ => Err(FirewallModeError),
        }
    }
}

impl std::fmt::Display for FirewallMode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(self, f)
    }
}

/// Settings from the command line and the environment that affect how the configuration is loaded.
#[derive(Debug, Clone, Default)]
pub struct LoadOptions {
    /// The environment variables, used for HOCON substitutions and configuration overrides.
    pub environment: Environment,
    /// The names of environment variables that are not treated as configuration overrides.
    pub reserved_variables: Vec<&'static str>,
    /// How to handle unknown configuration keys.
    pub on_unknown_keys: OnUnknownKeys,
}

/// An error from loading the firewall configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigurationError {
    /// The file cannot be read or is not valid HOCON.
    #[error(transparent)]
    Unreadable(#[from] hocon::Error),
    /// The firewall configuration has missing, invalid or conflicting values.
    #[error(transparent)]
    Invalid(#[from] ConfigError),
}

/// The validated configuration of a firewall process, with defaults applied.
#[derive(Debug, Clone)]
pub struct Configuration {
    /// The base directory of the firewall process.
    pub base_directory: PathBuf,
    /// Whether the process runs the bridge, the float or both.
    pub mode: FirewallMode,
    /// The settings for accepting peer connections. Present if the process runs a float.
    pub inbound: Option<InboundConfig>,
    /// The settings for connecting to nodes and dialling peers. Present if the process runs a
    /// bridge.
    pub outbound: Option<OutboundConfig>,
    /// The settings for connecting to floats. Present in `BridgeInner` mode.
    pub bridge_inner: Option<BridgeInnerConfig>,
    /// The settings for accepting bridges. Present in `FloatOuter` mode.
    pub float_outer: Option<FloatOuterConfig>,
    /// The backoff before the bridge reconnects to a node or float.
    pub reconnect_backoff: Backoff,
    /// Timeout for the TLS handshake of an inbound connection.
    pub handshake_timeout: Duration,
    /// The maximum lifetime of a peer connection, after which it is closed and must be reopened.
    /// `None` means no limit.
    pub connection_ttl: Option<Duration>,
    /// The interval at which connection statistics are logged.
    pub statistics_interval: Duration,
    /// The IP addresses, such as those of load balancers, whose failed connections are not logged.
    pub silenced_ips: Vec<IpAddr>,
    /// The phrase that the float echoes when a health probe sends it to the peer port.
    pub health_check_phrase: Option<String>,
    /// The address of the operations endpoint for health, metrics and log levels, if it is enabled.
    pub operations_address: Option<HostAndPort>,
    /// The bearer token that the operations endpoint requires for more than a probe's status.
    pub operations_token: Option<Secret>,
    /// The warnings and notes from loading the configuration, and the effective value of every key.
    pub findings: DecodeSummary,
}

/// The float's settings for accepting peer connections (`inboundConfig`).
#[derive(Debug, Clone)]
pub struct InboundConfig {
    /// The address on which the float listens for peers.
    pub listening_address: HostAndPort,
    /// Maximum number of connections with an incomplete TLS handshake. A further connection evicts
    /// the oldest.
    pub max_pending_handshakes: usize,
    /// Maximum number of authenticated peer connections.
    pub max_connections: usize,
}

/// The bridge's settings for connecting to nodes and peers (`outboundConfig`).
#[derive(Debug, Clone)]
pub struct OutboundConfig {
    /// The addresses on which the nodes, including their standby instances, listen for bridges.
    pub nodes: Vec<HostAndPort>,
    /// The external brokers on which the bridge finds its nodes. If set, `nodes` is empty.
    pub broker: Option<BrokerConfig>,
    /// The key store and trust store for the bridge's connections to nodes.
    pub link: LinkFiles,
    /// The proxy for outbound connections to peers, if any.
    pub proxy: Option<Proxy>,
}

/// The bridge's settings for connecting to floats (`bridgeInnerConfig`).
#[derive(Debug, Clone)]
pub struct BridgeInnerConfig {
    /// The addresses on which the floats listen for bridges.
    pub float_addresses: Vec<HostAndPort>,
    /// The subject that a float's certificate must have.
    pub expected_subject: X500Name,
    /// The key store and trust store for the bridge's connections to floats.
    pub link: LinkFiles,
}

/// The float's settings for accepting bridges (`floatOuterConfig`).
#[derive(Debug, Clone)]
pub struct FloatOuterConfig {
    /// The address on which the float listens for bridges.
    pub float_address: HostAndPort,
    /// The subject that a bridge's certificate must have.
    pub expected_subject: X500Name,
    /// The key store and trust store for the float's connections from bridges.
    pub link: LinkFiles,
}

/// An error from loading the TLS keys of an internal firewall link.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The key store or the trust store cannot be read.
    #[error(transparent)]
    Store(#[from] KeyStoreError),
    /// The certificates in a firewall link's key store fail validation against the trust store.
    #[error(
        "the other side of the firewall link would not trust the certificates in {}",
        path.display()
    )]
    Certificates {
        /// The path of the key store whose certificates fail validation.
        path: PathBuf,
        /// The reason why the certificates in the firewall link's key store fail validation.
        #[source]
        source: PathError,
    },
    /// A changed key store has a certificate for another name.
    #[error("the certificate in {} has another name, which needs a restart", path.display())]
    OtherName {
        /// The path of the key store.
        path: PathBuf,
    },
}

/// The key store and trust store that secure a link between a bridge and a node or float.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkFiles {
    /// The path of the key store with the TLS key for a bridge's link to a node or float.
    pub key_store: PathBuf,
    /// The password of the key store for a bridge's link to a node or float.
    pub key_store_password: Secret,
    /// The path of the trust store with the root certificate for a bridge's link to a node or
    /// float.
    pub trust_store: PathBuf,
    /// The password of the trust store for a bridge's link to a node or float.
    pub trust_store_password: Secret,
    /// Whether this internal firewall link has its own key store and trust store. If not, it uses
    /// copies of a node's stores.
    pub has_own_keys: bool,
}

impl Configuration {
    /// Loads the configuration from `file`, or from `firewall.conf` in the base directory if `file`
    /// is `None`.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or the configuration is invalid.
    pub fn load(
        base_directory: &Path,
        file: Option<&Path>,
        options: &LoadOptions,
    ) -> Result<Self, ConfigurationError> {
        let default = base_directory.join(FILE_NAME);
        let variables = substitution_variables(&options.environment, base_directory);
        let tree = hocon::parse_file(file.unwrap_or(&default), &variables)?;
        Self::from_tree(tree, base_directory, options)
    }

    /// Parses a configuration from HOCON text. `source` names the text in error messages.
    ///
    /// # Errors
    /// Returns an error if the text is malformed or the configuration is invalid.
    pub fn parse(
        text: &str,
        source: &str,
        base_directory: &Path,
        options: &LoadOptions,
    ) -> Result<Self, ConfigurationError> {
        let variables = substitution_variables(&options.environment, base_directory);
        let tree = hocon::parse_str(text, source, &variables)?;
        Self::from_tree(tree, base_directory, options)
    }

    fn from_tree(
        tree: Value,
        base: &Path,
        options: &LoadOptions,
    ) -> Result<Self, ConfigurationError> {
        let report = Report::new(options.on_unknown_keys);
        let mut tree = expand_dotted_keys(tree);
        let environment = &options.environment;
        let reserved = &options.reserved_variables;
        apply_environment(&mut tree, environment, reserved, &report);
        let root = Section::root(&tree, &report);
        let decoded = decode(&root, base);
        root.finish();
        let findings = report.finish()?;
        // Any missing value was reported as a problem, which caused the early return above.
        let configuration = decoded.expect("a configuration without problems is complete");
        Ok(Self { findings, ..configuration })
    }

    /// Returns the effective configuration with one key per line, showing the origin of each value
    /// and redacting secrets.
    pub fn describe(&self) -> String {
        self.findings.describe()
    }
}

/// Decodes `firewall.conf`. Returns `None` only if it has recorded a configuration error.
fn decode(root: &Section<'_>, base: &Path) -> Option<Configuration> {
    check_unsupported_keys(root);
    root.accept_unprotected(false);
    let mode = root.required::<FirewallMode>(
        "firewallMode",
        "specify SenderReceiver, BridgeInner or FloatOuter",
    );
    let defaults = Defaults::read(root, base);
    // A section that does not apply to this mode is not decoded.
    let mode_section = |key: &str, modes: &[FirewallMode]| {
        let present = root.has(key);
        let mode = mode?;
        match (modes.contains(&mode), present) {
            (true, true) => return Some(root.section(key)),
            (true, false) => {
                root.report_problem(key, format!("is missing; mode {mode} requires it"))
            }
            (false, true) => {
                root.report_problem(key, format!("is not allowed in mode {mode}; remove it"))
            }
            (false, false) => {}
        }
        None
    };
    use FirewallMode::{BridgeInner, FloatOuter, SenderReceiver};
    let inbound = mode_section("inboundConfig", &[SenderReceiver, FloatOuter]).and_then(inbound);
    let outbound = mode_section("outboundConfig", &[SenderReceiver, BridgeInner])
        .and_then(|section| outbound(section, &defaults));
    let bridge_inner = mode_section("bridgeInnerConfig", &[BridgeInner])
        .and_then(|section| bridge_inner(section, &defaults));
    let float_outer = mode_section("floatOuterConfig", &[FloatOuter])
        .and_then(|section| float_outer(section, &defaults));

    let backoff_range = || Duration::from_millis(10)..=Duration::from_secs(3600);
    let min_backoff = root.duration_or(
        "artemisReconnectionIntervalMin",
        "milliseconds",
        DEFAULT_RECONNECTION_MIN,
        backoff_range(),
    );
    let max_backoff = root.duration_or(
        "artemisReconnectionIntervalMax",
        "milliseconds",
        DEFAULT_RECONNECTION_MAX.max(min_backoff),
        backoff_range(),
    );
    if max_backoff < min_backoff {
        root.report_problem(
            "artemisReconnectionIntervalMax",
            "must not be less than artemisReconnectionIntervalMin",
        );
    }
    let handshake_timeout = root.duration_or(
        "sslHandshakeTimeout",
        "milliseconds",
        DEFAULT_HANDSHAKE_TIMEOUT,
        Duration::from_millis(100)..=Duration::from_secs(120),
    );
    let ttl = root.integer_or("bridgeConnectionTTLSeconds", 0, 0..=31_536_000);
    let audit = root.section("auditServiceConfiguration");
    let statistics_interval =
        audit.integer_or("loggingIntervalSec", DEFAULT_STATISTICS_INTERVAL.as_secs(), 1..=86_400);
    audit.finish();
    let phrase = root.text("healthCheckPhrase");
    if let Some(phrase) = &phrase
        && !(1..=MAX_PHRASE_BYTES).contains(&phrase.len())
    {
        let rule = format!("must have between 1 and {MAX_PHRASE_BYTES} bytes");
        root.report_problem("healthCheckPhrase", rule);
    }
    let operations = root.section("operations");
    let operations_address = operations.parsed::<HostAndPort>("address");
    let operations_token =
        decode_token(&operations, operations_address.as_ref().map(|it| it.host.as_str()));
    operations.finish();
    Some(Configuration {
        base_directory: base.to_owned(),
        mode: mode?,
        inbound,
        outbound,
        bridge_inner,
        float_outer,
        reconnect_backoff: Backoff::new(min_backoff, max_backoff),
        handshake_timeout,
        connection_ttl: (ttl > 0).then(|| Duration::from_secs(ttl)),
        statistics_interval: Duration::from_secs(statistics_interval),
        silenced_ips: root.parsed_list("silencedIPs"),
        health_check_phrase: phrase,
        operations_address,
        operations_token,
        findings: DecodeSummary::default(),
    })
}

/// The top-level key store and trust store, used by firewall links that do not configure their own.
struct Defaults<'a> {
    base: &'a Path,
    link: LinkFiles,
}

impl<'a> Defaults<'a> {
    fn read(root: &Section<'_>, base: &'a Path) -> Self {
        let certificates = base.join(root.text_or("certificatesDirectory", "certificates"));
        let file = |key: &str, name: &str| match root.text(key) {
            Some(path) => base.join(path),
            None => certificates.join(name),
        };
        let password = |key: &str, development: &str| {
            // The defaults open only the stores of a node in development mode.
            root.store_password(key).unwrap_or_else(|| Secret::new(development))
        };
        let link = LinkFiles {
            key_store: file("sslKeystore", SSL_KEY_STORE),
            trust_store: file("trustStoreFile", TRUST_STORE),
            key_store_password: password("keyStorePassword", DEVELOPMENT_KEY_STORE_PASSWORD),
            trust_store_password: password("trustStorePassword", DEVELOPMENT_TRUST_STORE_PASSWORD),
            has_own_keys: false,
        };
        Self { base, link }
    }

    /// Returns the key store and trust store in the configuration section `key`, or the top-level
    /// stores if that section is absent.
    fn link(&self, section: &Section<'_>, key: &str) -> Option<LinkFiles> {
        let link = section.section(key);
        if link.is_present() { LinkFiles::decode(link, self.base) } else { Some(self.link.clone()) }
    }
}

impl LinkFiles {
    /// Decodes a section that configures a firewall link's key store and trust store, resolving
    /// paths against `base`. Returns `None` only after reporting a problem.
    pub fn decode(link: Section<'_>, base: &Path) -> Option<Self> {
        link.note_unneeded("keyStorePrivateKeyPassword", "a key store has only one password");
        check_tls_keys(&link);
        link.note_unneeded("crlCheck", NODE_CHECKS_CRLS);
        let key_store = link.required::<String>("sslKeystore", "specify the link's key store");
        let trust_store =
            link.required::<String>("trustStoreFile", "specify the link's trust store");
        let secret = |key: &str| {
            let secret = link.store_password(key);
            if secret.is_none() {
                link.report_problem(key, "is missing; specify the password of the link's store");
            }
            secret
        };
        let key_store_password = secret("keyStorePassword");
        let trust_store_password = secret("trustStorePassword");
        link.finish();
        Some(Self {
            key_store: base.join(key_store?),
            key_store_password: key_store_password?,
            trust_store: base.join(trust_store?),
            trust_store_password: trust_store_password?,
            has_own_keys: true,
        })
    }

    /// Loads the key store and trust store, and validates the certificates as the other side of the
    /// firewall link will.
    ///
    /// # Errors
    /// Returns an error if a store cannot be read or the certificates are invalid at the time
    /// `now`.
    pub fn load(&self, now: UnixTime) -> Result<TlsParty, LinkError> {
        let party = link_keys::load(
            (&self.key_store, self.key_store_password.expose()),
            (&self.trust_store, self.trust_store_password.expose()),
        )?;
        let identity = party.identity();
        let path = identity.path();
        let root = &party.trust();
        if let Err(source) = validate_path(path, root, now, CertRole::Tls) {
            let path = self.key_store.clone();
            return Err(LinkError::Certificates { path, source });
        }
        let expires = path.expires_at();
        if expires < now.plus_days(EXPIRY_WARNING_DAYS) {
            tracing::warn!(
                "the certificates in {} expire in less than {EXPIRY_WARNING_DAYS} days, on \
                 {expires}; generate new ones for all ends of the link",
                self.key_store.display()
            );
        }
        Ok(party)
    }

    /// Like [`Self::load`], and prepares to [follow](Link::follow) the key store. Blocks on file I/O.
    ///
    /// # Errors
    /// Returns the errors of [`Self::load`].
    pub fn open(&self, now: UnixTime) -> Result<Link, LinkError> {
        let watched = WatchedFiles::new([self.key_store.clone(), self.trust_store.clone()]);
        Ok(Link { party: self.load(now)?, files: self.clone(), watched })
    }
}

/// One end of a firewall link.
#[derive(Debug, Clone)]
pub struct Link {
    /// The TLS endpoint.
    pub party: TlsParty,
    files: LinkFiles,
    watched: WatchedFiles,
}

impl Link {
    /// Replaces the endpoint's certificate and roots whenever the two stores change, until `tasks` stops. `name`
    /// identifies the link in the log and in the metric of certificate expiry.
    pub fn follow(self, name: &'static str, metrics: Metrics, clock: Clock, tasks: &Tasks) {
        let Self { party, files, watched } = self;
        watched.watch(tasks, format!("the key store of {name}"), move || {
            let now = UnixTime(clock.now_seconds());
            let loaded = files.load(now)?;
            let identity = loaded.identity();
            // The other end still expects this name.
            if identity.name() != party.identity().name() {
                return Err(LinkError::OtherName { path: files.key_store.clone() });
            }
            metrics.set_certificate_expiry(name, identity.path().expires_at().0);
            party.replace(identity, loaded.trust());
            Ok(())
        });
    }
}

fn inbound(section: Section<'_>) -> Option<InboundConfig> {
    let listening_address = section.required::<HostAndPort>(
        "listeningAddress",
        "specify the host and port on which to listen for peers",
    );
    let count = |key: &str, default: usize| {
        let count = section.integer_or(key, default as u64, 1..=65_536);
        usize::try_from(count).unwrap_or(default)
    };
    let max_pending_handshakes = count("maxPendingHandshakes", DEFAULT_MAX_PENDING_HANDSHAKES);
    let max_connections = count("maxConnections", DEFAULT_MAX_CONNECTIONS);
    section.finish();
    Some(InboundConfig {
        listening_address: listening_address?,
        max_pending_handshakes,
        max_connections,
    })
}

fn outbound(section: Section<'_>, defaults: &Defaults<'_>) -> Option<OutboundConfig> {
    let first = section.required::<HostAndPort>(
        "artemisBrokerAddress",
        "specify the node's messagingServerAddress as reachable from this host",
    );
    let others_key = "alternateArtemisBrokerAddresses";
    let others = section.parsed_list::<HostAndPort>(others_key);
    let nodes: Vec<_> = first.iter().cloned().chain(others).collect();
    check_address_list(&section, others_key, &nodes, MAX_NODES);
    let (nodes, broker) = if section.has(BrokerConfig::SECTION) {
        let broker = BrokerConfig::decode(&section, nodes, defaults.base);
        (Vec::new(), broker)
    } else {
        (nodes, None)
    };
    let link = defaults.link(&section, "artemisSSLConfiguration");
    let proxy = proxy(section.section("proxyConfig"));
    section.finish();
    first?;
    Some(OutboundConfig { nodes, broker, link: link?, proxy })
}

fn proxy(section: Section<'_>) -> Option<Proxy> {
    if !section.is_present() {
        return None;
    }
    let version = section.required::<ProxyVersion>("version", "specify SOCKS4, SOCKS5 or HTTP");
    let address =
        section.required::<HostAndPort>("proxyAddress", "specify the proxy's host and port");
    let user = section.text("userName");
    let password = section.secret("password");
    let timeout = section.duration_or(
        "proxyTimeoutMS",
        "milliseconds",
        DEFAULT_PROXY_TIMEOUT,
        Duration::from_millis(100)..=Duration::from_secs(120),
    );
    if password.is_some() && user.is_none() {
        section.report_problem("password", "requires userName");
    }
    if password.is_some() && version == Some(ProxyVersion::Socks4) {
        section.report_problem("password", "is not supported by SOCKS4; use SOCKS5 or remove it");
    }
    let user_text = user.as_deref();
    let password_text = password.as_ref().map(Secret::expose);
    let has_password = password_text.is_some_and(|password| !password.is_empty());
    if version == Some(ProxyVersion::Socks5) && user.is_some() && !has_password {
        // RFC 1929 does not allow an empty password.
        section.report_problem("userName", "requires a password for a SOCKS5 proxy");
    }
    let is_invalid = |text: &str| text.len() > MAX_CREDENTIAL_BYTES || text.contains('\0');
    if user_text.is_some_and(|user| is_invalid(user) || user.is_empty()) {
        let rule =
            format!("must have between 1 and {MAX_CREDENTIAL_BYTES} bytes and no NUL character");
        section.report_problem("userName", rule);
    }
    if version == Some(ProxyVersion::Http) && user_text.is_some_and(|user| user.contains(':')) {
        section.report_problem("userName", "must not contain a colon for an HTTP proxy");
    }
    if password_text.is_some_and(is_invalid) {
        let rule = format!("must have at most {MAX_CREDENTIAL_BYTES} bytes and no NUL character");
        section.report_problem("password", rule);
    }
    section.finish();
    Some(Proxy { version: version?, address: address?, user, password, timeout })
}

fn bridge_inner(section: Section<'_>, defaults: &Defaults<'_>) -> Option<BridgeInnerConfig> {
    let float_addresses = section.parsed_list::<HostAndPort>("floatAddresses");
    if float_addresses.is_empty() {
        section.report_problem("floatAddresses", "must list at least one float");
    }
    check_address_list(&section, "floatAddresses", &float_addresses, MAX_FLOATS);
    let expected = expected_subject(&section, "the floats' certificates");
    section.note_unneeded("enableSNI", "SNI is always sent");
    let link = defaults.link(&section, "tunnelSSLConfiguration");
    section.finish();
    Some(BridgeInnerConfig { float_addresses, expected_subject: expected?, link: link? })
}

fn float_outer(section: Section<'_>, defaults: &Defaults<'_>) -> Option<FloatOuterConfig> {
    let float_address = section.required::<HostAndPort>(
        "floatAddress",
        "specify the host and port on the internal interface on which to listen for bridges",
    );
    let expected = expected_subject(&section, "the bridges' certificates");
    let link = defaults.link(&section, "tunnelSSLConfiguration");
    if link.as_ref().is_some_and(|link| !link.has_own_keys) {
        section.report_problem(
            "tunnelSSLConfiguration",
            "is missing, and with a node's TLS key a compromised float could impersonate that \
             node; generate dedicated keys for the link with quorate keys \
             generate firewall --link tunnel",
        );
    }
    section.finish();
    Some(FloatOuterConfig {
        float_address: float_address?,
        expected_subject: expected?,
        link: link?,
    })
}

fn expected_subject(section: &Section<'_>, owner: &str) -> Option<X500Name> {
    let example = "CN=float, O=Tunnel, L=London, C=GB";
    let hint = format!("specify the subject of {owner}, for example \"{example}\"");
    section.required("expectedCertificateSubject", &hint)
}

fn check_address_list(section: &Section<'_>, key: &str, addresses: &[HostAndPort], limit: usize) {
    for (index, address) in addresses.iter().enumerate() {
        if addresses[..index].contains(address) {
            section.report_problem(key, format!("{address} is listed twice"));
        }
    }
    if addresses.len() > limit {
        section.report_problem(key, format!("at most {limit} addresses are allowed"));
    }
}

/// Handles Corda configuration keys that Quorate does not use. Harmless keys are accepted, so that
/// existing files work, and keys that require an unsupported feature are rejected.
fn check_unsupported_keys(root: &Section<'_>) {
    let size_limit_reason = "the node enforces the maximum message size";
    root.note_unneeded("networkParametersPath", size_limit_reason);
    root.note_unneeded(
        "haConfig",
        "all bridges and floats of a node are active at the same time, without leader \
         election",
    );
    root.note_unneeded(
        "p2pTlsSigningCryptoServiceConfig",
        "nodes perform their TLS handshakes themselves, using their own HSM",
    );
    root.note_unneeded("healthCheck", "health checks are served at operations.address");
    root.note_unneeded("p2pConfirmationWindowSize", "only the peer confirms a message");
    root.note_unneeded("custom", "Quorate does not run on a JVM");
    for key in ["artemisCryptoServiceConfig", "tunnelingCryptoServiceConfig"] {
        root.reject_if_set(
            key,
            "link keys are stored in files and are valid only for their link; remove this \
             section",
        );
    }
    for (key, reason) in [
        ("enableAMQPPacketTrace", "AMQP frames are never logged"),
        ("politeShutdownPeriod", "the shutdown timeout is built in"),
        ("whitelistedHeaders", "the set of message headers is fixed"),
        ("jvmArgs", "Quorate does not run on a JVM"),
        ("systemProperties", "Quorate does not run on a JVM"),
        ("useProxyForCrls", NODE_CHECKS_CRLS),
    ] {
        root.note_unneeded(key, reason);
    }
    root.warn_ignored("baseDirectory", "the base directory is set with --base-directory");
    root.reject_if_set("bridgeMode", "is Corda 3's name; rename it to firewallMode");
    check_tls_keys(root);
}

const NODE_CHECKS_CRLS: &str = "the node checks every peer against the network's CRLs";

/// Handles the TLS keys that Corda accepts both at the top level and for each link.
fn check_tls_keys(section: &Section<'_>) {
    const SOFT_FAIL: &str = "crlCheckSoftFail";
    section.note_unneeded("useOpenSsl", "TLS is built in");
    let hard_fail = format!("{NODE_CHECKS_CRLS}; set {SOFT_FAIL} = false in node.conf");
    if section.has(SOFT_FAIL) && !section.boolean_or(SOFT_FAIL, true) {
        section.warn_ignored(SOFT_FAIL, &hard_fail);
    } else {
        section.note_unneeded(SOFT_FAIL, NODE_CHECKS_CRLS);
    }
    let revocation = section.section("revocationConfig");
    match revocation.text("mode").as_deref() {
        Some("HARD_FAIL") => revocation.warn_ignored("mode", &hard_fail),
        None | Some("OFF" | "SOFT_FAIL" | "EXTERNAL_SOURCE") => {
            revocation.note_unneeded("mode", NODE_CHECKS_CRLS);
        }
        Some(_) => revocation
            .report_problem("mode", "must be OFF, SOFT_FAIL, HARD_FAIL or EXTERNAL_SOURCE"),
    }
    revocation.finish();
}

#[cfg(test)]
mod tests;
