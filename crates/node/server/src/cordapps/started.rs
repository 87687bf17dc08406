//! Records the packages whose installation is complete.
//!
//! An instance records a package before it starts the first flow with it. All active instances query the
//! package's tables by then. No flow depends on the tables of any other package.
//!
//! The record is separate from the catalog, so that it neither begins a switch nor conflicts with a retirement.

use std::collections::BTreeSet;

use quorate_identity::SecureHash;
use quorate_node_flow_runner::applications::Applications;
use quorate_node_flow_runner::catalog::Catalog;
use quorate_storage::{Error as StoreError, Store, UnitOfWork, Writer};

use crate::error::NodeError;

/// The setting with the hashes of the packages, as a JSON array.
const SETTING: &str = "appsStarted";

fn decode(stored: Option<&str>) -> Result<BTreeSet<SecureHash>, StoreError> {
    serde_json::from_str(stored.unwrap_or("[]"))
        .map_err(|error| StoreError::corrupt("list of started packages", error))
}

/// Returns the recorded part of `catalog`.
pub(crate) async fn read(store: &Store, catalog: &Catalog) -> Result<Catalog, StoreError> {
    if catalog.entries().is_empty() {
        return Ok(catalog.clone());
    }
    let started = decode(store.setting(SETTING).await?.as_deref())?;
    Ok(catalog.filtered(|it| started.contains(&it.package)))
}

/// Adds the loaded packages of `applications` to the record. Cancellation-safe.
pub(crate) async fn record(
    store: &Store,
    writer: &Writer,
    applications: &Applications,
) -> Result<(), NodeError> {
    let packages: BTreeSet<SecureHash> = applications.packages().map(|it| it.hash()).collect();
    if packages.is_empty() {
        return Ok(());
    }
    loop {
        let stored = store.setting(SETTING).await?;
        let started = decode(stored.as_deref())?;
        if packages.is_subset(&started) {
            return Ok(());
        }
        let value = serde_json::to_string(&(&started | &packages));
        let value = value.expect("hashes serialise to JSON");
        let mut unit = UnitOfWork::setting(SETTING, Some(value));
        unit.expected_settings = vec![(SETTING.to_owned(), stored)];
        match writer.commit(unit).await {
            // Another instance was first.
            Err(error) if error.is_setting_changed() => {}
            Err(error) => return Err(error.into()),
            Ok(_) => return Ok(()),
        }
    }
}
