//! The sections of `orderer.yaml` other than `General`. Each type is followed by the function that
//! reads its keys and applies their defaults.

use std::path::PathBuf;
use std::time::Duration;

use quorate_consensus::{DEFAULT_WAL_BYTES, MIN_WAL_BYTES};

use super::general::{BootstrapMethod, Tls};
use super::viper::Section;

/// The `FileLedger` section of `orderer.yaml`, which sets where blocks are stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileLedger {
    /// `Location`: the directory that contains the ledgers of all channels. Defaults to
    /// `/var/hyperledger/production/orderer`.
    pub location: PathBuf,
}

impl FileLedger {
    pub(super) fn read(section: Section<'_>) -> Self {
        let location = section.path("Location").unwrap_or_else(|| {
            section.log_default("Location", "/var/hyperledger/production/orderer").into()
        });
        if !section.text("Prefix").is_empty() {
            section.warn(
                "FileLedger.Prefix is ignored: ledgers in temporary directories are not supported",
            );
        }
        Self { location }
    }
}

/// The `Debug` section of `orderer.yaml`, which enables request tracing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Debug {
    /// `BroadcastTraceDir`: if set, each Broadcast request is written to a file in this directory.
    pub broadcast_trace_dir: Option<PathBuf>,
    /// `DeliverTraceDir`: if set, each Deliver request is written to a file in this directory.
    pub deliver_trace_dir: Option<PathBuf>,
}

impl Debug {
    pub(super) fn read(section: Section<'_>) -> Self {
        Self {
            broadcast_trace_dir: section.path("BroadcastTraceDir"),
            deliver_trace_dir: section.path("DeliverTraceDir"),
        }
    }
}

/// The `Consensus` section of `orderer.yaml`: this orderer's Raft storage and timing settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Consensus {
    /// `WALDir`: the directory of the Raft WAL. Defaults to `<FileLedger.Location>/etcdraft/wal`.
    pub wal_dir: PathBuf,
    /// `SnapDir`: the directory of Raft snapshots, with one subdirectory per channel. Defaults to
    /// `<FileLedger.Location>/etcdraft/snapshot`.
    pub snap_dir: PathBuf,
    /// The keys that apply to each channel: `EvictionSuspicion` and `TickIntervalOverride`.
    pub channel: ChannelOptions,
}

/// The keys of the `Consensus` section of `orderer.yaml` that apply to every channel. They are
/// passed to each channel unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChannelOptions {
    /// `EvictionSuspicion`: how long a channel may be without a leader before this orderer suspects
    /// that it was removed from the channel. Defaults to 10 min.
    pub eviction_suspicion: Duration,
    /// `TickIntervalOverride`: if set, replaces the Raft `TickInterval` of every channel on this
    /// orderer.
    pub tick_interval_override: Option<Duration>,
}

impl Default for ChannelOptions {
    fn default() -> Self {
        Self { eviction_suspicion: Duration::from_secs(10 * 60), tick_interval_override: None }
    }
}

impl Consensus {
    pub(super) fn read(section: Section<'_>, ledger: &FileLedger) -> Self {
        // Fabric passes this section to consensus plugins, which ignore unknown keys.
        let section = section.tolerating_unknown_keys();
        let dir_or =
            |key, default| section.path(key).unwrap_or_else(|| ledger.location.join(default));
        Self {
            wal_dir: dir_or("WALDir", "etcdraft/wal"),
            snap_dir: dir_or("SnapDir", "etcdraft/snapshot"),
            channel: ChannelOptions {
                eviction_suspicion: section
                    .duration("EvictionSuspicion")
                    .unwrap_or(ChannelOptions::default().eviction_suspicion),
                tick_interval_override: section.duration("TickIntervalOverride"),
            },
        }
    }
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

impl Operations {
    pub(super) fn read(section: Section<'_>) -> Self {
        Self { listen_address: listen_address(&section), tls: Tls::read(section.section("TLS")) }
    }
}

/// Reads the address of an HTTP endpoint. As in Go, an empty port selects a free one.
fn listen_address(section: &Section<'_>) -> String {
    let mut address = section.text_or("ListenAddress", "127.0.0.1:0");
    if address.ends_with(':') {
        address.push('0');
    }
    address
}

/// The `Metrics` section of `orderer.yaml`, which selects how metrics are exported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Metrics {
    /// `Provider`: how metrics are exported. Defaults to `disabled`.
    pub provider: MetricsProvider,
    /// `Statsd`: the settings used with [`MetricsProvider::Statsd`].
    pub statsd: Statsd,
}

impl Metrics {
    pub(super) fn read(section: Section<'_>) -> Self {
        let providers = [
            ("disabled", MetricsProvider::Disabled),
            ("prometheus", MetricsProvider::Prometheus),
            ("statsd", MetricsProvider::Statsd),
        ];
        let statsd = section.section("Statsd");
        // As in Fabric, an unknown provider disables metrics.
        let provider = section.used_if(false).choice("Provider", &providers);
        let statsd = statsd.used_if(provider == MetricsProvider::Statsd);
        Self { provider, statsd: Statsd::read(statsd) }
    }
}

/// `Metrics.Provider`: how metrics are exported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum MetricsProvider {
    /// `prometheus`: metrics are served at `/metrics` on the operations endpoint.
    Prometheus,
    /// `statsd`: metrics are pushed to `Metrics.Statsd.Address`.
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
    /// `Address`: the `host:port` of the StatsD server. Defaults to 127.0.0.1:8125.
    pub address: String,
    /// `WriteInterval`: the interval at which metrics are pushed. Defaults to 30 s.
    pub write_interval: Duration,
    /// `Prefix`: prepended to every metric name, followed by a dot. May be empty.
    pub prefix: String,
}

impl Statsd {
    fn read(section: Section<'_>) -> Self {
        let networks = [
            ("udp", StatsdNetwork::Udp),
            ("udp4", StatsdNetwork::Udp),
            ("udp6", StatsdNetwork::Udp),
            ("tcp", StatsdNetwork::Tcp),
            ("tcp4", StatsdNetwork::Tcp),
            ("tcp6", StatsdNetwork::Tcp),
        ];
        Self {
            network: section.choice("Network", &networks),
            address: section.text_or("Address", "127.0.0.1:8125"),
            write_interval: section.seconds_or("WriteInterval", 30),
            prefix: section.text("Prefix"),
        }
    }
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
    /// `Enabled`: whether the channel participation API is available. If not, every request gets
    /// status 503. Defaults to `true` unless the orderer bootstraps a system channel.
    pub enabled: bool,
    /// `MaxRequestBodySize`: the maximum size of a join request's body, in bytes. Defaults to 1
    /// MiB.
    pub max_request_body_size: u32,
}

impl ChannelParticipation {
    pub(super) fn read(section: Section<'_>, bootstrap: BootstrapMethod) -> Self {
        // Fabric v2.5 defaults to a system channel and no API. Fabric v3 has only the API.
        let is_needed = bootstrap == BootstrapMethod::None;
        let enabled = if section.is_set("Enabled") {
            section.boolean("Enabled")
        } else {
            section.log_default("Enabled", is_needed)
        };
        if is_needed && !enabled {
            section.warn(
                "ChannelParticipation.Enabled is false, so osnadmin cannot manage channels; \
                 Fabric v3 ignores this setting, but Fabric v2.5 and Quorate apply it",
            );
        }
        Self {
            enabled,
            max_request_body_size: section.size_or("MaxRequestBodySize", u32::MAX, 1 << 20),
        }
    }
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

impl Admin {
    pub(super) fn read(section: Section<'_>) -> Self {
        let admin = Self {
            listen_address: listen_address(&section),
            tls: Tls::read(section.section("TLS")),
        };
        // Fabric rejects this too. The admin API has no other authentication, so TLS without client
        // certificates would give a false sense of security.
        if admin.tls.enabled && !admin.tls.client_auth_required {
            section.reject(
                "TLS.ClientAuthRequired",
                "must be true when Admin.TLS is enabled, or any client could join and \
                 remove channels",
            );
        }
        admin
    }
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
    /// `Console.Enabled`: whether the operations endpoint serves the web console at `/console/`.
    /// Defaults to `false`.
    pub console_enabled: bool,
}

impl Quorate {
    pub(super) fn read(section: Section<'_>) -> Self {
        let acks = [("enqueued", Ack::Enqueued), ("committed", Ack::Committed)];
        let formats = [("fabric", LogFormat::Fabric), ("json", LogFormat::Json)];
        let quorate = Self {
            ack: section.choice("Ack", &acks),
            log_format: section.section("Log").choice("Format", &formats),
            max_wal_bytes: section.size_or("WALSize", u64::MAX, DEFAULT_WAL_BYTES),
            console_enabled: section.section("Console").boolean("Enabled"),
        };
        if quorate.max_wal_bytes < MIN_WAL_BYTES {
            let reason = format!("must be at least {} MB", MIN_WAL_BYTES >> 20);
            section.reject("WALSize", &reason);
        }
        quorate
    }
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
