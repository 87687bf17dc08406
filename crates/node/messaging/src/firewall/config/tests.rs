//! Tests that Corda's example firewall configurations are accepted and that errors name the faulty
//! key.

use super::*;

fn parse(text: &str) -> Result<Configuration, ConfigurationError> {
    let options = LoadOptions::default();
    Configuration::parse(text, FILE_NAME, Path::new("/base"), &options)
}

/// The example configurations from Corda's firewall documentation, with other names and passwords.
const FLOAT: &str = r#"
firewallMode = FloatOuter
inboundConfig {
    listeningAddress = "dmzexternal1:10005"
}
floatOuterConfig {
    floatAddress = "dmzinternal1:12005"
    expectedCertificateSubject = "CN=bridge,O=Tunnel,L=London,C=GB"
    tunnelSSLConfiguration {
        keyStorePassword = "float-password"
        trustStorePassword = "trust-password"
        sslKeystore = "./floatcerts/float.jks"
        trustStoreFile = "./floatcerts/trust.jks"
    }
}
"#;
const BRIDGE: &str = r#"
firewallMode = BridgeInner
outboundConfig {
    artemisBrokerAddress = "artemiserver:11005"
    alternateArtemisBrokerAddresses = [ "artemiserver2:11005" ]
    proxyConfig {
       version = SOCKS5
       proxyAddress = "proxyserver:12345"
       userName = "proxyuser"
       password = "password"
    }
    artemisSSLConfiguration {
        sslKeystore = artemis/artemis.jks
        keyStorePassword = artemisStorePass
        trustStoreFile = artemis/artemis-truststore.jks
        trustStorePassword = artemisTrustpass
    }
}
bridgeInnerConfig {
    floatAddresses = ["dmzinternal1:12005", "dmzinternal2:12005"]
    expectedCertificateSubject = "CN=float,O=Tunnel,L=London,C=GB"
    tunnelSSLConfiguration {
        keyStorePassword = "bridge-password"
        trustStorePassword = "trust-password"
        sslKeystore = "./bridgecerts/bridge.jks"
        trustStoreFile = "./bridgecerts/trust.jks"
    }
}
haConfig {
    haConnectionString = "zk://zookeep1:11105,zk://zookeep2:11105,zk://zookeep3:11105"
}
networkParametersPath = network-parameters
"#;
const BOTH: &str = r#"
firewallMode = SenderReceiver
outboundConfig {
    artemisBrokerAddress = "nodeserver:11005"
}
inboundConfig {
    listeningAddress = "bridgeexternal:10005"
}
networkParametersPath = network-parameters
"#;

#[test]
fn corda_examples_are_accepted() {
    let float = parse(FLOAT).unwrap();
    let outer = float.float_outer.unwrap();
    assert_eq!(outer.float_address.to_string(), "dmzinternal1:12005");
    assert_eq!(outer.link.key_store, Path::new("/base/./floatcerts/float.jks"));
    assert!(float.outbound.is_none() && float.bridge_inner.is_none());
    assert!(float.findings.warnings.is_empty());

    let bridge = parse(BRIDGE).unwrap();
    let outbound = bridge.outbound.as_ref().unwrap();
    assert_eq!(outbound.nodes.len(), 2);
    assert!(outbound.link.has_own_keys);
    let proxy = outbound.proxy.as_ref().unwrap();
    assert_eq!(proxy.version, ProxyVersion::Socks5);
    let inner = bridge.bridge_inner.as_ref().unwrap();
    assert_eq!(inner.float_addresses.len(), 2);
    let notes = &bridge.findings.notes;
    assert_eq!(notes.len(), 2, "{notes:?}");
    let description = bridge.describe();
    for secret in ["bridge-password", "artemisStorePass", "\"password\""] {
        assert!(!description.contains(secret), "{description}");
    }

    let login = "outboundConfig.externalBroker { userName = u, password = hunter2 }\n\
                 acceptUnprotected = [broker-without-tls]";
    let on_broker = parse(&format!("{BRIDGE}{login}")).unwrap();
    assert!(!on_broker.describe().contains("hunter2"));
    let outbound = on_broker.outbound.unwrap();
    assert!(outbound.nodes.is_empty());
    assert_eq!(outbound.broker.unwrap().addresses.len(), 2);

    let both = parse(BOTH).unwrap();
    let link = both.outbound.unwrap().link;
    assert_eq!(link.key_store, Path::new("/base/certificates/sslkeystore.json"));
    assert!(!link.has_own_keys);
    assert_eq!(link.key_store_password.expose(), "cordacadevpass");
}

#[test]
fn all_settings_are_decoded() {
    let extra = "artemisReconnectionIntervalMin = 200, artemisReconnectionIntervalMax = 400\n\
                sslHandshakeTimeout = 3000, bridgeConnectionTTLSeconds = 7\n\
                healthCheckPhrase = hello\n\
                auditServiceConfiguration.loggingIntervalSec = 5\n\
                silencedIPs = [ \"10.0.0.1\", \"::1\" ]\n\
                inboundConfig { maxPendingHandshakes = 9, maxConnections = 8 }\n\
                operations.address = \"localhost:9443\"\n\
                healthCheck = true";
    let float = parse(&format!("{FLOAT}{extra}")).unwrap();
    let millis = Duration::from_millis;
    assert_eq!(float.reconnect_backoff, Backoff::new(millis(200), millis(400)));
    assert_eq!(float.handshake_timeout, millis(3000));
    assert_eq!(float.connection_ttl, Some(Duration::from_secs(7)));
    assert_eq!(float.statistics_interval, Duration::from_secs(5));
    assert_eq!(float.health_check_phrase.as_deref(), Some("hello"));
    assert_eq!(float.silenced_ips.len(), 2);
    assert!(float.operations_address.is_some());
    let inbound = float.inbound.unwrap();
    assert_eq!(inbound.max_pending_handshakes, 9);
    assert_eq!(inbound.max_connections, 8);
}

#[test]
fn errors_name_the_key_and_remedy() {
    for (text, key, expected) in [
        (
            "firewallMode = Bridge".to_owned(),
            "firewallMode",
            "SenderReceiver, BridgeInner, FloatOuter",
        ),
        (String::new(), "firewallMode", "is missing"),
        (format!("{BOTH}keyStorePassword = a"), "keyStorePassword", "weak-store-password"),
        (
            format!("{FLOAT}floatOuterConfig.tunnelSSLConfiguration.keyStorePassword = a"),
            "floatOuterConfig.tunnelSSLConfiguration.keyStorePassword",
            "weak-store-password",
        ),
        (
            format!("{FLOAT}operations.address = \"[::]:1\""),
            "operations.address",
            "open-operations-port",
        ),
        (
            format!("{BOTH}outboundConfig.externalBroker {{ userName = u, password = p }}"),
            "outboundConfig.externalBroker",
            "broker-without-tls",
        ),
        (
            "firewallMode = FloatOuter".to_owned(),
            "inboundConfig",
            "is missing; mode FloatOuter requires it",
        ),
        (
            format!("{FLOAT}outboundConfig.artemisBrokerAddress = \"a:1\""),
            "outboundConfig",
            "is not allowed in mode",
        ),
        (
            format!("{FLOAT}inboundConfig.listenAddress = \"a:1\""),
            "inboundConfig.listenAddress",
            "listeningAddress",
        ),
        (
            format!("{FLOAT}floatOuterConfig.expectedCertificateSubject = nobody"),
            "floatOuterConfig.expectedCertificateSubject",
            "",
        ),
        (format!("{FLOAT}revocationConfig.mode = NEVER"), "revocationConfig.mode", "must be OFF"),
        (
            format!("{FLOAT}tunnelingCryptoServiceConfig.name = X"),
            "tunnelingCryptoServiceConfig",
            "in files",
        ),
        (
            format!("{BRIDGE}bridgeInnerConfig.floatAddresses = []"),
            "bridgeInnerConfig.floatAddresses",
            "at least one",
        ),
        (
            format!("{BRIDGE}outboundConfig.proxyConfig.version = SOCKS4"),
            "outboundConfig.proxyConfig.password",
            "not supported by SOCKS4",
        ),
        (
            format!("{BRIDGE}outboundConfig.proxyConfig.password = \"\""),
            "outboundConfig.proxyConfig.userName",
            "requires a password",
        ),
        (
            format!(
                "{BRIDGE}outboundConfig.alternateArtemisBrokerAddresses = \
                 [ \"artemiserver:11005\" ]"
            ),
            "outboundConfig.alternateArtemisBrokerAddresses",
            "twice",
        ),
        (
            format!(
                "{BRIDGE}artemisReconnectionIntervalMin = 20000, \
                 artemisReconnectionIntervalMax = 10"
            ),
            "artemisReconnectionIntervalMax",
            "less than",
        ),
    ] {
        let error = parse(&text).unwrap_err().to_string();
        assert!(error.contains(&format!("`{key}`")) && error.contains(expected), "{key}: {error}");
    }
    let (prefix, _) = FLOAT.split_once("tunnelSSLConfiguration").unwrap();
    let error = parse(&format!("{prefix}}}")).unwrap_err().to_string();
    assert!(error.contains("could impersonate"), "{error}");
}

#[test]
fn deployment_examples_load_without_warnings() {
    let environment = Environment::from_iter([
        ("OUTER_ADDRESS", "10.0.0.1"),
        ("INNER_ADDRESS", "10.0.0.1"),
        ("LOAD_BALANCER_ADDRESS", "10.0.0.1"),
        ("NODE1", "10.0.0.1"),
        ("FLOAT1", "10.0.0.1"),
        ("NODE2", "10.0.0.2"),
        ("FLOAT2", "10.0.0.2"),
        ("LINK_PASSWORD", "link-password"),
        ("LINK_TRUST_PASSWORD", "link-password"),
        ("OPERATIONS_TOKEN", "0123456789abcdef0123456789abcdef"),
    ]);
    let options = LoadOptions { environment, ..LoadOptions::default() };
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy/firewall");
    for name in ["float.conf", "bridge.conf"] {
        let loaded = Configuration::load(&deploy, Some(&deploy.join(name)), &options);
        let loaded = loaded.unwrap_or_else(|error| panic!("{name}: {error}"));
        let warnings = loaded.findings.warnings;
        assert!(warnings.is_empty(), "{name}: {warnings:?}");
    }
}

#[test]
fn keys_without_effect_produce_notes() {
    for line in [
        "politeShutdownPeriod = 2500",
        "crlCheckSoftFail = true",
        "revocationConfig.mode = OFF",
        "enableAMQPPacketTrace = true",
        "networkParametersPath = ${baseDirectory}/network-parameters",
        "floatOuterConfig.tunnelSSLConfiguration.crlCheckSoftFail = true",
    ] {
        let notes = parse(&format!("{FLOAT}{line}")).unwrap().findings.notes;
        assert!(notes.len() == 1 && line.starts_with(&notes[0].key), "{notes:?}");
    }
}

#[test]
fn hard_fail_keys_refer_to_the_node() {
    for line in ["crlCheckSoftFail = false", "revocationConfig.mode = HARD_FAIL"] {
        let findings = parse(&format!("{FLOAT}{line}")).unwrap().findings;
        assert!(format!("{:?}", findings.warnings).contains("in node.conf"));
    }
}

#[tokio::test(start_paused = true)]
async fn link_follows_its_stores_to_a_new_ca() {
    let directory = tempfile::tempdir().unwrap();
    let files = LinkFiles {
        key_store: directory.path().join("keys.json"),
        key_store_password: Secret::new("password"),
        trust_store: directory.path().join("trust.json"),
        trust_store_password: Secret::new("password"),
        has_own_keys: true,
    };
    let now = UnixTime(Clock::system().now_seconds());
    let generate = |organisation| {
        let name = X500Name::new(organisation, "London", "GB").unwrap();
        let party = link_keys::generate(&name, std::slice::from_ref(&name), now).unwrap().remove(0);
        link_keys::save(&party, (&files.key_store, "password"), (&files.trust_store, "password"))
            .unwrap();
        party
    };
    generate("Bridge");
    let link = files.open(now).unwrap();
    let party = link.party.clone();
    let tasks = Tasks::new("test");
    link.follow("the link", Metrics::new(), Clock::system(), &tasks);
    let pause = quorate_runtime::reload::POLL_INTERVAL * 3;

    let renewed = generate("Bridge");
    tokio::time::sleep(pause).await;
    generate("Another Bridge");
    tokio::time::sleep(pause).await;
    assert_eq!(party.identity().path(), renewed.identity().path());
    assert_eq!(party.trust().roots(), renewed.trust().roots());
    assert!(tasks.stop(pause).await.is_clean());
}
