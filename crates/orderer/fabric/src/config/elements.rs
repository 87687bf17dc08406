//! Flattens a configuration tree into a sorted map from path to element. Fabric compares
//! configurations in this form, and its error messages quote the keys, such as
//! `[Value]  /Channel/Orderer/BatchSize`.

use std::collections::BTreeMap;

use super::error::{Context, reject};
use super::{ConfigError, ROOT_GROUP};
use crate::proto::common::{ConfigGroup, ConfigPolicy, ConfigValue};

/// The maximum length of the name of a configuration group, value or policy, in bytes.
const MAX_NAME_LENGTH: usize = 249;

/// One group, value or policy of a configuration.
#[derive(Debug, Clone, Copy)]
pub(super) enum Element<'a> {
    Group(&'a ConfigGroup),
    Value(&'a ConfigValue),
    Policy(&'a ConfigPolicy),
}

impl<'a> Element<'a> {
    pub(super) fn version(self) -> u64 {
        match self {
            Self::Group(group) => group.version,
            Self::Value(value) => value.version,
            Self::Policy(policy) => policy.version,
        }
    }

    pub(super) fn mod_policy(self) -> &'a str {
        match self {
            Self::Group(group) => &group.mod_policy,
            Self::Value(value) => &value.mod_policy,
            Self::Policy(policy) => &policy.mod_policy,
        }
    }

    /// Returns whether both configuration elements have the same version and content. The content
    /// of a group is its mod policy and the names of its members.
    pub(super) fn is_same_as(self, other: Element<'_>) -> bool {
        match (self, other) {
            (Self::Group(this), Element::Group(other)) => {
                this.version == other.version
                    && this.mod_policy == other.mod_policy
                    && this.groups.keys().eq(other.groups.keys())
                    && this.values.keys().eq(other.values.keys())
                    && this.policies.keys().eq(other.policies.keys())
            }
            (Self::Value(this), Element::Value(other)) => this == other,
            (Self::Policy(this), Element::Policy(other)) => this == other,
            _ => false,
        }
    }

    /// Returns the prefix, such as `[Value]`, that precedes the path of this kind of configuration
    /// element. The prefixes are padded to equal width, as in Fabric's logs.
    fn prefix(self) -> &'static str {
        match self {
            Self::Group(_) => GROUP,
            Self::Value(_) => VALUE,
            Self::Policy(_) => POLICY,
        }
    }
}

const GROUP: &str = "[Group]  ";
const VALUE: &str = "[Value]  ";
const POLICY: &str = "[Policy] ";

/// A configuration element and its position in the configuration tree.
#[derive(Debug, Clone)]
pub(super) struct Entry<'a> {
    pub(super) element: Element<'a>,
    /// The names of the enclosing groups, outermost first. Empty for the channel group itself.
    pub(super) path: Vec<&'a str>,
    pub(super) name: &'a str,
}

/// All elements of a configuration, under keys such as `[Value]  /Channel/Orderer/BatchSize`.
pub(super) type Elements<'a> = BTreeMap<String, Entry<'a>>;

/// The maximum total size of the paths of all groups, values and policies in one channel
/// configuration, in bytes. A channel with ten thousand organisations needs about half of this.
/// Without a limit, a deep tree with long names would expand to far more than the size of its
/// message.
const MAX_KEY_BYTES: usize = 16 * 1024 * 1024;

/// Flattens the configuration tree under `group` into a map from path to element. Returns an empty
/// map if `group` is `None`.
pub(super) fn elements(group: Option<&ConfigGroup>) -> Result<Elements<'_>, ConfigError> {
    let mut collector = Collector::default();
    if let Some(group) = group {
        collector.collect(&[], ROOT_GROUP, group)?;
    }
    Ok(collector.elements)
}

#[derive(Default)]
struct Collector<'a> {
    elements: Elements<'a>,
    key_bytes: usize,
}

impl<'a> Collector<'a> {
    fn collect(
        &mut self,
        path: &[&'a str],
        name: &'a str,
        group: &'a ConfigGroup,
    ) -> Result<(), ConfigError> {
        self.add(path, name, Element::Group(group))?;
        let path = [path, &[name]].concat();
        for (name, group) in &group.groups {
            self.collect(&path, name, group)?;
        }
        for (name, value) in &group.values {
            self.add(&path, name, Element::Value(value))?;
        }
        for (name, policy) in &group.policies {
            self.add(&path, name, Element::Policy(policy))?;
        }
        Ok(())
    }

    fn add(
        &mut self,
        path: &[&'a str],
        name: &'a str,
        element: Element<'a>,
    ) -> Result<(), ConfigError> {
        let prefix = element.prefix();
        check_name(name).context(format_args!("illegal characters in key: {prefix}"))?;
        let mut key = prefix.to_owned();
        for part in path.iter().chain([&name]) {
            key.push('/');
            key.push_str(part);
        }
        self.key_bytes += key.len();
        if self.key_bytes > MAX_KEY_BYTES {
            return reject(format!(
                "the paths of all groups, values and policies exceed {MAX_KEY_BYTES} bytes \
                 in total: use fewer or shorter names"
            ));
        }
        let entry = Entry { element, path: path.to_vec(), name };
        self.elements.insert(key, entry);
        Ok(())
    }
}

/// Checks that the name of a configuration group, value or policy follows Fabric's rules.
pub(super) fn check_name(name: &str) -> Result<(), ConfigError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'.' || byte == b'-';
    match name {
        "" => reject("config ID illegal, cannot be empty"),
        _ if name.len() > MAX_NAME_LENGTH => {
            reject(format!("config ID illegal, cannot be longer than {MAX_NAME_LENGTH}"))
        }
        "." | ".." => reject(format!("name '{name}' for config ID is not allowed")),
        _ if name.bytes().all(is_allowed) => Ok(()),
        _ => reject(format!("config ID '{name}' contains illegal characters")),
    }
}

/// The mod policy given to configuration elements that have none, so that configurations created by
/// Fabric v1.0 can be modified.
const DEFAULT_MOD_POLICY: &str = "Admins";
/// The key of the orderer capabilities value. Its presence means that all orderers are newer than
/// Fabric v1.0.
const ORDERER_CAPABILITIES: &str = "[Value]  /Channel/Orderer/Capabilities";

/// Rebuilds a configuration tree from a flat map of its elements, starting at the channel group.
/// Each group supplies the names of its members, and the map supplies their content.
pub(super) fn assemble(elements: &Elements<'_>) -> Result<ConfigGroup, ConfigError> {
    let default_mod_policy =
        elements.contains_key(ORDERER_CAPABILITIES).then_some(DEFAULT_MOD_POLICY);
    assemble_group(elements, &format!("/{ROOT_GROUP}"), default_mod_policy)
}

fn assemble_group(
    elements: &Elements<'_>,
    path: &str,
    default_mod_policy: Option<&str>,
) -> Result<ConfigGroup, ConfigError> {
    let mod_policy = |written: &str| match default_mod_policy {
        Some(default) if written.is_empty() => default.to_owned(),
        _ => written.to_owned(),
    };
    let missing =
        |kind: &str, key: &str| ConfigError::new(format!("missing {kind} at path: {key}"));
    let key = format!("{GROUP}{path}");
    let Some(Element::Group(group)) = elements.get(&key).map(|entry| entry.element) else {
        return Err(missing("group", &key));
    };
    let mut assembled = ConfigGroup {
        version: group.version,
        mod_policy: mod_policy(&group.mod_policy),
        ..ConfigGroup::default()
    };
    for name in group.groups.keys() {
        let member = assemble_group(elements, &format!("{path}/{name}"), default_mod_policy)?;
        assembled.groups.insert(name.clone(), member);
    }
    for name in group.values.keys() {
        let key = format!("{VALUE}{path}/{name}");
        let Some(Element::Value(value)) = elements.get(&key).map(|entry| entry.element) else {
            return Err(missing("value", &key));
        };
        let value = ConfigValue { mod_policy: mod_policy(&value.mod_policy), ..value.clone() };
        assembled.values.insert(name.clone(), value);
    }
    for name in group.policies.keys() {
        let key = format!("{POLICY}{path}/{name}");
        let Some(Element::Policy(policy)) = elements.get(&key).map(|entry| entry.element) else {
            return Err(missing("policy", &key));
        };
        let policy = ConfigPolicy { mod_policy: mod_policy(&policy.mod_policy), ..policy.clone() };
        assembled.policies.insert(name.clone(), policy);
    }
    Ok(assembled)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use super::*;

    #[test]
    fn names_follow_fabric_rules() {
        check_name("Org-1.example.COM").unwrap();
        check_name(&"a".repeat(249)).unwrap();
        for (name, message) in [
            ("", "config ID illegal, cannot be empty"),
            (".", "name '.' for config ID is not allowed"),
            ("..", "name '..' for config ID is not allowed"),
            ("Org_1", "config ID 'Org_1' contains illegal characters"),
            ("Org\u{e9}", "config ID 'Org\u{e9}' contains illegal characters"),
        ] {
            assert_eq!(check_name(name).unwrap_err().to_string(), message);
        }
        let long = "a".repeat(250);
        assert_eq!(
            check_name(&long).unwrap_err().to_string(),
            "config ID illegal, cannot be longer than 249"
        );
    }

    fn group(mod_policy: &str) -> ConfigGroup {
        ConfigGroup { mod_policy: mod_policy.to_owned(), ..ConfigGroup::default() }
    }

    #[test]
    fn empty_mod_policy_defaults_to_admins_with_capabilities() {
        let mut channel = group("");
        let mut orderer = group("Writers");
        orderer.values.insert("BatchSize".to_owned(), ConfigValue::default());
        channel.policies.insert("Readers".to_owned(), ConfigPolicy::default());
        channel.groups.insert("Orderer".to_owned(), orderer);
        let assembled = assemble(&elements(Some(&channel)).unwrap()).unwrap();
        assert_eq!(assembled, channel);

        let orderer = channel.groups.get_mut("Orderer").unwrap();
        let capabilities =
            ConfigValue { mod_policy: "Readers".to_owned(), ..ConfigValue::default() };
        orderer.values.insert("Capabilities".to_owned(), capabilities);
        let assembled = assemble(&elements(Some(&channel)).unwrap()).unwrap();
        assert_eq!(assembled.mod_policy, "Admins");
        assert_eq!(assembled.policies["Readers"].mod_policy, "Admins");
        let orderer = &assembled.groups["Orderer"];
        assert_eq!(orderer.mod_policy, "Writers");
        assert_eq!(orderer.values["BatchSize"].mod_policy, "Admins");
        assert_eq!(orderer.values["Capabilities"].mod_policy, "Readers");
    }

    #[test]
    fn unreferenced_members_are_dropped() {
        let mut before = group("Admins");
        for name in ["Kept", "Dropped"] {
            before.values.insert(name.to_owned(), ConfigValue::default());
        }
        let mut after = before.clone();
        after.version = 1;
        after.values.remove("Dropped");
        let mut all = elements(Some(&before)).unwrap();
        all.insert(
            "[Group]  /Channel".to_owned(),
            Entry { element: Element::Group(&after), path: Vec::new(), name: ROOT_GROUP },
        );
        assert_eq!(assemble(&all).unwrap(), after);
        all.remove("[Value]  /Channel/Kept");
        assert_eq!(
            assemble(&all).unwrap_err().to_string(),
            "missing value at path: [Value]  /Channel/Kept"
        );
    }

    #[test]
    fn oversized_paths_are_rejected() {
        let mut tree = group("Admins");
        for number in 0..4096 {
            tree.values.insert(format!("Value{number}"), ConfigValue::default());
        }
        for level in 0..20 {
            let mut outer = group("Admins");
            outer.groups.insert(format!("{}{level}", "g".repeat(240)), tree);
            tree = outer;
        }
        let error = elements(Some(&tree)).unwrap_err().to_string();
        assert!(error.contains("use fewer or shorter names"), "{error}");
    }
}
