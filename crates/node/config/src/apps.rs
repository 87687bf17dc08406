//! The `apps` section, which holds the settings of each application under the application's name.
//! The node does not interpret them: each application validates its own.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_flow::App;
use quorate_flow::standard::StandardApp;
use quorate_runtime::config::Section;
use quorate_runtime::hocon::Value;

use super::NodeConfiguration;

/// A mismatch between the `apps` section of the configuration and the installed applications.
#[derive(Debug, thiserror::Error)]
pub enum AppSettingsError {
    /// The named application rejects its settings.
    #[error("apps.{0} is invalid")]
    Invalid(String, #[source] serde_json::Error),
}

impl NodeConfiguration {
    /// Checks that each of the `installed` applications accepts its entry of the `apps` section. Other
    /// entries are allowed, because their packages may be installed later. The entry of an application
    /// in `cordapps.replaceBuiltIn` belongs to its package. [`StandardApp`] is always installed.
    ///
    /// # Errors
    /// Returns the problem of the first entry that has one.
    pub fn check_app_settings(&self, installed: &[Arc<dyn App>]) -> Result<(), AppSettingsError> {
        let standard: Arc<dyn App> = Arc::new(StandardApp);
        for (name, settings) in &self.app_settings {
            let named = installed.iter().chain([&standard]).filter(|app| app.name() == name);
            let is_replaced = self.cordapps.replace_built_in.contains(name);
            let named = named.filter(|app| app.package().is_some() || !is_replaced);
            if let Some(app) = named.max_by_key(|app| app.version()) {
                app.check_settings(settings)
                    .map_err(|source| AppSettingsError::Invalid(name.clone(), source))?;
            }
        }
        Ok(())
    }
}

pub(crate) fn decode(root: &Section<'_>) -> BTreeMap<String, serde_json::Value> {
    let section = root.section("apps");
    let mut settings = BTreeMap::new();
    for (app, _) in section.unknown_members() {
        if let Some(value) = section.value(app) {
            record_settings(&section, app, value);
            settings.insert(app.clone(), value.to_json());
        }
    }
    settings
}

/// Adds each leaf of `value` to the list of effective settings, under its full key. Obfuscated
/// values are redacted by key, so they would be shown if the whole object were one setting.
fn record_settings(section: &Section<'_>, key: &str, value: &Value) {
    match value.as_object() {
        Some(members) => {
            let section = section.section(key);
            for (name, member) in members {
                record_settings(&section, name, member);
            }
        }
        None => section.record_setting(key, value.to_json().to_string()),
    }
}
