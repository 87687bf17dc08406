//! Tests `acceptUnprotected` and the settings that need it.

use quorate_runtime::config::Unprotected;

use super::*;

const TLS: &str = "rpcSettings { useSsl = true, ssl { certificatePath = a, keyPath = b } }";
const TOKEN: &str = "operations.token = 0123456789abcdef0123456789abcdef";
const HASH: &str = "$argon2id$v=19$m=19456,t=2,p=1$c2FsdHNhbHQ$MDEyMzQ1Njc4OWFiY2RlZg";
const BROKER: &str = "messagingServerExternal = true, enterpriseConfiguration { \
    externalBridge = true, externalBroker { userName = a, password = b } }";

fn production(extra: &str) -> String {
    minimal_with(&format!("{PRODUCTION}\n{extra}"))
}

fn user(password: &str) -> String {
    format!("rpcUsers = [{{ user = a, password = \"{password}\" }}]")
}

fn database(servers_and_rest: &str) -> String {
    format!("dataSourceProperties.dataSource.url = \"postgres://{servers_and_rest}\"")
}

/// Returns each kind of setting that depends on a host, with the name that accepts it.
fn settings_with_host(host: &str) -> Vec<(String, &'static str)> {
    let services = |doorman, map| {
        format!(
            "networkServices {{ doormanURL = \"{doorman}://{host}\", \
             networkMapURL = \"{map}://{host}\" }}"
        )
    };
    let notary = "notary { validating = false, serviceLegalName = \"O=Notary, L=Oslo, C=NO\" }";
    let shared = database(&format!("{host}/a?sslmode=prefer"));
    let operations = format!("operations.address = \"{host}:1\"");
    let web = format!("webAddress = \"{host}:1\"");
    vec![
        (format!("rpcSettings.address = \"{host}:1\""), "rpc-without-tls"),
        (format!("rpcSettings = null, rpcAddress = \"{host}:1\""), "rpc-without-tls"),
        (web.clone(), "rpc-without-tls"),
        (format!("{operations}, {TOKEN}, {}", user(HASH)), "rpc-without-tls"),
        (format!("{web}, {TLS}, {}", user("long-but-not-hashed")), "clear-text-rpc-password"),
        (operations, "open-operations-port"),
        (database(&format!("{host}/a?sslmode=require")), "unverified-database"),
        (database(&format!("localhost,{host}/a?ssl=false")), "unverified-database"),
        (format!("{notary}, notary.jpa.{shared}"), "unverified-database"),
        (services("http", "https"), "network-services-without-tls"),
        (services("https", "http"), "network-services-without-tls"),
        (format!("compatibilityZoneURL = \"http://{host}\""), "network-services-without-tls"),
        (format!("{BROKER}, messagingServerAddress = \"{host}:1\""), "broker-without-tls"),
        (
            format!("telemetry {{ openTelemetryEnabled = true, endpoint = \"http://{host}\" }}"),
            "telemetry-without-tls",
        ),
    ]
}

#[track_caller]
fn assert_needs(extra: &str, name: &str) {
    let found = problems(&production(extra));
    assert_eq!(found.len(), 1, "{extra}\n=> {found:#?}");
    assert_contains(&found[0], &format!("add {name} to acceptUnprotected"));
    let accepted = parse_valid(&production(&format!("{extra}\nacceptUnprotected = [{name}]")));
    assert_any_contains(&to_strings(&accepted.findings.warnings), name);
    parse_valid(&minimal_with(extra));
}

#[test]
fn settings_need_acceptance_only_off_loopback() {
    for host in ["0.0.0.0", "[::]", "[::ffff:10.0.0.1]", "localhost.example", "127.0.0.1.example"] {
        for (extra, name) in settings_with_host(host) {
            assert_needs(&extra, name);
        }
    }
    for host in ["127.0.0.2", "[::1]", "[::ffff:127.0.0.1]", "LocalHost"] {
        for (extra, _) in settings_with_host(host) {
            parse_valid(&production(&extra));
        }
    }
}

#[test]
fn weak_passwords_need_acceptance() {
    for password in ["a", "abababababababab", "cordacadevpass"] {
        for key in ["keyStorePassword", "trustStorePassword"] {
            assert_needs(&format!("{key} = {password}"), "weak-store-password");
        }
        let behind_proxy = format!("rpcSettings.trustedProxies = [\"::1\"], {}", user(password));
        let text =
            production(&format!("{behind_proxy}, acceptUnprotected = [clear-text-rpc-password]"));
        assert_any_contains(&problems(&text), "add weak-rpc-password to");
    }
    assert_rejected("operations.token = short", "operations.token", "at least 32");
}

#[test]
fn hash_needs_a_minimum_cost_and_a_strong_password() {
    let exposed = |hash: &str| format!("rpcSettings.trustedProxies = [\"::1\"], {}", user(hash));
    for cost in ["m=8,t=1", "m=7168,t=4", "m=8,t=4480"] {
        assert_needs(&exposed(&HASH.replace("m=19456,t=2", cost)), "cheap-rpc-password-hash");
    }
    let refuses_weak = |text: String| parse_valid(&text).rpc_users[0].refuses_weak_password;
    assert!(refuses_weak(production(&exposed(HASH))));
    assert!(!refuses_weak(production(&user(HASH))));
    assert!(!refuses_weak(minimal_with(&exposed(HASH))));
    let accepted = format!("{}, acceptUnprotected = [weak-rpc-password]", exposed(HASH));
    assert!(!refuses_weak(production(&accepted)));
}

#[test]
fn large_public_network_of_proxies_needs_acceptance() {
    let setting = |network| format!("rpcSettings.trustedProxies = [\"::1\", \"{network}\"]");
    for network in ["0.0.0.0/0", "128.0.0.0/1", "10.0.0.0/7", "::/0", "2000::/3"] {
        assert_needs(&setting(network), "open-trusted-proxies");
    }
    for network in ["10.0.0.0/8", "192.168.0.0/16", "203.0.113.0/24", "fd00::/8", "2001:db8::/56"] {
        parse_valid(&production(&setting(network)));
    }
    assert_needs("operations.trustedProxies = [\"::/0\"]", "open-trusted-proxies");
}

#[test]
fn one_error_lists_all_settings() {
    let text = production(&format!(
        "rpcSettings.address = \"0.0.0.0:1\", operations.address = \"0.0.0.0:2\", {}\n\
         keyStorePassword = a, acceptUnprotected = [rpc-without-ssl]",
        user("a")
    ));
    let found = problems(&text);
    assert_eq!(found.len(), 7, "{found:#?}");
    assert_any_contains(&found, "did you mean rpc-without-tls?");
}

#[test]
fn protected_configuration_has_no_warning() {
    let config = parse_valid(&production(&format!(
        "rpcSettings.address = \"0.0.0.0:1\", operations.address = \"[::]:2\"\n\
         {TLS}, {TOKEN}, {}, {}",
        user(HASH),
        database("db.example/a")
    )));
    assert_eq!(to_strings(&config.findings.warnings), [""; 0]);
}

#[test]
fn remote_database_is_verified_by_default() {
    let tls = |text: String| match parse_valid(&text).database.url {
        DatabaseUrl::Postgres { tls, .. } => tls,
        other => panic!("{other}"),
    };
    let verified = Some(Tls::Verify { root: None });
    assert_eq!(tls(production(&database("localhost,db.example/a"))), verified);
    assert_eq!(tls(production(&database("localhost/a"))), None);
    assert_eq!(tls(minimal_with(&database("db.example/a"))), None);
}

#[test]
fn every_name_is_documented() {
    for kind in Unprotected::ALL {
        let reference = include_str!("../../../../../docs/reference/node-conf.md");
        assert_contains(reference, &format!("| `{}` |", kind.name));
    }
}
