//! Reloads the key stores when they change, and shares their certificates with the node's other instances.
//!
//! Decision 0074 has the rules. `active/renewal` obtains new certificates.

use std::sync::Arc;
use std::time::Duration;

use quorate_identity::node_keys::{NODE_KEY_STORE, SSL_KEY_STORE};
use quorate_identity::{NodeKeys, PathError, TlsParty, UnixTime};
use quorate_node_config::NodeConfiguration;
use quorate_node_keys::renewal::SharedCertificates;
use quorate_node_keys::{CertificatesDirectory, DirectoryContents, NodeKeysError};
use quorate_node_network::map::{MapHandle, NetworkSnapshot};
use quorate_runtime::reload::WatchedFiles;
use quorate_runtime::tasks::{blocking, error_chain};
use quorate_runtime::{Clock, Tasks};
use quorate_storage::Store;
use tokio::sync::watch;

use super::warnings::{Warning, Warnings};
use crate::error::NodeError;

/// The setting with the [`SharedCertificates`] of the instance that has the newest ones.
const SETTING: &str = "certificates";

const POLL_INTERVAL: Duration = Duration::from_secs(5);

const INSTALL_REMEDY: &str = "Make `certificates/` writable, or copy it from the instance that has \
    renewed the certificates.";

const OTHER_KEYS_MESSAGE: &str =
    "Another instance has newer certificates for other keys, so this instance's keys are outdated.";

const OTHER_KEYS_REMEDY: &str =
    "Copy `certificates/` from the instance that has the new keys, and restart this instance.";

const INVALID_REMEDY: &str = "Give all instances the same roots, and check their clocks. If no \
    instance has these certificates, check who has write access to the database, and restart this instance.";

const RELOAD_REMEDY: &str =
    "Correct the files, or restart the instance if its password, roots or identity have changed.";

/// The reason why changed key stores are not used.
#[derive(Debug, thiserror::Error)]
enum ReloadError {
    #[error(transparent)]
    Read(#[from] NodeKeysError),
    #[error("a key store or the trust store is missing")]
    Incomplete,
    #[error("they have another legal identity key or notary key, which needs a restart")]
    OtherIdentity,
    #[error(
        "the certificates are not valid under the roots that the instance has loaded at its start"
    )]
    Invalid(#[source] Box<PathError>),
}

/// The certificates that an instance currently presents. Its clones share them.
#[derive(Clone)]
pub(crate) struct Certificates {
    keys: watch::Sender<Arc<NodeKeys>>,
    /// The endpoint of the connections with peers and other instances.
    pub(crate) tls: TlsParty,
    files: WatchedFiles,
}

impl Certificates {
    /// Returns the files to pass to [`Self::new`]. Call it before the keys are loaded. Blocks on file I/O.
    pub(crate) fn files(configuration: &NodeConfiguration) -> WatchedFiles {
        let directory = configuration.key_options().directory;
        WatchedFiles::new([NODE_KEY_STORE, SSL_KEY_STORE].map(|file| directory.join(file)))
    }

    pub(crate) fn new(
        keys: &NodeKeys,
        files: WatchedFiles,
        configuration: &NodeConfiguration,
    ) -> Self {
        let trust = keys.trust().clone().with_crl_policy(configuration.crl_policy);
        let keys = keys.clone().with_trust(trust);
        Self {
            tls: TlsParty::from_node_keys(&keys),
            keys: watch::Sender::new(Arc::new(keys)),
            files,
        }
    }

    /// Returns the keys with their current certificates. Their trust store follows `crlCheckSoftFail`.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<NodeKeys>> {
        self.keys.subscribe()
    }

    fn reload(&self, configuration: &NodeConfiguration, now: UnixTime) -> Result<(), ReloadError> {
        let options = configuration.key_options();
        let directory = CertificatesDirectory::new(&options)?;
        let DirectoryContents::Keys(keys) = directory.read()? else {
            return Err(ReloadError::Incomplete);
        };
        directory.validate_names(&keys)?;
        let running = Arc::clone(&self.keys.borrow());
        let identities =
            |keys: &NodeKeys| Vec::from_iter(keys.identities().map(|identity| identity.party()));
        if identities(&keys) != identities(&running) || keys.party() != running.party() {
            return Err(ReloadError::OtherIdentity);
        }
        // The running trust store has the CRLs.
        let keys = keys.with_trust(running.trust().clone());
        keys.validate(now).map_err(|error| ReloadError::Invalid(Box::new(error)))?;
        self.tls.replace(keys.tls().clone(), keys.trust().clone());
        self.keys.send_replace(Arc::new(keys));
        Ok(())
    }
}

/// Reloads an instance's key stores, and exchanges their certificates with the database.
pub(crate) struct CertificateFollower {
    pub(crate) certificates: Certificates,
    pub(crate) configuration: Arc<NodeConfiguration>,
    pub(crate) store: Store,
    pub(crate) map: MapHandle,
    pub(crate) network: watch::Receiver<Arc<NetworkSnapshot>>,
    pub(crate) clock: Clock,
    pub(crate) warnings: Warnings,
}

impl CertificateFollower {
    pub(crate) fn spawn(self, tasks: &Tasks) {
        let keys = self.certificates.subscribe();
        let certificates = self.certificates.clone();
        let configuration = Arc::clone(&self.configuration);
        let clock = self.clock.clone();
        let warnings = self.warnings.clone();
        let reload = move || {
            let result = certificates.reload(&configuration, UnixTime(clock.now_seconds()));
            let describe = |error: &ReloadError| {
                format!("This instance does not use its changed key stores: {}", error_chain(error))
            };
            let warning = result.as_ref().err().map(|it| Warning::new(describe(it), RELOAD_REMEDY));
            warnings.set("certificate-reload", warning);
            result
        };
        self.certificates.files.clone().watch(tasks, "the key stores", reload);
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("certificates", async move {
            shutdown.run(Box::pin(self.follow(keys))).await;
        });
    }

    async fn follow(&self, mut keys: watch::Receiver<Arc<NodeKeys>>) {
        let mut replaced_with = None;
        loop {
            let current = Arc::clone(&keys.borrow_and_update());
            let problem = match self.exchange(&current, &mut replaced_with).await {
                Ok(warning) => warning,
                // The health checks report an outage or a quarantine of the database.
                Err(NodeError::Store(_)) => None,
                Err(error) => Some(Warning::new(
                    format!(
                        "This instance cannot install renewed certificates: {}",
                        error_chain(&error)
                    ),
                    INSTALL_REMEDY,
                )),
            };
            let outdated = self.renew_node_info(&current).await;
            self.warnings.set("certificate-installation", problem.or(outdated));
            let _ = tokio::time::timeout(POLL_INTERVAL, keys.changed()).await;
        }
    }

    /// Returns a warning if the node info still has other certificates than `keys`.
    async fn renew_node_info(&self, keys: &NodeKeys) -> Option<Warning> {
        let is_current = || {
            let network = self.network.borrow();
            network
                .own()
                .identities
                .iter()
                .zip(keys.identities())
                .all(|(own, new)| own.path() == new.path())
        };
        if !is_current() {
            self.map.renew_own_info(&self.configuration.local_node_info(keys)).await;
        }
        let message = "The node info still has the earlier certificates.";
        (!is_current()).then(|| Warning::new(message, "See the log for the cause."))
    }

    /// Stores this instance's certificates if they are the newest. Otherwise writes the newest to the
    /// key stores, which are then reloaded. Returns a warning if the newest do not suit this instance.
    ///
    /// It also replaces newer certificates that are invalid, but only once with the same own ones, which
    /// it keeps in `replaced_with`. An instance with other roots or another clock may accept the newer
    /// ones and store them again, and the two must not overwrite each other for ever.
    async fn exchange(
        &self,
        keys: &Arc<NodeKeys>,
        replaced_with: &mut Option<SharedCertificates>,
    ) -> Result<Option<Warning>, NodeError> {
        let own = SharedCertificates::of(keys);
        let text = self.store.setting(SETTING).await?;
        let may_write = !self.configuration.read_only;
        let shared = text.as_deref().and_then(SharedCertificates::decode);
        let Some(shared) = shared.filter(|it| !own.are_newer_than(it)) else {
            if may_write {
                self.store.replace_setting(SETTING, text, own.encode()).await?;
            }
            return Ok(None);
        };
        if !shared.are_newer_than(&own) {
            return Ok(None);
        }
        if let Err(error) = shared.validate(keys, UnixTime(self.clock.now_seconds())) {
            let error = error_chain(&error);
            if !may_write || replaced_with.as_ref() == Some(&own) {
                let message = format!("The certificates in the database are not valid: {error}");
                return Ok(Some(Warning::new(message, INVALID_REMEDY)));
            }
            if self.store.replace_setting(SETTING, text, own.encode()).await? {
                tracing::warn!(error, "replaced invalid certificates in the database");
                *replaced_with = Some(own);
            }
        } else if shared.have_other_keys_than(&own) {
            return Ok(Some(Warning::new(OTHER_KEYS_MESSAGE, OTHER_KEYS_REMEDY)));
        } else if shared.is_renewal_of(keys) {
            self.install(shared, keys).await?;
        }
        Ok(None)
    }

    async fn install(&self, shared: SharedCertificates, keys: &NodeKeys) -> Result<(), NodeError> {
        let configuration = Arc::clone(&self.configuration);
        let trust = keys.trust().clone();
        let now = UnixTime(self.clock.now_seconds());
        let install = move || shared.install(&configuration.key_options(), &trust, now);
        if blocking("install certificates", install).await?? {
            tracing::info!("installed the certificates that another instance has renewed");
        }
        Ok(())
    }
}
