//! Decodes the `rpcSettings`, `rpcUsers` and `security` sections.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use quorate_identity::password_hash::PasswordHash;
use quorate_ledger::AccountName;
use quorate_ledger::network::NetworkHostAndPort;
use quorate_node_api::{Permissions, RpcUser, Users};
use quorate_rpc::{Method, Password};
use quorate_runtime::config::{Section, Unprotected, is_weak_password, nearest};
use quorate_runtime::{Secret, net};

/// The maximum number of RPC users.
const MAX_USERS: usize = 10_000;

/// The maximum number of accounts of a user or a role. Each commit of a flow stores their keys.
const MAX_ACCOUNTS: usize = 100;

/// The settings of the RPC server for applications and operators.
#[derive(Debug, Clone)]
pub struct RpcSettings {
    /// The address on which the RPC server listens, or `None` if the node runs without one.
    pub address: Option<NetworkHostAndPort>,
    /// Corda's admin RPC address. Quorate serves all clients on one port, so this address is
    /// displayed but never opened.
    pub admin_address: Option<NetworkHostAndPort>,
    /// The server's TLS settings, present if `useSsl = true`.
    pub tls: Option<RpcTls>,
    /// The PEM file with the CAs of client certificates, or `None` if none are requested.
    pub client_ca: Option<PathBuf>,
    /// Whether a TLS connection without a client certificate is rejected.
    pub requires_client_certificate: bool,
    /// The networks from which the PROXY protocol is accepted.
    pub trusted_proxies: Vec<IpNet>,
}

impl RpcSettings {
    /// Returns whether other machines can reach a listener on which users log in, and reports its
    /// `key` if they can without TLS.
    pub(crate) fn check_listener(
        &self,
        section: &Section<'_>,
        key: &str,
        address: Option<&NetworkHostAndPort>,
    ) -> bool {
        let is_exposed = address.is_some_and(|address| !net::is_loopback(address.host()));
        if is_exposed && self.tls.is_none() {
            section.report_unprotected(key, Unprotected::RPC_WITHOUT_TLS);
        }
        is_exposed
    }
}

/// The files that hold the RPC server's certificate and private key.
#[derive(Debug, Clone)]
pub enum RpcTls {
    /// One file with both: a Quorate key store, PKCS#12 or PEM.
    KeyStore {
        /// The value of `keyStorePath`, resolved against the base directory.
        path: PathBuf,
        /// The file's password. Empty if none is configured.
        password: Secret,
    },
    /// Two PEM files.
    Pem {
        /// The file with the server's certificate and its issuers.
        certificate: PathBuf,
        /// The file with the unencrypted private key.
        key: PathBuf,
    },
}

pub(crate) fn decode_settings(root: &Section<'_>, base: &Path) -> RpcSettings {
    let section = root.section("rpcSettings");
    let address = match root.parsed::<NetworkHostAndPort>("rpcAddress") {
        Some(deprecated) if !section.has("address") => {
            root.report_warning("rpcAddress", "is deprecated; use rpcSettings { address = … }");
            Some(deprecated)
        }
        Some(_) => {
            root.report_problem(
                "rpcAddress",
                "is the deprecated name of rpcSettings.address, which is also set; remove \
                 rpcAddress",
            );
            None
        }
        None => section.parsed("address"),
    };
    let admin_address = section.parsed::<NetworkHostAndPort>("adminAddress");
    section.note_unneeded(
        "adminAddress",
        "applications and operators share one port, so the admin port is not opened",
    );
    let broker_reason = "an external RPC broker is not supported; remove this key";
    section.reject_if_true("standAloneBroker", broker_reason);
    let use_ssl = section.boolean_or("useSsl", false);
    let ssl = section.section("ssl");
    let key_store = ssl.text("keyStorePath");
    let password = ssl.store_password("keyStorePassword");
    let pem = (ssl.text("certificatePath"), ssl.text("keyPath"));
    let tls = match (use_ssl, key_store, pem) {
        (false, ..) => {
            if ssl.is_present() {
                section.report_warning("ssl", "has no effect: useSsl is not true");
            }
            None
        }
        (true, Some(path), (None, None)) => Some(RpcTls::KeyStore {
            path: base.join(path),
            password: password.unwrap_or_else(|| Secret::new("")),
        }),
        (true, None, (Some(certificate), Some(key))) => {
            Some(RpcTls::Pem { certificate: base.join(certificate), key: base.join(key) })
        }
        (true, ..) => {
            section.report_problem(
                "ssl",
                "useSsl = true requires either ssl { keyStorePath = …, keyStorePassword = … } or \
                 ssl { certificatePath = …, keyPath = … }, but not both",
            );
            None
        }
    };
    let client_ca = ssl.text("clientCaPath").map(|path| base.join(path));
    let requires_client_certificate =
        ssl.boolean_or("requireClientCertificate", client_ca.is_some());
    if requires_client_certificate && (client_ca.is_none() || !use_ssl) {
        section.report_problem("ssl", "client certificates need useSsl = true and clientCaPath");
    }
    let trusted_proxies = trusted_proxies(&section);
    ssl.finish();
    section.finish();
    RpcSettings {
        address,
        admin_address,
        tls,
        client_ca,
        requires_client_certificate,
        trusted_proxies,
    }
}

/// Decodes the key `trustedProxies` of a port's section.
pub(crate) fn trusted_proxies(section: &Section<'_>) -> Vec<IpNet> {
    let mut trusted_proxies = Vec::new();
    for text in section.texts("trustedProxies") {
        match text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)) {
            Ok(network) => trusted_proxies.push(network),
            Err(_) => section.report_problem(
                "trustedProxies",
                format!("'{text}' is neither an IP address nor a network such as 10.0.0.0/24"),
            ),
        }
    }
    if trusted_proxies.iter().any(is_large_and_public) {
        section.report_unprotected("trustedProxies", Unprotected::OPEN_TRUSTED_PROXIES);
    }
    trusted_proxies
}

/// Returns whether a network has public addresses, and more than one site would have.
fn is_large_and_public(network: &IpNet) -> bool {
    const PRIVATE: [&str; 5] =
        ["10.0.0.0/8", "100.64.0.0/10", "127.0.0.0/8", "172.16.0.0/12", "fc00::/7"];
    let site_prefix = if network.addr().is_ipv4() { 16 } else { 48 };
    let mut private = PRIVATE.iter().filter_map(|it| it.parse::<IpNet>().ok());
    network.prefix_len() < site_prefix && !private.any(|it| it.contains(network))
}

/// `is_exposed` is whether clients on other machines can log in.
pub(crate) fn users(root: &Section<'_>, is_exposed: bool) -> Vec<RpcUser> {
    let user = |section| user(section, is_exposed);
    let mut users = Vec::from_iter(root.sections("rpcUsers").into_iter().filter_map(user));
    let security = root.section("security");
    let service = security.section("authService");
    let source = service.section("dataSource");
    if source.is_present() {
        match source.text_or("type", "INMEMORY").as_str() {
            "INMEMORY" => {}
            "DB" => source.report_problem(
                "type",
                "users in a database are not supported; use INMEMORY and list the users",
            ),
            _ => source.report_problem("type", "must be INMEMORY"),
        }
        match source.text_or("passwordEncryption", "NONE").as_str() {
            "NONE" => {}
            "SHIRO_1_CRYPT" => source.report_problem(
                "passwordEncryption",
                "Shiro password hashes are not supported; use NONE and set each password to the \
                 output of `quorate keys hash-password`",
            ),
            _ => source.report_problem("passwordEncryption", "must be NONE"),
        }
        source.reject_if_set(
            "connection",
            "users in a database are not supported; list the users in this section",
        );
        if root.has("rpcUsers") && source.has("users") {
            root.report_problem(
                "rpcUsers",
                "is set in addition to security.authService; keep one of the two",
            );
        }
        users.extend(source.sections("users").into_iter().filter_map(user));
    }
    source.finish();
    service.note_unneeded("id", "there is only one source of users");
    service.note_unneeded("options", "in-memory users need no cache");
    service.finish();
    security.finish();

    let users_key = if root.has("rpcUsers") { "rpcUsers" } else { "security" };
    if users.len() > MAX_USERS {
        root.report_problem(users_key, format!("has more than {MAX_USERS} users"));
    } else if let Err(error) = Users::new(users.iter().cloned()) {
        root.report_problem(users_key, error.to_string());
    }
    users
}

/// Warns about permissions that grant nothing. They are valid, because Corda has more operations.
pub(crate) fn warn_unknown_operations(section: &Section<'_>, permissions: &[String]) {
    let permissions = Permissions::parse(permissions).unwrap_or_default();
    for operation in permissions.unknown_operations() {
        let remedy = match nearest(&operation, Method::all().map(|method| method.name())) {
            Some(name) => format!("did you mean InvokeRpc.{name}?"),
            None => "correct or remove it".to_owned(),
        };
        let reason = format!("'{operation}' matches no operation and grants nothing; {remedy}");
        section.report_warning("permissions", reason);
    }
}

/// Decodes the key `accounts` of a user or an OIDC role.
pub(crate) fn accounts(section: &Section<'_>) -> Option<Vec<AccountName>> {
    let accounts = section.has("accounts").then(|| section.parsed_list("accounts"))?;
    if accounts.len() > MAX_ACCOUNTS {
        section.report_problem("accounts", format!("has more than {MAX_ACCOUNTS} accounts"));
    }
    Some(accounts)
}

fn user(section: Section<'_>, is_exposed: bool) -> Option<RpcUser> {
    let user = section.text("user");
    let username = section.text("username");
    let password = section.secret("password");
    let permissions = section.texts("permissions");
    warn_unknown_operations(&section, &permissions);
    let accounts = accounts(&section);
    if user.is_some() && username.is_some() {
        section.report_problem("username", "is an alias of `user`; keep one of the two");
    }
    let name = user.or(username);
    if name.is_none() {
        section.report_problem("user", "is missing; give the user a name");
    }
    if password.is_none() {
        section.report_problem("password", "is missing; give the user a password");
    }
    let mut refuses_weak_password = false;
    match password.as_ref().map(Secret::expose).filter(|_| is_exposed) {
        None => {}
        Some(text) if text.starts_with(PasswordHash::PREFIX) => {
            refuses_weak_password = !section.accepts_at_run_time(Unprotected::WEAK_RPC_PASSWORD);
            if PasswordHash::parse(text).is_ok_and(|hash| hash.is_cheap()) {
                section.report_unprotected("password", Unprotected::CHEAP_RPC_PASSWORD_HASH);
            }
        }
        Some(text) => {
            section.report_unprotected("password", Unprotected::CLEAR_TEXT_RPC_PASSWORD);
            if is_weak_password(text) {
                section.report_unprotected("password", Unprotected::WEAK_RPC_PASSWORD);
            }
        }
    }
    section.finish();
    let password = Password::new(password?.expose());
    Some(RpcUser { username: name?, password, refuses_weak_password, permissions, accounts })
}
