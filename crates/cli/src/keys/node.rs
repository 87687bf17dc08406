//! `quorate keys list`, `renew` and `generate hsm` on the keys that a `node.conf` configures.

use anyhow::{Result, ensure};
use quorate_identity::node_keys::{KeyPurpose, TRUST_STORE};
use quorate_node_config::{FILE_NAME, NodeConfiguration};
use quorate_node_keys::{BACKUP_SUFFIX, hsm, renew_certificates};
use quorate_node_network::map::node_info_file;
use serde_json::json;

use super::trust::{Stores, print_roots};

pub(super) fn renew(configuration: &NodeConfiguration) -> Result<()> {
    let expires = renew_certificates(&configuration.key_options(), crate::now())?;
    let dir = configuration.certificates_directory.display();
    show!("New certificates were written to {dir}. The earliest expiry is {expires}.");
    show!("The previous key stores are kept in the same directory as *{BACKUP_SUFFIX}.");
    show!(
        "A running instance reloads the certificates, and passes them to the node's other instances."
    );
    if configuration.network_services.is_some() {
        return Ok(());
    }
    let info = node_info_file(&configuration.my_legal_name);
    let info = configuration.base_directory.join(info);
    show!(
        "The node then writes a new {} file. Copy it to the other nodes' \
         additional-node-infos. Their current copy is valid only until the previous \
         certificates expire.",
        info.display()
    );
    Ok(())
}

/// Prints the trusted roots and the keys in the HSM, if one is configured.
pub(super) fn list(configuration: &NodeConfiguration, json: bool) -> Result<()> {
    let has_hsm = has_hsm(configuration);
    // An HSM can have the node's keys before the registration has written the trust store.
    let roots = match has_hsm && !configuration.certificates_directory.join(TRUST_STORE).exists() {
        true => Ok(Vec::new()),
        false => Stores::of_node(configuration).roots(),
    };
    let keys = if has_hsm { hsm::list(&configuration.crypto_services) } else { Ok(Vec::new()) };
    if !json {
        // A fault in one part must not hide the other.
        if let Ok(roots) = &roots {
            print_roots(roots);
        }
        print_hsm_keys(configuration, &keys?);
        return roots.map(drop);
    }
    let (roots, keys) = (roots?, keys?);
    let roots = Vec::from_iter(roots.iter().map(|(root, in_use)| {
        json!({
            "subject": root.subject().to_string(),
            "sha256": root.fingerprint().to_string(),
            "expires": root.validity().not_after.to_string(),
            "inUse": in_use,
        })
    }));
    let keys = Vec::from_iter(keys.iter().map(|entry| {
        json!({
            "token": entry.token,
            "label": entry.key.label,
            "publicKey": entry.key.public.to_string(),
            "purpose": entry.purpose.map(describe_purpose),
        })
    }));
    crate::print_json(&json!({ "roots": roots, "hsmKeys": keys }))
}

pub(super) fn generate_in_hsm(configuration: &NodeConfiguration) -> Result<()> {
    ensure!(
        has_hsm(configuration),
        "no HSM is configured: set cryptoServiceName = PKCS11 and cryptoServiceConf in {FILE_NAME}"
    );
    let notary = configuration.notary.as_ref();
    let with_service = notary.is_some_and(|notary| notary.service_legal_name.is_some());
    print_hsm_keys(configuration, &hsm::generate(&configuration.crypto_services, with_service)?);
    Ok(())
}

fn has_hsm(configuration: &NodeConfiguration) -> bool {
    let services = &configuration.crypto_services;
    services.identity.is_some() || services.tls.is_some()
}

fn describe_purpose(purpose: KeyPurpose) -> &'static str {
    match purpose {
        KeyPurpose::NodeCa => "node CA",
        KeyPurpose::LegalIdentity => "legal identity",
        KeyPurpose::NotaryService => "notary service",
        KeyPurpose::Tls => "TLS",
    }
}

fn print_hsm_keys(configuration: &NodeConfiguration, keys: &[hsm::ListedKey]) {
    for entry in keys {
        let purpose = entry.purpose.map_or("not used by this node", describe_purpose);
        let suffix = if entry.generated { ", newly generated" } else { "" };
        let token = &entry.token;
        let label = &entry.key.label;
        let public = &entry.key.public;
        show!("{token}  {label}  {public}  ({purpose}{suffix})");
        if entry.generated_deposit_secret {
            let label = configuration.crypto_services.aliases.deposit_secret();
            show!("{token}  {label}  (deposit secret, newly generated; all instances need it)");
        }
    }
}
