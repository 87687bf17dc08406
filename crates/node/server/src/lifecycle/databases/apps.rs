//! Keeps an instance on the applications that the database lists.
//!
//! An instance checks the list after it has acquired a lease term, and polls it in every role. A standby, or an
//! instance that is starting, switches between two terms. It then waits for the same barriers as a serving
//! instance, which [switches in stages](crate::lifecycle::active), or serves at once and joins that switch.

use std::sync::Arc;
use std::time::Duration;

use quorate_node_config::NodeConfiguration;
use quorate_node_flow_runner::catalog::Catalog;
use quorate_runtime::Tasks;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{
    CommitError, Error as StoreError, SchemaError, Store, Topic, Writer, migrate,
};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use crate::cordapps::{AppLoader, Refusal, are_filled, are_query_compatible, started};
use crate::error::NodeError;
use crate::lifecycle::notary::retry_while_locked;
use crate::lifecycle::prepared::PreparedNode;

/// How long an instance that is becoming active waits for the migration of a new package. It then
/// serves without the package, and installs it in the background.
const STARTUP_MIGRATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Loads the stored packages, and checks or migrates the schema as `configuration` requires. Returns
/// `store` with the applications' schemas.
pub(crate) async fn open(
    configuration: &NodeConfiguration,
    loader: &AppLoader,
    store: &Store,
) -> Result<Store, NodeError> {
    loader.load(store).await?;
    loop {
        let applications = loader.switch();
        let store = store.with_schemas(applications.schemas.clone())?;
        let Err(error) = prepare_schema(configuration, &store, &applications.catalog).await else {
            return Ok(store);
        };
        // Another instance may have installed a package with a newer schema meanwhile.
        if !matches!(check(loader, &store).await, Err(NodeError::AppsChanged)) {
            return Err(error.into());
        }
    }
}

async fn prepare_schema(
    configuration: &NodeConfiguration,
    store: &Store,
    catalog: &Catalog,
) -> Result<(), StoreError> {
    if configuration.read_only {
        // Migration is left to the instances that write to the database.
        return migrate::check_backfilled(store).await;
    }
    if !configuration.database.run_migration {
        return migrate::check_current(store).await;
    }
    let migrated = match migrate::check_current(store).await {
        // The activation decides whether a new package's backfill can run in the background.
        Ok(()) if started::read(store, catalog).await? != *catalog => Vec::new(),
        // Another instance may hold the lock for hours, while it builds an index for a new package.
        Ok(()) => match migrate::execute(store).await {
            Err(StoreError::Schema(SchemaError::Locked { .. })) => Vec::new(),
            migrated => migrated?,
        },
        Err(_) => retry_while_locked(|| migrate::execute(store)).await?,
    };
    for migration in migrated {
        tracing::info!(
            component = migration.component,
            version = migration.version,
            "migrated the database"
        );
    }
    Ok(())
}

async fn check(loader: &AppLoader, store: &Store) -> Result<(), NodeError> {
    // Between two terms, the instance drops a leftover schema. Another instance may complete a later version of it.
    match loader.has_started(&loader.load(store).await?) && !loader.has_leftover_schemas() {
        true => Ok(()),
        false => Err(NodeError::AppsChanged),
    }
}

/// Where an instance that is becoming active stands in the switch to the listed packages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum EntryStage {
    /// It serves with the started packages, and switches to the others in the background.
    Write,
    /// It fills the tables before it serves. It must wait until the other instances query them too.
    Query,
    /// All packages are started.
    Start,
}

impl PreparedNode {
    /// Decides how this instance enters a switch that may be in progress. It must hold its lease, and no service may
    /// be running. `others_serve` says whether another instance serves already. Cancellation-safe.
    pub(crate) async fn enter_switch(&self, others_serve: bool) -> Result<EntryStage, NodeError> {
        let loader = &self.app_loader;
        let target = loader.load(&self.store).await?;
        if !loader.has_started(&target) {
            return Err(NodeError::AppsChanged);
        }
        let catalog = &target.applications.catalog;
        if started::read(&self.store, catalog).await? == *catalog {
            loader.complete_query_stage(catalog.revision());
            return Ok(EntryStage::Start);
        }
        let staged = loader.stage(&self.store, &target).await?;
        // A node with a small vault starts with all its packages.
        let is_worthwhile = others_serve || !migrate::is_backfill_short(&self.store).await?;
        // The other instances may query the new tables only once they are filled. So this check comes last.
        let defers = is_worthwhile
            && are_query_compatible(&staged.schemas, &target.applications.schemas)
            && are_filled(&self.store, staged.schemas.clone()).await?
            && !are_filled(&self.store, loader.packaged_schemas()).await?;
        if !defers {
            loader.complete_query_stage(catalog.revision());
            return Ok(EntryStage::Query);
        }
        self.store.query_with_schemas(staged.schemas.clone())?;
        loader.defer(staged);
        tracing::info!("serving without the new packages until their tables are filled");
        Ok(EntryStage::Write)
    }

    /// Fails with [`NodeError::AppsChanged`] if the database lists other packages than this instance
    /// runs. They are then loaded and ready for [`Self::switch_apps`]. Cancellation-safe.
    pub(crate) async fn check_apps(&self) -> Result<(), NodeError> {
        check(&self.app_loader, &self.store).await
    }

    /// Switches a read-only instance to other packages, once an active instance has filled their tables.
    /// Cancellation-safe.
    pub(crate) async fn follow_backfilled_apps(&self) -> Result<(), NodeError> {
        let latest = self.app_loader.load(&self.store).await?;
        if !self.app_loader.has_started(&latest) {
            let schemas = latest.applications.schemas.clone();
            migrate::check_backfilled(&self.store.with_schemas(schemas.clone())?).await?;
            self.store.query_with_schemas(schemas)?;
            tracing::info!(apps = ?latest.applications.names, "switched to the installed applications");
            self.app_loader.start(&latest);
        }
        Ok(())
    }

    /// Switches to the applications that were loaded last. No service may be running.
    pub(crate) fn switch_apps(&mut self) -> Result<(), NodeError> {
        let applications = self.app_loader.switch();
        self.store = self.store.with_schemas(applications.schemas.clone())?;
        tracing::info!(apps = ?applications.names, "switched to the installed applications");
        Ok(())
    }
}

/// Installs the packages in an active instance's directory.
pub(crate) struct AppWatcher {
    loader: Arc<AppLoader>,
    store: Store,
    writer: Writer,
    runs_migrations: bool,
    settings: watch::Receiver<u64>,
    interval: Duration,
}

impl AppWatcher {
    /// Installs the packages that are already in the directory. If there are any, fails with
    /// [`NodeError::AppsChanged`], so that no service starts without them.
    pub(crate) async fn new(prepared: &PreparedNode, writer: &Writer) -> Result<Self, NodeError> {
        let configuration = &prepared.configuration;
        let running = Arc::clone(&prepared.app_loader.progress().borrow().written);
        let watcher = Self {
            loader: Arc::clone(&prepared.app_loader),
            store: prepared.store.clone(),
            writer: writer.clone(),
            runs_migrations: configuration.database.run_migration,
            settings: writer.changes(Topic::Settings),
            interval: configuration.cordapps.poll_interval,
        };
        let installed = watcher.poll(STARTUP_MIGRATION_TIMEOUT).await;
        // Check after a failure too, because other instances may be waiting for this one to switch.
        if prepared.app_loader.load(&prepared.store).await?.applications.catalog != running.catalog
        {
            return Err(NodeError::AppsChanged);
        }
        match installed {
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

    /// Spawns the polling task. It notifies `polled` after each poll.
    pub(crate) fn spawn(mut self, polled: Arc<Notify>, tasks: &Tasks) {
        let shutdown = tasks.shutdown().clone();
        let watch = async move {
            loop {
                tokio::select! {
                    () = sleep(self.interval) => {}
                    Ok(()) = self.settings.changed() => {}
                }
                match self.poll(Duration::MAX).await {
                    Err(error) if !error.can_clear() => {
                        let error = error_chain(&error);
                        tracing::warn!(error, "cannot check for new packages, retrying");
                    }
                    // The health checks report an outage of the database.
                    _ => {}
                }
                polled.notify_one();
            }
        };
        tasks.spawn("package watcher", async move {
            shutdown.run(watch).await;
        });
    }

    async fn poll(&self, migration_timeout: Duration) -> Result<(), NodeError> {
        let prepare = |store| self.prepare_database(store, migration_timeout);
        Box::pin(self.loader.install(&self.store, &self.writer, prepare)).await
    }

    /// Makes the database ready for a new package, whose schemas `store` has.
    async fn prepare_database(&self, store: Store, limit: Duration) -> Result<(), Refusal> {
        match migrate::check_current(&store).await {
            Err(_) if self.runs_migrations => {
                let migrating = retry_while_locked(|| migrate::execute_without_backfill(&store));
                let unfinished = || SchemaError::Locked {
                    holder: "a migration that is still running".to_owned(),
                    command_args: store.command_args().to_owned(),
                };
                timeout(limit, migrating).await.unwrap_or_else(|_| Err(unfinished().into()))?;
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
