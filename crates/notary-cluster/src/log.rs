//! The notary's request log, stored in an ordering channel.
//!
//! Only Broadcast and Deliver are used, so the orderers may be Quorate's or Fabric's. A worker
//! keeps both calls open to every orderer, so that the loss of one needs no new connection.
//!
//! Start reading at [`connect`]. [`broadcast`] submits records, [`deliver`] downloads blocks, and
//! [`chain`] verifies them without I/O. [`orderer`] has the connections and what the two calls know
//! about each orderer. The worker, not this module, encrypts records and resends lost ones.

mod broadcast;
mod chain;
mod deliver;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod orderer;

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use quorate_fabric::msp::LocalMsp;
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::{ClientTls, Credentials, Roots};
use quorate_node_config::{OrderingConfiguration, read_ordering_file};
use quorate_notary::cluster::{Log, LogBlock, LogError, LogPosition};
use quorate_orderer_admin::grpc::Destination;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Entropy, Tasks};

use broadcast::Broadcaster;
use chain::Chain;
use orderer::{Channel, Orderer};

/// A setting of the `notary.ordering` block that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("cannot use notary.ordering.{key} ({value}): {reason}")]
struct SettingError {
    key: &'static str,
    value: String,
    reason: String,
}

impl SettingError {
    fn for_file(key: &'static str, path: &Path, cause: &dyn Error) -> Self {
        Self { key, value: path.display().to_string(), reason: error_chain(cause) }
    }
}

/// Opens the log in the channel that `configuration` describes. Connects in the background, so no
/// orderer has to be running. The connections close when the log is dropped or `tasks` stop.
///
/// # Errors
/// Returns an error that names the setting if an address or a file is invalid, or if the genesis
/// block belongs to another channel.
pub fn connect(
    configuration: &OrderingConfiguration,
    clock: &Clock,
    entropy: &Entropy,
    tasks: &Tasks,
) -> Result<Arc<dyn Log>, Box<dyn Error + Send + Sync>> {
    let path = &configuration.genesis_block;
    let genesis = chain::genesis_position(&read("genesisBlock", path)?, &configuration.channel)
        .map_err(|error| SettingError::for_file("genesisBlock", path, &error))?;
    let path = &configuration.msp_directory;
    let signer = LocalMsp::load(path, &configuration.msp_id)
        .map_err(|error| SettingError::for_file("mspDirectory", path, &error))?;
    let channel = Arc::new(Channel {
        name: configuration.channel.clone(),
        orderers: orderers(&configuration.orderers)?,
        height: AtomicU64::new(0),
        signer: Arc::new(signer),
        tls: client_tls(configuration, clock.clone())?,
        clock: clock.clone(),
        entropy: entropy.clone(),
        tasks: tasks.clone(),
    });
    Ok(Arc::new(ChannelLog {
        broadcaster: Arc::new(Broadcaster::start(&channel)),
        channel,
        msp_id: configuration.msp_id.clone(),
        genesis,
    }))
}

fn read(key: &'static str, path: &Path) -> Result<Vec<u8>, SettingError> {
    read_ordering_file(path).map_err(|error| SettingError::for_file(key, path, &error))
}

fn orderers(addresses: &[String]) -> Result<Vec<Arc<Orderer>>, SettingError> {
    let is_valid = |address: &String| {
        Destination::parse(address).is_some_and(|destination| !destination.host.is_empty())
    };
    if addresses.is_empty() || !addresses.iter().all(is_valid) {
        return Err(SettingError {
            key: "orderers",
            value: addresses.join(", "),
            reason: "expected one or more addresses of the form host:port".to_owned(),
        });
    }
    let orderers = addresses.iter().map(|address| Orderer::new(address));
    Ok(orderers.map(Arc::new).collect())
}

fn client_tls(
    configuration: &OrderingConfiguration,
    clock: Clock,
) -> Result<ClientTls, SettingError> {
    let path = &configuration.tls_root_certificates;
    let roots = Roots::from_pem([read("tls.rootCertificates", path)?.as_slice()])
        .map_err(|error| SettingError::for_file("tls.rootCertificates", path, &error))?;
    let path = &configuration.tls_certificate;
    let certificate = read("tls.certificate", path)?;
    let key = read("tls.privateKey", &configuration.tls_private_key)?;
    let credentials = Credentials::from_pem(&certificate, &key)
        .map_err(|error| SettingError::for_file("tls.certificate", path, &error))?;
    Ok(ClientTls {
        credentials: Some(credentials),
        roots,
        clock: Arc::new(move || UnixTime(clock.now_seconds())),
        grace: Duration::ZERO,
        // Fabric's gRPC library rejects clients that do not offer HTTP/2.
        alpn: vec![b"h2".to_vec()],
    })
}

struct ChannelLog {
    channel: Arc<Channel>,
    broadcaster: Arc<Broadcaster>,
    /// The MSP ID of all workers.
    msp_id: String,
    genesis: LogPosition,
}

impl Log for ChannelLog {
    fn append(&self, record: Vec<u8>, is_retry: bool) -> BoxFuture<'static, Result<(), LogError>> {
        let broadcaster = self.broadcaster.clone();
        async move { broadcaster.submit(record, is_retry).await }.boxed()
    }

    fn follow(&self, after: Option<LogPosition>) -> BoxStream<'static, Result<LogBlock, LogError>> {
        // Block 0 is unsigned, so it comes from the configured file and never from an orderer.
        let genesis = after
            .is_none()
            .then(|| LogBlock { position: self.genesis.clone(), records: Vec::new() });
        let position = after.unwrap_or_else(|| self.genesis.clone());
        let chain = if position.block == 0 && position.hash != self.genesis.hash {
            Err(LogError::Fork { block: 0 })
        } else {
            Chain::resume(position, &self.channel.name, &self.msp_id)
        };
        match chain {
            Ok(chain) => {
                stream::iter(genesis.map(Ok)).chain(deliver::follow(&self.channel, chain)).boxed()
            }
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    fn height(&self) -> u64 {
        self.channel.height.load(Ordering::Relaxed)
    }

    fn read_problem(&self) -> Option<String> {
        self.channel.deliver_problem()
    }
}
