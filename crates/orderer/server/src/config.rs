//! The orderer's configuration: the `orderer.yaml` of Hyperledger Fabric v2.5, `ORDERER_…`
//! environment overrides, and an additional `Quorate` section.
//!
//! [`load`] finds the file in the same way as Fabric and returns a [`LoadedConfig`]. It contains
//! the [`Options`], with defaults applied and paths made absolute, and the notices to log once
//! logging is initialised. This module opens only the configuration file. Missing certificates and
//! ports in use are detected later, by the components that use them.
//!
//! The parser accepts what Fabric's parser accepts: keys in any letter case, numbers and booleans
//! as strings, Go durations (`5s`, `1m0s`, `250ms`), sizes such as `1 MB`, and lists written as
//! `[a, b]` in a variable. An unknown key is rejected with Fabric's message and a suggestion of the
//! closest known key. Sections that v2.5 still parses but no longer uses (`Kafka`) are accepted
//! with a warning.
//!
//! Start reading at [`Options`].

mod logging;
mod schema;
mod tree;
mod value;

#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

pub use logging::{LOGGING_FORMAT_VARIABLE, LOGGING_SPEC_VARIABLE, logging_options};
pub use schema::{load, parse};

/// The environment variable that names the directory containing `orderer.yaml`.
pub const CONFIG_PATH_VARIABLE: &str = "FABRIC_CFG_PATH";

/// The directories searched for `orderer.yaml`, in order, if [`CONFIG_PATH_VARIABLE`] is not set.
pub const CONFIG_DIRECTORIES: [&str; 2] = [".", "/etc/hyperledger/fabric"];

/// The name of the orderer's configuration file.
pub const CONFIG_FILE: &str = "orderer.yaml";

/// The maximum size of the configuration file, in bytes.
pub const MAX_CONFIG_BYTES: u64 = 1024 * 1024;

/// All settings of an orderer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Options {
    /// The gRPC listener, TLS, cluster and MSP identity settings.
    pub general: General,
    /// The location of the block files.
    pub file_ledger: FileLedger,
    /// Request tracing for debugging.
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
    /// The settings that only Quorate has.
    pub quorate: Quorate,
}

/// The `General` section of `orderer.yaml`: the gRPC listener, TLS, cluster and MSP identity
/// settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct General {
    /// `ListenAddress`: the address of the gRPC listener. Defaults to 127.0.0.1.
    pub listen_address: String,
    /// `ListenPort`: the port of the gRPC listener. Defaults to 7050.
    pub listen_port: u16,
    /// `TLS`: the TLS settings of the gRPC listener.
    pub tls: Tls,
    /// `Cluster`: the settings for communication between orderers.
    pub cluster: Cluster,
    /// `Keepalive`: the keepalive settings of gRPC connections.
    pub keepalive: Keepalive,
    /// `ConnectionTimeout`: the timeout for the handshake of an incoming connection. Defaults to 5
    /// s.
    pub connection_timeout: Duration,
    /// `MaxRecvMsgSize`: the maximum size of a received gRPC message, in bytes. Defaults to 100
    /// MiB.
    pub max_recv_msg_size: u32,
    /// `MaxSendMsgSize`: the maximum size of a gRPC message sent to a client, in bytes. Defaults to
    /// 100 MiB.
    pub max_send_msg_size: u32,
    /// `BootstrapMethod`: how the orderer obtains its first channel. Defaults to `file`.
    pub bootstrap_method: BootstrapMethod,
    /// `BootstrapFile`: the file with the system channel's block, used with
    /// [`BootstrapMethod::File`]. Defaults to `genesisblock`.
    pub bootstrap_file: PathBuf,
    /// `Profile`: the settings of Go's profiler. Quorate has no such profiler and logs a warning if
    /// it is enabled.
    pub profile: Profile,
    /// `LocalMSPDir`: the MSP directory with this orderer's signing identity. Defaults to `msp`.
    pub local_msp_dir: PathBuf,
    /// `LocalMSPID`: the ID of the MSP to which this orderer belongs. Defaults to `SampleOrg`.
    pub local_msp_id: String,
    /// `BCCSP`: the location of private keys.
    pub bccsp: Bccsp,
    /// `Authentication`: the settings for authenticating client messages.
    pub authentication: Authentication,
    /// `Throttling`: the rate limit for client messages, introduced in Fabric v3.
    pub throttling: Throttling,
}

/// `General.BootstrapMethod`: how the orderer obtains its first channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootstrapMethod {
    /// `file`: the orderer reads the system channel's block from a file at startup.
    File,
    /// `none`: channels are joined through the channel participation API.
    None,
}

/// The `TLS` subsection of `General`, `Operations` or `Admin`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Tls {
    /// `Enabled`: whether the listener uses TLS.
    pub enabled: bool,
    /// `PrivateKey`: the PEM file with the server's private key, or `None` if unset.
    pub private_key: Option<PathBuf>,
    /// `Certificate`: the PEM file with the server's certificate, or `None` if unset.
    pub certificate: Option<PathBuf>,
    /// `RootCAs`: the PEM files of the CAs that outgoing connections trust.
    pub root_cas: Vec<PathBuf>,
    /// `ClientAuthRequired`: whether connections without a client certificate are rejected.
    pub client_auth_required: bool,
    /// `ClientRootCAs`: the PEM files of the CAs that are trusted to issue client certificates.
    pub client_root_cas: Vec<PathBuf>,
    /// `TLSHandshakeTimeShift`: how far the clock is shifted back when certificates are validated,
    /// so that recently expired ones are accepted.
    pub handshake_time_shift: Duration,
}

/// `General.Cluster`: the settings for communication between orderers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    /// `ListenAddress`: the address of the separate cluster listener, or empty if unset. See
    /// [`Options::cluster_listener`].
    pub listen_address: String,
    /// `ListenPort`: the port of the separate cluster listener, or 0 if unset.
    pub listen_port: u16,
    /// `ServerCertificate`: the TLS certificate file of the separate cluster listener.
    pub server_certificate: Option<PathBuf>,
    /// `ServerPrivateKey`: the TLS private key file of the separate cluster listener.
    pub server_private_key: Option<PathBuf>,
    /// `ClientCertificate`: the TLS certificate file for connections to other orderers. If `None`,
    /// the certificate of `General.TLS` is used.
    pub client_certificate: Option<PathBuf>,
    /// `ClientPrivateKey`: the TLS private key file for connections to other orderers. If `None`,
    /// the key of `General.TLS` is used.
    pub client_private_key: Option<PathBuf>,
    /// `RootCAs`: the PEM files of CAs to trust in addition to the channels' TLS root CAs.
    pub root_cas: Vec<PathBuf>,
    /// `DialTimeout`: the timeout for connecting to another orderer. Defaults to 5 s.
    pub dial_timeout: Duration,
    /// `RPCTimeout`: the timeout for opening a stream to another orderer. Defaults to 7 s.
    pub rpc_timeout: Duration,
    /// `ReplicationBufferSize`: the bytes of blocks buffered in memory while a channel is
    /// replicated. Defaults to 20 MiB.
    pub replication_buffer_size: u64,
    /// `ReplicationPullTimeout`: the timeout for receiving the next block during replication.
    /// Defaults to 5 s.
    pub replication_pull_timeout: Duration,
    /// `ReplicationRetryTimeout`: the maximum backoff between two replication attempts. Defaults to
    /// 5 s.
    pub replication_retry_timeout: Duration,
    /// `ReplicationBackgroundRefreshInterval`: the interval at which channels that could not be
    /// replicated are retried. Defaults to 5 min.
    pub replication_background_refresh_interval: Duration,
    /// `ReplicationMaxRetries`: the number of consecutive failed attempts, across all source
    /// orderers, after which pulling a block is abandoned until a later retry. Defaults to 12.
    pub replication_max_retries: u32,
    /// `SendBufferSize`: the maximum number of messages queued for one destination orderer.
    /// Defaults to 100.
    pub send_buffer_size: u32,
    /// `CertExpirationWarningThreshold`: how long before a certificate expires the orderer starts
    /// to log warnings. Defaults to 7 days.
    pub cert_expiration_warning_threshold: Duration,
    /// `TLSHandshakeTimeShift`: the backward clock shift for certificate validation on the separate
    /// cluster listener and on connections to other orderers.
    pub tls_handshake_time_shift: Duration,
}

/// `General.Keepalive`: the keepalive settings of gRPC connections. A zero value selects the
/// default of Go's gRPC library.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Keepalive {
    /// `ServerMinInterval`: the minimum interval between a client's pings. Fabric disconnects
    /// clients that ping more often. Quorate does not enforce the interval, because a ping costs
    /// the server no more than it costs the client.
    pub server_min_interval: Duration,
    /// `ServerInterval`: the interval at which the server pings an idle client.
    pub server_interval: Duration,
    /// `ServerTimeout`: how long the server waits for the response to a ping.
    pub server_timeout: Duration,
}

/// `General.Profile`: the settings of Go's profiler, which Quorate parses but ignores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Profile {
    /// `Enabled`: whether profiling is requested. Only causes a warning.
    pub enabled: bool,
    /// `InvalidAddress`: the profiler's listen address, which is unused. Defaults to 0.0.0.0:6060.
    pub address: String,
}

/// `General.BCCSP`: the settings of Fabric's cryptographic service provider. Only the `SW` provider
/// with SHA-256 is supported.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Bccsp {
    /// `SW.FileKeyStore.KeyStore`: a directory to search for private keys, in addition to the MSP's
    /// own `keystore`.
    pub key_store: Option<PathBuf>,
}

/// `General.Authentication`: the settings for authenticating client messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authentication {
    /// `TimeWindow`: the maximum difference between a Deliver request's timestamp and the orderer's
    /// clock. Defaults to 15 min.
    pub time_window: Duration,
    /// `NoExpirationChecks`: whether expired identities are accepted.
    pub no_expiration_checks: bool,
}

/// `General.Throttling`: the rate limit for client messages. See [`crate::api::throttle`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Throttling {
    /// `Rate`: the number of messages per second shared by all clients that present a TLS
    /// certificate. Defaults to 0, which means unlimited.
    pub rate: u32,
    /// `InactivityTimeout`: how long an idle client keeps its share of the rate limit. Defaults to
    /// 5 s.
    pub inactivity_timeout: Duration,
}

/// The `FileLedger` section of `orderer.yaml`, which sets where blocks are stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileLedger {
    /// `RecordLocation`: the directory that contains the ledgers of all channels. Defaults to
    /// `/var/hyperledger/production/orderer`.
    pub location: PathBuf,
}

/// The `Debug` section of `orderer.yaml`, which enables request tracing.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Debug {
    /// `BroadcastTraceDir`: if set, each Broadcast request is written to a file in this directory.
    pub broadcast_trace_dir: Option<PathBuf>,
    /// `DeliverTraceDir`: if set, each Deliver request is written to a file in this directory.
    pub deliver_trace_dir: Option<PathBuf>,
}

/// The `Consensus` section of `orderer.yaml`: this orderer's Raft storage and timing settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Consensus {
    /// `WALDir`: the directory of the Raft WAL. Defaults to `<FileLedger.Location>/etcdraft/wal`.
    pub wal_dir: PathBuf,
    /// `SnapDir`: the directory of Raft snapshots, with one subdirectory per channel. Defaults to
    /// `<FileLedger.Location>/etcdraft/snapshot`.
    pub snap_dir: PathBuf,
    /// `EvictionSuspicion`: how long a channel may be without a leader before this orderer suspects
    /// that it was removed from the channel. Defaults to 10 min.
    pub eviction_suspicion: Duration,
    /// `TickIntervalOverride`: if set, replaces the Raft `TickInterval` of every channel on this
    /// orderer.
    pub tick_interval_override: Option<Duration>,
}

/// The `Operations` section of `orderer.yaml`, which configures the endpoint for health checks,
/// metrics and log levels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operations {
    /// `ListenAddress`: the `host:port` of the operations endpoint. Defaults to 127.0.0.1:0, which
    /// selects a free port.
    pub listen_address: String,
    /// `TLS`: the TLS settings of the operations endpoint.
    pub tls: Tls,
}

/// The `Metrics` section of `orderer.yaml`, which selects how metrics are exported.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Metrics {
    /// `Provider`: how metrics are exported. Defaults to `disabled`.
    pub provider: MetricsProvider,
    /// `Statsd`: the settings used with [`MetricsProvider::Statsd`].
    pub statsd: Statsd,
}

/// `Metrics.Provider`: how metrics are exported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum MetricsProvider {
    /// `prometheus`: metrics are served at `/metrics` on the operations endpoint.
    Prometheus,
    /// `statsd`: metrics are pushed to `Metrics.Statsd.InvalidAddress`.
    Statsd,
    /// `disabled`: metrics are not exported.
    #[default]
    Disabled,
}

/// `Metrics.Statsd`: the settings for pushing metrics to a StatsD server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Statsd {
    /// `Network`: the transport protocol to the StatsD server. Defaults to `udp`.
    pub network: StatsdNetwork,
    /// `InvalidAddress`: the `host:port` of the StatsD server. Defaults to 127.0.0.1:8125.
    pub address: String,
    /// `WriteInterval`: the interval at which metrics are pushed. Defaults to 30 s.
    pub write_interval: Duration,
    /// `Prefix`: prepended to every metric name, followed by a dot. May be empty.
    pub prefix: String,
}

/// `Metrics.Statsd.Network`: the transport protocol to the StatsD server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatsdNetwork {
    /// Metrics are sent as UDP datagrams.
    Udp,
    /// Metrics are sent over a TCP connection, which is reopened after a failure.
    Tcp,
}

/// The `ChannelParticipation` section of `orderer.yaml`, which configures the API for joining and
/// removing channels.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChannelParticipation {
    /// `Enabled`: whether the channel participation API is available. Defaults to `false`, in which
    /// case every request gets status 503.
    pub enabled: bool,
    /// `MaxRequestBodySize`: the maximum size of a join request's body, in bytes. Defaults to 1
    /// MiB.
    pub max_request_body_size: u32,
}

/// The `Admin` section of `orderer.yaml`, which configures the endpoint that serves the channel
/// participation API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admin {
    /// `ListenAddress`: the `host:port` of the admin endpoint. Defaults to 127.0.0.1:0, which
    /// selects a free port.
    pub listen_address: String,
    /// `TLS`: the TLS settings of the admin endpoint.
    pub tls: Tls,
}

/// The `Quorate` section of `orderer.yaml`, which holds the settings that Fabric does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quorate {
    /// `Ack`: the point at which Broadcast returns `SUCCESS` for a message. Defaults to `enqueued`.
    pub ack: Ack,
    /// `Log.Format`: the format of log lines. Defaults to `fabric`.
    pub log_format: LogFormat,
    /// `WALSize`: the disk space that the WAL may use, in bytes. Defaults to 4 GiB.
    pub max_wal_bytes: u64,
}

/// `Quorate.Ack`: the guarantee that a `SUCCESS` response gives to a Broadcast client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Ack {
    /// `enqueued`: as in Fabric, the leader has accepted the message. The message is lost if the
    /// leader crashes before replicating it.
    #[default]
    Enqueued,
    /// `committed`: the message is in a block that a majority of consenters has stored durably.
    Committed,
}

/// `Quorate.Log.Format`: the format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// `fabric`: text lines in Fabric's format.
    #[default]
    Fabric,
    /// `json`: one JSON object per line.
    Json,
}

/// The settings of a separate listener for the cluster service, which other orderers connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterListener {
    /// The address to listen on.
    pub address: String,
    /// The port to listen on.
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
    /// Messages about the configuration, to be logged once logging is initialised.
    pub notices: Vec<ConfigNotice>,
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
        /// The underlying I/O error.
        #[source]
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
    #[error("Error unmarshaling config into struct: {} error(s) decoding:\n\n* {}", problems.len(), problems.join("\n* "))]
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

impl Options {
    /// Returns the settings of the separate cluster listener, or `None` if the cluster service
    /// shares the general listener.
    ///
    /// # Errors
    /// Returns an error if only some of the listener's address, port, certificate and key are set,
    /// or if the general listener is shared and has TLS disabled.
    pub fn cluster_listener(&self) -> Result<Option<ClusterListener>, OptionsError> {
        schema::cluster_listener(self)
    }

    /// Returns the certificate and key files for connecting to other orderers. Uses those of
    /// `General.Cluster` if set, and otherwise those of `General.TLS`.
    ///
    /// # Errors
    /// Returns an error if `General.Cluster` sets only one of the two files, or if neither section
    /// sets both.
    pub fn cluster_client_cert_and_key(&self) -> Result<(PathBuf, PathBuf), OptionsError> {
        schema::cluster_client_pair(self)
    }

    /// Returns the address of the general gRPC listener as `ListenAddress:ListenPort`.
    pub fn general_address(&self) -> String {
        format!(
            "{}:{}",
            self.general.listen_address, self.general.listen_port
        )
    }
}

impl Default for General {
    fn default() -> Self {
        Self {
            listen_address: "127.0.0.1".to_owned(),
            listen_port: 7050,
            tls: Tls::default(),
            cluster: Cluster::default(),
            keepalive: Keepalive::default(),
            connection_timeout: Duration::from_secs(5),
            max_recv_msg_size: 100 * 1024 * 1024,
            max_send_msg_size: 100 * 1024 * 1024,
            bootstrap_method: BootstrapMethod::File,
            bootstrap_file: PathBuf::from("genesisblock"),
            profile: Profile::default(),
            local_msp_dir: PathBuf::from("msp"),
            local_msp_id: "SampleOrg".to_owned(),
            bccsp: Bccsp::default(),
            authentication: Authentication::default(),
            throttling: Throttling::default(),
        }
    }
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            listen_address: String::new(),
            listen_port: 0,
            server_certificate: None,
            server_private_key: None,
            client_certificate: None,
            client_private_key: None,
            root_cas: Vec::new(),
            dial_timeout: Duration::from_secs(5),
            rpc_timeout: Duration::from_secs(7),
            replication_buffer_size: 20 * 1024 * 1024,
            replication_pull_timeout: Duration::from_secs(5),
            replication_retry_timeout: Duration::from_secs(5),
            replication_background_refresh_interval: Duration::from_secs(5 * 60),
            replication_max_retries: 12,
            send_buffer_size: 100,
            cert_expiration_warning_threshold: Duration::from_secs(7 * 24 * 3600),
            tls_handshake_time_shift: Duration::ZERO,
        }
    }
}

impl Default for Profile {
    fn default() -> Self {
        Self {
            enabled: false,
            address: "0.0.0.0:6060".to_owned(),
        }
    }
}

impl Default for Authentication {
    fn default() -> Self {
        Self {
            time_window: Duration::from_secs(15 * 60),
            no_expiration_checks: false,
        }
    }
}

impl Default for Throttling {
    fn default() -> Self {
        Self {
            rate: 0,
            inactivity_timeout: Duration::from_secs(5),
        }
    }
}

impl Default for FileLedger {
    fn default() -> Self {
        Self {
            location: PathBuf::from("/var/hyperledger/production/orderer"),
        }
    }
}

impl Default for Consensus {
    fn default() -> Self {
        let location = FileLedger::default().location;
        Self {
            wal_dir: location.join("etcdraft/wal"),
            snap_dir: location.join("etcdraft/snapshot"),
            eviction_suspicion: Duration::from_secs(10 * 60),
            tick_interval_override: None,
        }
    }
}

impl Default for Operations {
    fn default() -> Self {
        Self {
            listen_address: "127.0.0.1:0".to_owned(),
            tls: Tls::default(),
        }
    }
}

impl Default for Statsd {
    fn default() -> Self {
        Self {
            network: StatsdNetwork::Udp,
            address: "127.0.0.1:8125".to_owned(),
            write_interval: Duration::from_secs(30),
            prefix: String::new(),
        }
    }
}

impl Default for ChannelParticipation {
    fn default() -> Self {
        Self {
            enabled: false,
            max_request_body_size: 1024 * 1024,
        }
    }
}

impl Default for Quorate {
    fn default() -> Self {
        Self {
            ack: Ack::default(),
            log_format: LogFormat::default(),
            max_wal_bytes: quorate_consensus::DEFAULT_WAL_BYTES,
        }
    }
}

impl Default for Admin {
    fn default() -> Self {
        Self {
            listen_address: "127.0.0.1:0".to_owned(),
            tls: Tls::default(),
        }
    }
}
