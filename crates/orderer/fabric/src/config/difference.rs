//! Computes the configuration update that turns one channel configuration into another.

use std::collections::BTreeMap;

use super::ConfigError;
use super::error::reject;
use crate::proto::common::{Config, ConfigGroup, ConfigPolicy, ConfigUpdate, ConfigValue};

/// Computes the smallest update that turns `original` into `updated`, as
/// `configtxlator compute_update` does.
///
/// The versions in `updated` are ignored, and those in the update are derived from `original`. The
/// result is unsigned.
///
/// # Errors
/// Returns an error if either configuration has no channel group, or if the two do not differ.
pub fn compute_update(
    channel_id: &str,
    original: &Config,
    updated: &Config,
) -> Result<ConfigUpdate, ConfigError> {
    let missing =
        |which: &str| ConfigError::new(format!("no channel group included for {which} config"));
    let Some(original) = &original.channel_group else {
        return Err(missing("original"));
    };
    let Some(updated) = &updated.channel_group else {
        return Err(missing("updated"));
    };
    let difference = compare(original, updated);
    if !difference.differs {
        return reject("no differences detected between original and updated config");
    }
    Ok(ConfigUpdate {
        channel_id: channel_id.to_owned(),
        read_set: Some(difference.read),
        write_set: Some(difference.write),
        ..ConfigUpdate::default()
    })
}

struct GroupDifference {
    read: ConfigGroup,
    write: ConfigGroup,
    differs: bool,
}

/// The sub-groups, values or policies of one configuration group, split by whether a configuration
/// update reads them, writes them or leaves them unchanged.
struct MemberChanges<T> {
    /// The sub-groups, values or policies that go into the read set of the configuration update.
    read: BTreeMap<String, T>,
    /// The sub-groups, values or policies that go into the write set of the configuration update.
    write: BTreeMap<String, T>,
    /// The configuration group's unchanged members. They go into the update's read and write sets,
    /// but only if the group itself changes, because a changed group must list all its members.
    unchanged: BTreeMap<String, T>,
    /// Whether a sub-group, value or policy was added or removed, which changes the enclosing
    /// group.
    added_or_removed: bool,
}

impl<T: Clone> MemberChanges<T> {
    fn new(original: &BTreeMap<String, T>, updated: &BTreeMap<String, T>) -> Self {
        Self {
            read: BTreeMap::new(),
            write: BTreeMap::new(),
            unchanged: BTreeMap::new(),
            added_or_removed: !original.keys().eq(updated.keys()),
        }
    }

    fn include_unchanged(&mut self) {
        self.read.extend(self.unchanged.clone());
        self.write.append(&mut self.unchanged);
    }
}

fn compare(original: &ConfigGroup, updated: &ConfigGroup) -> GroupDifference {
    let mut policies = compare_leaves(&original.policies, &updated.policies);
    let mut values = compare_leaves(&original.values, &updated.values);
    let mut groups = compare_groups(&original.groups, &updated.groups);
    let group_changed = policies.added_or_removed
        || values.added_or_removed
        || groups.added_or_removed
        || original.mod_policy != updated.mod_policy;
    let members_changed =
        !(policies.write.is_empty() && values.write.is_empty() && groups.write.is_empty());
    let (version, mod_policy) = if group_changed {
        policies.include_unchanged();
        values.include_unchanged();
        groups.include_unchanged();
        let version = original.version.saturating_add(1);
        (version, updated.mod_policy.clone())
    } else {
        (original.version, String::new())
    };
    GroupDifference {
        read: ConfigGroup {
            version: original.version,
            mod_policy: String::new(),
            policies: policies.read,
            values: values.read,
            groups: groups.read,
        },
        write: ConfigGroup {
            version,
            mod_policy,
            policies: policies.write,
            values: values.write,
            groups: groups.write,
        },
        differs: group_changed || members_changed,
    }
}

fn compare_groups(
    original: &BTreeMap<String, ConfigGroup>,
    updated: &BTreeMap<String, ConfigGroup>,
) -> MemberChanges<ConfigGroup> {
    let mut members = MemberChanges::new(original, updated);
    for (name, after) in updated {
        if let Some(before) = original.get(name) {
            let difference = compare(before, after);
            if difference.differs {
                members.read.insert(name.clone(), difference.read);
                members.write.insert(name.clone(), difference.write);
            } else {
                members.unchanged.insert(name.clone(), difference.read);
            }
        } else {
            let written = ConfigGroup {
                version: 0,
                mod_policy: after.mod_policy.clone(),
                ..compare(&ConfigGroup::default(), after).write
            };
            members.write.insert(name.clone(), written);
        }
    }
    members
}

/// A value or policy in a channel configuration. Unlike a group, it contains no other elements.
trait Leaf: Clone + Default + PartialEq {
    fn with_version(&self, version: u64) -> Self;
    fn version(&self) -> u64;
}

impl Leaf for ConfigValue {
    fn with_version(&self, version: u64) -> Self {
        Self { version, ..self.clone() }
    }

    fn version(&self) -> u64 {
        self.version
    }
}

impl Leaf for ConfigPolicy {
    fn with_version(&self, version: u64) -> Self {
        Self { version, ..self.clone() }
    }

    fn version(&self) -> u64 {
        self.version
    }
}

fn compare_leaves<T: Leaf>(
    original: &BTreeMap<String, T>,
    updated: &BTreeMap<String, T>,
) -> MemberChanges<T> {
    let mut members = MemberChanges::new(original, updated);
    for (name, after) in updated {
        match original.get(name) {
            Some(before) if *before == after.with_version(before.version()) => {
                // An update refers to an unchanged element by its version only.
                let reference = T::default().with_version(before.version());
                members.unchanged.insert(name.clone(), reference);
            }
            Some(before) => {
                let written = after.with_version(before.version().saturating_add(1));
                members.write.insert(name.clone(), written);
            }
            None => {
                members.write.insert(name.clone(), after.with_version(0));
            }
        }
    }
    members
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use proptest::collection::btree_map;
    use proptest::prelude::*;

    use super::super::creation::zero_versions;
    use super::super::elements::{Elements, assemble, elements};
    use super::*;
    use crate::proto::common::Policy;

    fn mod_policy() -> impl Strategy<Value = String> {
        prop_oneof![Just("Admins".to_owned()), Just("/Channel/Admins".to_owned())]
    }

    fn leaf() -> impl Strategy<Value = (u64, Vec<u8>, String)> {
        (0_u64..4, prop::collection::vec(any::<u8>(), 0..2), mod_policy())
    }

    fn name() -> impl Strategy<Value = String> {
        "[A-D]"
    }

    fn tree() -> impl Strategy<Value = ConfigGroup> {
        let group = |groups: BTreeMap<String, ConfigGroup>| {
            let value = leaf().prop_map(|(version, value, mod_policy)| ConfigValue {
                version,
                value,
                mod_policy,
            });
            let policy = leaf().prop_map(|(version, value, mod_policy)| ConfigPolicy {
                version,
                policy: Some(Policy { r#type: 1, value }),
                mod_policy,
            });
            let values = btree_map(name(), value, 0..3);
            let policies = btree_map(name(), policy, 0..3);
            (0_u64..4, mod_policy(), values, policies).prop_map(
                move |(version, mod_policy, values, policies)| ConfigGroup {
                    version,
                    mod_policy,
                    groups: groups.clone(),
                    values,
                    policies,
                },
            )
        };
        group(BTreeMap::new()).prop_recursive(3, 24, 3, move |inner| {
            btree_map(name(), inner, 0..3).prop_flat_map(group)
        })
    }

    fn config(group: &ConfigGroup) -> Config {
        Config { sequence: 3, channel_group: Some(group.clone()) }
    }

    /// Applies an update and checks its versions as an orderer does, but ignores signatures.
    fn apply(original: &ConfigGroup, update: &ConfigUpdate) -> ConfigGroup {
        let mut current: Elements<'_> = elements(Some(original)).unwrap();
        let read = elements(update.read_set.as_ref()).unwrap();
        let write = elements(update.write_set.as_ref()).unwrap();
        for (key, read) in &read {
            assert_eq!(current[key].element.version(), read.element.version(), "{key}");
        }
        for (key, written_entry) in write {
            let version = written_entry.element.version();
            if read.get(&key).is_some_and(|read| read.element.version() == version) {
                continue;
            }
            let expected = current.get(&key).map_or(0, |existing| existing.element.version() + 1);
            assert_eq!(version, expected, "{key}");
            current.insert(key, written_entry);
        }
        assemble(&current).unwrap()
    }

    fn without_versions(group: &ConfigGroup) -> ConfigGroup {
        let mut group = group.clone();
        zero_versions(&mut group);
        group
    }

    proptest! {
        #[test]
        fn an_update_leads_from_one_configuration_to_the_other(before in tree(), after in tree()) {
            match compute_update("channel", &config(&before), &config(&after)) {
                Ok(update) => {
                    let applied = apply(&before, &update);
                    prop_assert_eq!(without_versions(&applied), without_versions(&after));
                    let second = compute_update("channel", &config(&applied), &config(&after));
                    prop_assert!(second.is_err());
                }
                Err(_) => prop_assert_eq!(without_versions(&before), without_versions(&after)),
            }
        }

        #[test]
        fn what_does_not_differ_needs_no_update(group in tree()) {
            let error = compute_update("channel", &config(&group), &config(&group)).unwrap_err();
            prop_assert_eq!(
                error.to_string(),
                "no differences detected between original and updated config"
            );
        }
    }

    #[test]
    fn config_without_channel_group_is_rejected() {
        let complete = config(&ConfigGroup::default());
        let empty = Config::default();
        let error_message = |original, updated| {
            compute_update("channel", original, updated).unwrap_err().to_string()
        };
        assert_eq!(
            error_message(&empty, &complete),
            "no channel group included for original config"
        );
        assert_eq!(
            error_message(&complete, &empty),
            "no channel group included for updated config"
        );
    }
}
