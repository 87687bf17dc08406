//! Maps the configuration file to [`Options`]. Defines every key, applies its default, and produces
//! Fabric's log messages about defaults.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use quorate_consensus::{DEFAULT_WAL_BYTES, MIN_WAL_BYTES};

use super::tree::{Diagnostics, Section, YamlNode};
use super::{
    Ack, Admin, Authentication, Bccsp, BootstrapMethod, CONFIG_DIRECTORIES, CONFIG_FILE,
    CONFIG_PATH_VARIABLE, ChannelParticipation, Cluster, ClusterListener, Consensus, Debug,
    FileLedger, General, Keepalive, LoadedConfig, LogFormat, MAX_CONFIG_BYTES, Metrics,
    MetricsProvider, Operations, Options, OptionsError, Profile, Quorate, Statsd, StatsdNetwork,
    Throttling, Tls,
};

/// The maximum of Go's 64-bit `int`. Settings that gRPC stores as `int32` use `MAX_INT32` instead.
const MAX_INT: u64 = i64::MAX as u64;
const MAX_INT32: u64 = i32::MAX as u64;

/// The top-level sections. An `ORDERER_<SECTION>_…` variable is certainly meant for the orderer.
const SECTIONS: [&str; 10] = [
    "General",
    "FileLedger",
    "Debug",
    "Consensus",
    "Operations",
    "Metrics",
    "ChannelParticipation",
    "Admin",
    "Quorate",
    "Kafka",
];

/// Finds `orderer.yaml` and parses it with [`parse`]. Searches the directory named by
/// [`CONFIG_PATH_VARIABLE`] or, if that is unset, [`CONFIG_DIRECTORIES`].
///
/// # Errors
/// Returns an error if the file is missing, unreadable or not valid YAML, or if it contains invalid
/// settings.
pub fn load(environment: &BTreeMap<String, String>) -> Result<LoadedConfig, OptionsError> {
    let directories: Vec<PathBuf> = match environment.get(CONFIG_PATH_VARIABLE) {
        Some(path) if !path.is_empty() => vec![PathBuf::from(path)],
        _ => CONFIG_DIRECTORIES.iter().map(PathBuf::from).collect(),
    };
    for dir in &directories {
        let path = dir.join(CONFIG_FILE);
        let unreadable = |source| OptionsError::Unreadable {
            path: path.clone(),
            source,
        };
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => return Err(unreadable(error)),
        };
        let mut text = String::new();
        file.take(MAX_CONFIG_BYTES + 1)
            .read_to_string(&mut text)
            .map_err(unreadable)?;
        if text.len() as u64 > MAX_CONFIG_BYTES {
            return Err(OptionsError::Yaml {
                path,
                reason: format!("the file exceeds the limit of {MAX_CONFIG_BYTES} bytes"),
            });
        }
        // Relative paths are joined to this directory and must stay valid if the working directory
        // changes.
        let dir = std::path::absolute(dir).map_err(unreadable)?;
        return parse(&text, &dir, environment);
    }
    let searched: Vec<String> = directories
        .iter()
        .map(|dir| dir.display().to_string())
        .collect();
    Err(OptionsError::NotFound {
        searched: searched.join(", "),
    })
}

/// Parses the text of a configuration file located in `dir`, and applies the `ORDERER_…` overrides
/// from `environment`. Relative paths are resolved against `dir`.
///
/// # Errors
/// Returns an error if the text is not valid YAML or contains invalid settings. The error lists all
/// invalid settings.
pub fn parse(
    text: &str,
    dir: &Path,
    environment: &BTreeMap<String, String>,
) -> Result<LoadedConfig, OptionsError> {
    let file = dir.join(CONFIG_FILE);
    let tree: Option<YamlNode> =
        serde_saphyr::from_str(text).map_err(|error| OptionsError::Yaml {
            path: file.clone(),
            // Omit the source excerpt around the error, which may contain a PIN.
            reason: first_line(&error.to_string()),
        })?;
    let diagnostics = Diagnostics::new(dir, environment);
    let root = Section::new(&diagnostics, String::new(), tree.unwrap_or(YamlNode::Null));
    let options = parse_options(&diagnostics, &root);
    root.reject_unknown_keys();
    diagnostics.warn_about_unknown_variables(&SECTIONS);
    match diagnostics.finish() {
        Ok(notices) => Ok(LoadedConfig {
            options,
            file,
            notices,
        }),
        Err(problems) => Err(OptionsError::Invalid { problems }),
    }
}

fn first_line(text: &str) -> String {
    text.lines()
        .find(|line| !line.trim().is_empty())
        .unwrap_or("unknown error")
        .trim()
        .to_owned()
}

fn parse_options(diagnostics: &Diagnostics<'_>, root: &Section<'_>) -> Options {
    let general = general(diagnostics, root.section("General"));
    let file_ledger = file_ledger(diagnostics, root.section("FileLedger"));
    if root.has("Kafka") {
        diagnostics.warn(
            "the section Kafka is ignored: Kafka-based ordering is not supported; remove the \
             section from the configuration",
        );
    }
    let debug = {
        let section = root.section("Debug");
        let debug = Debug {
            broadcast_trace_dir: section.path("BroadcastTraceDir"),
            deliver_trace_dir: section.path("DeliverTraceDir"),
        };
        section.reject_unknown_keys();
        debug
    };
    let consensus = consensus(root.section("Consensus"), &file_ledger);
    let operations = {
        let section = root.section("Operations");
        let operations = Operations {
            listen_address: section.text_or("ListenAddress", &Operations::default().listen_address),
            tls: tls(section.section("TLS")),
        };
        section.reject_unknown_keys();
        operations
    };
    let metrics = metrics(root.section("Metrics"));
    let channel_participation = {
        let section = root.section("ChannelParticipation");
        let defaults = ChannelParticipation::default();
        let participation = ChannelParticipation {
            enabled: section.boolean("Enabled"),
            max_request_body_size: narrow_int(section.size_or(
                "MaxRequestBodySize",
                u64::from(u32::MAX),
                u64::from(defaults.max_request_body_size),
            )),
        };
        section.reject_unknown_keys();
        participation
    };
    let admin = {
        let section = root.section("Admin");
        let admin = Admin {
            listen_address: section.text_or("ListenAddress", &Admin::default().listen_address),
            tls: tls(section.section("TLS")),
        };
        // Fabric rejects this too. The admin API has no other authentication, so TLS without client
        // certificates would give a false sense of security.
        if admin.tls.enabled && !admin.tls.client_auth_required {
            section.reject(
                "TLS.ClientAuthRequired",
                "must be true when Admin.TLS is enabled, or any client could join and remove channels",
            );
        }
        section.reject_unknown_keys();
        admin
    };
    let quorate = quorate(root.section("Quorate"));
    Options {
        general,
        file_ledger,
        debug,
        consensus,
        operations,
        metrics,
        channel_participation,
        admin,
        quorate,
    }
}

fn general(diagnostics: &Diagnostics<'_>, section: Section<'_>) -> General {
    let defaults = General::default();
    let listen_address = section.text_or_log_default("ListenAddress", &defaults.listen_address);
    let listen_port = match narrow_int::<u16>(section.number("ListenPort", u64::from(u16::MAX))) {
        0 => {
            section.log_default("ListenPort", &defaults.listen_port);
            defaults.listen_port
        }
        port => port,
    };
    let (bootstrap_method, bootstrap_file) = bootstrap(diagnostics, &section);
    let general = General {
        listen_address,
        listen_port,
        tls: tls(section.section("TLS")),
        cluster: cluster(section.section("Cluster")),
        keepalive: keepalive(section.section("Keepalive")),
        connection_timeout: section.duration_or("ConnectionTimeout", defaults.connection_timeout),
        max_recv_msg_size: narrow_int(section.size_or(
            "MaxRecvMsgSize",
            MAX_INT32,
            u64::from(defaults.max_recv_msg_size),
        )),
        max_send_msg_size: narrow_int(section.size_or(
            "MaxSendMsgSize",
            MAX_INT32,
            u64::from(defaults.max_send_msg_size),
        )),
        bootstrap_method,
        bootstrap_file,
        profile: profile(diagnostics, section.section("Profile")),
        local_msp_dir: {
            let configured = section.path("LocalMSPDir");
            configured.unwrap_or_else(|| {
                section.log_default("LocalMSPDir", &defaults.local_msp_dir.display());
                diagnostics.dir().join(&defaults.local_msp_dir)
            })
        },
        local_msp_id: section.text_or_log_default("LocalMSPID", &defaults.local_msp_id),
        bccsp: bccsp(section.section("BCCSP")),
        authentication: authentication(section.section("Authentication")),
        throttling: throttling(section.section("Throttling")),
    };
    // Fabric v3's settings for the reconnection backoff between orderers. Quorate uses its own
    // backoff.
    if section.has("Backoff") {
        diagnostics.info(
            "General.Backoff is ignored: connections to an unreachable orderer are retried \
             within seconds",
        );
    }
    section.reject_unknown_keys();
    general
}

/// Reads the bootstrap method and file, from the current keys or from their Fabric v1 equivalents.
fn bootstrap(diagnostics: &Diagnostics<'_>, section: &Section<'_>) -> (BootstrapMethod, PathBuf) {
    const METHODS: [(&str, BootstrapMethod); 2] = [
        ("file", BootstrapMethod::File),
        ("none", BootstrapMethod::None),
    ];
    let old_method = section.text("GenesisMethod");
    let method = if section.text("BootstrapMethod").is_empty() && !old_method.is_empty() {
        diagnostics.warn("General.GenesisMethod should be replaced by General.BootstrapMethod");
        section.choice("GenesisMethod", &METHODS)
    } else {
        section.choice("BootstrapMethod", &METHODS)
    };
    let old_file = section.path("GenesisFile");
    let file = match (section.path("BootstrapFile"), old_file) {
        (Some(file), _) => file,
        (None, Some(old)) => {
            diagnostics.warn("General.GenesisFile should be replaced by General.BootstrapFile");
            old
        }
        (None, None) => diagnostics.dir().join(General::default().bootstrap_file),
    };
    (method, file)
}

fn tls(section: Section<'_>) -> Tls {
    let tls = Tls {
        enabled: section.boolean("Enabled"),
        private_key: section.path("PrivateKey"),
        certificate: section.path("Certificate"),
        root_cas: section.paths("RootCAs"),
        client_auth_required: section.boolean("ClientAuthRequired"),
        client_root_cas: section.paths("ClientRootCAs"),
        handshake_time_shift: section.duration("TLSHandshakeTimeShift"),
    };
    if tls.enabled {
        for (key, file) in [
            ("Certificate", &tls.certificate),
            ("PrivateKey", &tls.private_key),
        ] {
            if file.is_none() {
                section.reject(
                    key,
                    "is not set, but TLS is enabled in this section; specify the PEM file or \
                     disable TLS",
                );
            }
        }
    }
    section.reject_unknown_keys();
    tls
}

fn cluster(section: Section<'_>) -> Cluster {
    let defaults = Cluster::default();
    let count = |key: &'static str, default: u32| match section.number(key, MAX_INT32) {
        0 => default,
        count => narrow_int(count),
    };
    // Accept and ignore this key, which Fabric v3 uses only for BFT channels.
    section.has("ReplicationPolicy");
    let cluster = Cluster {
        listen_address: section.text("ListenAddress"),
        listen_port: narrow_int(section.number("ListenPort", u64::from(u16::MAX))),
        server_certificate: section.path("ServerCertificate"),
        server_private_key: section.path("ServerPrivateKey"),
        client_certificate: section.path("ClientCertificate"),
        client_private_key: section.path("ClientPrivateKey"),
        root_cas: section.paths("RootCAs"),
        dial_timeout: section.duration_or("DialTimeout", defaults.dial_timeout),
        rpc_timeout: section.duration_or("RPCTimeout", defaults.rpc_timeout),
        replication_buffer_size: section.size_or(
            "ReplicationBufferSize",
            MAX_INT,
            defaults.replication_buffer_size,
        ),
        replication_pull_timeout: section.duration_or(
            "ReplicationPullTimeout",
            // Fabric's documentation uses this name for the setting.
            section.duration_or("PullTimeout", defaults.replication_pull_timeout),
        ),
        replication_retry_timeout: section.duration_or(
            "ReplicationRetryTimeout",
            defaults.replication_retry_timeout,
        ),
        replication_background_refresh_interval: section.duration_or(
            "ReplicationBackgroundRefreshInterval",
            defaults.replication_background_refresh_interval,
        ),
        replication_max_retries: count("ReplicationMaxRetries", defaults.replication_max_retries),
        send_buffer_size: count("SendBufferSize", defaults.send_buffer_size),
        cert_expiration_warning_threshold: section.duration_or(
            "CertExpirationWarningThreshold",
            defaults.cert_expiration_warning_threshold,
        ),
        tls_handshake_time_shift: section.duration("TLSHandshakeTimeShift"),
    };
    section.reject_unknown_keys();
    cluster
}

fn keepalive(section: Section<'_>) -> Keepalive {
    let keepalive = Keepalive {
        server_min_interval: section.duration("ServerMinInterval"),
        server_interval: section.duration("ServerInterval"),
        server_timeout: section.duration("ServerTimeout"),
    };
    section.reject_unknown_keys();
    keepalive
}

fn profile(diagnostics: &Diagnostics<'_>, section: Section<'_>) -> Profile {
    let profile = Profile {
        enabled: section.boolean("Enabled"),
        address: section.text_or("Address", &Profile::default().address),
    };
    if profile.enabled {
        diagnostics.warn("General.Profile is ignored: Quorate does not include Go's profiler");
    }
    section.reject_unknown_keys();
    profile
}

/// Reads the `BCCSP` section. Unknown keys cause only a warning, because the valid keys differ
/// between Fabric builds.
fn bccsp(section: Section<'_>) -> Bccsp {
    let provider = section.text_or("Default", "SW");
    if !provider.eq_ignore_ascii_case("SW") {
        section.reject(
            "Default",
            &format!(
                "is `{}`, but only SW is supported: private keys must be files in the MSP \
                 directory",
                provider.escape_debug()
            ),
        );
    }
    section.has("PKCS11");
    let software = section.section("SW");
    let hash = software.text_or("Hash", "SHA2");
    let security = software.number("Security", MAX_INT32);
    if !hash.eq_ignore_ascii_case("SHA2") || !matches!(security, 0 | 256) {
        software.reject(
            "Hash",
            &format!(
                "and Security are `{}` and {security}, but only SHA2 and 256 are supported",
                hash.escape_debug()
            ),
        );
    }
    let store = software.section("FileKeyStore");
    let bccsp = Bccsp {
        key_store: store.path("KeyStore"),
    };
    store.warn_about_unknown_keys();
    software.warn_about_unknown_keys();
    section.warn_about_unknown_keys();
    bccsp
}

fn authentication(section: Section<'_>) -> Authentication {
    let defaults = Authentication::default();
    let time_window = section.duration("TimeWindow");
    let authentication = Authentication {
        time_window: if time_window.is_zero() {
            section.log_default("TimeWindow", &"15m0s");
            defaults.time_window
        } else {
            time_window
        },
        no_expiration_checks: section.boolean("NoExpirationChecks"),
    };
    section.reject_unknown_keys();
    authentication
}

fn throttling(section: Section<'_>) -> Throttling {
    let throttling = Throttling {
        rate: narrow_int(section.number("Rate", MAX_INT32)),
        inactivity_timeout: section.duration_or(
            "InactivityTimeout",
            Throttling::default().inactivity_timeout,
        ),
    };
    section.reject_unknown_keys();
    throttling
}

fn file_ledger(diagnostics: &Diagnostics<'_>, section: Section<'_>) -> FileLedger {
    let location = section.path("Location").unwrap_or_else(|| {
        let default = FileLedger::default().location;
        section.log_default("Location", &default.display());
        default
    });
    if !section.text("Prefix").is_empty() {
        diagnostics.warn(
            "FileLedger.Prefix is ignored: ledgers in temporary directories are not supported",
        );
    }
    section.reject_unknown_keys();
    FileLedger { location }
}

/// Reads the `Consensus` section. Unknown keys cause only a warning, because Fabric passes this
/// section to consensus plugins, which ignore them.
fn consensus(section: Section<'_>, file_ledger: &FileLedger) -> Consensus {
    let consensus = Consensus {
        wal_dir: section
            .path("WALDir")
            .unwrap_or_else(|| file_ledger.location.join("etcdraft/wal")),
        snap_dir: section
            .path("SnapDir")
            .unwrap_or_else(|| file_ledger.location.join("etcdraft/snapshot")),
        eviction_suspicion: section
            .duration_or("EvictionSuspicion", Consensus::default().eviction_suspicion),
        tick_interval_override: Some(section.duration("TickIntervalOverride"))
            .filter(|interval| !interval.is_zero()),
    };
    section.warn_about_unknown_keys();
    consensus
}

fn metrics(section: Section<'_>) -> Metrics {
    let provider = section.choice(
        "Provider",
        &[
            ("disabled", MetricsProvider::Disabled),
            ("prometheus", MetricsProvider::Prometheus),
            ("statsd", MetricsProvider::Statsd),
        ],
    );
    let defaults = Statsd::default();
    let statsd_section = section.section("Statsd");
    let statsd = Statsd {
        network: statsd_section.choice(
            "Network",
            &[("udp", StatsdNetwork::Udp), ("tcp", StatsdNetwork::Tcp)],
        ),
        address: statsd_section.text_or("Address", &defaults.address),
        write_interval: statsd_section.duration_or("WriteInterval", defaults.write_interval),
        prefix: statsd_section.text("Prefix"),
    };
    statsd_section.reject_unknown_keys();
    section.reject_unknown_keys();
    Metrics { provider, statsd }
}

fn quorate(section: Section<'_>) -> Quorate {
    let ack = section.choice(
        "Ack",
        &[("enqueued", Ack::Enqueued), ("committed", Ack::Committed)],
    );
    let log = section.section("Log");
    let log_format = log.choice(
        "Format",
        &[("fabric", LogFormat::Fabric), ("json", LogFormat::Json)],
    );
    log.reject_unknown_keys();
    let max_wal_bytes = section.size_or("WALSize", u64::MAX, DEFAULT_WAL_BYTES);
    if max_wal_bytes < MIN_WAL_BYTES {
        section.reject(
            "WALSize",
            &format!("must be at least {} MB", MIN_WAL_BYTES >> 20),
        );
    }
    section.reject_unknown_keys();
    Quorate {
        ack,
        log_format,
        max_wal_bytes,
    }
}

/// Converts a number that was already checked against the range of the target type.
fn narrow_int<T: TryFrom<u64>>(number: u64) -> T {
    T::try_from(number)
        .ok()
        .expect("the number was range-checked when it was parsed")
}

pub(super) fn cluster_listener(options: &Options) -> Result<Option<ClusterListener>, OptionsError> {
    let cluster = &options.general.cluster;
    let has_listener_settings = cluster.listen_port != 0
        || !cluster.listen_address.is_empty()
        || cluster.server_certificate.is_some()
        || cluster.server_private_key.is_some();
    if !has_listener_settings {
        if !options.general.tls.enabled {
            return Err(conflict_error(
                "TLS is required for running ordering nodes of cluster type: enable \
                 General.TLS, or configure a separate listener with its own certificate in \
                 General.Cluster",
            ));
        }
        return Ok(None);
    }
    match (&cluster.server_certificate, &cluster.server_private_key) {
        (Some(certificate), Some(private_key))
            if cluster.listen_port != 0 && !cluster.listen_address.is_empty() =>
        {
            Ok(Some(ClusterListener {
                address: cluster.listen_address.clone(),
                port: cluster.listen_port,
                certificate: certificate.clone(),
                private_key: private_key.clone(),
            }))
        }
        _ => Err(conflict_error(
            "Options: General.Cluster.ListenPort, General.Cluster.ListenAddress, General.Cluster.ServerCertificate, General.Cluster.ServerPrivateKey, should be defined altogether.",
        )),
    }
}

pub(super) fn cluster_client_pair(options: &Options) -> Result<(PathBuf, PathBuf), OptionsError> {
    let cluster = &options.general.cluster;
    let tls = &options.general.tls;
    match (&cluster.client_certificate, &cluster.client_private_key) {
        (Some(certificate), Some(key)) => Ok((certificate.clone(), key.clone())),
        (None, None) => match (&tls.certificate, &tls.private_key) {
            (Some(certificate), Some(key)) => Ok((certificate.clone(), key.clone())),
            _ => Err(conflict_error(
                "General.Cluster.ClientCertificate and General.Cluster.ClientPrivateKey are \
                 not set, and General.TLS has no certificate and key to fall back on; set \
                 both, because orderers authenticate each other with these certificates",
            )),
        },
        _ => Err(conflict_error(
            "General.Cluster.ClientCertificate and General.Cluster.ClientPrivateKey must \
             both be set or both be unset",
        )),
    }
}

fn conflict_error(problem: &str) -> OptionsError {
    OptionsError::Conflict {
        problem: problem.to_owned(),
    }
}
