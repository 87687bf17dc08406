//! The orderer's configuration: the `orderer.yaml` of Fabric v2.5 or v3, `ORDERER_…`
//! environment overrides, and an additional `Quorate` section.
//!
//! [`load`] finds the file and returns a [`LoadedConfig`]. It contains the [`Options`], with
//! defaults applied and paths made absolute, and the notices to log once logging is initialised.
//! Missing certificates and ports in use are detected later, by the components that use them.
//!
//! The parser accepts what Fabric's parser accepts: keys in any letter case, numbers and booleans
//! as strings, Go durations (`5s`, `1m0s`, `250ms`), sizes such as `1 MB`, and lists written as
//! `[a, b]` in a variable. An unknown key is rejected with Fabric's message and a suggestion of the
//! closest known key. Sections that v2.5 still parses but no longer uses (`Kafka`) are accepted
//! with a warning.
//!
//! Start reading at [`Options`]. To add a key, add a field to its section's type and read it in the
//! `read` function below the type. Reading a key makes it known and gives it an override variable.

mod general;
mod logging;
mod portability;
mod sections;
mod value;
mod viper;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use quorate_fabric::yaml::Dialect;
use viper::Section;

pub use general::{
    Authentication, Bccsp, BootstrapMethod, Cluster, General, Keepalive, Pkcs11, Throttling, Tls,
};
pub use logging::{LOGGING_FORMAT_VARIABLE, LOGGING_SPEC_VARIABLE, logging_options};
pub use sections::{
    Ack, Admin, ChannelOptions, ChannelParticipation, Consensus, Debug, FileLedger, LogFormat,
    Metrics, MetricsProvider, Operations, Quorate, Statsd, StatsdNetwork,
};

/// The environment variable that names the directory containing `orderer.yaml`.
pub const CONFIG_PATH_VARIABLE: &str = "FABRIC_CFG_PATH";

/// The directories searched for `orderer.yaml`, in order, if [`CONFIG_PATH_VARIABLE`] is not set.
pub const CONFIG_DIRECTORIES: [&str; 2] = [".", "/etc/hyperledger/fabric"];

/// The name of the orderer's configuration file.
pub const CONFIG_FILE: &str = "orderer.yaml";

/// The maximum size of the configuration file, in bytes.
pub const MAX_CONFIG_BYTES: u64 = 1024 * 1024;

/// All settings of an orderer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The gRPC listener, TLS, cluster and MSP identity settings.
    pub general: General,
    /// The location of the block files.
    pub file_ledger: FileLedger,
    /// The directories to which Broadcast and Deliver requests are written for debugging.
    pub debug: Debug,
    /// The locations of the WAL and snapshots, and this orderer's Raft timing settings.
    pub consensus: Consensus,
    /// The settings of the operations endpoint, which serves health checks and metrics.
    pub operations: Operations,
    /// The metrics provider and its settings.
    pub metrics: Metrics,
    /// The settings of the channel participation API.
    pub channel_participation: ChannelParticipation,
    /// The settings of the admin endpoint, which serves the channel participation API.
    pub admin: Admin,
    /// The `orderer.yaml` settings that Quorate has and Fabric does not.
    pub quorate: Quorate,
}

/// The settings of a separate listener for the cluster service, which other orderers connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterListener {
    /// The address of the listener for other orderers.
    pub address: String,
    /// The port of the listener for other orderers.
    pub port: u16,
    /// The PEM file with the listener's TLS certificate.
    pub certificate: PathBuf,
    /// The PEM file with the listener's TLS private key.
    pub private_key: PathBuf,
}

/// The result of loading an orderer's configuration file.
#[derive(Debug, Clone)]
pub struct LoadedConfig {
    /// The parsed settings, with defaults applied.
    pub options: Options,
    /// The path of the configuration file.
    pub file: PathBuf,
    /// Messages about defaulted, deprecated, ignored or suspicious settings, to be logged once
    /// logging is initialised.
    pub notices: Vec<ConfigNotice>,
    /// The edits that the file needs before Fabric's orderer can use the same directories.
    pub fabric_conflicts: Vec<String>,
}

/// A message about the configuration, to be logged under the `localconfig` logger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigNotice {
    /// An unset value was replaced by its default.
    Info(String),
    /// A setting was accepted, but is deprecated, ignored or probably a mistake.
    Warning(String),
}

/// An error in an orderer's configuration.
#[derive(Debug, thiserror::Error)]
pub enum OptionsError {
    /// None of the searched directories contains `orderer.yaml`.
    #[error(
        "cannot find {CONFIG_FILE} in {searched}; set {CONFIG_PATH_VARIABLE} to the \
         directory that contains it"
    )]
    NotFound {
        /// The searched directories, separated by commas.
        searched: String,
    },
    /// The configuration file cannot be read.
    #[error("cannot read the configuration file {}", path.display())]
    Unreadable {
        /// The path of the configuration file.
        path: PathBuf,
        /// The I/O error from reading the configuration file.
        source: io::Error,
    },
    /// The configuration file is too large or is not valid YAML.
    #[error("cannot parse the configuration file {} as YAML: {reason}", path.display())]
    Yaml {
        /// The path of the configuration file.
        path: PathBuf,
        /// The parser's description of the error and its position.
        reason: String,
    },
    /// The configuration contains unknown keys or invalid values. The message lists one problem per
    /// line.
    #[error(
        "Error unmarshaling config into struct: {} error(s) decoding:\n\n* {}",
        problems.len(), problems.join("\n* ")
    )]
    Invalid {
        /// All problems found. Unknown keys are reported with Fabric's message.
        problems: Vec<String>,
    },
    /// Settings contradict each other, or a logging variable has an invalid value.
    #[error("{problem}")]
    Conflict {
        /// A message that names the settings, explains the problem and suggests a fix.
        problem: String,
    },
}

impl Default for Options {
    /// Returns the settings that an empty `orderer.yaml` in the working directory would produce.
    fn default() -> Self {
        parse("", Path::new(""), &BTreeMap::new()).expect("an empty configuration is valid").options
    }
}

impl Options {
    fn read(root: Section<'_>) -> Self {
        let general = General::read(root.section("General"));
        let file_ledger = FileLedger::read(root.section("FileLedger"));
        if root.has("Kafka") {
            root.warn(
                "the section Kafka is ignored: Kafka-based ordering is not supported; remove the \
                 section from the configuration",
            );
        }
        let bootstrap = general.bootstrap_method;
        Self {
            general,
            debug: Debug::read(root.section("Debug")),
            consensus: Consensus::read(root.section("Consensus"), &file_ledger),
            file_ledger,
            operations: Operations::read(root.section("Operations")),
            metrics: Metrics::read(root.section("Metrics")),
            channel_participation: ChannelParticipation::read(
                root.section("ChannelParticipation"),
                bootstrap,
            ),
            admin: Admin::read(root.section("Admin")),
            quorate: Quorate::read(root.section("Quorate")),
        }
    }

    /// Returns the settings of the separate cluster listener, or `None` if the cluster service
    /// shares the general listener.
    ///
    /// # Errors
    /// Returns an error if only some of the listener's address, port, certificate and key are set,
    /// or if the general listener is shared and has TLS disabled.
    pub fn cluster_listener(&self) -> Result<Option<ClusterListener>, OptionsError> {
        let cluster = &self.general.cluster;
        let has_listener_settings = cluster.listen_port != 0
            || !cluster.listen_address.is_empty()
            || cluster.server_certificate.is_some()
            || cluster.server_private_key.is_some();
        if !has_listener_settings {
            if !self.general.tls.enabled {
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
                "Options: General.Cluster.ListenPort, General.Cluster.ListenAddress, \
                 General.Cluster.ServerCertificate, General.Cluster.ServerPrivateKey, should be \
                 defined altogether.",
            )),
        }
    }

    /// Returns the certificate and key files for connecting to other orderers. Uses those of
    /// `General.Cluster` if set, and otherwise those of `General.TLS` or of the cluster listener.
    ///
    /// # Errors
    /// Returns an error if `General.Cluster` sets only one of the two files, or if neither section
    /// sets both.
    pub fn cluster_client_cert_and_key(&self) -> Result<(PathBuf, PathBuf), OptionsError> {
        let cluster = &self.general.cluster;
        let tls = &self.general.tls;
        match (&cluster.client_certificate, &cluster.client_private_key) {
            (Some(certificate), Some(key)) => Ok((certificate.clone(), key.clone())),
            (None, None)
                if !tls.enabled
                    && !tls.certificate.as_deref().is_some_and(Path::exists)
                    && let Some(listener) = self.cluster_listener()? =>
            {
                Ok((listener.certificate, listener.private_key))
            }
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

    /// Returns the address of the general gRPC listener as `ListenAddress:ListenPort`.
    pub fn general_address(&self) -> String {
        let general = &self.general;
        format!("{}:{}", general.listen_address, general.listen_port)
    }
}

fn conflict_error(problem: &str) -> OptionsError {
    OptionsError::Conflict { problem: problem.to_owned() }
}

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
    let names = [CONFIG_FILE, "orderer.yml"];
    for (dir, name) in directories.iter().flat_map(|dir| names.map(|name| (dir, name))) {
        let path = dir.join(name);
        let unreadable = |source| OptionsError::Unreadable { path: path.clone(), source };
        let file = match File::open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(unreadable(error)),
        };
        let mut bytes = Vec::new();
        file.take(MAX_CONFIG_BYTES + 1).read_to_end(&mut bytes).map_err(unreadable)?;
        if bytes.len() as u64 > MAX_CONFIG_BYTES {
            return Err(OptionsError::Yaml {
                path,
                reason: format!("the file exceeds the limit of {MAX_CONFIG_BYTES} bytes"),
            });
        }
        // Relative paths are joined to this directory and must stay valid if the working directory
        // changes.
        let dir = std::path::absolute(dir).map_err(unreadable)?;
        let text = quorate_fabric::yaml::text(&bytes);
        return parse_file(&text, &dir, name, environment);
    }
    let searched = directories.iter().map(|dir| dir.display().to_string());
    let searched = Vec::from_iter(searched).join(", ");
    Err(OptionsError::NotFound { searched })
}

/// Like [`load`], but continues with [`CONFIG_DIRECTORIES`] if the directory named by
/// [`CONFIG_PATH_VARIABLE`] has no configuration file, as Fabric's orderer does at startup.
///
/// # Errors
/// Returns the errors of [`load`].
pub fn load_with_fallback(
    environment: &BTreeMap<String, String>,
) -> Result<LoadedConfig, OptionsError> {
    let not_found = match load(environment) {
        Err(error @ OptionsError::NotFound { .. }) => error,
        other => return other,
    };
    let mut environment = environment.clone();
    environment.remove(CONFIG_PATH_VARIABLE);
    let mut loaded = match load(&environment) {
        Err(OptionsError::NotFound { .. }) => return Err(not_found),
        other => other?,
    };
    let warning = format!("using {}: {not_found}", loaded.file.display());
    loaded.notices.push(ConfigNotice::Warning(warning));
    Ok(loaded)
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
    parse_file(text, dir, CONFIG_FILE, environment)
}

fn parse_file(
    text: &str,
    dir: &Path,
    name: &str,
    environment: &BTreeMap<String, String>,
) -> Result<LoadedConfig, OptionsError> {
    let file = dir.join(name);
    let (tree, warnings) = viper::parse_yaml(text, &file, Dialect::Lenient)?;
    let (all_keys, _) = viper::parse_yaml(text, &file, Dialect::KeepingNull)?;
    let (options, mut notices) = viper::decode(&tree, dir, environment, Options::read)?;
    notices.extend(warnings);
    notices.extend(logging::format_warning(environment));
    Ok(LoadedConfig {
        fabric_conflicts: portability::fabric_conflicts(&all_keys, environment, &options.consensus),
        options,
        file,
        notices,
    })
}
