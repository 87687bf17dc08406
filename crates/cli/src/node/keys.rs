//! `quorate node renew-certificates` and `quorate node hsm`: maintenance of a node's keys.

use std::process::ExitCode;

use anyhow::{Result, bail};
use clap::Subcommand;
use quorate_identity::node_keys::KeyPurpose;
use quorate_node_config::{FILE_NAME, NodeConfiguration};
use quorate_node_keys::{BACKUP_SUFFIX, hsm, renew_certificates};
use quorate_node_network::map::node_info_file;

#[derive(Subcommand)]
pub(super) enum HsmCommand {
    /// List the keys in the HSM and show which of them this node uses
    List,
    /// Generate the node's missing keys under its configured aliases. Existing keys are kept
    Generate,
}

pub(super) fn renew(configuration: &NodeConfiguration) -> Result<ExitCode> {
    let expires = renew_certificates(&configuration.key_options(), crate::now())?;
    let dir = configuration.certificates_directory.display();
    show!("New certificates were written to {dir}. The earliest expiry is {expires}.");
    show!("The previous key stores are kept in the same directory as *{BACKUP_SUFFIX}.");
    show!(
        "A running instance reloads the certificates, and passes them to the node's other instances."
    );
    if configuration.network_services.is_some() {
        return Ok(ExitCode::SUCCESS);
    }
    let info = node_info_file(&configuration.my_legal_name);
    let info = configuration.base_directory.join(info);
    show!(
        "The node then writes a new {} file. Copy it to the other nodes' \
         additional-node-infos. Their current copy is valid only until the previous \
         certificates expire.",
        info.display()
    );
    Ok(ExitCode::SUCCESS)
}

pub(super) fn run_hsm_command(
    configuration: &NodeConfiguration,
    command: &HsmCommand,
) -> Result<ExitCode> {
    let services = &configuration.crypto_services;
    if services.identity.is_none() && services.tls.is_none() {
        bail!(
            "no HSM is configured: set cryptoServiceName = PKCS11 and cryptoServiceConf in \
             {FILE_NAME}"
        );
    }
    let keys = match command {
        HsmCommand::List => hsm::list(services)?,
        HsmCommand::Generate => {
            let notary = configuration.notary.as_ref();
            let with_service = notary.is_some_and(|notary| notary.service_legal_name.is_some());
            hsm::generate(services, with_service)?
        }
    };
    for entry in keys {
        let purpose = match entry.purpose {
            Some(KeyPurpose::NodeCa) => "node CA",
            Some(KeyPurpose::LegalIdentity) => "legal identity",
            Some(KeyPurpose::NotaryService) => "notary service",
            Some(KeyPurpose::Tls) => "TLS",
            None => "not used by this node",
        };
        let suffix = if entry.generated { ", newly generated" } else { "" };
        let token = &entry.token;
        let label = &entry.key.label;
        let public = &entry.key.public;
        show!("{token}  {label}  {public}  ({purpose}{suffix})");
        if entry.generated_deposit_secret {
            let label = services.aliases.deposit_secret();
            show!("{token}  {label}  (deposit secret, newly generated; all instances need it)");
        }
    }
    Ok(ExitCode::SUCCESS)
}
