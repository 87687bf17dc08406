//! The files that belong to a node, and their names in a backup.
//!
//! A name states the role of a file. On a restore, the configuration and this module determine the
//! file's location, so that a forged backup cannot choose it.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use quorate_identity::node_keys::replaced_alias;
use quorate_identity::node_keys::{KeyPurpose, NODE_KEY_STORE, SSL_KEY_STORE, TRUST_STORE};
use quorate_node_config::{DatabaseConfiguration, NodeConfiguration, RpcTls};
use quorate_node_keys::{describe_subject, stored};
use quorate_node_network::map::{
    ADDITIONAL_NODE_INFOS_DIRECTORY, NETWORK_PARAMETERS_FILE, NODE_INFO_PREFIX,
    PARAMETERS_UPDATE_FILE,
};

use super::error::{BackupError, FileContext as _};

pub(super) const DATABASE: &str = "database";
pub(super) const NOTARY_DATABASE: &str = "notary-database";

/// The prefix of the main configuration file, and of the files in or below its directory.
pub(super) const CONFIGURATION: &str = "configuration/";
pub(super) const MAIN_CONFIGURATION: &str = "configuration/node.conf";

/// The prefix of configuration files that are elsewhere. The operator restores them.
pub(super) const EXTERNAL_CONFIGURATION: &str = "other/configuration-";

pub(super) const NETWORK: &str = "network/";

/// A file to back up.
pub(super) struct Source {
    pub(super) name: String,
    pub(super) path: PathBuf,
    /// Whether the file was found in a directory listing, and so may have been deleted since.
    pub(super) is_optional: bool,
}

/// Returns whether `name` is a relative path without empty or hidden components, such as `..`.
pub(super) fn is_safe_name(name: &str) -> bool {
    let is_safe = |part: &str| !part.is_empty() && !part.starts_with('.');
    name.split('/').all(is_safe) && !name.contains(char::is_control)
}

/// Returns the name of `path` below `directory`, if it is a safe one.
pub(super) fn name_below(directory: &Path, path: &Path) -> Option<String> {
    let relative: PathBuf = path.strip_prefix(directory).ok()?.components().collect();
    let name = relative.into_os_string().into_string().ok();
    name.filter(|name| is_safe_name(name))
}

pub(super) fn node_key_store(configuration: &NodeConfiguration) -> PathBuf {
    configuration.certificates_directory.join(NODE_KEY_STORE)
}

pub(super) fn certificates_name(file: &str) -> String {
    format!("certificates/{file}")
}

/// Returns the name and location of each key store that the configuration uses. The store with the
/// node's identity comes last.
pub(super) fn key_stores(configuration: &NodeConfiguration) -> Vec<(String, PathBuf)> {
    let mut stores = Vec::new();
    match configuration.rpc.tls.clone() {
        Some(RpcTls::KeyStore { path, .. }) => stores.push(("rpc-key-store", path)),
        Some(RpcTls::Pem { certificate, key }) => {
            stores.extend([("rpc-certificate", certificate), ("rpc-key", key)]);
        }
        None => {}
    }
    let services = configuration.network_services.as_ref();
    if let Some(file) = services.and_then(|services| services.ca_certificates.clone()) {
        stores.push(("network-services-ca", file));
    }
    let bridge = configuration.external_bridge.as_ref();
    if let Some(link) = bridge.and_then(|bridge| bridge.link.as_ref()) {
        stores.push(("link-key-store", link.key_store.clone()));
        stores.push(("link-trust-store", link.trust_store.clone()));
    }
    let directory = &configuration.certificates_directory;
    let own = [TRUST_STORE, SSL_KEY_STORE, NODE_KEY_STORE];
    stores.extend(own.map(|file| (file, directory.join(file))));
    let named = |(file, path)| (certificates_name(file), path);
    let endpoints = configuration.http_endpoints.iter().filter_map(|endpoint| {
        let name = certificates_name(&format!("http-{}-ca", endpoint.name));
        Some((name, endpoint.ca_certificates.clone()?))
    });
    endpoints.chain(stores.into_iter().map(named)).collect()
}

/// Returns the location of the file with this name below [`NETWORK`], or `None` if the network map
/// reads no such file.
pub(super) fn network_path(configuration: &NodeConfiguration, name: &str) -> Option<PathBuf> {
    if [NETWORK_PARAMETERS_FILE, PARAMETERS_UPDATE_FILE].contains(&name) {
        return Some(configuration.parameters_directory.join(name));
    }
    is_node_info(name).then(|| configuration.base_directory.join(name))
}

fn is_node_info(name: &str) -> bool {
    match name.split_once('/') {
        Some((directory, file)) => {
            directory == ADDITIONAL_NODE_INFOS_DIRECTORY && !file.contains('/')
        }
        None => name.starts_with(NODE_INFO_PREFIX),
    }
}

/// Lists the files to back up, apart from the databases.
pub(super) fn sources(configuration: &NodeConfiguration) -> Result<Vec<Source>, BackupError> {
    let mut sources: Vec<Source> = Vec::new();
    let files = &configuration.findings.files;
    for (index, path) in files.iter().enumerate() {
        if files[..index].contains(path) {
            continue;
        }
        let below = files[0].parent().and_then(|dir| name_below(dir, path));
        let name = match below.map(|name| format!("{CONFIGURATION}{name}")) {
            _ if index == 0 => MAIN_CONFIGURATION.to_owned(),
            Some(name) if name != MAIN_CONFIGURATION => name,
            _ => {
                let file = path.file_name().unwrap_or_default().display();
                format!("{EXTERNAL_CONFIGURATION}{index}-{file}")
            }
        };
        sources.push(Source::new(name, path.clone(), false));
    }
    for (name, path) in key_stores(configuration) {
        sources.push(Source::new(name, path, false));
    }
    let base = &configuration.base_directory;
    let certificates = &configuration.certificates_directory;
    // If the two are the same, the remaining files include the database and the high-water mark.
    if certificates != base {
        for (name, path) in list_files(certificates, certificates)? {
            if sources.iter().all(|source| source.path != path) {
                let name = format!("other/certificates-{name}");
                sources.push(Source::new(name, path, true));
            }
        }
    }
    for name in [NETWORK_PARAMETERS_FILE, PARAMETERS_UPDATE_FILE] {
        let path = configuration.parameters_directory.join(name);
        if path.is_file() {
            sources.push(Source::new(format!("{NETWORK}{name}"), path, true));
        }
    }
    for directory in [base.clone(), base.join(ADDITIONAL_NODE_INFOS_DIRECTORY)] {
        for (name, path) in list_files(base, &directory)? {
            if is_node_info(&name) {
                sources.push(Source::new(format!("{NETWORK}{name}"), path, true));
            }
        }
    }
    Ok(sources)
}

impl Source {
    fn new(name: String, path: PathBuf, is_optional: bool) -> Self {
        Self { name, path, is_optional }
    }
}

/// Lists the regular files in `directory` that are not hidden, with their names below `root`.
fn list_files(root: &Path, directory: &Path) -> Result<Vec<(String, PathBuf)>, BackupError> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.on_file(directory)?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.on_file(directory)?.path();
        if let Some(name) = name_below(root, &path).filter(|_| path.is_file()) {
            files.push((name, path));
        }
    }
    files.sort();
    Ok(files)
}

/// The identities in a node's key store, in the form in which databases record their owners.
pub(super) struct Identities {
    pub(super) legal: String,
    notary_service: Option<String>,
}

impl Identities {
    /// Reads the key store `file`, which must belong to the configured legal name.
    pub(super) fn read(
        configuration: &NodeConfiguration,
        file: &Path,
    ) -> Result<Self, BackupError> {
        let certificates = stored::certificates(file, &configuration.key_store_password);
        let certificates = certificates.map_err(Box::new)?;
        let find = |alias: &str| {
            let found = certificates.iter().find(|(name, _)| name == alias);
            found.map(|(_, certificate)| certificate)
        };
        // The database names the owning key, which is the first identity key.
        let legal = find(&replaced_alias(0))
            .or_else(|| find(KeyPurpose::LegalIdentity.alias()))
            .filter(|certificate| *certificate.subject() == configuration.my_legal_name)
            .ok_or_else(|| BackupError::OtherName(file.to_owned()))?;
        Ok(Self {
            legal: describe_subject(legal),
            notary_service: find(KeyPurpose::NotaryService.alias()).map(describe_subject),
        })
    }

    /// Returns the notary workers' shared database and its owner, if the node is a worker.
    pub(super) fn shared_database<'a>(
        &'a self,
        configuration: &'a NodeConfiguration,
    ) -> Option<(&'a DatabaseConfiguration, &'a str)> {
        let shared = configuration.notary.as_ref()?.shared_database.as_ref()?;
        Some((shared, self.notary_service.as_deref()?))
    }
}
