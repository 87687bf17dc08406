//! Decodes the `rpcSettings`, `rpcUsers` and `security` sections.

use std::path::{Path, PathBuf};

use quorate_ledger::network::NetworkHostAndPort;
use quorate_rpc::Password;
use quorate_runtime::Secret;
use quorate_runtime::config::Section;

use crate::api::{RpcUser, Users};

/// The maximum number of RPC users.
const MAX_USERS: usize = 10_000;

/// The settings of the RPC server for applications and operators.
#[derive(Debug, Clone)]
pub struct RpcSettings {
    /// The address on which the RPC server listens.
    pub address: NetworkHostAndPort,
    /// Corda's admin RPC address. Quorate serves all clients on one port, so this address is
    /// displayed but never opened.
    pub admin_address: Option<NetworkHostAndPort>,
    /// The server's TLS settings, present if `useSsl = true`.
    pub tls: Option<RpcTls>,
}

/// The key store that holds the RPC server's certificate.
#[derive(Debug, Clone)]
pub struct RpcTls {
    /// The path of the key store file with the RPC server's TLS certificate and key.
    pub key_store_path: PathBuf,
    /// The password of the RPC server's TLS key store.
    pub key_store_password: Secret,
}

pub(super) fn decode_settings(root: &Section<'_>, base: &Path) -> Option<RpcSettings> {
    let section = root.section("rpcSettings");
    let address = match root.parsed::<NetworkHostAndPort>("rpcAddress") {
        Some(deprecated) if !section.has("address") => {
            root.report_warning(
                "rpcAddress",
                "is deprecated; use rpcSettings { address = … }",
            );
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
        None => section.required(
            "address",
            "set it to the address at which applications reach this node, such as \
             \"localhost:10003\"",
        ),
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
    let password = ssl.secret("keyStorePassword");
    let tls = match (use_ssl, key_store, password) {
        (false, ..) => {
            if ssl.is_present() {
                section.report_warning("ssl", "has no effect: useSsl is not true");
            }
            None
        }
        (true, Some(path), Some(key_store_password)) => Some(RpcTls {
            key_store_path: base.join(path),
            key_store_password,
        }),
        (true, ..) => {
            section.report_problem(
                "ssl",
                "useSsl = true requires ssl { keyStorePath = …, keyStorePassword = … }",
            );
            None
        }
    };
    ssl.finish();
    section.finish();
    Some(RpcSettings {
        address: address?,
        admin_address,
        tls,
    })
}

pub(super) fn users(root: &Section<'_>) -> Vec<RpcUser> {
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
                "Shiro password hashes are not supported; use NONE and read the password \
                 from an environment variable, as in password = \"${RPC_PASSWORD}\"",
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

    let users_key = if root.has("rpcUsers") {
        "rpcUsers"
    } else {
        "security"
    };
    if users.len() > MAX_USERS {
        root.report_problem(users_key, format!("has more than {MAX_USERS} users"));
    } else if let Err(error) = Users::new(users.iter().cloned()) {
        root.report_problem(users_key, error.to_string());
    }
    users
}

fn user(section: Section<'_>) -> Option<RpcUser> {
    let (user, username) = (section.text("user"), section.text("username"));
    let password = section.secret("password");
    let permissions = section.texts("permissions");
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
    section.finish();
    Some(RpcUser {
        username: name?,
        password: Password::new(password?.expose()),
        permissions,
    })
}
