//! Finds settings with which Fabric's orderer would not start, or would use other directories.

use std::collections::BTreeMap;
use std::path::Path;

use quorate_blockstore::etcd::EtcdFiles;
use quorate_runtime::hocon::{Kind, Value};

use super::Consensus;

impl Consensus {
    /// Returns the files that Fabric's orderer keeps in the configured directories.
    pub(crate) fn fabric_files(&self) -> EtcdFiles<'_> {
        EtcdFiles { wal_dir: &self.wal_dir, snap_dir: &self.snap_dir }
    }
}

/// Returns one instruction for each such setting in the file `tree`.
pub(super) fn fabric_conflicts(
    tree: &Value,
    environment: &BTreeMap<String, String>,
    consensus: &Consensus,
) -> Vec<String> {
    let mut conflicts = Vec::new();
    if child(tree, "Quorate").is_some() {
        conflicts.push("remove the Quorate section, which Fabric's orderer rejects".to_owned());
    }
    for (key, dir) in [("WALDir", &consensus.wal_dir), ("SnapDir", &consensus.snap_dir)] {
        let variable = environment.get(&format!("ORDERER_CONSENSUS_{}", key.to_uppercase()));
        let variable = variable.filter(|text| !text.is_empty());
        // In this section, Fabric applies a variable only if the file has the key.
        let value = child(tree, "Consensus").and_then(|section| child(section, key));
        let path = value.and_then(|value| match &value.kind {
            Kind::String(text) => variable.or(Some(text)),
            _ => variable,
        });
        if !path.is_some_and(|path| Path::new(path).is_absolute()) {
            conflicts.push(format!(
                "set Consensus.{key} to an absolute path: Quorate uses {}, but Fabric's orderer \
                 resolves a relative or missing path against its working directory",
                dir.display()
            ));
        }
    }
    conflicts
}

fn child<'a>(section: &'a Value, key: &str) -> Option<&'a Value> {
    let Kind::Object(entries) = &section.kind else {
        return None;
    };
    let mut entries = entries.iter();
    entries.find_map(|(name, value)| name.eq_ignore_ascii_case(key).then_some(value))
}
