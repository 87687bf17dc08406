//! Generates the files of a notary cluster, and changes its workers and record keys later.
//!
//! [`generate`] writes these directories into a network directory. `NAME` is derived from the
//! organisation in the notary's name.
//!
//! ```text
//! NAME-worker1/ ...    node.conf, and the worker's channel credentials in ordering/
//! NAME-orderer1/ ...   orderer.yaml, msp/ and tls/
//! NAME-admin/          the CAs and administrators of the channel; never copied to a machine
//! ```
//!
//! The network bootstrapper then creates the workers' node identities and the notary's key.
//! [`ClusterAdmin`] works on the admin directory.

mod admin;
mod channel;
mod credentials;
mod error;
mod files;
mod key_file;
mod orderer;
mod worker;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use quorate_identity::{SealingKey, X500Name};
use quorate_runtime::net::{bracketed, unbracketed};

pub use self::admin::{ClusterAdmin, Revocation};
use self::credentials::Credentials;
pub use self::error::GenerateError;
use self::files::{Staging, write_public};
use self::worker::ClusterSettings;
pub use self::worker::WorkerAddress;

type Result<T, E = GenerateError> = std::result::Result<T, E>;

/// The name of the channel of a generated cluster.
pub const CHANNEL: &str = "notary";
/// The MSP ID of a generated cluster's workers.
pub const WORKER_MSP: &str = "NotaryWorkers";
/// The MSP ID of a generated cluster's orderers.
pub const ORDERER_MSP: &str = "NotaryOrderers";

const GENESIS_FILE: &str = "genesis.block";

/// One machine of a cluster, which runs an orderer and a worker.
#[derive(Debug, Clone)]
pub struct Machine {
    /// The DNS name or IP address at which the other machines and the members reach this one.
    pub host: String,
    /// The orderer's port for workers and other orderers.
    pub orderer_port: u16,
    /// The port of the orderer's channel participation API.
    pub orderer_admin_port: u16,
    /// The orderer's port for health checks and metrics.
    pub orderer_operations_port: u16,
    /// The worker's port for other nodes.
    pub p2p_port: u16,
    /// The worker's RPC port.
    pub rpc_port: u16,
    /// The worker's port for health checks and metrics.
    pub operations_port: u16,
}

impl Machine {
    /// Returns one machine for each host, with the default ports. Each repetition of a host adds
    /// 100 to them.
    pub fn with_default_ports(hosts: &[String]) -> Vec<Self> {
        let machines = hosts.iter().enumerate().map(|(index, host)| {
            let repetitions = hosts[..index].iter().filter(|other| *other == host).count();
            let offset = u16::try_from(repetitions * 100).unwrap_or(u16::MAX);
            let port = |default: u16| default.saturating_add(offset);
            Self {
                host: host.clone(),
                orderer_port: port(7050),
                orderer_admin_port: port(7053),
                orderer_operations_port: port(7055),
                p2p_port: port(WorkerAddress::P2P_PORT),
                rpc_port: port(WorkerAddress::RPC_PORT),
                operations_port: port(WorkerAddress::OPERATIONS_PORT),
            }
        });
        machines.collect()
    }

    fn orderer_address(&self) -> String {
        format!("{}:{}", bracketed(&self.host), self.orderer_port)
    }

    fn orderer_admin_address(&self) -> String {
        format!("{}:{}", bracketed(&self.host), self.orderer_admin_port)
    }

    fn worker_address(&self) -> WorkerAddress {
        WorkerAddress {
            host: self.host.clone(),
            p2p_port: self.p2p_port,
            rpc_port: self.rpc_port,
            operations_port: self.operations_port,
        }
    }
}

/// The description of a cluster to generate.
#[derive(Debug, Clone)]
pub struct ClusterPlan {
    /// The notary's name in transactions.
    pub service_name: X500Name,
    /// Whether the notary verifies whole transactions.
    pub validating: bool,
    /// Whether the workers set `devMode`. Otherwise they get random key store passwords.
    pub dev_mode: bool,
    /// Three or five machines.
    pub machines: Vec<Machine>,
}

impl ClusterPlan {
    /// Returns the directory in which [`generate`] keeps the cluster's CAs.
    pub fn admin_directory(&self, network_directory: &Path) -> PathBuf {
        network_directory.join(directory_name(&self.service_name, "admin"))
    }

    fn check(&self) -> Result<()> {
        if !matches!(self.machines.len(), 3 | 5) {
            return Err(GenerateError::MachineCount(self.machines.len()));
        }
        let mut taken = BTreeSet::new();
        for machine in &self.machines {
            check_host(&machine.host)?;
            let host = match loopback(&machine.host) {
                Some(address) => address.to_string(),
                None => machine.host.to_ascii_lowercase(),
            };
            for port in [
                machine.orderer_port,
                machine.orderer_admin_port,
                machine.orderer_operations_port,
                machine.p2p_port,
                machine.rpc_port,
                machine.operations_port,
            ] {
                if port == 0 || !taken.insert((host.clone(), port)) {
                    return Err(GenerateError::Port { host, port });
                }
            }
        }
        let is_local = |machine: &Machine| loopback(&machine.host).is_some();
        if self.machines.iter().any(is_local) && !self.machines.iter().all(is_local) {
            return Err(GenerateError::MixedHosts);
        }
        Ok(())
    }
}

/// The directories of one machine.
#[derive(Debug, Clone)]
pub struct GeneratedMachine {
    /// The legal name of the machine's worker.
    pub worker_name: X500Name,
    /// The worker's base directory, which has its `node.conf`.
    pub worker_directory: PathBuf,
    /// The directory that has the orderer's `orderer.yaml`.
    pub orderer_directory: PathBuf,
}

/// Writes a cluster into a network directory, on which the network bootstrapper then runs as usual.
/// The orderers have no channel until [`ClusterAdmin::create_channel`].
///
/// # Errors
/// Returns an error if the plan is invalid, if one of the cluster's directories exists, or if a
/// file cannot be written. No existing file is changed.
pub fn generate(plan: &ClusterPlan, network_directory: &Path) -> Result<Vec<GeneratedMachine>> {
    plan.check()?;
    let settings = ClusterSettings {
        service_name: plan.service_name.clone(),
        validating: plan.validating,
        dev_mode: plan.dev_mode,
        orderers: plan.machines.iter().map(Machine::orderer_address).collect(),
        founders: plan.machines.iter().map(Machine::orderer_admin_address).collect(),
    };
    quorate_atomic_file::create_dir_all(network_directory)
        .map_err(GenerateError::write(network_directory))?;
    let mut staging = Staging::new(network_directory)?;
    let admin = staging.add(&directory_name(&plan.service_name, "admin"))?;
    let credentials = Credentials::generate(&admin, &plan.machines)?;
    let genesis = orderer::genesis_block(&admin, &plan.machines)?;
    write_public(&admin.join(GENESIS_FILE), &genesis)?;
    key_file::write(&admin, &[SealingKey::generate()])?;
    settings.write(&admin)?;

    let mut generated = Vec::new();
    for (number, machine) in (1..).zip(&plan.machines) {
        let orderer = directory_name(&plan.service_name, &format!("orderer{number}"));
        let directory = staging.add(&orderer)?;
        orderer::write(&directory, number, machine, &credentials)?;
        let worker = settings.worker_directory_name(number);
        let directory = staging.add(&worker)?;
        let configuration = settings.node_configuration(number, &machine.worker_address())?;
        worker::write(&directory, number, &configuration, &admin)?;
        generated.push(GeneratedMachine {
            worker_name: settings.worker_name(number)?,
            worker_directory: network_directory.join(worker),
            orderer_directory: network_directory.join(orderer),
        });
    }
    staging.publish()?;
    Ok(generated)
}

/// Names one of a cluster's directories after its notary, so that a network can have several
/// clusters.
fn directory_name(service: &X500Name, role: &str) -> String {
    let organisation = service.organisation().to_ascii_lowercase();
    let words = organisation.split(|c: char| !c.is_ascii_alphanumeric());
    let words = words.filter(|word| !word.is_empty()).chain([role]);
    words.collect::<Vec<_>>().join("-")
}

/// Checks that a host needs no escaping in the generated files.
fn check_host(host: &str) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let is_name = !host.is_empty() && host.bytes().all(is_allowed);
    if !is_name && unbracketed(host).parse::<Ipv6Addr>().is_err() {
        return Err(GenerateError::Host(host.to_owned()));
    }
    Ok(())
}

fn loopback(host: &str) -> Option<IpAddr> {
    if host.eq_ignore_ascii_case("localhost") {
        return Some(Ipv4Addr::LOCALHOST.into());
    }
    unbracketed(host).parse().ok().filter(IpAddr::is_loopback)
}

/// Returns the listen address of a port that other machines use. Such ports require mutual TLS.
fn public_interface(host: &str) -> String {
    bracketed(&loopback(host).unwrap_or(Ipv4Addr::UNSPECIFIED.into()).to_string())
}

/// Returns the listen address of a port without TLS.
fn private_interface(host: &str) -> String {
    bracketed(&loopback(host).unwrap_or(Ipv4Addr::LOCALHOST.into()).to_string())
}
