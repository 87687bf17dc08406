//! Loads application packages from the database, and installs new ones from `cordapps/`.
//!
//! The database is the source of truth for all instances and commands. The directory is only an
//! inbox, which active instances poll. `admission` decides which of its files may be installed.
//! Switching to the new applications is left to `lifecycle`.
//!
//! A package is stored only after it has been validated and its tables exist. The tables are
//! backfilled only afterwards, so the previous packages can still run if the installation is
//! interrupted.

mod admission;
mod directory;
pub(crate) mod started;

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_flow::App;
use quorate_ledger::schema::{MappedSchema, SchemaChange};
use quorate_node_config::NodeConfiguration;
use quorate_node_flow_runner::applications::{
    Applications, LiveApplications, LoadedPackage, LoadedPackages,
};
use quorate_node_flow_runner::catalog::{Catalog, Entry};
use quorate_rpc::api::{AppStatus, InstalledApps, RejectedPackage};
use quorate_runtime::tasks::{blocking, error_chain, lock};
use quorate_storage::migrate::{self, MigrationState};
use quorate_storage::{Error as StoreError, Store, Writer};
use quorate_wasm::package::Package;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use self::admission::Plan;
pub(crate) use self::admission::Refusal;
pub use self::directory::CORDAPPS_DIRECTORY;
pub(crate) use self::directory::PackageFile;
pub use self::directory::list_packages;
use crate::error::NodeError;

/// The delay before a file is tried again, if the cause of its rejection may clear.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// The applications that one state of the catalog describes.
#[derive(Clone)]
pub struct AppSet {
    pub applications: Arc<Applications>,
    loaded: LoadedPackages,
    /// The stored packages that are left out, or that reject their settings.
    failures: Vec<RejectedPackage>,
}

/// The revisions of the list of packages for which an instance has completed each stage of a switch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stages {
    /// Its commits fill the tables, it verifies the contracts, and it can resume the flows.
    pub(crate) written: usize,
    /// Its queries use the tables.
    pub(crate) queried: usize,
}

/// How far an instance has switched to the installed applications.
#[derive(Clone)]
pub(crate) struct SwitchProgress {
    pub(crate) stages: Stages,
    /// The applications for which it has completed the first stage.
    pub(crate) written: Arc<Applications>,
    /// The schemas whose tables its commits fill. See [`Self::schemas_for`].
    pub(crate) schemas: Vec<MappedSchema>,
}

impl SwitchProgress {
    /// Returns the progress of an instance that has changed its applications while it served nobody.
    fn between_terms(set: &AppSet) -> Self {
        Self {
            stages: Stages { written: set.applications.catalog.revision(), queried: 0 },
            written: Arc::clone(&set.applications),
            schemas: set.applications.schemas.clone(),
        }
    }

    /// Returns the schemas of `next`, and the current ones that it lacks because a package has failed to load.
    /// Running flows and other instances still query those tables.
    pub(crate) fn schemas_for(&self, next: &Applications) -> Vec<MappedSchema> {
        let is_lost = |old: &&MappedSchema| next.schemas.iter().all(|it| it.name != old.name);
        next.schemas.iter().chain(self.schemas.iter().filter(is_lost)).cloned().collect()
    }
}

/// Returns whether queries with `old` stay correct while commits use `new`. They do not if a selection
/// index changes, because the old and the new keys share their columns.
pub(crate) fn are_query_compatible(old: &[MappedSchema], new: &[MappedSchema]) -> bool {
    let sets_index = |change: &SchemaChange| matches!(change, SchemaChange::SetSelectionIndex(_));
    old.iter().all(|old| {
        let successor = new.iter().find(|it| it.name == old.name);
        let added = successor.and_then(|it| it.versions.get(old.versions.len()..));
        let has_index = old.versions.iter().any(sets_index);
        added.is_some_and(|added| !(has_index && added.iter().any(sets_index)))
    })
}

/// Returns whether the tables of `schemas` exist and are filled. Later versions of them are ignored.
pub(crate) async fn are_filled(
    store: &Store,
    schemas: Vec<MappedSchema>,
) -> Result<bool, StoreError> {
    let migrations = migrate::status(&store.with_schemas(schemas)?).await?;
    let mut states = migrations.iter().map(|it| it.state);
    Ok(!states.any(|it| matches!(it, MigrationState::Pending | MigrationState::BackfillPending(_))))
}

/// The inputs and the result of the last scan of the directory.
#[derive(Default)]
struct Scan {
    catalog: Catalog,
    files: Vec<PackageFile>,
    rejected: Vec<RejectedPackage>,
    retry_at: Option<Instant>,
    /// Kept so that a package is not compiled again after it has been stored.
    admitted: LoadedPackages,
}

/// Loads and installs the packages of one process. All methods are cancellation-safe.
pub struct AppLoader {
    configuration: NodeConfiguration,
    built_in: Vec<Arc<dyn App>>,
    latest: Mutex<AppSet>,
    /// The last catalog to which the process has switched completely, unless it has deferred a part of it.
    started: Mutex<Option<Catalog>>,
    running: watch::Sender<Arc<Applications>>,
    progress: watch::Sender<SwitchProgress>,
    scan: Mutex<Scan>,
}

impl AppLoader {
    /// Creates a loader that has only the applications that are built in.
    pub fn new(
        configuration: &NodeConfiguration,
        built_in: &[Arc<dyn App>],
    ) -> Result<Arc<Self>, NodeError> {
        let set = AppSet {
            applications: Arc::new(Applications::install(built_in)?),
            loaded: LoadedPackages::new(),
            failures: Vec::new(),
        };
        Ok(Arc::new(Self {
            configuration: configuration.clone(),
            built_in: built_in.to_vec(),
            latest: Mutex::new(set.clone()),
            running: watch::Sender::new(Arc::clone(&set.applications)),
            progress: watch::Sender::new(SwitchProgress::between_terms(&set)),
            started: Mutex::new(Some(set.applications.catalog.clone())),
            scan: Mutex::default(),
        }))
    }

    /// Returns the applications that the database now lists. It costs one query if they are
    /// unchanged. A package that fails to load is reported and left out, so that the node can start.
    pub async fn load(&self, store: &Store) -> Result<AppSet, NodeError> {
        let catalog = Catalog::read(store).await?;
        let latest = lock(&self.latest).clone();
        if latest.applications.catalog == catalog {
            return Ok(latest);
        }
        let mut known = latest.loaded;
        let mut failures = Vec::new();
        known.extend(lock(&self.scan).admitted.clone());
        let mut loaded = LoadedPackages::new();
        for entry in catalog.entries() {
            let is_used = catalog.status(entry) == AppStatus::Current
                || catalog.newest(&entry.name) == Some(entry);
            let result = match known.remove(&entry.package) {
                Some(package) => Ok(package),
                None => load_stored(store, entry, is_used, &self.configuration).await?,
            };
            match result {
                Ok(package) => drop(loaded.insert(entry.package, package)),
                Err(refusal) => failures.push(load_failure(entry, &refusal)),
            }
        }
        let built_in = self.built_in.clone();
        let store = store.clone();
        let configuration = self.configuration.clone();
        let combine = move || {
            let set = AppSet::combine(&built_in, &catalog, &store, loaded, failures);
            set.map(|set| set.report_invalid_settings(&configuration).report_missing_dependencies())
        };
        let set = blocking("load applications", combine).await??;
        *lock(&self.latest) = set.clone();
        Ok(set)
    }

    /// Records that the process now runs the result of the last [`Self::load`], and returns it.
    pub(crate) fn switch(&self) -> Arc<Applications> {
        let latest = lock(&self.latest).clone();
        self.progress.send_replace(SwitchProgress::between_terms(&latest));
        self.start(&latest);
        latest.applications
    }

    /// Records that the process has switched to `set` completely.
    pub(crate) fn start(&self, set: &AppSet) {
        self.run(Arc::clone(&set.applications));
        *lock(&self.started) = Some(set.applications.catalog.clone());
    }

    pub(crate) fn has_started(&self, set: &AppSet) -> bool {
        lock(&self.started).as_ref() == Some(&set.applications.catalog)
    }

    /// Returns whether commits fill a table of a package that has failed to load.
    pub(crate) fn has_leftover_schemas(&self) -> bool {
        let progress = self.progress.borrow();
        progress.schemas.len() > progress.written.schemas.len()
    }

    /// Replaces the applications that the process's services use.
    pub(crate) fn run(&self, applications: Arc<Applications>) {
        self.running.send_replace(applications);
    }

    pub(crate) fn running(&self) -> LiveApplications {
        self.running.subscribe()
    }

    pub(crate) fn progress(&self) -> watch::Receiver<SwitchProgress> {
        self.progress.subscribe()
    }

    /// Returns the applications to run until the switch to `target` is complete.
    pub(crate) async fn stage(
        &self,
        store: &Store,
        target: &AppSet,
    ) -> Result<Arc<Applications>, NodeError> {
        let built_in = self.built_in.clone();
        let target = target.clone();
        // A retirement may rely on a version that only another instance has started so far.
        let started = started::read(store, &target.applications.catalog).await?;
        let stage = move || {
            Applications::staged(&built_in, &target.applications.catalog, &target.loaded, &started)
        };
        Ok(Arc::new(blocking("stage applications", stage).await??))
    }

    pub(crate) fn complete_write_stage(&self, target: &AppSet, staged: Arc<Applications>) {
        self.run(staged);
        self.progress.send_modify(|progress| {
            progress.stages.written = target.applications.catalog.revision();
            progress.schemas = progress.schemas_for(&target.applications);
            progress.written = Arc::clone(&target.applications);
        });
    }

    /// Returns to the end of the first stage. No service may be running.
    pub(crate) fn defer(&self, staged: Arc<Applications>) {
        self.run(staged);
        self.progress.send_modify(|progress| progress.stages.queried = 0);
        *lock(&self.started) = None;
    }

    pub(crate) fn is_deferred(&self) -> bool {
        lock(&self.started).is_none()
    }

    pub(crate) fn complete_query_stage(&self, revision: usize) {
        self.progress.send_modify(|progress| progress.stages.queried = revision);
    }

    /// Returns the schemas that commits fill for packages, without those of built-in applications.
    pub(crate) fn packaged_schemas(&self) -> Vec<MappedSchema> {
        let written = Arc::clone(&self.progress.borrow().written);
        let is_built_in = |app: &&Arc<dyn App>| written.catalog.newest(app.name()).is_none();
        let built_in = self.built_in.iter().filter(is_built_in).flat_map(|app| app.schemas());
        let built_in = Vec::from_iter(built_in.map(|schema| schema.name));
        Vec::from_iter(written.schemas.iter().filter(|it| !built_in.contains(&it.name)).cloned())
    }

    /// Lists the running applications and the rejected packages.
    pub(crate) fn list(&self) -> InstalledApps {
        let failures = lock(&self.latest).failures.clone();
        InstalledApps {
            apps: self.running.borrow().list(&self.configuration.cordapps.grants),
            rejected: [failures, lock(&self.scan).rejected.clone()].concat(),
        }
    }

    /// Forgets the rejected files, because this instance no longer reads the directory.
    pub(crate) fn stop_scanning(&self) {
        *lock(&self.scan) = Scan::default();
    }

    /// Stores the directory's new packages in one commit. For each, `prepare` first receives the
    /// store with the resulting schemas, and must make the database ready for them or refuse.
    ///
    /// # Errors
    /// Returns only failures of the database. A bad file is logged and listed.
    pub(crate) async fn install<F: Future<Output = Result<(), Refusal>>>(
        self: &Arc<Self>,
        store: &Store,
        writer: &Writer,
        prepare: impl Fn(Store) -> F,
    ) -> Result<(), NodeError> {
        let files = self.files().await?;
        let set = lock(&self.latest).clone();
        {
            let last = lock(&self.scan);
            let is_due = last.retry_at.is_some_and(|at| at <= Instant::now());
            if last.files == files && last.catalog == set.applications.catalog && !is_due {
                return Ok(());
            }
        }
        let (plan, scan) = self.admit(set, store, files, prepare).await?;
        let is_changed = plan.catalog != scan.catalog;
        if is_changed {
            lock(&self.scan).admitted = plan.loaded.clone();
            match writer.commit(plan.to_unit()).await {
                // Another instance was first. The files are scanned again after the reload.
                Err(error) if error.is_setting_changed() => return Ok(()),
                committed => drop(committed?),
            }
        }
        let mut last = lock(&self.scan);
        for RejectedPackage { file, reason, .. } in
            scan.rejected.iter().filter(|it| !last.rejected.contains(it))
        {
            tracing::warn!(file, reason, "a package in {CORDAPPS_DIRECTORY}/ is rejected");
        }
        *last = scan;
        Ok(())
    }

    /// Returns the applications that the node would have after installing its directory's packages.
    /// Their tables may not exist yet.
    pub(crate) async fn preview(
        self: &Arc<Self>,
        store: &Store,
    ) -> Result<Applications, NodeError> {
        let set = self.load(store).await?;
        let files = self.files().await?;
        let (plan, _) = self.admit(set, store, files, |_| async { Ok(()) }).await?;
        Ok(Applications::with_packages(&self.built_in, &plan.catalog, &plan.loaded)?)
    }

    async fn files(&self) -> Result<Vec<PackageFile>, NodeError> {
        let directory = self.configuration.base_directory.join(CORDAPPS_DIRECTORY);
        Ok(blocking("list packages", move || list_packages(&directory)).await?)
    }

    /// Adds each acceptable file to `set`, lower versions first, and each after its dependencies.
    async fn admit<F: Future<Output = Result<(), Refusal>>>(
        self: &Arc<Self>,
        set: AppSet,
        store: &Store,
        files: Vec<PackageFile>,
        prepare: impl Fn(Store) -> F,
    ) -> Result<(Plan, Scan), NodeError> {
        let catalog = set.applications.catalog.clone();
        let mut scan = Scan { catalog: catalog.clone(), files: files.clone(), ..Scan::default() };
        let mut plan = Plan::new(catalog, set.loaded, set.applications.schemas.clone());
        let read = move || Vec::from_iter(files.iter().map(|file| (file.name(), file.read())));
        let mut packages = blocking("read packages", read).await?;
        packages.sort_by_key(|(_, read)| read.as_ref().ok().map(Package::version));
        let mut packages = VecDeque::from(packages);
        // The files whose dependencies a later file may provide.
        let mut waiting = Vec::new();
        while let Some((file, read)) = packages.pop_front() {
            let copy = read.as_ref().ok().cloned();
            let package = read.as_ref().ok().map(Package::hash);
            if plan.catalog.entries().iter().any(|it| Some(it.package) == package) {
                continue;
            }
            let this = Arc::clone(self);
            let before = plan.clone();
            let add = move || before.add(read?, &this.built_in, &this.configuration);
            let admitted = async {
                let next = blocking("validate a package", add).await??;
                prepare(store.with_schemas(next.schemas.clone())?).await?;
                Ok::<_, Refusal>(next)
            };
            match admitted.await {
                Ok(next) => {
                    plan = next;
                    for (file, package) in waiting.drain(..).rev() {
                        scan.rejected.retain(|it| it.file != file);
                        packages.push_front((file, Ok(package)));
                    }
                }
                Err(refusal) => {
                    if refusal.can_clear() {
                        scan.retry_at = Some(Instant::now() + RETRY_DELAY);
                    }
                    if let Refusal::MissingDependency(_) = refusal {
                        waiting.extend(copy.map(|package| (file.clone(), package)));
                    }
                    let reason = error_chain(&refusal);
                    scan.rejected.push(RejectedPackage { file, package, reason });
                }
            }
        }
        scan.admitted = plan.loaded.clone();
        Ok((plan, scan))
    }
}

impl AppSet {
    /// Invalid settings must not stop the node. They may be meant for the next version, and a
    /// retirement or another instance can change the current version at any time.
    fn report_invalid_settings(mut self, configuration: &NodeConfiguration) -> Self {
        for app in self.applications.current() {
            let file = format!("the settings of {} {}", app.name(), app.version());
            let package = app.package();
            if let Err(error) = configuration.check_app_settings(&[app]) {
                let reason = error_chain(&error);
                tracing::error!(reason, "flows that read {file} may fail");
                self.failures.push(RejectedPackage { file, package, reason });
            }
        }
        self
    }

    /// A retirement or a change of `builtInApps` can remove what an installation has checked.
    fn report_missing_dependencies(mut self) -> Self {
        for app in self.applications.current() {
            if let Err(refusal) = admission::check_dependencies(app.as_ref(), &self.applications) {
                let file = format!("the dependencies of {} {}", app.name(), app.version());
                let reason = error_chain(&refusal);
                tracing::error!(reason, "flows that use {file} will fail");
                self.failures.push(RejectedPackage { file, package: app.package(), reason });
            }
        }
        self
    }

    /// Leaves out packages that conflict with the binary, which may have changed since their
    /// installation.
    fn combine(
        built_in: &[Arc<dyn App>],
        catalog: &Catalog,
        store: &Store,
        mut loaded: LoadedPackages,
        mut failures: Vec<RejectedPackage>,
    ) -> Result<Self, NodeError> {
        let check = |loaded: &LoadedPackages| {
            let applications = Applications::with_packages(built_in, catalog, loaded)?;
            store.with_schemas(applications.schemas.clone())?;
            Ok::<_, Refusal>(applications)
        };
        let applications = check(&loaded).or_else(|_| {
            let mut remaining = std::mem::take(&mut loaded);
            for entry in catalog.entries() {
                loaded.extend(remaining.remove_entry(&entry.package));
                if let Err(refusal) = check(&loaded) {
                    loaded.remove(&entry.package);
                    failures.push(load_failure(entry, &refusal));
                }
            }
            Applications::with_packages(built_in, catalog, &loaded)
        });
        Ok(Self { applications: Arc::new(applications?), loaded, failures })
    }
}

/// Reads a package from the database. Unless it `is_used`, its flow module is compiled on demand.
async fn load_stored(
    store: &Store,
    entry: &Entry,
    is_used: bool,
    configuration: &NodeConfiguration,
) -> Result<Result<LoadedPackage, Refusal>, NodeError> {
    let started = Instant::now();
    let hash = entry.package;
    let bytes = store.app_package(&hash).await?;
    let configuration = configuration.clone();
    let load = move || {
        let package = Package::decode(&bytes.ok_or(Refusal::Missing)?)?;
        if package.hash() != hash {
            return Err(Refusal::Missing);
        }
        admission::check_signers(&package, &configuration)?;
        admission::load(package, is_used, started)
    };
    Ok(blocking("load a package", load).await.unwrap_or_else(|panic| Err(panic.into())))
}

fn load_failure(entry: &Entry, refusal: &Refusal) -> RejectedPackage {
    let file = format!("stored version {} of {}", entry.version, entry.name);
    let reason = error_chain(refusal);
    let remedy = match refusal {
        Refusal::UnlistedSigner(_) => "list its signer, or install a later version",
        _ => "install a later version",
    };
    tracing::error!(reason, "the node runs without the {file}; {remedy}");
    RejectedPackage { file, package: Some(entry.package), reason }
}

/// Returns whether the database lists a package of the application `name`.
pub async fn has_package(store: &Store, name: &str) -> Result<bool, NodeError> {
    Ok(Catalog::read(store).await?.newest(name).is_some())
}

/// The application schemas that a node needs.
pub struct RequiredSchemas {
    /// The schemas of the built-in applications, the stored packages and the acceptable files.
    pub schemas: Vec<MappedSchema>,
    /// Whether any of those files is not installed yet.
    pub has_new_packages: bool,
    /// The packages that are left out.
    pub rejected: Vec<RejectedPackage>,
}

/// Determines the schemas for a migration command, without writing anything. `built_in` are the
/// applications that the node takes from the binary.
pub async fn required_schemas(
    configuration: &NodeConfiguration,
    built_in: &[Arc<dyn App>],
    store: &Store,
) -> Result<RequiredSchemas, NodeError> {
    let loader = AppLoader::new(configuration, built_in)?;
    let set = loader.load(store).await?;
    let files = loader.files().await?;
    let failures = set.failures.clone();
    // A file that contradicts the applied migrations must not prevent the others.
    let check = |store: Store| async move { Ok(migrate::dry_run(&store).await.map(drop)?) };
    let (plan, scan) = loader.admit(set, store, files, check).await?;
    Ok(RequiredSchemas {
        has_new_packages: plan.catalog != scan.catalog,
        schemas: plan.schemas,
        rejected: [failures, scan.rejected].concat(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schema_outlasts_a_package_that_fails_to_load() {
        let cash: Arc<dyn App> = Arc::new(quorate_cash::CashApp);
        let applications = Arc::new(Applications::install(&[cash]).unwrap());
        let set = AppSet { applications, loaded: LoadedPackages::new(), failures: Vec::new() };
        let progress = SwitchProgress::between_terms(&set);
        let without = Applications::default();
        assert!(!are_query_compatible(&progress.schemas, &without.schemas));
        for next in [&without, set.applications.as_ref()] {
            let schemas = progress.schemas_for(next);
            assert_eq!(schemas.len(), progress.schemas.len());
            assert!(are_query_compatible(&progress.schemas, &schemas));
        }
    }
}
