//! Keeps an instance on the applications that the database lists.
//!
//! The applications are fixed for a lease term. An instance checks the list after it has acquired a
//! term, and polls it in every role. After a change it loads the new packages while it still serves,
//! stops its services, and begins a new term. In hot-hot it then waits until no instance is active
//! with an older list, so that no flow or message reaches an instance that lacks its code.

use std::sync::Arc;

use quorate_node_config::NodeConfiguration;
use quorate_node_flow_runner::applications::Applications;
use quorate_runtime::Tasks;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{CommitError, Error as StoreError, Store, Topic, Writer, migrate};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::cordapps::{AppLoader, Refusal};
use crate::error::NodeError;
use crate::lifecycle::notary::retry_while_locked;
use crate::lifecycle::prepared::PreparedNode;

/// Loads the stored packages, and checks or migrates the schema as `configuration` requires. Returns
/// `store` with the applications' schemas.
pub(crate) async fn open(
    configuration: &NodeConfiguration,
    loader: &AppLoader,
    store: &Store,
) -> Result<(Store, Arc<Applications>), NodeError> {
    loader.load(store).await?;
    loop {
        let applications = loader.switch();
        let store = store.with_schemas(applications.schemas.clone())?;
        let Err(error) = prepare_schema(configuration, &store).await else {
            return Ok((store, applications));
        };
        // Another instance may have installed a package with a newer schema meanwhile.
        if !matches!(check(loader, &store, &applications).await, Err(NodeError::AppsChanged)) {
            return Err(error.into());
        }
    }
}

async fn prepare_schema(
    configuration: &NodeConfiguration,
    store: &Store,
) -> Result<(), StoreError> {
    if configuration.read_only {
        // Migration is left to the instances that write to the database.
        return migrate::check_backfilled(store).await;
    }
    if !configuration.database.run_migration {
        return migrate::check_current(store).await;
    }
    for migration in retry_while_locked(|| migrate::execute(store)).await? {
        tracing::info!(
            component = migration.component,
            version = migration.version,
            "migrated the database"
        );
    }
    Ok(())
}

async fn check(loader: &AppLoader, store: &Store, running: &Applications) -> Result<(), NodeError> {
    match loader.load(store).await?.applications.catalog == running.catalog {
        true => Ok(()),
        false => Err(NodeError::AppsChanged),
    }
}

impl PreparedNode {
    /// Fails with [`NodeError::AppsChanged`] if the database lists other packages than this instance
    /// runs. They are then loaded and ready for [`Self::switch_apps`]. Cancellation-safe.
    pub(crate) async fn check_apps(&self) -> Result<(), NodeError> {
        check(&self.app_loader, &self.store, &self.applications).await
    }

    /// Returns whether a read-only instance should switch: the packages have changed, and an active
    /// instance has filled their tables. Cancellation-safe.
    pub(crate) async fn has_backfilled_apps(&self) -> Result<bool, NodeError> {
        let latest = self.app_loader.load(&self.store).await?.applications;
        if latest.catalog == self.applications.catalog {
            return Ok(false);
        }
        let store = self.store.with_schemas(latest.schemas.clone())?;
        Ok(migrate::check_backfilled(&store).await.is_ok())
    }

    /// Switches to the applications that were loaded last. No service may be running.
    pub(crate) fn switch_apps(&mut self) -> Result<(), NodeError> {
        self.applications = self.app_loader.switch();
        self.store = self.store.with_schemas(self.applications.schemas.clone())?;
        tracing::info!(apps = ?self.applications.names, "switched to the installed applications");
        Ok(())
    }
}

/// Installs the packages in an active instance's directory, and detects changes of the stored list.
pub(crate) struct AppWatcher {
    loader: Arc<AppLoader>,
    running: Arc<Applications>,
    store: Store,
    writer: Writer,
    runs_migrations: bool,
    settings: watch::Receiver<u64>,
    interval: std::time::Duration,
}

impl AppWatcher {
    /// Installs the packages that are already in the directory. If there are any, fails with
    /// [`NodeError::AppsChanged`], so that no service starts without them.
    pub(crate) async fn new(prepared: &PreparedNode, writer: &Writer) -> Result<Self, NodeError> {
        let configuration = &prepared.configuration;
        let running = &prepared.applications;
        let watcher = Self {
            loader: Arc::clone(&prepared.app_loader),
            running: Arc::clone(running),
            store: prepared.store.clone(),
            writer: writer.clone(),
            runs_migrations: configuration.database.run_migration,
            settings: writer.changes(Topic::Settings),
            interval: configuration.cordapps.poll_interval,
        };
        match watcher.poll().await {
            // The polling task repeats the attempt and logs the error.
            Err(NodeError::Commit(CommitError::Rejected(_))) => {}
            polled => polled?,
        }
        let warn_unless_installed = |key: String, name: &String| {
            if running.names.iter().all(|(app, _)| app != name) {
                tracing::warn!("{key} is set, but no application '{name}' is installed");
            }
        };
        for name in configuration.app_settings.keys() {
            warn_unless_installed(format!("apps.{name}"), name);
        }
        for (name, grants) in &configuration.cordapps.grants {
            for app in grants.read.union(&grants.sign).chain([name]) {
                warn_unless_installed(format!("cordapps.grants.{name}"), app);
            }
        }
        Ok(watcher)
    }

    /// Spawns the polling task. The result is notified once, when new applications are loaded.
    /// `wake` makes it poll at once.
    pub(crate) fn spawn(mut self, wake: Arc<Notify>, tasks: &Tasks) -> Arc<Notify> {
        let changed = Arc::new(Notify::new());
        let signal = Arc::clone(&changed);
        let shutdown = tasks.shutdown().clone();
        let watch = async move {
            loop {
                tokio::select! {
                    () = sleep(self.interval) => {}
                    () = wake.notified() => {}
                    Ok(()) = self.settings.changed() => {}
                }
                match self.poll().await {
                    Err(NodeError::AppsChanged) => return signal.notify_one(),
                    Err(error) if !error.can_clear() => {
                        let error = error_chain(&error);
                        tracing::warn!(error, "cannot check for new packages, retrying");
                    }
                    // The health checks report an outage of the database.
                    _ => {}
                }
            }
        };
        tasks.spawn("package watcher", async move {
            shutdown.run(watch).await;
        });
        changed
    }

    async fn poll(&self) -> Result<(), NodeError> {
        let prepare = |store| self.prepare_database(store);
        let installed = Box::pin(self.loader.install(&self.store, &self.writer, prepare)).await;
        // Check after a failure too, because other instances may be waiting for this one to switch.
        check(&self.loader, &self.store, &self.running).await?;
        installed
    }

    /// Makes the database ready for a new package, whose schemas `store` has.
    async fn prepare_database(&self, store: Store) -> Result<(), Refusal> {
        match migrate::check_current(&store).await {
            Err(_) if self.runs_migrations => {
                retry_while_locked(|| migrate::execute_without_backfill(&store)).await?;
            }
            checked => checked?,
        }
        // Otherwise the backfill would fail at every activation.
        match store.inaccessible_table().await? {
            Some(table) => Err(Refusal::NoPrivilege(table)),
            None => Ok(()),
        }
    }
}
