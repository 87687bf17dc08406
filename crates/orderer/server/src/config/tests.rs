#![allow(clippy::unwrap_used, clippy::panic)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_testkit::hostile::{InputFormat, fuzz};

use super::*;

const CONFIG_DIR: &str = "/etc/orderer";

fn environment(variables: &[(&str, &str)]) -> BTreeMap<String, String> {
    variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

fn parse_with(text: &str, variables: &[(&str, &str)]) -> Result<LoadedConfig, OptionsError> {
    parse(text, Path::new(CONFIG_DIR), &environment(variables))
}

fn options(text: &str) -> Options {
    parse_with(text, &[]).unwrap().options
}

fn warnings(notices: &[ConfigNotice]) -> Vec<&str> {
    let texts = notices.iter().filter_map(|notice| match notice {
        ConfigNotice::Warning(text) => Some(text.as_str()),
        ConfigNotice::Info(_) => None,
    });
    texts.collect()
}

fn error_message(text: &str) -> String {
    let options = parse_with(text, &[]).map(|loaded| loaded.options);
    options.unwrap_err().to_string()
}

fn path(text: &str) -> PathBuf {
    PathBuf::from(text)
}

/// A configuration that sets every key of Fabric v2.5, in the order of Fabric's sample file.
const FULL_CONFIG: &str = r"---
General:
  ListenAddress: 0.0.0.0
  ListenPort: 7150
  TLS: &tls
    Enabled: true
    PrivateKey: tls/server.key
    Certificate: tls/server.crt
    RootCAs:
      - tls/ca.crt
      - /abs/ca.crt
    ClientAuthRequired: true
    ClientRootCAs: [tls/clients.crt]
    TLSHandshakeTimeShift: 5m
  Keepalive:
    ServerMinInterval: 60s
    ServerInterval: 7200s
    ServerTimeout: 20s
  MaxRecvMsgSize: 104857601
  MaxSendMsgSize: 104857602
  ConnectionTimeout: 3s
  Cluster:
    SendBufferSize: 101
    ClientCertificate: cluster/client.crt
    ClientPrivateKey: cluster/client.key
    ListenPort: 7151
    ListenAddress: 127.0.0.1
    ServerCertificate: cluster/server.crt
    ServerPrivateKey: cluster/server.key
    RootCAs: [cluster/ca.crt]
    DialTimeout: 6s
    RPCTimeout: 8s
    ReplicationBufferSize: 20971521
    ReplicationPullTimeout: 7s
    ReplicationRetryTimeout: 9s
    ReplicationBackgroundRefreshInterval: 6m
    ReplicationMaxRetries: 13
    CertExpirationWarningThreshold: 100h
    TLSHandshakeTimeShift: 10m
  BootstrapMethod: none
  BootstrapFile: some.block
  LocalMSPDir: my/msp
  LocalMSPID: OrdererMSP
  Profile:
    Enabled: false
    Address: 127.0.0.1:6061
  BCCSP:
    Default: SW
    SW:
      Hash: SHA2
      Security: 256
      FileKeyStore:
        KeyStore: keys
    PKCS11:
      Library:
      Label:
      Pin: 123456
      Hash:
      Security:
  Throttling:
    Rate: 500
    InactivityTimeout: 6s
  Authentication:
    TimeWindow: 16m
    NoExpirationChecks: true
FileLedger:
  Location: ledger
  Prefix:
Debug:
  BroadcastTraceDir: traces/broadcast
  DeliverTraceDir:
Operations:
  ListenAddress: 127.0.0.1:8444
  TLS: *tls
Metrics:
  Provider: statsd
  Statsd:
    Network: tcp
    Address: 127.0.0.1:8126
    WriteInterval: 5s
    Prefix: ordererorg_orderer
Admin:
  ListenAddress: 127.0.0.1:9444
  TLS:
    Enabled: false
ChannelParticipation:
  Enabled: true
  MaxRequestBodySize: 2 MB
Consensus:
  WALDir: /wal
  SnapDir: snap
  EvictionSuspicion: 5s
  TickIntervalOverride: 642ms
Quorate:
  Ack: committed
  WALSize: 100 MB
  Console:
    Enabled: true
  Log:
    Format: json
";

#[test]
fn every_key_sets_its_option() {
    let tls = Tls {
        enabled: true,
        private_key: Some(path("/etc/orderer/tls/server.key")),
        certificate: Some(path("/etc/orderer/tls/server.crt")),
        root_cas: vec![path("/etc/orderer/tls/ca.crt"), path("/abs/ca.crt")],
        client_auth_required: true,
        client_root_cas: vec![path("/etc/orderer/tls/clients.crt")],
        handshake_time_shift: Duration::from_secs(300),
    };
    let expected = Options {
        general: General {
            listen_address: "0.0.0.0".to_owned(),
            listen_port: 7150,
            tls: tls.clone(),
            cluster: Cluster {
                listen_address: "127.0.0.1".to_owned(),
                listen_port: 7151,
                server_certificate: Some(path("/etc/orderer/cluster/server.crt")),
                server_private_key: Some(path("/etc/orderer/cluster/server.key")),
                client_certificate: Some(path("/etc/orderer/cluster/client.crt")),
                client_private_key: Some(path("/etc/orderer/cluster/client.key")),
                root_cas: vec![path("/etc/orderer/cluster/ca.crt")],
                dial_timeout: Duration::from_secs(6),
                rpc_timeout: Duration::from_secs(8),
                replication_buffer_size: 20_971_521,
                replication_pull_timeout: Duration::from_secs(7),
                replication_retry_timeout: Duration::from_secs(9),
                replication_background_refresh_interval: Duration::from_secs(360),
                replication_max_retries: 13,
                send_buffer_size: 101,
                cert_expiration_warning_threshold: Duration::from_secs(360_000),
                tls_handshake_time_shift: Duration::from_secs(600),
            },
            keepalive: Keepalive {
                server_min_interval: Duration::from_secs(60),
                server_interval: Duration::from_secs(7200),
                server_timeout: Duration::from_secs(20),
            },
            connection_timeout: Duration::from_secs(3),
            max_recv_msg_size: 104_857_601,
            max_send_msg_size: 104_857_602,
            bootstrap_method: BootstrapMethod::None,
            bootstrap_file: path("/etc/orderer/some.block"),
            local_msp_dir: path("/etc/orderer/my/msp"),
            local_msp_id: "OrdererMSP".to_owned(),
            bccsp: Bccsp { key_store: Some(path("/etc/orderer/keys")), pkcs11: None },
            authentication: Authentication {
                time_window: Duration::from_secs(960),
                no_expiration_checks: true,
            },
            throttling: Throttling { rate: 500, inactivity_timeout: Duration::from_secs(6) },
        },
        file_ledger: FileLedger { location: path("/etc/orderer/ledger") },
        debug: Debug {
            broadcast_trace_dir: Some(path("/etc/orderer/traces/broadcast")),
            deliver_trace_dir: None,
        },
        consensus: Consensus {
            wal_dir: path("/wal"),
            snap_dir: path("/etc/orderer/snap"),
            channel: ChannelOptions {
                eviction_suspicion: Duration::from_secs(5),
                tick_interval_override: Some(Duration::from_millis(642)),
            },
        },
        operations: Operations { listen_address: "127.0.0.1:8444".to_owned(), tls },
        metrics: Metrics {
            provider: MetricsProvider::Statsd,
            statsd: Statsd {
                network: StatsdNetwork::Tcp,
                address: "127.0.0.1:8126".to_owned(),
                write_interval: Duration::from_secs(5),
                prefix: "ordererorg_orderer".to_owned(),
            },
        },
        channel_participation: ChannelParticipation {
            enabled: true,
            max_request_body_size: 2 << 20,
        },
        admin: Admin { listen_address: "127.0.0.1:9444".to_owned(), tls: Tls::default() },
        quorate: Quorate {
            ack: Ack::Committed,
            log_format: LogFormat::Json,
            max_wal_bytes: 100 << 20,
            console_enabled: true,
        },
    };
    let loaded = parse_with(FULL_CONFIG, &[]).unwrap();
    assert_eq!(loaded.options, expected);
    assert_eq!(loaded.notices, []);
}

#[test]
fn empty_config_yields_defaults_and_fabric_notices() {
    for text in ["", "---\n", "General:\n", "General: {}\nConsensus:\nAdmin:\n"] {
        let loaded = parse_with(text, &[]).unwrap();
        let mut expected = Options::default();
        expected.general.bootstrap_file = path("/etc/orderer/genesisblock");
        expected.general.local_msp_dir = path("/etc/orderer/msp");
        assert_eq!(loaded.options, expected, "{text}");
        for notice in [
            "General.ListenAddress unset, setting to 127.0.0.1",
            "General.ListenPort unset, setting to 7050",
            "General.LocalMSPID unset, setting to SampleOrg",
            "General.Authentication.TimeWindow unset, setting to 15m0s",
        ] {
            let notice = ConfigNotice::Info(notice.to_owned());
            let notices = &loaded.notices;
            assert!(notices.contains(&notice), "{notice:?}: {notices:?}");
        }
    }
}

#[test]
fn go_encoded_config_is_parsed() {
    // Go's encoder writes Go-style durations, omitted or empty lists, nulls, and keys in
    // alphabetical order.
    let options = options(
        r#"
Admin:
    ListenAddress: 127.0.0.1:20004
    TLS: {Certificate: /t/server.crt, ClientAuthRequired: true, ClientRootCAs: [/t/ca.crt], Enabled: true, PrivateKey: /t/server.key}
ChannelParticipation: {Enabled: true, MaxRequestBodySize: 1 MB}
Consensus: {EvictionSuspicion: 5s, SnapDir: /o/snap, TickIntervalOverride: "", WALDir: /o/wal}
Debug: {BroadcastTraceDir: null, DeliverTraceDir: ""}
FileLedger: {Location: /o/system, Prefix: ""}
General:
    Authentication: {TimeWindow: 15m0s}
    BCCSP: {Default: SW, SW: {FileKeyStore: {KeyStore: ""}, Hash: SHA2, Security: 256}}
    BootstrapFile: /o/systemchannel_block.pb
    BootstrapMethod: none
    Cluster:
        ClientCertificate: ""
        ClientPrivateKey: ""
        DialTimeout: 5s
        ListenAddress: ""
        ListenPort: 0
        RPCTimeout: 7s
        ReplicationBufferSize: 20971520
        ReplicationPullTimeout: 5s
        ReplicationRetryTimeout: 5s
        ServerCertificate: ""
        ServerPrivateKey: ""
        TLSHandshakeTimeShift: 0s
    Keepalive: {ServerInterval: 2h0m0s, ServerMinInterval: 1m0s, ServerTimeout: 20s}
    ListenAddress: 127.0.0.1
    ListenPort: 20003
    LocalMSPDir: /o/msp
    LocalMSPID: OrdererMSP
    Profile: {Address: "127.0.0.1:20001", Enabled: false}
    TLS: {Certificate: /t/server.crt, ClientAuthRequired: false, ClientRootCAs: [], Enabled: true, PrivateKey: /t/server.key, RootCAs: [/t/ca.crt], TLSHandshakeTimeShift: 5m0s}
Kafka: {Retry: {LongInterval: 5m0s}, Verbose: false}
Metrics: {Provider: prometheus, Statsd: {Address: "127.0.0.1:0", Network: udp, Prefix: ordererorg_orderer, WriteInterval: 5s}}
Operations: {ListenAddress: "127.0.0.1:20002", TLS: {Certificate: /t/server.crt, ClientAuthRequired: false, ClientRootCAs: [/t/ca.crt], Enabled: true, PrivateKey: /t/server.key}}
"#,
    );
    assert_eq!(options.general.keepalive.server_interval, Duration::from_secs(7200));
    assert_eq!(options.general.tls.handshake_time_shift, Duration::from_secs(300));
    assert_eq!(options.consensus.channel.tick_interval_override, None);
    assert_eq!(options.channel_participation.max_request_body_size, 1 << 20);
    // The cluster service shares the general listener and its certificates.
    assert_eq!(options.cluster_listener().unwrap(), None);
    assert_eq!(
        options.cluster_client_cert_and_key().unwrap(),
        (path("/t/server.crt"), path("/t/server.key"))
    );
}

/// Like Fabric's server, the orderer uses the defaults when these settings are zero or unset.
#[test]
fn zero_timeout_and_size_select_defaults() {
    let text = "General: { ConnectionTimeout: 0s, MaxRecvMsgSize: 0, MaxSendMsgSize: 0 }";
    for general in [options(text).general, options("").general] {
        assert_eq!(general.connection_timeout, Duration::from_secs(5));
        assert_eq!(general.max_recv_msg_size, 100 << 20);
        assert_eq!(general.max_send_msg_size, 100 << 20);
    }
}

#[test]
fn environment_overrides_file() {
    let text = "General:\n  listenport: 1\n  TLS: {Enabled: false}\n";
    let variables = [
        ("ORDERER_GENERAL_LISTENPORT", "7777"),
        ("ORDERER_GENERAL_LISTENADDRESS", ""),
        ("ORDERER_GENERAL_TLS_ENABLED", "true"),
        ("ORDERER_GENERAL_TLS_CERTIFICATE", "/x/cert"),
        ("ORDERER_GENERAL_TLS_PRIVATEKEY", "key"),
        ("ORDERER_GENERAL_TLS_ROOTCAS", "[/x/ca1, ca2]"),
        ("ORDERER_GENERAL_TLS_CLIENTROOTCAS", "/x/ca3"),
        ("ORDERER_GENERAL_CLUSTER_SENDBUFFERSIZE", "7"),
        ("ORDERER_GENERAL_AUTHENTICATION_NOEXPIRATIONCHECKS", "true"),
        ("ORDERER_GENERAL_AUTHENTICATION_TIMEWINDOW", "200000h"),
        ("ORDERER_CONSENSUS_WALDIR", "/x/wal"),
        ("ORDERER_CHANNELPARTICIPATION_MAXREQUESTBODYSIZE", "3 MB"),
        ("ORDERER_METRICS_STATSD_NETWORK", "tcp"),
        ("ORDERER_QUORATE_LOG_FORMAT", "json"),
    ];
    let options = parse_with(text, &variables).unwrap().options;
    assert_eq!(options.general.listen_port, 7777);
    assert_eq!(options.general.listen_address, "127.0.0.1");
    let tls = &options.general.tls;
    assert!(tls.enabled);
    assert_eq!(tls.certificate, Some(path("/x/cert")));
    assert_eq!(tls.private_key, Some(path("/etc/orderer/key")));
    assert_eq!(tls.root_cas, [path("/x/ca1"), path("/etc/orderer/ca2")]);
    assert_eq!(tls.client_root_cas, [path("/x/ca3")]);
    assert_eq!(options.general.cluster.send_buffer_size, 7);
    assert!(options.general.authentication.no_expiration_checks);
    assert_eq!(options.general.authentication.time_window, Duration::from_secs(200_000 * 3600));
    assert_eq!(options.consensus.wal_dir, path("/x/wal"));
    assert_eq!(options.channel_participation.max_request_body_size, 3 << 20);
    assert_eq!(options.metrics.statsd.network, StatsdNetwork::Tcp);
    assert_eq!(options.quorate.log_format, LogFormat::Json);
}

#[test]
fn unknown_variables_warn_except_platform_ones() {
    let variables = [
        ("ORDERER_GENERAL_LISTNPORT", "7050"),
        ("ORDERER_PORT", "tcp://10.0.0.1:7050"),
        ("ORDERER_SERVICE_HOST", "10.0.0.1"),
    ];
    let notices = parse_with("", &variables).unwrap().notices;
    let expected = "the environment variable ORDERER_GENERAL_LISTNPORT is ignored: it matches no \
                    configuration key; did you mean ORDERER_GENERAL_LISTENPORT?";
    assert_eq!(warnings(&notices), [expected]);
}

#[test]
fn fabric_v3_keys_are_accepted() {
    let text = "General:
  Throttling: {Rate: 0, InactivityTimeout: 5s}
  Backoff: {BaseDelay: 1s, Multiplier: 1.6, MaxDelay: 2m}
  Cluster:
    ReplicationPolicy: consensus
";
    let loaded = parse_with(text, &[]).unwrap();
    let general = loaded.options.general;
    let defaults = Options::default().general;
    assert_eq!(general.throttling, defaults.throttling);
    assert_eq!(general.cluster, defaults.cluster);
    assert_eq!(warnings(&loaded.notices), Vec::<&str>::new());
}

#[test]
fn pull_timeout_alias_is_accepted() {
    let pull_timeout = |cluster: &str| {
        let text = format!("General: {{Cluster: {{{cluster}}}}}");
        options(&text).general.cluster.replication_pull_timeout
    };
    assert_eq!(pull_timeout("PullTimeout: 9s"), Duration::from_secs(9));
    let both = "PullTimeout: 9s, ReplicationPullTimeout: 8s";
    assert_eq!(pull_timeout(both), Duration::from_secs(8));
}

#[test]
fn unknown_keys_are_rejected_with_fabric_message() {
    assert_eq!(
        error_message("General:\n  ListnPort: 7050\n"),
        "Error unmarshaling config into struct: 1 error(s) decoding:\n\n* 'General' has invalid keys: ListnPort (did you mean ListenPort?)"
    );
    let text = error_message(
        "Generall: {}\nGeneral:\n  TLS: {enabled: false, Enabled: false}\n  Keepalive: {A: 1, B: 2}\n\
         Consensus: {waldir: /a, WalDir: /b}\n",
    );
    for line in [
        "* 'Consensus' has invalid keys: WALDir (WALDir is specified twice)",
        "* '' has invalid keys: Generall (did you mean General?)",
        "* 'General.TLS' has invalid keys: Enabled (Enabled is specified twice)",
        "* 'General.Keepalive' has invalid keys: A, B",
    ] {
        assert!(text.contains(line), "{text}");
    }
}

#[test]
fn all_invalid_values_are_reported_together() {
    let text = error_message(
        r"
General:
  ListenPort: 70000
  TLS: {Enabled: perhaps}
  Keepalive: [1]
  BootstrapMethod: provisional
  BCCSP: {Default: PKCS11}
  Authentication: {TimeWindow: fortnight}
  Cluster: {RootCAs: {File: x}, ListenPort: -1}
Operations: {TLS: {Enabled: true, Certificate: x}}
ChannelParticipation: {MaxRequestBodySize: 5 GB}
Quorate: {Ack: never}
",
    );
    assert_eq!(text.matches("\n* ").count(), 12, "{text}");
    for expected in [
        "'General.ListenPort' is `70000`, which is not a whole number from 0 to 65535",
        "'General.TLS.Enabled' is `perhaps`, which is neither true nor false",
        "'General.Cluster.RootCAs' must be a list of file names, but is a section",
        "'General.Keepalive' must be a section with keys, but is a list",
        "'General.BootstrapMethod' is `provisional`, but must be one of file, none",
        "'General.BCCSP.PKCS11.Library' is not set",
        "'General.BCCSP.PKCS11.Pin' is not set",
        "'General.Authentication.TimeWindow' is `fortnight`, which is not a duration",
        "'General.Cluster.ListenPort' is `-1`, which is not a whole number",
        "'Operations.TLS.PrivateKey' is not set, but TLS is enabled in this section",
        "'ChannelParticipation.MaxRequestBodySize' is `5 GB`, which is not a size",
        "'Quorate.Ack' is `never`, but must be one of enqueued, committed",
    ] {
        assert!(text.contains(expected), "{expected}\nnot found in\n{text}");
    }
}

#[test]
fn obsolete_settings_are_accepted_with_warning() {
    let text = r"
General: {GenesisMethod: file, GenesisFile: old.block, Profile: {Enabled: true}, Authentication: {TimeWindow: 900}}
FileLedger: {Prefix: x}
Kafka: {Version: 0.10.2.0, Whatever: {x: 1}}
Consensus: {WALDirr: /x}
";
    let loaded = parse_with(text, &[]).unwrap();
    assert_eq!(loaded.options.general.bootstrap_file, path("/etc/orderer/old.block"));
    let warnings = warnings(&loaded.notices);
    for expected in [
        "General.GenesisMethod should be replaced by General.BootstrapMethod",
        "General.GenesisFile should be replaced by General.BootstrapFile",
        "General.Profile is ignored",
        "General.Authentication.TimeWindow is 900 without a unit",
        "FileLedger.Prefix is ignored",
        "the section Kafka is ignored",
        "Consensus.WALDirr is not a known key and is ignored (did you mean WALDir?)",
    ] {
        assert!(
            warnings.iter().any(|warning| warning.starts_with(expected)),
            "{expected}: {warnings:?}"
        );
    }
}

#[test]
fn cluster_listener_requires_all_settings_or_none() {
    let listener_for = |cluster: &str, tls: &str| {
        options(&format!("General:\n  TLS: {{{tls}}}\n  Cluster: {{{cluster}}}\n"))
            .cluster_listener()
    };
    let tls = "Enabled: true, Certificate: c, PrivateKey: k";
    assert_eq!(listener_for("", tls).unwrap(), None);
    let error = listener_for("", "").unwrap_err().to_string();
    assert!(error.starts_with("TLS is required"), "{error}");
    let complete = "ListenAddress: h, ListenPort: 1, ServerCertificate: c, ServerPrivateKey: k";
    assert_eq!(
        listener_for(complete, "").unwrap(),
        Some(ClusterListener {
            address: "h".to_owned(),
            port: 1,
            certificate: path("/etc/orderer/c"),
            private_key: path("/etc/orderer/k"),
        })
    );
    for omitted in 0..4 {
        let mut parts: Vec<&str> = complete.split(", ").collect();
        parts.remove(omitted);
        let error = listener_for(&parts.join(", "), tls).unwrap_err().to_string();
        assert!(error.ends_with("should be defined altogether."), "{error}");
    }
}

#[test]
fn config_is_loaded_from_fabric_cfg_path() {
    let dir = tempfile::tempdir().unwrap();
    let variables = environment(&[(CONFIG_PATH_VARIABLE, dir.path().to_str().unwrap())]);
    assert!(matches!(load(&variables), Err(OptionsError::NotFound { .. })));
    let file = dir.path().join(CONFIG_FILE);
    std::fs::write(&file, "General: {LocalMSPDir: here}\n").unwrap();
    let loaded = load(&variables).unwrap();
    assert_eq!(loaded.file, file);
    assert_eq!(loaded.options.general.local_msp_dir, dir.path().join("here"));
    std::fs::write(&file, "General: [\n  secret: hunter2\n").unwrap();
    let error = load(&variables).unwrap_err();
    assert!(matches!(error, OptionsError::Yaml { .. }), "{error}");
    assert!(!error.to_string().contains("hunter2"), "{error}");
    std::fs::remove_file(&file).unwrap();
    std::fs::create_dir(&file).unwrap();
    assert!(matches!(load(&variables), Err(OptionsError::Unreadable { .. })));
}

#[test]
fn yaml_bombs_are_rejected() {
    let mut bomb = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
    for level in 1..12 {
        let previous = level - 1;
        bomb.push_str(&format!(
            "a{level}: &a{level} [{}]\n",
            vec![format!("*a{previous}"); 10].join(", ")
        ));
    }
    assert!(!error_message(&bomb).is_empty());
    assert!(!error_message(&"[".repeat(100_000)).is_empty());
}

#[test]
#[ignore = "full tier: each input is slow to parse"]
fn fuzzed_config_does_not_panic() {
    let sample = [FULL_CONFIG.as_bytes().to_vec()];
    fuzz("orderer.yaml", InputFormat::Text, &sample, 250, |bytes| {
        if let Ok(text) = std::str::from_utf8(bytes) {
            let _ = parse_with(text, &[]);
        }
    });
}

#[test]
fn admin_tls_without_client_auth_is_rejected() {
    let tls = "Enabled: true, Certificate: tls.crt, PrivateKey: tls.key, ClientRootCAs: [ca.crt]";
    let error = error_message(&format!("Admin: {{TLS: {{{tls}}}}}"));
    assert!(error.contains("'Admin.TLS.ClientAuthRequired' must be true"), "{error}");
    options(&format!("Admin: {{TLS: {{{tls}, ClientAuthRequired: true}}}}"));
}

#[test]
fn inline_private_key_is_rejected_without_being_shown() {
    let pem = "-----BEGIN PRIVATE KEY-----\nhunter2\n-----END PRIVATE KEY-----";
    for variable in [
        "ORDERER_GENERAL_CLUSTER_CLIENTPRIVATEKEY",
        "ORDERER_GENERAL_CLUSTER_ROOTCAS",
        "ORDERER_GENERAL_LOCALMSPDIR",
        "ORDERER_GENERAL_LISTENPORT",
    ] {
        for value in [pem, &pem.replace('\n', " "), "LS0tLS1CRUdJTiBhunter2"] {
            let error = parse_with("", &[(variable, value)]).unwrap_err().to_string();
            assert!(error.contains("contains PEM data"), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}

#[test]
fn errors_are_bounded_and_escaped() {
    let long = "x".repeat(900);
    for general in [
        format!("ListenPort: {long}"),
        format!("BootstrapMethod: {long}"),
        format!("LocalMSPDir: {}", long.repeat(5)),
        format!("{long}: 1"),
        r#""a\e[2J": 1"#.to_owned(),
        r#"ListenAddress: "a\e[2J""#.to_owned(),
    ] {
        let error = error_message(&format!("General: {{{general}}}"));
        assert!(error.len() < 500 && !error.contains('\x1b'), "{error:?}");
    }
}

#[test]
fn invalid_override_names_its_variable() {
    let error = parse_with("", &[("ORDERER_GENERAL_LISTENPORT", "99999")]).unwrap_err();
    let expected = "from 0 to 65535 (set by ORDERER_GENERAL_LISTENPORT)";
    assert!(error.to_string().ends_with(expected), "{error}");
}

#[test]
fn bootstrap_file_selects_the_defaults_of_fabric_v2() {
    let dir = tempfile::tempdir().unwrap();
    let read = |text| {
        let options = parse(text, dir.path(), &BTreeMap::new()).unwrap().options;
        (options.general.bootstrap_method, options.channel_participation.enabled)
    };
    assert_eq!(read(""), (BootstrapMethod::None, true));
    assert_eq!(read("ChannelParticipation: {Enabled: false}"), (BootstrapMethod::None, false));
    std::fs::write(dir.path().join("genesisblock"), "").unwrap();
    assert_eq!(read(""), (BootstrapMethod::File, false));
}

#[test]
fn files_are_found_as_in_fabric() {
    let dir = tempfile::tempdir().unwrap();
    let id = dir.path().join("id");
    std::fs::write(&id, "MillMSP\n").unwrap();
    // `src` exists only in the working directory.
    let text =
        format!("\u{feff}General: {{LocalMSPID: {{File: {id:?}}}}}\nConsensus: {{WALDir: src}}");
    let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let variables = environment(&[
        (CONFIG_PATH_VARIABLE, dir.path().to_str().unwrap()),
        ("ORDERER_METRICS_STATSD_PREFIX_FILE", id.to_str().unwrap()),
    ]);
    for bytes in [utf16, text.into_bytes()] {
        std::fs::write(dir.path().join("orderer.yml"), bytes).unwrap();
        let options = load(&variables).unwrap().options;
        assert_eq!(options.general.local_msp_id, "MillMSP");
        assert_eq!(options.metrics.statsd.prefix, "MillMSP");
        assert_eq!(options.consensus.wal_dir, std::path::absolute("src").unwrap());
    }
}

#[test]
fn doubtful_values_cause_warnings() {
    for (text, expected) in [
        ("General: {ListenPort: 1, ListenPort: 2}", "ListenPort"),
        ("General: {Throttling: {Rate: -1}}", "Rate is ignored"),
        ("Consensus: {WALDir: /a, waldir: /b}", "specified twice"),
        ("Metrics: {Provider: none}", "Provider is ignored"),
    ] {
        let notices = parse_with(text, &[]).unwrap().notices;
        assert!(warnings(&notices).concat().contains(expected), "{notices:?}");
    }
}

#[test]
fn secrets_never_appear_in_messages() {
    for entry in [
        "Pin: hunter2",
        "Pin:hunter2",
        "Pin=hunter2: a",
        "Pin: a,hunter2",
        "Pin: *hunter2",
        "Pin: !!int hunter2",
        "Pin: !hunter2 ",
        "Pin: [hunter2]",
        "Pin: hunter2, Pin: hunter2",
        "Pin: \"hunter2",
    ] {
        let text =
            format!("General: {{BCCSP: {{Default: PKCS11, PKCS11: {{Library: a, {entry}}}}}}}");
        let unused_key = [("ORDERER_GENERAL_TLS_PRIVATEKEY", "-----BEGIN hunter2")];
        let result = format!("{:?}", parse_with(&text, &unused_key));
        assert!(!result.contains("hunter2"), "{entry}: {result}");
    }
}

#[test]
fn ambiguous_wal_directory_is_rejected() {
    // Tests run in the crate's directory, which also has a `src`.
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("src")).unwrap();
    let error = parse("Consensus: {WALDir: src}", dir.path(), &BTreeMap::new()).unwrap_err();
    assert!(error.to_string().contains("could mean"), "{error}");
}
