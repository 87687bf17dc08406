//! The rules for installing a package beside those that a node already has. They perform no I/O, but
//! compile and run the package's modules. Start reading at [`Plan::add`].

use std::sync::Arc;

use quorate_flow::{App, Dependency};
use quorate_identity::SecureHash;
use quorate_ledger::contract_policy::app_of;
use quorate_ledger::schema::MappedSchema;
use quorate_node_config::{AppSettingsError, NodeConfiguration};
use quorate_node_flow_runner::applications::{
    AppError, Applications, LoadedPackage, LoadedPackages,
};
use quorate_node_flow_runner::catalog::{Catalog, Entry};
use quorate_runtime::tasks::TaskFailure;
use quorate_storage::{Error as StoreError, Operation, SchemaError, UnitOfWork};
use quorate_wasm::package::{Package, PackageError};
use quorate_wasm::{LoadError, WasmApp};
use tokio::time::Instant;

/// The maximum number of installed packages. Every instance keeps all of them in memory.
const MAX_PACKAGES: usize = 1_000;

/// The highest first version, and the largest step to a later one. All packages together cannot use
/// up the version numbers, so a release can always follow one that a stolen key has signed.
const MAX_FIRST_VERSION: u32 = 3_000_000_000;
const MAX_VERSION_STEP: u32 = 1_000_000;

/// The reason why a package is not installed or not loaded.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error("cannot read it")]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Package(#[from] PackageError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Conflict(#[from] AppError),
    #[error(transparent)]
    Settings(#[from] AppSettingsError),
    #[error(transparent)]
    Database(#[from] StoreError),
    #[error(transparent)]
    Panicked(#[from] TaskFailure),
    #[error("the database lacks its content")]
    Missing,
    #[error("the limit of {MAX_PACKAGES} installed packages is reached")]
    TooMany,
    #[error(
        "this binary already has an application '{0}'; to replace it, set \
         cordapps.replaceBuiltIn = [{0}] in node.conf and restart the node"
    )]
    BuiltIn(String),
    #[error(
        "version {0} is already installed with other content, as the package {1}; give this release \
         a higher version"
    )]
    VersionTaken(u32, SecureHash),
    #[error("its version would leave too few numbers for later releases; use at most {0}")]
    VersionTooHigh(u32),
    #[error(
        "it shares no signer with the installed version {0}; have it signed with a key of that \
         version (`quorate app sign`)"
    )]
    OtherSigner(u32),
    #[error(
        "cordapps.signers.{0} in node.conf lists none of its signers; add the fingerprint that its \
         vendor publishes, and restart the node"
    )]
    UnlistedSigner(String),
    #[error(
        "its schema '{0}' is incompatible with the installed version; a later version must keep \
         every schema and its state types, and may only append changes"
    )]
    SchemaChanged(&'static str),
    #[error(
        "the node's database user needs SELECT, INSERT and DELETE on the table {0}; grant them"
    )]
    NoPrivilege(&'static str),
    #[error(
        "it needs the application {} in version {} or later; install that first",
        .0.app,
        .0.min_version
    )]
    MissingDependency(Dependency),
}

impl Refusal {
    /// Returns whether the same file may be accepted later without a restart.
    pub(super) fn can_clear(&self) -> bool {
        use SchemaError::{Locked, NotAllowed, NotCurrent};
        match self {
            Self::Database(StoreError::Schema(error)) => {
                matches!(error, Locked { .. } | NotAllowed { .. } | NotCurrent { .. })
            }
            Self::Database(error) => error.is_transient(),
            other => matches!(other, Self::NoPrivilege(_)),
        }
    }
}

/// The installed packages, together with those that are about to be installed.
#[derive(Clone)]
pub(super) struct Plan {
    pub(super) catalog: Catalog,
    pub(super) loaded: LoadedPackages,
    pub(super) schemas: Vec<MappedSchema>,
    added: Vec<Arc<Package>>,
}

impl Plan {
    pub(super) fn new(
        catalog: Catalog,
        loaded: LoadedPackages,
        schemas: Vec<MappedSchema>,
    ) -> Self {
        Self { catalog, loaded, schemas, added: Vec::new() }
    }

    /// Adds a package if the node can run with it. `built_in` are the applications in the binary.
    pub(super) fn add(
        mut self,
        package: Package,
        built_in: &[Arc<dyn App>],
        configuration: &NodeConfiguration,
    ) -> Result<Self, Refusal> {
        check_signers(&package, configuration)?;
        let entry = Entry {
            name: package.name().to_owned(),
            version: package.version(),
            package: package.hash(),
            contract_code: package.contract_code(),
            signers: package.signers().map(|key| key.hash()).collect(),
            retired: false,
            upgrade_deadline: None,
        };
        if self.catalog.entries().len() >= MAX_PACKAGES {
            return Err(Refusal::TooMany);
        }
        if let Some(other) = self.catalog.find(&entry.name, entry.version) {
            return Err(Refusal::VersionTaken(other.version, other.package));
        }
        let newest = self.catalog.newest(&entry.name).map(|it| it.version);
        let highest = newest.map_or(MAX_FIRST_VERSION, |it| it.saturating_add(MAX_VERSION_STEP));
        if entry.version > highest {
            return Err(Refusal::VersionTooHigh(highest));
        }
        let has_listed_signers = configuration.cordapps.signers.contains_key(&entry.name);
        match self.catalog.newest(&entry.name) {
            Some(newest)
                if !has_listed_signers
                    && !newest.signers.iter().any(|it| entry.signers.contains(it)) =>
            {
                return Err(Refusal::OtherSigner(newest.version));
            }
            None if built_in.iter().any(|app| owns_name(app.as_ref(), &entry.name))
                && !configuration.cordapps.replace_built_in.contains(&entry.name) =>
            {
                return Err(Refusal::BuiltIn(entry.name));
            }
            _ => {}
        }

        let loaded = load(package, true, Instant::now())?;
        self.catalog.insert(entry.clone());
        if self.catalog.status(&entry) == quorate_rpc::api::AppStatus::Current {
            configuration.check_app_settings(&[loaded.app.clone() as Arc<dyn App>])?;
        }
        self.loaded.insert(entry.package, loaded.clone());
        let applications = Applications::with_packages(built_in, &self.catalog, &self.loaded)?;
        check_dependencies(loaded.app.as_ref(), &applications)?;
        let schemas = applications.schemas;
        // The flows of every version query the tables of the newest one.
        for needed in self.schemas.iter().chain(&loaded.app.schemas()) {
            if !schemas.iter().any(|schema| extends(schema, needed)) {
                return Err(Refusal::SchemaChanged(needed.name));
            }
        }
        self.schemas = schemas;
        self.added.push(loaded.package);
        Ok(self)
    }

    /// Returns the unit of work that installs the added packages.
    pub(super) fn to_unit(&self) -> UnitOfWork {
        let mut unit = self.catalog.to_unit();
        let packages = self.added.iter().map(|it| (it.hash(), it.encode()));
        unit.operation = Some(Operation::StorePackages(packages.collect()));
        unit
    }
}

/// Checks that the current versions of `applications` provide what `app` depends on.
pub(super) fn check_dependencies(
    app: &dyn App,
    applications: &Applications,
) -> Result<(), Refusal> {
    let is_met = |needed: &Dependency| {
        let mut current = applications.names.iter();
        current.any(|(app, version)| *app == needed.app && *version >= needed.min_version)
    };
    let missing = app.dependencies().into_iter().find(|it| !is_met(it));
    missing.map_or(Ok(()), |missing| Err(Refusal::MissingDependency(missing)))
}

/// Checks that a configured signer has signed `package`. Its other signatures count for nothing,
/// because any holder can add one. Development mode needs no configured signers.
pub(super) fn check_signers(
    package: &Package,
    configuration: &NodeConfiguration,
) -> Result<(), Refusal> {
    let is_accepted = match configuration.cordapps.signers.get(package.name()) {
        Some(listed) => package.signers().any(|key| listed.contains(&key.hash())),
        None => configuration.dev_mode,
    };
    match is_accepted {
        true => Ok(()),
        false => Err(Refusal::UnlistedSigner(package.name().to_owned())),
    }
}

/// Returns whether a package called `name` would count as the owner of `app` or of its states.
fn owns_name(app: &dyn App, name: &str) -> bool {
    app.name() == name || app.contracts().iter().any(|it| app_of(it.name()) == name)
}

fn extends(newer: &MappedSchema, older: &MappedSchema) -> bool {
    (newer.name, newer.table) == (older.name, older.table)
        && newer.versions.starts_with(&older.versions)
        && older.state_types.iter().all(|it| newer.state_types.contains(it))
}

/// Loads a package and logs the time since `started`. Unless the package `is_used`, its flow module
/// is compiled on demand.
pub(super) fn load(
    package: Package,
    is_used: bool,
    started: Instant,
) -> Result<LoadedPackage, Refusal> {
    let package = Arc::new(package);
    let app = Arc::new(match is_used {
        true => WasmApp::load(Arc::clone(&package))?,
        false => WasmApp::load_superseded(Arc::clone(&package))?,
    });
    tracing::info!(
        app = app.name(),
        version = app.version(),
        package = %package.hash(),
        millis = started.elapsed().as_millis() as u64,
        "loaded a package"
    );
    Ok(LoadedPackage { package, app })
}
