//! Selects the applications that a node installs: those passed to [`crate::run`], and the built-in
//! ones that its configuration names.

use std::sync::Arc;

use quorate_flow::App;
use quorate_node::NodeError;
use quorate_node_config::NodeConfiguration;
use quorate_storage::Store;
use quorate_storage::migrate::{self, MigrationState};

/// Returns the applications that every binary contains.
pub(super) fn built_in() -> Vec<Arc<dyn App>> {
    vec![Arc::new(quorate_cash::CashApp)]
}

/// Returns the built-in applications, except those that have the same name as one of `apps`.
pub(crate) fn built_in_except(apps: &[Arc<dyn App>]) -> Vec<Arc<dyn App>> {
    let mut others = built_in();
    others.retain(|other| apps.iter().all(|app| app.name() != other.name()));
    others
}

/// Returns the built-in applications that `configuration` selects, followed by `apps`.
pub(super) fn installed(
    configuration: &NodeConfiguration,
    apps: Vec<Arc<dyn App>>,
) -> Vec<Arc<dyn App>> {
    let selected = configuration.built_in_apps.as_deref().unwrap_or_default();
    let mut all = built_in_except(&apps);
    all.retain(|app| selected.iter().any(|name| name == app.name()));
    all.extend(apps);
    all
}

/// Returns a message for the operator if the database has tables of a built-in application and
/// `builtInApps` is not set.
///
/// Such a node must not start. It would stop the application's flows and reject its peers'
/// transactions, although the operator never chose to remove the application.
pub(super) async fn find_omitted(
    configuration: &NodeConfiguration,
    apps: &[Arc<dyn App>],
) -> Result<Option<String>, NodeError> {
    if configuration.built_in_apps.is_some() {
        return Ok(None);
    }
    for app in built_in_except(apps) {
        let options = configuration.database.store_options();
        let store = Store::connect(options, app.schemas()).await?;
        let migrations = migrate::status(&store).await;
        let is_packaged = quorate_node::cordapps::has_package(&store, app.name()).await;
        store.close().await;
        let is_own = |component: &str| {
            let schema = component.strip_prefix("app:");
            app.schemas().iter().any(|own| schema == Some(own.name))
        };
        if !is_packaged?
            && migrations?.iter().any(|migration| {
                migration.state != MigrationState::Pending && is_own(&migration.component)
            })
        {
            let name = app.name();
            return Ok(Some(format!(
                "the database has tables of the built-in application '{name}', which is not \
                 installed; set builtInApps = [{name}] in node.conf to keep using it, or \
                 builtInApps = [] to run without it. Its data is kept in both cases"
            )));
        }
    }
    Ok(None)
}
