//! Decides whether two instances may serve one node together.
//!
//! Each instance publishes its [`Compatibility`] with its lease, and compares it with those of the
//! live instances before it stands by or becomes active. Flows move between instances, so all must
//! have the same mode, keys and applications. The only permitted differences are those of a rolling
//! upgrade. Whether a release can use the database schema is left to `quorate_storage::migrate`.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_identity::SecureHash;
use quorate_ledger::schema::MappedSchema;
use quorate_node_config::CordappsConfiguration;
use quorate_node_keys::describe_identity;
use quorate_node_network::platform_version::{
    unsupported_parameters, wait_for_unsupported_parameters,
};
use quorate_runtime::{Clock, Tasks};
use quorate_storage::Store;
use semver::Version;
use serde::{Deserialize, Serialize};

use crate::error::NodeError;
use crate::lifecycle::prepared::PreparedNode;

const UPGRADE_STEPWISE: &str =
    "upgrade by one minor release at a time, or stop all instances first";

/// What the instances of a node must agree on. Other releases read it, so a new field needs a
/// default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Compatibility {
    pub(crate) release: String,
    mode: String,
    /// The legal identity and its key.
    identity: String,
    /// The notary that the node provides, its key, and whether it validates.
    notary: Option<String>,
    /// The version of each application in the binary. Packages come from the shared database.
    apps: BTreeMap<String, u32>,
    /// The number of migrations of each application schema.
    schemas: BTreeMap<String, usize>,
}

/// Checks that this release can use the network parameters that the node has adopted.
pub(crate) async fn check_parameters(store: &Store) -> Result<(), NodeError> {
    let unsupported = unsupported_parameters(store).await?;
    unsupported.map_or(Ok(()), |error| Err(NodeError::UnsupportedParameters(error)))
}

/// Spawns the task that ends the process when [`check_parameters`] would fail.
pub(crate) fn exit_on_unsupported_parameters(store: &Store, clock: &Clock, tasks: &Tasks) {
    let (store, clock, shutdown) = (store.clone(), clock.clone(), tasks.shutdown().clone());
    tasks.spawn("platform version", async move {
        if let Some(error) = shutdown.run(wait_for_unsupported_parameters(&store, &clock)).await {
            shutdown.root().fail(Arc::new(NodeError::UnsupportedParameters(error)));
        }
    });
}

fn count_versions(schemas: &[MappedSchema]) -> BTreeMap<String, usize> {
    schemas.iter().map(|schema| (schema.name.to_owned(), schema.versions.len())).collect()
}

impl Compatibility {
    pub(crate) fn of(prepared: &PreparedNode) -> Self {
        let keys = &prepared.keys;
        let applications = Arc::clone(&prepared.app_loader.progress().borrow().written);
        let notary = prepared.configuration.notary.as_ref().map(|notary| {
            let identity = keys.notary_service().unwrap_or(keys.legal_identity());
            let kind = match notary.service.validating {
                true => "validating",
                false => "non-validating",
            };
            let ordering = notary.ordering.as_ref();
            let channel = ordering.map(|ordering| format!(" on the channel {}", ordering.channel));
            let identity = describe_identity(identity);
            let channel = channel.unwrap_or_default();
            format!("the {kind} notary {identity}{channel}")
        });
        let built_in = applications.built_in.iter();
        Self {
            release: prepared.instance_info.release.clone(),
            mode: prepared.configuration.mode().to_string(),
            identity: describe_identity(keys.legal_identity()),
            notary,
            apps: built_in.map(|app| (app.name().to_owned(), app.version())).collect(),
            schemas: count_versions(&applications.schemas),
        }
    }

    /// Returns the error for an instance whose profile cannot be decoded. Adjacent releases can read each
    /// other's profiles.
    pub(crate) fn mismatch_with_unreadable(&self, instance: String) -> NodeError {
        NodeError::InstanceMismatch {
            ours: format!("runs the release {}", self.release),
            instance,
            theirs: "runs a release whose profile this one cannot read".to_owned(),
            remedy: UPGRADE_STEPWISE,
        }
    }

    /// Replaces the schemas whose tables the instance fills.
    pub(crate) fn set_schemas(&mut self, schemas: &[MappedSchema]) {
        self.schemas = count_versions(schemas);
    }

    /// Checks that this instance may run beside the instance `other_name`.
    ///
    /// # Errors
    /// Returns [`NodeError::InstanceMismatch`], which names the first difference.
    pub(crate) fn check(&self, other: &Self, other_name: &str) -> Result<(), NodeError> {
        let mismatch = |ours: String, theirs: String, remedy| {
            let instance = other_name.to_owned();
            Err(NodeError::InstanceMismatch { ours, instance, theirs, remedy })
        };
        let differ = |describe: fn(&Self) -> String, remedy| {
            mismatch(describe(self), describe(other), remedy)
        };
        if self.mode != other.mode {
            let remedy = "set the same highAvailability.mode, or stop all instances to change it";
            return differ(|it| format!("runs in the mode {}", it.mode), remedy);
        }
        if self.identity != other.identity {
            let remedy = "copy the certificates directory from that instance";
            return differ(|it| format!("has the keys of {}", it.identity), remedy);
        }
        if self.notary != other.notary {
            let describe =
                |it: &Self| format!("provides {}", it.notary.as_deref().unwrap_or("no notary"));
            return differ(describe, "use the same notary settings and keys");
        }
        if !are_adjacent(&self.release, &other.release) {
            return differ(|it| format!("runs the release {}", it.release), UPGRADE_STEPWISE);
        }
        if !self.upgrades(other) && !other.upgrades(self) {
            let remedy = "install the same applications, or stop all instances to change them";
            let ours = self.apps_unlike(other);
            let theirs = other.apps_unlike(self);
            return mismatch(ours, theirs, remedy);
        }
        Ok(())
    }

    /// Returns whether `other` records states without filling all of this instance's application
    /// tables and columns.
    pub(crate) fn has_newer_schemas_than(&self, other: &Self) -> bool {
        let mut schemas = self.schemas.iter();
        schemas.any(|(name, ours)| other.schemas.get(name).is_none_or(|theirs| theirs < ours))
    }

    /// Returns whether this instance has every application of `older` in at least the same version.
    /// Only a newer release may add one: otherwise, the other instance's configuration lacks it.
    fn upgrades(&self, older: &Self) -> bool {
        let mut apps = older.apps.iter();
        let has_all = apps.all(|(name, version)| self.apps.get(name) >= Some(version));
        let is_newer = Version::parse(&self.release).ok() > Version::parse(&older.release).ok();
        has_all && (is_newer || self.apps.len() == older.apps.len())
    }

    /// Describes this instance's side of each difference in the applications.
    fn apps_unlike(&self, other: &Self) -> String {
        let mut all = other.apps.clone();
        all.extend(self.apps.clone());
        let different = all.keys().filter(|name| self.apps.get(*name) != other.apps.get(*name));
        let described = different.map(|name| match self.apps.get(name) {
            Some(version) => format!("has version {version} of the application '{name}'"),
            None => format!("lacks the application '{name}'"),
        });
        described.collect::<Vec<_>>().join(" and ")
    }
}

/// Hashes the signers and grants of packages. Instances may differ in them, so that a rolling
/// restart can change them, but `grant_warning` reports the difference.
pub(crate) fn hash_grants(cordapps: &CordappsConfiguration) -> SecureHash {
    let json = serde_json::to_vec(&(&cordapps.signers, &cordapps.grants));
    SecureHash::sha256(&json.expect("the maps have only strings as keys"))
}

/// Returns whether two releases differ by at most one minor version.
fn are_adjacent(one: &str, other: &str) -> bool {
    match (Version::parse(one), Version::parse(other)) {
        (Ok(one), Ok(other)) => one.major == other.major && one.minor.abs_diff(other.minor) <= 1,
        _ => one == other,
    }
}

#[cfg(test)]
mod tests {
    use quorate_testkit::assert_contains;

    use super::*;

    type Change = fn(&mut Compatibility);

    fn instance(change: Change) -> Compatibility {
        let mut instance = Compatibility {
            release: "1.4.2".to_owned(),
            mode: "hot-hot".to_owned(),
            identity: "O=Bank (key 01)".to_owned(),
            notary: None,
            apps: [("cash".to_owned(), 2), ("iou".to_owned(), 2)].into(),
            schemas: [("cash".to_owned(), 2)].into(),
        };
        change(&mut instance);
        instance
    }

    #[test]
    fn mismatch_names_the_difference_on_both_sides() {
        let cases: [(Change, [&str; 2]); 7] = [
            (|it| it.mode = "hot-warm".into(), ["hot-warm", "hot-hot"]),
            (|it| it.identity = "key 02".into(), ["key 02", "key 01"]),
            (|it| it.notary = Some("O=N".into()), ["O=N", "no notary"]),
            (|it| it.release = "1.6.0".into(), ["1.6.0", "1.4.2"]),
            (|it| it.release = "2.4.2".into(), ["2.4.2", "1.4.2"]),
            (
                |it| it.apps.retain(|name, _| name != "iou"),
                ["lacks the application 'iou'", "version 2 of the application 'iou'"],
            ),
            (
                |it| it.apps = [("cash".into(), 3), ("iou".into(), 1)].into(),
                ["version 3 of the application 'cash'", "version 1 of the application 'iou'"],
            ),
        ];
        for (change, parts) in cases {
            let changed = instance(change);
            let usual = instance(|_| {});
            for checked in [changed.check(&usual, "two"), usual.check(&changed, "two")] {
                let error = checked.unwrap_err();
                assert!(error.reason().permanent);
                parts.iter().for_each(|part| assert_contains(&error, part));
            }
        }
    }

    #[test]
    fn rolling_upgrades_are_accepted() {
        let upgrades: [Change; 3] = [
            |it| it.release = "1.5.0".into(),
            |it| it.apps.extend([("cash".into(), 3)]),
            |it| {
                it.release = "1.4.3".into();
                it.apps.insert("bonds".into(), 1);
            },
        ];
        for upgrade in upgrades {
            let new = instance(upgrade);
            let old = instance(|_| {});
            new.check(&old, "old").unwrap();
            old.check(&new, "new").unwrap();
        }
    }
}
