//! Changes to a generated cluster: its channel, its workers and its record keys.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use quorate_fabric::BlockNumber;
use quorate_fabric::msp::LocalMsp;
use quorate_identity::mutual_tls::{self, ClientTls, Roots};
use quorate_identity::{SealingKey, SealingKeyId, UnixTime, X500Name};
use quorate_orderer_admin::admin_client::AdminClient;
use quorate_orderer_admin::desired::{DesiredConfig, DesiredOrganization};
use quorate_orderer_admin::genesis::DiskFiles;
use quorate_orderer_admin::reconfigure::{ChannelSession, Outcome, Reconfiguration, UpdateMode};
use quorate_runtime::{Clock, Entropy, Tasks};

use super::channel::{self, Founder};
use super::credentials::{Credentials, Organisation};
use super::files::{Staging, read};
use super::worker::{self, ClusterSettings, WorkerAddress};
use super::{CHANNEL, GENESIS_FILE, GenerateError, Result, WORKER_MSP, key_file};

/// A worker signs only after another has confirmed its digest.
const MIN_WORKERS: usize = 2;

/// The admin directory of a generated cluster. It is locked while this value exists.
pub struct ClusterAdmin {
    directory: PathBuf,
    /// The network directory, which contains the admin directory.
    network: PathBuf,
    settings: ClusterSettings,
    credentials: Credentials,
    _lock: File,
}

/// A worker whose certificate the channel has revoked.
#[derive(Debug, Clone)]
pub struct Revocation {
    /// The worker's legal name.
    pub name: X500Name,
    /// The worker's directory in the network directory, which may no longer exist.
    pub directory: PathBuf,
    /// The configuration block with the revocation, or `None` if the channel already had it.
    pub block: Option<BlockNumber>,
}

impl ClusterAdmin {
    /// Opens and locks an admin directory.
    ///
    /// # Errors
    /// Returns an error if it is not an admin directory, or another process has locked it.
    pub fn open(directory: &Path) -> Result<Self> {
        let settings = ClusterSettings::read(directory)?;
        let directory = fs::canonicalize(directory).map_err(GenerateError::read(directory))?;
        let lock = File::open(&directory).map_err(GenerateError::read(&directory))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => GenerateError::Busy(directory.clone()),
            TryLockError::Error(source) => GenerateError::write(&directory)(source),
        })?;
        Ok(Self {
            network: directory.parent().unwrap_or(&directory).to_owned(),
            credentials: Credentials::open(&directory),
            directory,
            settings,
            _lock: lock,
        })
    }

    /// Returns the network directory, which contains the admin directory.
    pub fn network_directory(&self) -> &Path {
        &self.network
    }

    /// Joins all orderers of a new cluster to its channel. `endpoints` replaces the generated
    /// addresses of their admin APIs. `timeout` applies to each orderer's response.
    ///
    /// An interrupted call can be repeated until the channel has ordered a block.
    ///
    /// # Errors
    /// Returns an error if the channel has been created before, or if any orderer does not respond.
    pub async fn create_channel(
        &self,
        endpoints: Option<&[String]>,
        timeout: Duration,
    ) -> Result<()> {
        let generated = &self.settings.founders;
        let addresses = BTreeSet::from_iter(endpoints.unwrap_or(generated));
        if addresses.len() != generated.len() {
            return Err(GenerateError::FounderCount(generated.len()));
        }
        let tls = self.client_tls(Vec::new())?;
        let mut founders = Vec::new();
        for address in addresses {
            let client = AdminClient::new(address, Some(tls.clone()), timeout);
            founders.push(Founder {
                address,
                client: client.map_err(GenerateError::founder(address))?,
            });
        }
        channel::create(&self.directory, &founders).await
    }

    /// Writes the directory of a new worker into the network directory, and returns the worker's
    /// name and directory. The channel needs no update, because it trusts the workers' CA.
    ///
    /// # Errors
    /// Returns an error if the address is invalid, or a file cannot be read or written.
    pub fn add_worker(&self, address: &WorkerAddress) -> Result<(X500Name, PathBuf)> {
        // Members keep a removed worker's name revoked, so a number is never reused.
        let last = self.credentials.issued_workers()?.pop().unwrap_or(0);
        let number = last.saturating_add(1);
        let configuration = self.settings.node_configuration(number, address)?;
        let name = self.settings.worker_directory_name(number);
        let mut staging = Staging::new(&self.network)?;
        let directory = staging.add(&name)?;
        self.credentials.issue_worker(number)?;
        worker::write(&directory, number, &configuration, &self.directory)?;
        staging.publish()?;
        Ok((self.settings.worker_name(number)?, self.network.join(name)))
    }

    /// Revokes a worker's certificate, and waits until the channel has committed the CRL. The
    /// worker can then neither write nor read. `timeout` applies to each orderer's response.
    ///
    /// The call is idempotent. Repeat it after an error, or if the future was dropped.
    ///
    /// # Errors
    /// Returns an error if the worker is unknown, if fewer than two workers would remain, or if the
    /// update is not seen to commit.
    pub async fn remove_worker(&self, number: u32, timeout: Duration) -> Result<Revocation> {
        let known = self.credentials.current_workers()?;
        if known.contains(&number) {
            if known.len() <= MIN_WORKERS {
                return Err(GenerateError::TooFewWorkers);
            }
            self.credentials.revoke_worker(number)?;
        } else if !self.credentials.issued_workers()?.contains(&number) {
            return Err(GenerateError::UnknownWorker { number, known });
        }

        let mut desired = DesiredConfig::default();
        let workers = DesiredOrganization {
            msp_dir: Some(format!("{}/msp", Organisation::Workers.directory())),
            ..DesiredOrganization::default()
        };
        let organisations = &mut desired.application.organizations;
        organisations.insert(WORKER_MSP.to_owned(), Some(workers));
        let cosigner = self.administrator(Organisation::Workers)?;
        let session = self.session(timeout)?;
        let reconfiguration = Reconfiguration {
            session: &session,
            // The removed worker's machine may be down. An orderer that has not applied the update
            // has no later block to deliver, and cannot commit a record.
            mode: UpdateMode::Submit { wait_for_all: false },
            cosigners: vec![cosigner],
            force: false,
            files: &DiskFiles(self.directory.clone()),
            on_event: &|_| {},
        };
        let outcome = reconfiguration.apply(&desired).await;
        session.close().await;
        let block = match outcome.map_err(|error| GenerateError::Update(Box::new(error)))? {
            Outcome::Committed { block } => Some(block),
            _ => None,
        };
        Ok(Revocation {
            name: self.settings.worker_name(number)?,
            directory: self.worker_directory(number),
            block,
        })
    }

    /// Returns the path of the cluster's record keys, of which every worker needs a copy.
    pub fn key_file(&self) -> PathBuf {
        key_file::path(&self.directory)
    }

    /// Adds a record key that decrypts, but does not encrypt yet. Returns its ID and the worker
    /// directories that were updated.
    ///
    /// # Errors
    /// Returns an error if a key file cannot be read or written.
    pub fn add_key(&self) -> Result<(SealingKeyId, Vec<PathBuf>)> {
        let mut keys = key_file::read(&self.directory)?;
        let key = SealingKey::generate();
        let id = key.id();
        keys.push(key);
        Ok((id, self.distribute(&keys)?))
    }

    /// Makes the key `id` the one that encrypts. Returns the worker directories that were updated.
    ///
    /// # Errors
    /// Returns an error if there is no such key, or a key file cannot be read or written.
    pub fn activate_key(&self, id: &str) -> Result<Vec<PathBuf>> {
        let mut keys = key_file::read(&self.directory)?;
        let known: Vec<_> = keys.iter().map(|key| key.id().to_string()).collect();
        let Some(index) = known.iter().position(|key| key.eq_ignore_ascii_case(id)) else {
            let id = id.to_owned();
            return Err(GenerateError::UnknownKey { id, known });
        };
        keys[..=index].rotate_right(1);
        self.distribute(&keys)
    }

    /// Saves the keys in the admin directory, and in the directories of this cluster's current
    /// workers that are in the network directory.
    fn distribute(&self, keys: &[SealingKey]) -> Result<Vec<PathBuf>> {
        key_file::write(&self.directory, keys)?;
        let genesis = read(&self.directory.join(GENESIS_FILE))?;
        let mut updated = Vec::new();
        for number in self.credentials.current_workers()? {
            let directory = self.worker_directory(number);
            let ordering = worker::ordering_directory(&directory);
            // A directory with this name may belong to another cluster, whose keys must be kept.
            if read(&ordering.join(GENESIS_FILE)).is_ok_and(|found| found == genesis) {
                key_file::write(&ordering, keys)?;
                updated.push(directory);
            }
        }
        Ok(updated)
    }

    fn worker_directory(&self, number: u32) -> PathBuf {
        let name = self.settings.worker_directory_name(number);
        self.network.join(name)
    }

    fn administrator(&self, organisation: Organisation) -> Result<Arc<LocalMsp>> {
        let directory = self.credentials.administrator(organisation).join("msp");
        let msp = LocalMsp::load(&directory, organisation.msp_id());
        Ok(Arc::new(msp.map_err(GenerateError::read(&directory))?))
    }

    /// Returns the TLS settings of the orderers' administrator.
    fn client_tls(&self, alpn: Vec<Vec<u8>>) -> Result<ClientTls> {
        let tls = self.credentials.administrator(Organisation::Orderers).join("tls");
        let file = |name: &str| read(&tls.join(name));
        let credentials =
            mutual_tls::Credentials::from_pem(&file("client.crt")?, &file("client.key")?);
        let roots = Roots::from_pem([file("ca.crt")?.as_slice()]);
        let clock = Clock::system();
        Ok(ClientTls {
            credentials: Some(credentials.map_err(GenerateError::read(&tls))?),
            roots: roots.map_err(GenerateError::read(&tls))?,
            clock: Arc::new(move || UnixTime(clock.now_seconds())),
            grace: Duration::ZERO,
            alpn,
        })
    }

    /// Creates a session of the orderers' administrator.
    fn session(&self, timeout: Duration) -> Result<ChannelSession> {
        Ok(ChannelSession {
            channel: CHANNEL.to_owned(),
            orderers: self.settings.orderers.clone(),
            msp: self.administrator(Organisation::Orderers)?,
            tls: Some(self.client_tls(vec![b"h2".to_vec()])?),
            timeout,
            clock: Clock::system(),
            entropy: Entropy::system(),
            tasks: Tasks::new("channel"),
        })
    }
}
