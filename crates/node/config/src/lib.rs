//! Decodes `node.conf`, a HOCON file with Corda's keys, into a [`NodeConfiguration`].
//!
//! The example files in Corda's documentation are accepted, once their unprotected settings are
//! named in `acceptUnprotected`. Every Corda key falls into one of four groups:
//!
//! * *Supported*: the key has the same meaning as in Corda.
//! * *Not needed*: the key is accepted with a note.
//! * *No effect*: the key is accepted with a warning, because its author expects behaviour that
//!   Quorate does not have.
//! * *Unsupported*: the key is rejected, with a remedy.
//!
//! An unknown key is rejected, and the error suggests the closest known key. All problems in a file
//! are reported together.
//!
//! Quorate adds the keys `builtInApps`, `apps`, `highAvailability`, `operations.address`, `oidc`,
//! `cordapps`, `httpEndpoints` and `logging`, and `whenHeld` and `whenLost` in the mutual exclusion
//! section.
//!
//! Each section has its own module, which decodes it into the options of the crate that uses it.
//! This crate only reads files. It opens no port or database and creates no directory. Start
//! reading at [`NodeConfiguration::load`].

mod app_files;
mod apps;
mod availability;
mod contract_policy;
mod cordapps;
mod crypto_service;
mod database;
mod firewall;
mod foreign;
mod http_endpoints;
mod maintenance;
mod network_services;
mod notary;
mod oidc;
mod ordering;
mod redactor;
mod rpc;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{BackchainLimits, FlowTimeout};
use quorate_identity::node_keys::{
    DEVELOPMENT_KEY_STORE_PASSWORD, DEVELOPMENT_TRUST_STORE_PASSWORD,
};
use quorate_identity::obfuscation::{self, ObfuscationKey};
use quorate_identity::{CrlPolicy, NodeKeys, X500Name};
use quorate_ledger::network::NetworkHostAndPort;
use quorate_node_flow_runner::http::HttpEndpoint;
use quorate_node_flow_runner::monitor::FlowMonitorOptions;
use quorate_node_flow_runner::system::NotaryHealthCheck;
use quorate_node_keys::KeyOptions;
use quorate_node_keys::hsm::CryptoServices;
use quorate_node_maintenance::{MaintenanceMode, Period};
use quorate_node_network::map::LocalNodeInfo;
use quorate_node_network::services::NetworkServices;
use quorate_runtime::Secret;
use quorate_runtime::config::{
    ConfigError, DecodeSummary, OnUnknownKeys, REDACTED, Report, Section, Unprotected,
    apply_environment, expand_dotted_keys, substitution_variables,
};
use quorate_runtime::hocon::{self, Environment, Kind, Value};
use quorate_runtime::operations::decode_token;
use quorate_runtime::telemetry::{DEFAULT_MAX_FILE_BYTES, DEFAULT_MAX_ROTATED_FILES, LogSpec};
use quorate_runtime::traces::Endpoint;
use quorate_storage::DatabaseUrl;

pub use apps::AppSettingsError;
pub use availability::{
    DEFAULT_UPDATE_INTERVAL, DEFAULT_WAIT_INTERVAL, InvalidChoiceError, Mode, MutualExclusion,
    WhenHeld, WhenLost,
};
pub use contract_policy::read_contract_policy;
pub use cordapps::CordappsConfiguration;
pub use crypto_service::{decode_hsm, load_hsm_file};
pub use database::{DEFAULT_FILE as DEFAULT_DATABASE_FILE, DatabaseConfiguration, decode_database};
pub use firewall::ExternalBridge;
pub use maintenance::EventsToRecord;
pub use notary::NotaryConfiguration;
pub use ordering::{OrderingConfiguration, RecordKeysError, read_ordering_file, read_record_keys};
pub use redactor::Redactor;
pub use rpc::{RpcSettings, RpcTls};

/// The name of the configuration file in a node's base directory.
pub const FILE_NAME: &str = "node.conf";

/// The default interval for polling `additional-node-infos`. Polling is cheap, and nodes that start
/// in any order should discover each other quickly.
const DEFAULT_NODE_INFO_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The default time for which coin selection waits for soft-locked states.
const DEFAULT_SOFT_LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The default time after the expiry of a doorman's CRL for which its members are still accepted.
const DEFAULT_CRL_SOFT_FAIL_PERIOD: Duration = Duration::from_hours(7 * 24);

/// The maximum number of P2P addresses that a node may advertise.
const MAX_ADVERTISED_ADDRESSES: usize = 16;

/// A node's validated configuration, with all defaults filled in.
#[derive(Debug, Clone)]
pub struct NodeConfiguration {
    /// The node's base directory, absolute only if it was given as an absolute path. Relative paths
    /// in the configuration are resolved against it.
    pub base_directory: PathBuf,
    /// The node's X.500 legal name.
    pub my_legal_name: X500Name,
    /// Whether the node generates development certificates and accepts the well-known passwords.
    pub dev_mode: bool,
    /// Whether and for how long peers are accepted without a current CRL.
    pub crl_policy: CrlPolicy,
    /// The names of the built-in applications to install, or `None` if `builtInApps` is not set. In
    /// development mode, the default is all of them.
    pub built_in_apps: Option<Vec<String>>,
    /// The settings for application packages.
    pub cordapps: CordappsConfiguration,
    /// The entries of the `apps` section: each application's own settings, by application name.
    pub app_settings: BTreeMap<String, serde_json::Value>,
    /// The HTTP servers that the applications' flows may call.
    pub http_endpoints: Vec<HttpEndpoint>,
    /// The addresses that the node info advertises to peers: `p2pAddress`, then
    /// `additionalP2PAddresses`.
    pub advertised_addresses: Vec<NetworkHostAndPort>,
    /// Whether the node connects to its advertised addresses to check them (`checkP2PAddresses`).
    pub check_p2p_addresses: bool,
    /// The address on which the node listens for peers.
    ///
    /// This is `messagingServerAddress` if set. Otherwise it is the port of `p2pAddress` on all
    /// interfaces, because the advertised host may be a load balancer. It is not opened if the
    /// node uses an external broker.
    pub p2p_listen: NetworkHostAndPort,
    /// The settings of the RPC server for applications and operators.
    pub rpc: RpcSettings,
    /// The RPC users, from `rpcUsers` or `security.authService`.
    pub rpc_users: Vec<quorate_node_api::RpcUser>,
    /// The OIDC provider whose users may also log in.
    pub oidc: Option<quorate_node_api::OidcSettings>,
    /// The listen address of the JSON-over-HTTP API, if enabled.
    pub web_address: Option<NetworkHostAndPort>,
    /// The listen address of the operations endpoint (health, metrics and log levels), if enabled.
    pub operations_address: Option<NetworkHostAndPort>,
    /// The bearer token that the operations endpoint requires for more than a probe's status.
    pub operations_token: Option<Secret>,
    /// The networks from which the operations endpoint accepts the PROXY protocol. They are separate
    /// from those of RPC, because more clients can usually reach this port directly.
    pub operations_proxies: Vec<ipnet::IpNet>,
    /// The directory that holds the key stores and the trust store.
    pub certificates_directory: PathBuf,
    /// The network's doorman and network map, or `None` if the network is managed with files.
    pub network_services: Option<NetworkServices>,
    /// The contact address in the node's certificate signing requests.
    pub email_address: Option<String>,
    /// The directory of the network parameter files (`networkParametersPath`).
    pub parameters_directory: PathBuf,
    /// The password that protects the node's private keys at rest.
    pub key_store_password: Secret,
    /// The password that protects the trust store.
    pub trust_store_password: Secret,
    /// The database that holds all of the node's durable state.
    pub database: DatabaseConfiguration,
    /// The notary settings, if this node is a notary.
    pub notary: Option<NotaryConfiguration>,
    /// The high availability mode and the lease timings.
    pub mutual_exclusion: MutualExclusion,
    /// Whether this node instance is read-only: it serves RPC queries and changes nothing.
    pub read_only: bool,
    /// The firewall between the node and its peers, if there is one.
    pub external_bridge: Option<ExternalBridge>,
    /// The audit events that are recorded in the database.
    pub events_to_record: EventsToRecord,
    /// The schedule and tasks of maintenance windows, if enabled.
    pub maintenance: Option<MaintenanceMode>,
    /// How long the client id and result of a finished flow are kept.
    pub finished_flow_retention: Period,
    /// How long operators can see the other finished flows.
    pub flow_history: quorate_node_maintenance::FlowHistory,
    /// The settings for periodic health checks of the network's notaries, if enabled.
    pub notary_health_check: Option<NotaryHealthCheck>,
    /// Which private keys are stored in an HSM, and how to reach it.
    pub crypto_services: CryptoServices,
    /// How long a flow waits for a notary before it tries another worker of that notary.
    pub flow_timeout: FlowTimeout,
    /// How long coin selection waits for states that other flows have soft-locked.
    pub soft_lock_timeout: Duration,
    /// The limits on the backchains that the node sends and receives.
    pub backchain_limits: BackchainLimits,
    /// When flows that have waited for a long time are logged.
    pub flow_monitor: FlowMonitorOptions,
    /// Whether existing flows are paused at startup until an operator retries them
    /// (`smmStartMode = "Safe"`).
    pub pause_all_flows: bool,
    /// How often the node polls `additional-node-infos` for changes.
    pub node_info_poll_interval: Duration,
    /// The OpenTelemetry collector that receives spans, if enabled.
    pub telemetry: Option<Endpoint>,
    /// The log levels, format and rotation limits.
    pub logging: LoggingConfiguration,
    /// The warnings and notes from reading `node.conf`, and the effective value of every key.
    pub findings: DecodeSummary,
}

/// The `logging` section of the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggingConfiguration {
    /// The log levels at startup.
    pub spec: LogSpec,
    /// The size in bytes at which the log file is rotated.
    pub max_file_bytes: u64,
    /// The size in bytes at which the audit file is rotated before the end of the day.
    pub max_audit_file_bytes: u64,
    /// The number of rotated log files to keep.
    pub kept_files: u32,
    /// Whether log lines are written as JSON.
    pub json: bool,
}

/// Inputs from the command line and the environment that affect how a configuration is loaded.
#[derive(Debug, Clone, Default)]
pub struct LoadOptions {
    /// The environment variables used for substitutions and for overriding keys.
    pub environment: Environment,
    /// Quorate environment variables that must not be treated as overrides of configuration keys,
    /// such as those read by the command-line parser.
    pub reserved_variables: Vec<&'static str>,
    /// The names of the applications that `builtInApps` may select.
    pub built_in_apps: Vec<String>,
    /// The value of `--dev-mode`, which overrides `devMode` in the file.
    pub dev_mode: Option<bool>,
    /// How unknown configuration keys are handled (`--on-unknown-config-keys`).
    pub on_unknown_keys: OnUnknownKeys,
    /// The default value of `machineName`, which identifies this host among the instances. If
    /// `None`, the host name is the default.
    pub machine_name: Option<String>,
    /// The key that decrypts obfuscated configuration values, if the operator has supplied the seed
    /// and passphrase.
    pub obfuscation: Option<Arc<ObfuscationKey>>,
}

/// An error that prevents a node configuration from being loaded.
#[derive(Debug, thiserror::Error)]
pub enum ConfigurationError {
    /// The file cannot be read or is not valid HOCON. The error gives the position and the reason.
    #[error("cannot read the configuration: {0}")]
    Unreadable(hocon::Error, #[source] Option<std::io::Error>),
    /// The file is valid HOCON but has invalid settings. The error lists every problem.
    #[error(transparent)]
    Invalid(#[from] ConfigError),
}

impl From<hocon::Error> for ConfigurationError {
    fn from(mut error: hocon::Error) -> Self {
        // The message already gives the position and reason. Move the I/O error out, so that it
        // appears only once in the error chain.
        let source = error.source.take();
        Self::Unreadable(error, source)
    }
}

impl NodeConfiguration {
    /// Returns the number of writers that commit in parallel on PostgreSQL. A notary has one, because
    /// its decisions share a lock.
    pub fn writers(&self) -> usize {
        self.database.writers.filter(|_| self.notary.is_none()).unwrap_or(1)
    }

    /// Returns how the node's instances share its work. A single instance counts as hot-cold.
    pub fn mode(&self) -> Mode {
        self.mutual_exclusion.mode
    }

    /// Returns the settings that concern the node's private keys and certificates.
    pub fn key_options(&self) -> KeyOptions<'_> {
        KeyOptions {
            directory: &self.certificates_directory,
            legal_name: &self.my_legal_name,
            notary_service: self.notary_service(),
            key_store_password: Some(&self.key_store_password),
            trust_store_password: Some(&self.trust_store_password),
            crypto_services: Some(&self.crypto_services),
            dev_mode: self.dev_mode,
        }
    }

    /// Returns the keys and settings from which this node builds its own node info.
    pub fn local_node_info<'a>(&'a self, keys: &'a NodeKeys) -> LocalNodeInfo<'a> {
        LocalNodeInfo {
            keys,
            addresses: &self.advertised_addresses,
            provides_notary_service: self.notary_service().is_some(),
        }
    }

    fn notary_service(&self) -> Option<&X500Name> {
        self.notary.as_ref()?.service_legal_name.as_ref()
    }

    /// Returns the ordering channel's settings, if this node is a worker of a notary cluster.
    pub fn notary_ordering(&self) -> Option<&OrderingConfiguration> {
        self.notary.as_ref()?.ordering.as_ref()
    }

    /// Returns whether `database` is the one in which this node records spent states as a notary.
    /// A worker's own database may also be the shared one. The replica in a notary cluster does not
    /// count, because the ordering channel can rebuild it.
    pub fn holds_spent_states(&self, database: &quorate_storage::Options) -> bool {
        self.notary.as_ref().is_some_and(|notary| {
            let shared = notary.shared_database.as_ref();
            let spent = shared.unwrap_or(&self.database).store_options();
            notary.ordering.is_none()
                && spent.url.to_string() == database.url.to_string()
                && spent.postgres_schema() == database.postgres_schema()
        })
    }

    /// Loads a node's configuration from `file`, or from `node.conf` in `base_directory` if `file`
    /// is `None`.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or contains invalid settings.
    pub fn load(
        base_directory: &Path,
        file: Option<&Path>,
        options: &LoadOptions,
    ) -> Result<Self, ConfigurationError> {
        let path = file.map_or_else(|| base_directory.join(FILE_NAME), Path::to_owned);
        let variables = substitution_variables(&options.environment, base_directory);
        let (tree, files) = hocon::parse_file_and_list(&path, &variables)?;
        let mut configuration = Self::from_tree(tree, base_directory, options)?;
        configuration.findings.files.splice(..0, files);
        if file.is_some() {
            // Commands suggested in error messages must read the same file, from any working
            // directory.
            let path = std::path::absolute(&path).unwrap_or(path);
            let file = format!(" -f {}", path.display());
            configuration.database.command_args.push_str(&file);
            let notary = configuration.notary.as_mut();
            if let Some(shared) = notary.and_then(|notary| notary.shared_database.as_mut()) {
                shared.command_args.push_str(&file);
            }
        }
        Ok(configuration)
    }

    /// Parses a configuration from `text`. `source` is the name used for the text in error
    /// messages.
    ///
    /// # Errors
    /// Returns an error if the text is malformed or contains invalid settings.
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

    /// Formats the effective configuration, one key per line with the origin of its value. Secrets
    /// are redacted.
    pub fn describe(&self) -> String {
        self.findings.describe()
    }

    fn from_tree(
        tree: Value,
        base: &Path,
        options: &LoadOptions,
    ) -> Result<Self, ConfigurationError> {
        let report = Report::new(options.on_unknown_keys);
        let mut tree = expand_dotted_keys(tree);
        app_files::include(&mut tree, base, &options.environment, &report)?;
        apply_environment(&mut tree, &options.environment, &options.reserved_variables, &report);
        let mut obfuscated_keys = BTreeSet::new();
        let key = options.obfuscation.as_deref();
        deobfuscate(&mut tree, "", key, &report, &mut obfuscated_keys);
        let root = Section::root(&tree, &report);
        let decoded = decode(&root, &report, base, options);
        root.finish();
        let mut findings = report.finish()?;
        for setting in &mut findings.settings {
            // A value that was obfuscated is secret, whatever its key.
            let is_secret =
                |path: &String| *path == setting.key || includes_path(&setting.key, path);
            if obfuscated_keys.iter().any(is_secret) {
                setting.value = REDACTED.to_owned();
            }
        }
        // Every missing value is reported as a problem, so `finish` has failed if there is one.
        let configuration = decoded.expect("a configuration without problems is complete");
        Ok(Self { findings, ..configuration })
    }
}

/// Returns whether the value of the setting `key` is or contains the value at `path`, which has no
/// array indexes.
fn includes_path(key: &str, path: &str) -> bool {
    let mut names = key.split('.').map(|name| name.split('[').next());
    let mut path = path.split('.');
    names.all(|name| name == path.next())
}

/// Decrypts every obfuscated configuration string in place and adds its key path to
/// `obfuscated_keys`.
fn deobfuscate(
    value: &mut Value,
    path: &str,
    key: Option<&ObfuscationKey>,
    report: &Report,
    obfuscated_keys: &mut BTreeSet<String>,
) {
    let origin = &value.origin;
    let report_problem = |reason: &str| report.add_problem(Some(origin.clone()), path, reason);
    match &mut value.kind {
        Kind::Object(members) => {
            for (name, member) in members {
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                deobfuscate(member, &path, key, report, obfuscated_keys);
            }
        }
        Kind::Array(elements) => {
            for element in elements {
                deobfuscate(element, path, key, report, obfuscated_keys);
            }
        }
        Kind::String(text) if obfuscation::is_marked(text) => report_problem(
            "is marked for obfuscation but is still plain text; run quorate node obfuscate-config",
        ),
        Kind::String(text) if obfuscation::is_obfuscated(text) => match key {
            None => report_problem(
                "is obfuscated; set the seed and passphrase in CONFIG_OBFUSCATION_SEED and \
                 CONFIG_OBFUSCATION_PASSPHRASE",
            ),
            Some(key) => match key.reveal(text) {
                Ok(revealed) => {
                    *text = revealed.to_string();
                    report.add_secret(Secret::new(text.as_str()));
                    obfuscated_keys.insert(path.to_owned());
                }
                Err(error) => report_problem(&error.to_string()),
            },
        },
        _ => {}
    }
}

/// Decodes all of `node.conf`. Returns `None` only if it has recorded a configuration error.
fn decode(
    root: &Section<'_>,
    report: &Report,
    base: &Path,
    options: &LoadOptions,
) -> Option<NodeConfiguration> {
    let my_legal_name = root.required::<X500Name>(
        "myLegalName",
        "set it to a legal name such as \"O=PartyA, L=London, C=GB\"",
    );
    let configured_dev_mode = root.boolean_or("devMode", false);
    let dev_mode = options.dev_mode.unwrap_or(configured_dev_mode);
    let built_in_apps = built_in_apps(root, &options.built_in_apps, dev_mode);
    root.accept_unprotected(dev_mode);
    let crl_policy = crl_policy(root);
    let cordapps = cordapps::decode(root);
    let app_settings = apps::decode(root);
    let http_endpoints = http_endpoints::decode(root, base);

    let p2p = root.required::<NetworkHostAndPort>(
        "p2pAddress",
        "set it to the address at which peers reach this node",
    );
    let additional = root.parsed_list::<NetworkHostAndPort>("additionalP2PAddresses");
    let check_p2p_addresses = root.boolean_or("checkP2PAddresses", true);
    let has_broker = root.boolean_or("messagingServerExternal", false);
    let listen = match has_broker {
        true => None,
        false => root.parsed::<NetworkHostAndPort>("messagingServerAddress"),
    };
    let advertised: Vec<_> = p2p.iter().cloned().chain(additional).collect();
    for (index, address) in advertised.iter().enumerate() {
        let key = if index == 0 { "p2pAddress" } else { "additionalP2PAddresses" };
        if is_wildcard(address) {
            let reason = format!(
                "{address} is a wildcard address, but peers need a real address to connect to"
            );
            root.report_problem(key, reason);
        }
        if advertised[..index].contains(address) {
            root.report_problem(key, format!("{address} is listed twice"));
        }
    }
    if advertised.len() > MAX_ADVERTISED_ADDRESSES {
        root.report_problem(
            "additionalP2PAddresses",
            format!("has more than {MAX_ADVERTISED_ADDRESSES} addresses"),
        );
    }
    let listen_key = match &listen {
        Some(_) => "messagingServerAddress",
        None => "p2pAddress",
    };
    let p2p_listen =
        listen.or_else(|| NetworkHostAndPort::new("0.0.0.0", p2p.as_ref()?.port()).ok());

    let rpc = rpc::decode_settings(root, base);
    let oidc = oidc::decode(root, base);
    let web_address = root.parsed::<NetworkHostAndPort>("webAddress");
    let operations = root.section("operations");
    let operations_address = operations.parsed::<NetworkHostAndPort>("address");
    let operations_token =
        decode_token(&operations, operations_address.as_ref().map(NetworkHostAndPort::host));
    let operations_proxies = rpc::trusted_proxies(&operations);
    // The operations port serves the console, which matters only if there are users.
    let has_users = ["rpcUsers", "security", "oidc"].into_iter().any(|key| root.has(key));
    let console_address = operations_address.as_ref().filter(|_| has_users);
    let is_exposed = [
        rpc.check_listener(root, "rpcSettings", rpc.address.as_ref()),
        rpc.check_listener(root, "webAddress", web_address.as_ref()),
        rpc.check_listener(&operations, "address", console_address),
        !rpc.trusted_proxies.is_empty(),
        !operations_proxies.is_empty(),
    ];
    let rpc_users = rpc::users(root, is_exposed.contains(&true));
    operations.finish();

    let password = |key, development| password(root, key, dev_mode, development);
    let key_store_password = password("keyStorePassword", DEVELOPMENT_KEY_STORE_PASSWORD);
    let trust_store_password = password("trustStorePassword", DEVELOPMENT_TRUST_STORE_PASSWORD);
    let certificates = root.text_or("certificatesDirectory", "certificates");
    let parameters = root.text("networkParametersPath");
    let network_services = network_services::decode(root, base);
    let email_address = root.text("emailAddress");

    let mut database = database::decode(root, base, dev_mode);
    let mut notary = notary::decode(root, base, dev_mode, my_legal_name.as_ref());
    let enterprise = root.section("enterpriseConfiguration");
    let mutual_exclusion = availability::decode(root, &enterprise, options, base);
    if let Some((database, settings)) = database.as_ref().zip(mutual_exclusion.as_ref())
        && settings.mode != Mode::HotCold
        && matches!(&database.url, DatabaseUrl::Sqlite { path } if path.parent() == Some(base))
    {
        root.report_warning(
            "highAvailability",
            "the database is a file in this instance's base directory, so a copy of the directory \
             would run as a second node with the same keys; set \
             dataSourceProperties.dataSource.url to a database that all instances share",
        );
    }
    let forwarding_address =
        mutual_exclusion.as_ref().and_then(|it| it.forwarding_address.as_ref());
    check_distinct_ports(
        root,
        &[
            (listen_key, p2p_listen.as_ref().filter(|_| !has_broker)),
            ("rpcSettings", rpc.address.as_ref()),
            ("webAddress", web_address.as_ref()),
            ("operations", operations_address.as_ref()),
            ("highAvailability", forwarding_address),
        ],
    );
    if notary.is_some() && database.as_ref().is_some_and(|it| it.writers.is_some()) {
        root.report_warning("database", "`writers` has no effect: a notary has one writer");
    }
    let read_only = enterprise.boolean_or("readOnlyMode", false);
    let shared = notary.as_mut().and_then(|notary| notary.shared_database.as_mut());
    for database in database.iter_mut().chain(shared) {
        database.read_only = read_only;
        if let Some(lease) = mutual_exclusion.as_ref().filter(|lease| lease.enabled) {
            database.lease_intervals = (lease.update_interval, lease.wait_interval);
        }
    }
    let external_bridge = firewall::decode(root, &enterprise, has_broker, base);
    let events_to_record = maintenance::events_to_record(&enterprise);
    let maintenance = maintenance::decode_mode(&enterprise);
    let crypto_services = crypto_service::decode(root, &enterprise, report, base, options);
    let mode = mutual_exclusion.as_ref().map(|settings| settings.mode);
    if mode == Some(Mode::HotHot) && notary.as_ref().is_some_and(|it| it.ordering.is_some()) {
        root.report_problem(
            "highAvailability",
            "a worker of a notary cluster (notary.ordering) cannot run hot-hot; remove the mode, \
             and add workers with `quorate notary cluster add-worker` instead",
        );
    }
    let pause_all_flows = pause_all_flows(root, &enterprise, mode);
    enterprise.finish();
    let flow_timeout = flow_timeout(root);
    let soft_lock_timeout = root.duration_or(
        "softLockTimeout",
        "milliseconds",
        DEFAULT_SOFT_LOCK_TIMEOUT,
        Duration::ZERO..=Duration::from_secs(86_400),
    );
    let backchain_limits = backchain_limits(root);
    let flow_monitor = flow_monitor(root);
    let node_info_poll_interval = root.duration_or(
        "additionalNodeInfoPollingFrequencyMsec",
        "milliseconds",
        DEFAULT_NODE_INFO_POLL_INTERVAL,
        Duration::from_millis(100)..=Duration::from_secs(3600),
    );
    let finished_flow_retention = maintenance::finished_flow_retention(root);
    let flow_history = maintenance::flow_history(root);
    let notary_health_check = maintenance::notary_health_check(root);
    let telemetry = telemetry(root);
    let logging = logging(root);
    foreign::decode(root);

    Some(NodeConfiguration {
        base_directory: base.to_owned(),
        my_legal_name: my_legal_name?,
        dev_mode,
        crl_policy,
        built_in_apps,
        cordapps,
        app_settings,
        http_endpoints,
        advertised_addresses: advertised,
        check_p2p_addresses,
        p2p_listen: p2p_listen?,
        rpc,
        rpc_users,
        oidc,
        web_address,
        operations_address,
        operations_token,
        operations_proxies,
        certificates_directory: base.join(certificates),
        network_services,
        email_address,
        parameters_directory: parameters.map_or_else(|| base.to_owned(), |path| base.join(path)),
        key_store_password: key_store_password?,
        trust_store_password: trust_store_password?,
        database: database?,
        notary,
        mutual_exclusion: mutual_exclusion?,
        read_only,
        external_bridge,
        events_to_record,
        maintenance,
        finished_flow_retention,
        flow_history,
        crypto_services,
        flow_timeout,
        soft_lock_timeout,
        backchain_limits,
        flow_monitor,
        pause_all_flows,
        node_info_poll_interval,
        notary_health_check,
        telemetry,
        logging,
        findings: DecodeSummary::default(),
    })
}

fn built_in_apps(root: &Section<'_>, known: &[String], dev_mode: bool) -> Option<Vec<String>> {
    const KEY: &str = "builtInApps";
    if !root.has(KEY) {
        let default = if dev_mode { known } else { &[] };
        root.record_setting(KEY, format!("[{}]", default.join(", ")));
        return dev_mode.then(|| known.to_vec());
    }
    let names = root.texts(KEY);
    for name in names.iter().filter(|name| !known.contains(name)) {
        let known = known.join(", ");
        let reason =
            format!("'{name}' is not a built-in application; the valid names are: {known}");
        root.report_problem(KEY, reason);
    }
    Some(names)
}

fn crl_policy(root: &Section<'_>) -> CrlPolicy {
    const PERIOD: &str = "crlSoftFailPeriod";
    if !root.boolean_or("crlCheckSoftFail", true) {
        root.warn_ignored(PERIOD, "crlCheckSoftFail is false");
        return CrlPolicy::Strict;
    }
    let range = Duration::ZERO..=Duration::from_hours(365 * 24);
    CrlPolicy::SoftFail(root.duration_or(PERIOD, "seconds", DEFAULT_CRL_SOFT_FAIL_PERIOD, range))
}

fn is_wildcard(address: &NetworkHostAndPort) -> bool {
    matches!(address.host(), "0.0.0.0" | "::")
}

/// Reports a problem if two of the node's listeners would bind the same port.
fn check_distinct_ports(root: &Section<'_>, listeners: &[(&str, Option<&NetworkHostAndPort>)]) {
    for (index, (key, address)) in listeners.iter().enumerate() {
        let Some(address) = address else { continue };
        for (other_key, other) in &listeners[..index] {
            let Some(other) = other else { continue };
            let overlaps =
                address.host() == other.host() || is_wildcard(address) || is_wildcard(other);
            let port = address.port();
            if overlaps && port == other.port() {
                let reason = format!(
                    "port {port} is also used by `{other_key}`; give each a different port"
                );
                root.report_problem(key, reason);
            }
        }
    }
}

fn password(
    root: &Section<'_>,
    key: &str,
    dev_mode: bool,
    development_password: &str,
) -> Option<Secret> {
    match root.store_password(key) {
        Some(password) if password.is_empty() => {
            root.report_problem(key, "is empty; choose a password");
            None
        }
        Some(password) => Some(password),
        None if dev_mode => Some(Secret::new(development_password)),
        None => {
            let reason =
                "is missing; choose a password, or set devMode = true for a development network";
            root.report_problem(key, reason);
            None
        }
    }
}

/// Decodes `smmStartMode`, which Corda configurations set either at the top level or in
/// `enterpriseConfiguration`.
fn pause_all_flows(root: &Section<'_>, enterprise: &Section<'_>, mode: Option<Mode>) -> bool {
    const KEY: &str = "smmStartMode";
    let section = if enterprise.has(KEY) {
        if root.has(KEY) {
            root.report_problem(
                KEY,
                "is also set as enterpriseConfiguration.smmStartMode; keep one of the two",
            );
        }
        enterprise
    } else {
        root
    };
    match section.text_or(KEY, "Normal").to_ascii_lowercase().as_str() {
        "normal" => false,
        "safe" if mode == Some(Mode::HotHot) => {
            let reason = "cannot be Safe in hot-hot, because other instances may be running the \
                 flows; remove it, or stop all instances and start one in hot-cold";
            section.report_problem(KEY, reason);
            false
        }
        "safe" => true,
        _ => {
            section.report_problem(KEY, "must be Normal or Safe");
            false
        }
    }
}

fn flow_timeout(root: &Section<'_>) -> FlowTimeout {
    let section = root.section("flowTimeout");
    let defaults = FlowTimeout::default();
    let timeout = section.duration_or(
        "timeout",
        "milliseconds",
        defaults.timeout,
        Duration::from_millis(10)..=Duration::from_secs(86_400),
    );
    let restarts = u64::from(defaults.max_restart_count);
    let max_restart_count = section.integer_or("maxRestartCount", restarts, 0..=1_000_000) as u32;
    let mut backoff_base = section.parsed_or::<f64>("backoffBase", defaults.backoff_base);
    if !(1.0..=100.0).contains(&backoff_base) {
        section.report_problem("backoffBase", "must be a number from 1 to 100");
        backoff_base = defaults.backoff_base;
    }
    section.finish();
    FlowTimeout { timeout, max_restart_count, backoff_base }
}

fn backchain_limits(root: &Section<'_>) -> BackchainLimits {
    let section = root.section("backchain");
    let defaults = BackchainLimits::default();
    let count = defaults.max_transactions;
    let staged = defaults.max_staged_bytes_per_peer;
    // A longer backchain could exceed `MAX_ROUNDS`, the fixed limit on the rounds of a transfer.
    let limits = BackchainLimits {
        max_transactions: section.integer_or("maxTransactions", count, 100..=4_000_000),
        max_bytes: section.bytes_or("maxBytes", defaults.max_bytes, 1 << 20..=4 << 30),
        max_staged_bytes_per_peer: section.bytes_or(
            "maxStagedBytesPerPeer",
            staged,
            1 << 20..=1 << 40,
        ),
    };
    section.finish();
    limits
}

fn flow_monitor(root: &Section<'_>) -> FlowMonitorOptions {
    let duration = |key| {
        let range = Duration::from_millis(100)..=Duration::from_secs(30 * 86_400);
        root.duration_or(key, "milliseconds", Duration::from_secs(60), range)
    };
    FlowMonitorOptions {
        period: duration("flowMonitorPeriodMillis"),
        threshold: duration("flowMonitorSuspensionLoggingThresholdMillis"),
    }
}

fn telemetry(root: &Section<'_>) -> Option<Endpoint> {
    let section = root.section("telemetry");
    let on = section.boolean_or("openTelemetryEnabled", false);
    let endpoint = section.parsed::<Endpoint>("endpoint");
    for key in ["spanStartEndEventsEnabled", "copyBaggageToTags", "simpleLogTelemetryEnabled"] {
        section.note_unneeded(
            key,
            "each span is sent once, when it finishes, and only to the collector",
        );
    }
    if on && endpoint.is_none() && !section.has("endpoint") {
        section.report_warning(
            "endpoint",
            "is missing, so no spans are sent; set it to the address of a collector, such as \
             \"http://127.0.0.1:4318\"",
        );
    }
    let endpoint = endpoint.filter(|_| on);
    if endpoint.as_ref().is_some_and(|endpoint| !endpoint.is_loopback()) {
        section.report_unprotected("endpoint", Unprotected::TELEMETRY_WITHOUT_TLS);
    }
    section.finish();
    endpoint
}

fn logging(root: &Section<'_>) -> LoggingConfiguration {
    let section = root.section("logging");
    let spec = section.parsed_or::<LogSpec>("level", LogSpec::default());
    let max_file_bytes =
        section.bytes_or("maxFileSize", DEFAULT_MAX_FILE_BYTES, 64 * 1024..=1 << 40);
    let max_audit_file_bytes = section.bytes_or("maxAuditFileSize", 1 << 40, 1 << 20..=1 << 40);
    let kept_files =
        section.integer_or("keptFiles", u64::from(DEFAULT_MAX_ROTATED_FILES), 1..=1000) as u32;
    let json = section.boolean_or("json", false);
    section.finish();
    LoggingConfiguration { spec, max_file_bytes, max_audit_file_bytes, kept_files, json }
}

#[cfg(test)]
mod tests;
