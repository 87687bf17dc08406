//! The list of a node's installed packages, which all instances share through the database.
//!
//! It is one setting, changed by compare-and-set under the lease. Entries are never removed, because
//! flows and states may refer to them.

use std::collections::BTreeSet;

use quorate_identity::SecureHash;
use quorate_ledger::Timestamp;
use quorate_ledger::contract_policy::Retirement;
use quorate_rpc::api::AppStatus;
use quorate_storage::{Error as StoreError, Store, UnitOfWork};
use serde::{Deserialize, Serialize};

const SETTING: &str = "apps";

/// One installed package. Other releases read it, so a new field needs a default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    pub name: String,
    pub version: u32,
    pub package: SecureHash,
    pub contract_code: Option<SecureHash>,
    /// The hashes of the signers' keys.
    pub signers: Vec<SecureHash>,
    pub retired: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upgrade_deadline: Option<UpgradeDeadline>,
}

/// The end of upgrades from the contracts of a retired package.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeDeadline {
    pub time: Timestamp,
    /// How often the time has been set, for [`Catalog::revision`].
    changes: usize,
}

/// The installed packages, including changes that are not committed yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Catalog {
    /// The setting as it was read.
    stored: Option<String>,
    entries: Vec<Entry>,
}

impl Catalog {
    /// Reads the catalog. It is empty in a database that has no tables yet.
    pub async fn read(store: &Store) -> Result<Self, StoreError> {
        let stored = match store.setting(SETTING).await {
            Err(error) if error.is_missing_table() => None,
            stored => stored?,
        };
        let entries = serde_json::from_str(stored.as_deref().unwrap_or("[]"))
            .map_err(|error| StoreError::corrupt("list of installed packages", error))?;
        Ok(Self { stored, entries })
    }

    /// Returns the unit that stores the catalog. It is rejected if the stored one has changed.
    pub fn to_unit(&self) -> UnitOfWork {
        let value = serde_json::to_string(&self.entries).expect("entries serialise to JSON");
        let mut unit = UnitOfWork::setting(SETTING, Some(value));
        unit.expected_settings = vec![(SETTING.to_owned(), self.stored.clone())];
        unit
    }

    /// Returns the entries, sorted by name and version.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Returns a number that increases with every change.
    pub fn revision(&self) -> usize {
        let deadlines = self.entries.iter().filter_map(|it| it.upgrade_deadline);
        let changes: usize = deadlines.map(|it| it.changes).sum();
        self.entries.len() + self.entries.iter().filter(|it| it.retired).count() + changes
    }

    pub fn find(&self, name: &str, version: u32) -> Option<&Entry> {
        self.entries.iter().find(|it| it.name == name && it.version == version)
    }

    /// Returns the highest version of an application, even if it is retired.
    pub fn newest(&self, name: &str) -> Option<&Entry> {
        self.entries.iter().rfind(|it| it.name == name)
    }

    pub fn status(&self, entry: &Entry) -> AppStatus {
        let mut usable = self.entries.iter().filter(|it| !it.retired);
        if entry.retired {
            AppStatus::Retired
        } else if usable.any(|it| it.name == entry.name && it.version > entry.version) {
            AppStatus::Superseded
        } else {
            AppStatus::Current
        }
    }

    pub fn insert(&mut self, entry: Entry) {
        let precedes = |it: &Entry| (&it.name, it.version) < (&entry.name, entry.version);
        let position = self.entries.partition_point(precedes);
        self.entries.insert(position, entry);
    }

    /// Retires a package. A `deadline` replaces its previous one. Returns `false` if the package is
    /// not installed.
    pub fn retire(&mut self, name: &str, version: u32, deadline: Option<Timestamp>) -> bool {
        let mut entries = self.entries.iter_mut();
        let found = entries.find(|it| it.name == name && it.version == version);
        let Some(entry) = found else {
            return false;
        };
        entry.retired = true;
        if let Some(time) = deadline
            && entry.upgrade_deadline.is_none_or(|it| it.time != time)
        {
            let changes = entry.upgrade_deadline.map_or(1, |it| it.changes + 1);
            entry.upgrade_deadline = Some(UpgradeDeadline { time, changes });
        }
        true
    }

    /// Returns this list with only the entries that satisfy `keep`.
    #[must_use]
    pub fn filtered(&self, keep: impl Fn(&Entry) -> bool) -> Self {
        let mut filtered = self.clone();
        filtered.entries.retain(keep);
        filtered
    }

    /// Returns the version that is still being installed, if `version` is the only one that new flows
    /// can use until then. `started` lists the packages whose installation is complete.
    pub fn awaited_successor(&self, name: &str, version: u32, started: &Self) -> Option<u32> {
        let usable = self.entries.iter().filter(|it| it.name == name && !it.retired);
        let (ready, pending): (Vec<u32>, Vec<u32>) =
            usable.map(|it| it.version).partition(|it| started.find(name, *it).is_some());
        pending.last().copied().filter(|_| ready == [version])
    }

    /// Returns the contract codes all of whose packages are retired, each with its earliest deadline.
    pub(crate) fn retirements(&self) -> Vec<Retirement> {
        let codes = BTreeSet::from_iter(self.entries.iter().filter_map(|it| it.contract_code));
        let retirement = |code: SecureHash| {
            let mut packages = self.entries.iter().filter(|it| it.contract_code == Some(code));
            let deadlines = packages.clone().filter_map(|it| it.upgrade_deadline);
            let upgrade_deadline = deadlines.map(|it| it.time).min();
            let is_retired = packages.all(|it| it.retired);
            is_retired.then_some(Retirement { upgrade_deadline, ..Retirement::new(code) })
        };
        codes.into_iter().filter_map(retirement).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns versions of one application that share their contracts.
    fn catalog_of(versions: &[u32]) -> Catalog {
        let code = SecureHash::sha256(b"code");
        let mut catalog = Catalog::default();
        for &version in versions {
            catalog.insert(Entry {
                name: "iou".into(),
                version,
                package: code,
                contract_code: Some(code),
                signers: Vec::new(),
                retired: false,
                upgrade_deadline: None,
            });
        }
        catalog
    }

    #[test]
    fn only_the_last_started_version_awaits_its_successor() {
        let started = catalog_of(&[1, 2]);
        let mut catalog = catalog_of(&[1, 2, 3]);
        assert_eq!(catalog.awaited_successor("iou", 2, &started), None);
        catalog.retire("iou", 1, None);
        let awaited = [1, 2, 3].map(|version| catalog.awaited_successor("iou", version, &started));
        assert_eq!(awaited, [None, Some(3), None]);
        assert_eq!(catalog.awaited_successor("iou", 2, &catalog), None);
        catalog.retire("iou", 3, None);
        assert_eq!(catalog.awaited_successor("iou", 2, &started), None);
    }

    #[test]
    fn earliest_deadline_applies_once_all_packages_are_retired() {
        let mut catalog = catalog_of(&[1, 2]);
        for (version, deadline, expected, revision) in [
            (1, Some(5), None, 4),
            (2, Some(7), Some(5), 6),
            (1, None, Some(5), 6),
            (1, Some(5), Some(5), 6),
            (1, Some(9), Some(7), 7),
        ] {
            assert!(catalog.retire("iou", version, deadline.map(Timestamp::from_micros)));
            let applied = catalog.retirements().pop().map(|it| it.upgrade_deadline.unwrap());
            assert_eq!(applied, expected.map(Timestamp::from_micros));
            assert_eq!(catalog.revision(), revision);
        }
    }

    #[test]
    fn stored_format_is_stable() {
        let hash = "AB".repeat(32);
        let golden = format!(
            concat!(
                r#"[{{"name":"iou","version":2,"package":"{0}","contractCode":"{0}","#,
                r#""signers":["{0}"],"retired":true}}]"#
            ),
            hash
        );
        let entries = serde_json::from_str(&golden).unwrap();
        let catalog = Catalog { stored: None, entries };
        assert_eq!(catalog.to_unit().settings, [("apps".into(), Some(golden))]);
    }
}
