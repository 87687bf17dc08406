//! The errors of generating or changing a cluster.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use quorate_identity::NameError;
use quorate_node_config::ConfigurationError;
use quorate_orderer_admin::admin_client::AdminError;
use quorate_orderer_admin::crypto_material::CryptoError;
use quorate_orderer_admin::genesis::GenesisError;
use quorate_orderer_admin::reconfigure::ReconfigureError;

/// The reason why a cluster cannot be generated or changed.
#[derive(Debug, thiserror::Error)]
pub enum GenerateError {
    #[error(
        "a cluster cannot have {0} machines; use three to tolerate the loss of one, or five to \
         tolerate the loss of two"
    )]
    MachineCount(usize),
    #[error("{0:?} is not a valid host; use a DNS name or an IP address, without a port")]
    Host(String),
    #[error(
        "other machines cannot reach a loopback address; use loopback addresses for all machines \
         or for none"
    )]
    MixedHosts,
    #[error("port {port} on {host} is 0 or is used twice; give each server its own port")]
    Port { host: String, port: u16 },
    #[error("cannot derive a worker's name from the notary's; use a shorter organisation name")]
    WorkerName(#[source] NameError),
    #[error("the worker's node.conf would be invalid")]
    Configuration(#[source] Box<ConfigurationError>),
    #[error(
        "{} already exists and will not be overwritten; choose another directory or notary name",
        .0.display()
    )]
    Exists(PathBuf),
    #[error(
        "{} is not the admin directory of a generated cluster, because it has no cluster.json; \
         pass the directory whose name ends in -admin",
        .0.display()
    )]
    NotAdminDirectory(PathBuf),
    #[error("another command is using {}; wait until it has finished", .0.display())]
    Busy(PathBuf),
    #[error(
        "the channel has already been created ({0}), and creating it again could fork it; to bring \
         back an orderer without data, run `quorate orderer restore` with another orderer's backup"
    )]
    ChannelExists(String),
    #[error(
        "cannot create the channel without the orderer at {address}; start all orderers, and \
         repeat the command"
    )]
    Founder { address: String, source: Box<AdminError> },
    #[error(
        "creating the channel needs all its {0} orderers; list the admin endpoint of each once"
    )]
    FounderCount(usize),
    #[error("the cluster has no worker {number}; its workers are {known:?}")]
    UnknownWorker { number: u32, known: Vec<u32> },
    #[error("a cluster needs two workers to start signing; add a worker before removing this one")]
    TooFewWorkers,
    #[error("there is no record key {id}; the keys are {}", .known.join(", "))]
    UnknownKey { id: String, known: Vec<String> },
    #[error("cannot read {}", .path.display())]
    Read { path: PathBuf, source: Box<dyn Error + Send + Sync> },
    #[error("cannot write {}", .path.display())]
    Write { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Crypto(#[from] CryptoError),
    #[error("cannot create the genesis block")]
    Genesis(#[source] Box<GenesisError>),
    #[error(
        "cannot update the channel, so the worker may still have access; check that a majority of \
         the orderers is running, and repeat the command"
    )]
    Update(#[source] Box<ReconfigureError>),
}

impl GenerateError {
    pub(super) fn founder(address: &str) -> impl FnOnce(AdminError) -> Self + use<> {
        let address = address.to_owned();
        move |source| Self::Founder { address, source: Box::new(source) }
    }

    pub(super) fn read<E>(path: &Path) -> impl FnOnce(E) -> Self + use<E>
    where
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        let path = path.to_owned();
        move |source| Self::Read { path, source: source.into() }
    }

    pub(super) fn write(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Write { path, source }
    }
}
