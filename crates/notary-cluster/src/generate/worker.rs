//! The workers' names, configurations and directories.

use std::path::{Path, PathBuf};

use quorate_identity::X500Name;
use quorate_node_config::{FILE_NAME, LoadOptions, NodeConfiguration};
use quorate_runtime::Entropy;
use quorate_runtime::hocon::quote;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::credentials::{Credentials, Organisation};
use super::files::{read, write_public, write_secret};
use super::{
    CHANNEL, GENESIS_FILE, GenerateError, Result, WORKER_MSP, check_host, directory_name, key_file,
    private_interface, public_interface,
};

const SETTINGS_FILE: &str = "cluster.json";

/// The host and ports of a worker.
#[derive(Debug, Clone)]
pub struct WorkerAddress {
    /// The DNS name or IP address at which members reach the worker.
    pub host: String,
    /// The port for other nodes.
    pub p2p_port: u16,
    /// The RPC port.
    pub rpc_port: u16,
    /// The port for health checks and metrics.
    pub operations_port: u16,
}

impl WorkerAddress {
    /// The default port for other nodes.
    pub const P2P_PORT: u16 = 11002;
    /// The default RPC port.
    pub const RPC_PORT: u16 = 11003;
    /// The default port for health checks and metrics.
    pub const OPERATIONS_PORT: u16 = 11005;
}

/// The settings that all workers share. They are kept in the admin directory for new workers.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClusterSettings {
    pub(super) service_name: X500Name,
    pub(super) validating: bool,
    pub(super) dev_mode: bool,
    pub(super) orderers: Vec<String>,
    /// The admin endpoints of the orderers in the genesis block.
    pub(super) founders: Vec<String>,
}

impl ClusterSettings {
    pub(super) fn read(admin: &Path) -> Result<Self> {
        let path = admin.join(SETTINGS_FILE);
        if matches!(path.try_exists(), Ok(false)) {
            return Err(GenerateError::NotAdminDirectory(admin.to_owned()));
        }
        serde_json::from_slice(&read(&path)?).map_err(GenerateError::read(&path))
    }

    pub(super) fn write(&self, admin: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self).expect("the settings contain no maps");
        write_public(&admin.join(SETTINGS_FILE), format!("{text}\n").as_bytes())
    }

    pub(super) fn worker_name(&self, number: u32) -> Result<X500Name> {
        let service = &self.service_name;
        let organisation = format!("{} Worker {number}", service.organisation());
        X500Name::new(&organisation, service.locality(), service.country())
            .map_err(GenerateError::WorkerName)
    }

    pub(super) fn worker_directory_name(&self, number: u32) -> String {
        directory_name(&self.service_name, &format!("worker{number}"))
    }

    /// Returns the text of a worker's `node.conf`, after checking it as the node would.
    pub(super) fn node_configuration(
        &self,
        number: u32,
        address: &WorkerAddress,
    ) -> Result<Zeroizing<String>> {
        let WorkerAddress { host, p2p_port, rpc_port, operations_port } = address;
        check_host(host)?;
        let public = public_interface(host);
        let private = private_interface(host);
        let host = quorate_runtime::net::bracketed(host);
        let name = quote(self.worker_name(number)?.as_str());
        let service = quote(self.service_name.as_str());
        let validating = self.validating;
        let orderers: Vec<_> = self.orderers.iter().map(|text| quote(text)).collect();
        let orderers = orderers.join(", ");
        let password = || hex::encode(Entropy::system().bytes::<24>());
        let security = Zeroizing::new(match self.dev_mode {
            true => "devMode = true".to_owned(),
            false => format!(
                "keyStorePassword = \"{}\"\ntrustStorePassword = \"{}\"",
                password(),
                password()
            ),
        });
        let security = security.as_str();
        let text = Zeroizing::new(format!(
            r#"myLegalName = {name}
{security}
p2pAddress = "{host}:{p2p_port}"
messagingServerAddress = "{public}:{p2p_port}"
rpcSettings {{ address = "{private}:{rpc_port}" }}
operations {{ address = "{private}:{operations_port}" }}
database {{ runMigration = true }}
notary {{
  validating = {validating}
  serviceLegalName = {service}
  ordering {{
    channel = "{CHANNEL}"
    mspId = "{WORKER_MSP}"
    orderers = [{orderers}]
  }}
}}
"#
        ));
        let base = PathBuf::from(self.worker_directory_name(number));
        NodeConfiguration::parse(&text, FILE_NAME, &base, &LoadOptions::default())
            .map_err(|error| GenerateError::Configuration(Box::new(error)))?;
        Ok(text)
    }
}

/// Returns the directory of a worker's channel credentials, at the default paths of
/// `notary.ordering`.
pub(super) fn ordering_directory(worker: &Path) -> PathBuf {
    worker.join("ordering")
}

/// Fills the directory of worker `number` from the admin directory.
pub(super) fn write(
    directory: &Path,
    number: u32,
    configuration: &str,
    admin: &Path,
) -> Result<()> {
    let ordering = ordering_directory(directory);
    Credentials::open(admin).install(Organisation::Workers, number, &ordering, "client")?;
    let genesis = read(&admin.join(GENESIS_FILE))?;
    write_public(&ordering.join(GENESIS_FILE), &genesis)?;
    key_file::write(&ordering, &key_file::read(admin)?)?;
    write_secret(&directory.join(FILE_NAME), configuration.as_bytes())
}
