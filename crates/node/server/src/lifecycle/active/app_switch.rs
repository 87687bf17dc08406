//! Switches an active instance to the applications that the database lists, while its flows continue.
//!
//! Decision 0073 describes the three stages. An instance publishes its [`Stages`] with its lease, through
//! [`Membership`](crate::lifecycle::membership::Membership), and `backfill` fills the new tables.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_node_flow_runner::applications::Applications;
use quorate_node_flow_runner::driver::DriverHandle;
use quorate_node_flow_runner::host::FlowHost;
use quorate_runtime::Tasks;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{Error as StoreError, Store, Topic, Writer, lease};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::cordapps::{AppLoader, AppSet, Stages, are_filled, are_query_compatible, started};
use crate::error::NodeError;
use crate::lifecycle::membership::Profile;
use crate::lifecycle::prepared::PreparedNode;
use crate::lifecycle::warnings::{ScopedWarning, Warning};

/// The interval between checks whether the next stage may begin.
const STAGE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The interval between log entries while a stage waits. The first one also raises the warning.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

const FAILURE_REMEDY: &str = "Remove the cause, and the instance continues by itself.";

const WAITING_MESSAGE: &str = "A new package waits until its tables are filled, and until every \
    active instance has loaded it.";

const WAITING_REMEDY: &str = "Wait if the vault is large. Otherwise check the health of every \
    instance, and its rejected packages in `quorate app list`.";

pub(crate) struct AppSwitch {
    loader: Arc<AppLoader>,
    store: Store,
    writer: Writer,
    flows: DriverHandle,
    host: Arc<FlowHost>,
    interval: Duration,
    warning: ScopedWarning,
}

impl AppSwitch {
    pub(crate) fn new(
        prepared: &PreparedNode,
        writer: &Writer,
        flows: &DriverHandle,
        host: &Arc<FlowHost>,
    ) -> Self {
        Self {
            loader: Arc::clone(&prepared.app_loader),
            store: prepared.store.clone(),
            writer: writer.clone(),
            flows: flows.clone(),
            host: Arc::clone(host),
            interval: prepared.configuration.cordapps.poll_interval,
            warning: prepared.warnings.scoped("app-switch-incomplete"),
        }
    }

    /// Spawns the task that follows the stored list. `wake` makes it read the list at once. The task notifies
    /// `needs_new_term` and ends if a change cannot be made in stages.
    pub(crate) fn spawn(self, wake: Arc<Notify>, needs_new_term: Arc<Notify>, tasks: &Tasks) {
        let shutdown = tasks.shutdown().clone();
        let mut settings = self.writer.changes(Topic::Settings);
        let follow = async move {
            loop {
                match Box::pin(self.catch_up()).await {
                    Ok(()) => self.warning.set(None),
                    Err(NodeError::AppsChanged) => return needs_new_term.notify_one(),
                    Err(error) if !error.can_clear() => {
                        let error = error_chain(&error);
                        let message = format!(
                            "This instance cannot switch to the installed applications: {error}."
                        );
                        self.warning.set(Some(Warning::new(message, FAILURE_REMEDY)));
                        tracing::warn!(
                            error,
                            "cannot switch to the installed applications, retrying"
                        );
                    }
                    // The health checks report an outage of the database.
                    Err(_) => {}
                }
                tokio::select! {
                    () = sleep(self.interval) => {}
                    () = wake.notified() => {}
                    Ok(()) = settings.changed() => {}
                }
            }
        };
        tasks.spawn("application switch", async move {
            shutdown.run(follow).await;
        });
    }

    async fn catch_up(&self) -> Result<(), NodeError> {
        loop {
            let target = self.loader.load(&self.store).await?;
            if self.loader.has_started(&target) || self.switch_to(&target).await? {
                return Ok(());
            }
        }
    }

    /// Returns `false` if the list has changed again meanwhile.
    async fn switch_to(&self, target: &AppSet) -> Result<bool, NodeError> {
        let applications = Arc::clone(&target.applications);
        let revision = applications.catalog.revision();
        let progress = self.loader.progress().borrow().clone();
        let schemas = progress.schemas_for(&applications);
        if !are_query_compatible(&progress.schemas, &schemas) {
            return Err(NodeError::AppsChanged);
        }
        let staged = self.loader.stage(&self.store, target).await?;
        let hashes = |apps: &Applications| BTreeSet::from_iter(apps.packages().map(|it| it.hash()));
        // A retirement must not restart a backfill.
        if hashes(&progress.written) != hashes(&applications) {
            self.store.write_with_schemas(schemas.clone()).await?;
        }
        self.run(&staged).await;
        self.loader.complete_write_stage(target, Arc::clone(&staged));
        if !self.wait_until(target, || self.may_query(revision)).await? {
            return Ok(false);
        }

        self.store.query_with_schemas(schemas)?;
        let registry = Arc::clone(&staged.registry);
        self.flows.set_applications(registry, applications.contract_codes()).await;
        self.loader.complete_query_stage(revision);
        let may_start = || self.all_others_reached(move |it| it.queried >= revision);
        if !self.wait_until(target, may_start).await? {
            return Ok(false);
        }

        started::record(&self.store, &self.writer, &applications).await?;
        self.run(&applications).await;
        self.loader.start(target);
        tracing::info!(apps = ?applications.names, "switched to the installed applications");
        Ok(true)
    }

    async fn run(&self, applications: &Applications) {
        self.host.set_applications(applications);
        let registry = Arc::clone(&applications.registry);
        self.flows.set_applications(registry, applications.contract_codes()).await;
    }

    /// Returns `false` if the database ceases to list `target` before `is_ready`.
    async fn wait_until<F: Future<Output = Result<bool, StoreError>>>(
        &self,
        target: &AppSet,
        is_ready: impl Fn() -> F,
    ) -> Result<bool, NodeError> {
        let mut log_at = Instant::now() + LOG_INTERVAL;
        loop {
            let ready = is_ready().await;
            let listed = self.loader.load(&self.store).await;
            if listed.is_ok_and(|it| it.applications.catalog != target.applications.catalog) {
                return Ok(false);
            }
            match ready {
                Ok(true) => return Ok(true),
                Err(error) if !error.is_transient() => return Err(error.into()),
                _ => sleep(STAGE_POLL_INTERVAL).await,
            }
            if Instant::now() >= log_at {
                log_at += LOG_INTERVAL;
                self.warning.set(Some(Warning::new(WAITING_MESSAGE, WAITING_REMEDY)));
                tracing::info!(
                    "a new package waits until its tables are filled, and until every active instance \
                     has loaded it; `quorate app list` shows an instance's rejected packages"
                );
            }
        }
    }

    async fn may_query(&self, revision: usize) -> Result<bool, StoreError> {
        if !self.all_others_reached(|it| it.written >= revision).await? {
            return Ok(false);
        }
        // During a rolling upgrade, a built-in application's table stays incomplete.
        are_filled(&self.store, self.loader.packaged_schemas()).await
    }

    /// Returns whether all other active instances satisfy `has_reached`. An expired lease counts
    /// until another instance revokes it.
    async fn all_others_reached(
        &self,
        has_reached: impl Fn(Stages) -> bool,
    ) -> Result<bool, StoreError> {
        let others = lease::others(&self.store, self.writer.fence()).await?;
        Ok(others.iter().filter_map(Profile::of).all(|other| has_reached(other.apps)))
    }
}
