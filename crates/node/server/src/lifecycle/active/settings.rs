//! Updates an active instance's network map from the settings that all instances of the node share
//! in the database: CRLs, key successions, local revocations, node infos that peers sent, and accepted
//! parameters.
//!
//! The operator revokes a node by emptying its node info file. Each instance has its own files, so
//! the instance that finds an empty file records the revocation, and withdraws it when that file is
//! replaced or removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{Crl, TrustStore};
use quorate_node_flow_runner::node_info_exchange::StoredNodeInfos;
use quorate_node_network::agreement::AgreementFollower;
use quorate_node_network::map::MapHandle;
use quorate_runtime::Tasks;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{Store, Topic, UnitOfWork, Writer};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::error::NodeError;
use crate::lifecycle::checks::{crls, key_successions};
use crate::lifecycle::prepared::PreparedNode;

/// The prefix of the settings that record revocations. The name of the node info file follows it.
const REVOCATION_PREFIX: &str = "revoked/";

const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
struct Revocation {
    file: String,
    /// The instance that found the file empty.
    instance: String,
}

/// Loads the shared settings into the network map.
pub(crate) struct SharedSettings {
    store: Store,
    writer: Writer,
    map: MapHandle,
    agreement: AgreementFollower,
    trust: TrustStore,
    instance: String,
    loaded: Mutex<Loaded>,
}

#[derive(Default)]
struct Loaded {
    /// This instance's node info files that were empty at the last reload.
    empty_files: BTreeSet<String>,
    revoked: Option<BTreeSet<String>>,
    node_infos: StoredNodeInfos,
    crls: Vec<Crl>,
}

impl SharedSettings {
    /// Loads the settings, and spawns a task that reloads them whenever they may have changed.
    pub(crate) async fn start(
        prepared: &PreparedNode,
        writer: &Writer,
        tasks: &Tasks,
    ) -> Result<Arc<Self>, NodeError> {
        let settings = Arc::new(Self {
            store: prepared.store.clone(),
            writer: writer.clone(),
            map: prepared.map_handle.clone(),
            agreement: prepared.agreement.clone(),
            instance: prepared.instance_info.instance.clone(),
            trust: prepared.keys.trust().clone(),
            loaded: Mutex::default(),
        });
        let mut foreign = writer.changes(Topic::Settings);
        let mut empty_files = settings.map.empty_files();
        let mut network = prepared.network.clone();
        let mut version = settings.version();
        settings.reload().await?;
        crate::lifecycle::commands::departures::watch_returns(prepared, tasks);
        let this = Arc::clone(&settings);
        let shutdown = tasks.shutdown().clone();
        let follow = async move {
            loop {
                tokio::select! {
                    Ok(()) = foreign.changed() => {}
                    Ok(()) = empty_files.changed() => {}
                    Ok(()) = network.changed() => if version == this.version() {
                        continue;
                    },
                    else => return,
                }
                version = this.version();
                while let Err(error) = this.reload().await {
                    let error = error_chain(&error);
                    tracing::warn!(error, "cannot reload the node's shared settings, retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        };
        tasks.spawn("shared settings", async move {
            shutdown.run(follow).await;
        });
        Ok(settings)
    }

    /// Returns a value that changes when this instance learns something that it must store.
    fn version(&self) -> (u64, u32) {
        (self.trust.crl_version(), self.agreement.network.borrow().key_successions().count())
    }

    /// Applies all settings that were committed before this call. Cancellation-safe.
    pub(crate) async fn reload(&self) -> Result<(), NodeError> {
        let mut loaded = self.loaded.lock().await;
        let empty_files = self.map.empty_files().borrow().clone();
        let revoked = self.record_revocations(&loaded.empty_files, &empty_files);
        let revoked = revoked.await?;
        loaded.empty_files = empty_files;
        if loaded.revoked.as_ref() != Some(&revoked) {
            self.map.set_revoked(revoked.clone()).await;
            // Import all stored node infos again, because the map ignored those of nodes that were
            // revoked until now.
            loaded.node_infos = StoredNodeInfos::default();
            loaded.revoked = Some(revoked);
        }
        loaded.node_infos.load(&self.store, &self.map).await?;
        let stored = crls::load(&self.store).await?;
        if stored != loaded.crls {
            self.map.add_crls(stored.clone()).await;
            loaded.crls = stored;
        }
        crls::save(&self.trust, &loaded.crls, &self.writer).await?;
        let known = self.agreement.network.borrow().key_successions().clone();
        let stored = key_successions::load(&self.store).await?;
        if stored.len() > known.as_slice().len() {
            key_successions::apply(&stored, &self.map).await;
        }
        key_successions::save(&known, stored.len(), &self.writer).await?;
        self.agreement.reload().await?;
        Ok(())
    }

    /// Records and withdraws revocations according to this instance's empty files, and returns the
    /// file names of all revoked nodes.
    async fn record_revocations(
        &self,
        were_empty: &BTreeSet<String>,
        are_empty: &BTreeSet<String>,
    ) -> Result<BTreeSet<String>, NodeError> {
        let stored = self.store.settings(REVOCATION_PREFIX).await?;
        let stored = stored.iter().flat_map(|it| serde_json::from_str(it));
        let mut revokers: BTreeMap<String, String> =
            stored.map(|revocation: Revocation| (revocation.file, revocation.instance)).collect();
        let mut unit = UnitOfWork::new();
        // The instance that recorded a revocation may no longer exist, so any instance withdraws
        // the revocation when its own empty file is replaced. An instance whose file is still empty
        // then records it again.
        let is_withdrawn = |file: &String, revoker: &mut String| {
            !are_empty.contains(file) && (*revoker == self.instance || were_empty.contains(file))
        };
        for (file, _) in revokers.extract_if(.., is_withdrawn) {
            tracing::info!(file, "withdrawing the revocation of a node on all instances");
            unit.settings.push((setting_name(&file), None));
        }
        for file in are_empty.iter().filter(|it| !revokers.contains_key(*it)) {
            tracing::info!(file, "a node info is empty; revoking its node on all instances");
            let revocation = Revocation { file: file.clone(), instance: self.instance.clone() };
            let value = serde_json::to_string(&revocation).expect("strings serialise to JSON");
            unit.settings.push((setting_name(file), Some(value)));
        }
        if !unit.settings.is_empty() {
            self.writer.commit(unit).await?;
        }
        Ok(revokers.into_keys().chain(are_empty.clone()).collect())
    }
}

fn setting_name(file: &str) -> String {
    format!("{REVOCATION_PREFIX}{file}")
}
