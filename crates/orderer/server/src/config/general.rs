//! The `General` section of `orderer.yaml`. Each type is followed by the function that reads its
//! keys and applies their defaults.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use quorate_runtime::Secret;

use super::value::excerpt;
use super::viper::Section;

/// The maximum of Go's 64-bit `int`. Settings that gRPC stores as `int32` use `MAX_INT32` instead.
const MAX_INT: u64 = i64::MAX as u64;
const MAX_INT32: u32 = i32::MAX as u32;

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
    /// `BootstrapMethod`: how the orderer obtains its first channel. Defaults to `file` if the
    /// bootstrap file exists, and otherwise to `none`.
    pub bootstrap_method: BootstrapMethod,
    /// `BootstrapFile`: the file with the system channel's block, used with
    /// [`BootstrapMethod::File`]. Defaults to `genesisblock`.
    pub bootstrap_file: PathBuf,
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

impl General {
    pub(super) fn read(section: Section<'_>) -> Self {
        let listen_address = section.text_or_log_default("ListenAddress", "127.0.0.1");
        let listen_port = match section.port("ListenPort") {
            0 => section.log_default("ListenPort", 7050),
            port => port,
        };
        let (bootstrap_method, bootstrap_file) = read_bootstrap(&section);
        let profile = section.section("Profile").used_if(false);
        profile.text("Address");
        if profile.boolean("Enabled") {
            section.warn("General.Profile is ignored: Quorate does not include Go's profiler");
        }
        // With the values of Fabric's sample file, a restarted consenter would wait for up to two
        // minutes until the leader reconnects.
        let backoff = section.section("Backoff").used_if(false);
        let delays = ["BaseDelay", "Multiplier", "MaxDelay"].map(|key| backoff.text(key));
        if delays.iter().any(|text| !text.is_empty()) {
            section.info(
                "General.Backoff is ignored: connections to an unreachable orderer are retried \
                 within a second",
            );
        }
        Self {
            listen_address,
            listen_port,
            tls: Tls::read(section.section("TLS")),
            cluster: Cluster::read(section.section("Cluster")),
            keepalive: Keepalive::read(section.section("Keepalive")),
            connection_timeout: section.seconds_or("ConnectionTimeout", 5),
            max_recv_msg_size: section.size_or("MaxRecvMsgSize", MAX_INT32, 100 << 20),
            max_send_msg_size: section.size_or("MaxSendMsgSize", MAX_INT32, 100 << 20),
            bootstrap_method,
            bootstrap_file,
            local_msp_dir: section.resolve(section.text_or_log_default("LocalMSPDir", "msp")),
            local_msp_id: section.text_or_log_default("LocalMSPID", "SampleOrg"),
            bccsp: Bccsp::read(section.section("BCCSP")),
            authentication: Authentication::read(section.section("Authentication")),
            throttling: Throttling::read(section.section("Throttling")),
        }
    }
}

/// `General.BootstrapMethod`: how the orderer obtains its first channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootstrapMethod {
    /// `file`: the orderer reads the system channel's block from a file at startup.
    File,
    /// `none`: channels are joined through the channel participation API.
    None,
}

/// Reads the bootstrap method and file, from the current keys or from their Fabric v1 equivalents.
fn read_bootstrap(section: &Section<'_>) -> (BootstrapMethod, PathBuf) {
    const METHODS: [(&str, BootstrapMethod); 2] =
        [("file", BootstrapMethod::File), ("none", BootstrapMethod::None)];
    let old_method = section.text("GenesisMethod");
    let method = if !section.text("BootstrapMethod").is_empty() {
        Some(section.choice("BootstrapMethod", &METHODS))
    } else if !old_method.is_empty() {
        section.warn("General.GenesisMethod should be replaced by General.BootstrapMethod");
        Some(section.choice("GenesisMethod", &METHODS))
    } else {
        None
    };
    let old_file = section.path("GenesisFile");
    let file = match (section.path("BootstrapFile"), old_file) {
        (Some(file), _) => file,
        (None, Some(old)) => {
            section.warn("General.GenesisFile should be replaced by General.BootstrapFile");
            old
        }
        (None, None) => section.resolve("genesisblock"),
    };
    // Fabric v2.5 defaults to `file`, and needs the file to create a ledger. Fabric v3 defaults to
    // `none`. An inaccessible file counts as present, so that startup reports the error.
    let method = method.unwrap_or_else(|| {
        if file.try_exists().unwrap_or(true) {
            section.log_default("BootstrapMethod", "file");
            return BootstrapMethod::File;
        }
        let default = format!("none, because {} does not exist", file.display());
        section.log_default("BootstrapMethod", default);
        BootstrapMethod::None
    });
    (method, file)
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

impl Tls {
    pub(super) fn read(section: Section<'_>) -> Self {
        let enabled = section.boolean("Enabled");
        let section = section.used_if(enabled);
        let tls = Self {
            enabled,
            private_key: section.path("PrivateKey"),
            certificate: section.path("Certificate"),
            root_cas: section.paths("RootCAs"),
            client_auth_required: section.boolean("ClientAuthRequired"),
            client_root_cas: section.paths("ClientRootCAs"),
            handshake_time_shift: section.seconds_or("TLSHandshakeTimeShift", 0),
        };
        if tls.enabled {
            for (key, file) in [("Certificate", &tls.certificate), ("PrivateKey", &tls.private_key)]
            {
                if file.is_none() {
                    section.reject(
                        key,
                        "is not set, but TLS is enabled in this section; specify the PEM file or \
                         disable TLS",
                    );
                }
            }
        }
        tls
    }
}

/// `General.Cluster`: the settings for communication between orderers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    /// `ListenAddress`: the address of the separate cluster listener, or empty if unset. See
    /// [`super::Options::cluster_listener`].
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
    /// `ReplicationBackgroundRefreshInterval`: the maximum interval between checks whether this
    /// orderer was added to a channel that it does not serve. Defaults to 5 min.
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

impl Cluster {
    fn read(section: Section<'_>) -> Self {
        let count_or = |key, default| match section.number(key, MAX_INT32) {
            0 => default,
            count => count,
        };
        // Accept and ignore this key, which Fabric v3 uses only for BFT channels.
        section.text("ReplicationPolicy");
        // Fabric's documentation uses this name for `ReplicationPullTimeout`.
        let pull_timeout = section.seconds_or("PullTimeout", 5);
        Self {
            listen_address: section.text("ListenAddress"),
            listen_port: section.port("ListenPort"),
            server_certificate: section.path("ServerCertificate"),
            server_private_key: section.path("ServerPrivateKey"),
            client_certificate: section.path("ClientCertificate"),
            client_private_key: section.path("ClientPrivateKey"),
            root_cas: section.paths("RootCAs"),
            dial_timeout: section.seconds_or("DialTimeout", 5),
            rpc_timeout: section.seconds_or("RPCTimeout", 7),
            replication_buffer_size: section.size_or("ReplicationBufferSize", MAX_INT, 20 << 20),
            replication_pull_timeout: section
                .duration("ReplicationPullTimeout")
                .unwrap_or(pull_timeout),
            replication_retry_timeout: section.seconds_or("ReplicationRetryTimeout", 5),
            replication_background_refresh_interval: section
                .seconds_or("ReplicationBackgroundRefreshInterval", 5 * 60),
            replication_max_retries: count_or("ReplicationMaxRetries", 12),
            send_buffer_size: count_or("SendBufferSize", 100),
            cert_expiration_warning_threshold: section
                .seconds_or("CertExpirationWarningThreshold", 7 * 24 * 3600),
            tls_handshake_time_shift: section.seconds_or("TLSHandshakeTimeShift", 0),
        }
    }
}

/// `General.Keepalive`: the keepalive settings of gRPC connections. A zero value selects the
/// default of Go's gRPC library.
#[derive(Debug, Clone, PartialEq, Eq)]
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

impl Keepalive {
    fn read(section: Section<'_>) -> Self {
        Self {
            server_min_interval: section.seconds_or("ServerMinInterval", 0),
            server_interval: section.seconds_or("ServerInterval", 0),
            server_timeout: section.seconds_or("ServerTimeout", 0),
        }
    }
}

/// `General.BCCSP`: the settings of Fabric's cryptographic service provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bccsp {
    /// `SW.FileKeyStore.KeyStore`: a directory to search for private keys, in addition to the MSP's
    /// own `keystore`.
    pub key_store: Option<PathBuf>,
    /// `PKCS11`: the HSM that holds the signing key, or `None` unless `Default` is `PKCS11`.
    pub pkcs11: Option<Pkcs11>,
}

impl Bccsp {
    fn read(section: Section<'_>) -> Self {
        // The valid keys differ between Fabric builds.
        let section = section.tolerating_unknown_keys();
        let uses_hsm = section.choice("Default", &[("SW", false), ("PKCS11", true)]);
        let pkcs11 = Pkcs11::read(section.section("PKCS11").used_if(uses_hsm));
        if uses_hsm && pkcs11.library.as_os_str().is_empty() {
            section.reject("PKCS11.Library", "is not set; specify the HSM's library");
        }
        // A failed login counts towards the token's lockout.
        if uses_hsm && pkcs11.pin == Secret::new(String::new()) {
            section.reject("PKCS11.Pin", "is not set; specify the token's user PIN");
        }
        let software = section.section("SW");
        read_hash(&software);
        Self {
            key_store: software.section("FileKeyStore").path("KeyStore"),
            pkcs11: uses_hsm.then_some(pkcs11),
        }
    }
}

/// `General.BCCSP.PKCS11`: the location of a signing key in an HSM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pkcs11 {
    /// `Library`: the vendor's PKCS#11 library, passed unchanged to the dynamic loader.
    pub library: PathBuf,
    /// `Label`: the label of the token.
    pub label: String,
    /// `Pin`: the user PIN of the token.
    pub pin: Secret,
    /// `KeyIds`: the `CKA_ID` of keys, by subject key identifier (SKI) in lower-case hexadecimal.
    pub key_ids: BTreeMap<String, String>,
    /// `AltID`: the `CKA_ID` of a key that `KeyIds` does not list. If `None`, the ID is the SKI.
    pub alt_id: Option<String>,
}

impl Pkcs11 {
    fn read(section: Section<'_>) -> Self {
        let section = section.containing_secret();
        read_hash(&section);
        // The orderer generates no keys, and always verifies signatures in software. Reading these
        // settings only marks them as known.
        for key in ["Immutable", "SoftwareVerify", "FileKeyStore"] {
            section.is_set(key);
        }
        let key_id = |entry: Section<'_>| (entry.text("SKI").to_lowercase(), entry.text("ID"));
        Self {
            library: section.text("Library").into(),
            label: section.text("Label"),
            pin: section.secret("Pin"),
            key_ids: section.sections("KeyIds").into_iter().map(key_id).collect(),
            alt_id: Some(section.text("AltID")).filter(|id| !id.is_empty()),
        }
    }
}

/// Reads a provider's default hash function, which does not apply to signatures in Fabric either.
fn read_hash(provider: &Section<'_>) {
    let hash = provider.text_or("Hash", "SHA2");
    let security = provider.number("Security", MAX_INT32);
    if !hash.eq_ignore_ascii_case("SHA2") || !matches!(security, 0 | 256) {
        let hash = excerpt(&hash);
        let reason = format!("is `{hash}` with Security {security}, but blocks use SHA-256");
        provider.ignore("Hash", &reason);
    }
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

impl Authentication {
    fn read(section: Section<'_>) -> Self {
        let time_window = section.duration("TimeWindow").unwrap_or_else(|| {
            section.log_default("TimeWindow", "15m0s");
            Duration::from_secs(15 * 60)
        });
        Self { time_window, no_expiration_checks: section.boolean("NoExpirationChecks") }
    }
}

/// `General.Throttling`: the rate limit for client messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Throttling {
    /// `Rate`: the number of messages per second shared by all clients that present a TLS
    /// certificate. Defaults to 0, which means unlimited.
    pub rate: u32,
    /// `InactivityTimeout`: how long an idle client keeps its share of the rate limit. Defaults to
    /// 5 s.
    pub inactivity_timeout: Duration,
}

impl Throttling {
    fn read(section: Section<'_>) -> Self {
        Self {
            rate: section.number("Rate", MAX_INT32),
            inactivity_timeout: section.seconds_or("InactivityTimeout", 5),
        }
    }
}
