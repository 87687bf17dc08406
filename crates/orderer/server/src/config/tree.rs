//! Typed access to the sections of a configuration file, with overrides from environment variables.
//!
//! Reading a key from a [`Section`] registers the key as known. The set of known keys, which is
//! used to detect typos, therefore always matches the keys that the orderer actually reads.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_runtime::config::nearest;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

use super::{ConfigNotice, value};

/// The prefix of all environment variables that override settings.
const VARIABLE_PREFIX: &str = "ORDERER";

/// A value in the YAML configuration file.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum YamlNode {
    Null,
    /// A scalar, stored as a string because Fabric's parser converts freely between strings,
    /// numbers and booleans.
    Text(String),
    List(Vec<YamlNode>),
    Map(Vec<(String, YamlNode)>),
}

impl YamlNode {
    fn kind(&self) -> &'static str {
        match self {
            YamlNode::Null => "null",
            YamlNode::Text(_) => "a scalar value",
            YamlNode::List(_) => "a list",
            YamlNode::Map(_) => "a section",
        }
    }
}

impl<'de> Deserialize<'de> for YamlNode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct NodeVisitor;
        impl<'de> Visitor<'de> for NodeVisitor {
            type Value = YamlNode;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a value, a list or a section")
            }

            fn visit_bool<E>(self, value: bool) -> Result<YamlNode, E> {
                Ok(YamlNode::Text(value.to_string()))
            }

            fn visit_i64<E>(self, value: i64) -> Result<YamlNode, E> {
                Ok(YamlNode::Text(value.to_string()))
            }

            fn visit_u64<E>(self, value: u64) -> Result<YamlNode, E> {
                Ok(YamlNode::Text(value.to_string()))
            }

            fn visit_i128<E>(self, value: i128) -> Result<YamlNode, E> {
                Ok(YamlNode::Text(value.to_string()))
            }

            fn visit_u128<E>(self, value: u128) -> Result<YamlNode, E> {
                Ok(YamlNode::Text(value.to_string()))
            }

            fn visit_f64<E>(self, value: f64) -> Result<YamlNode, E> {
                Ok(YamlNode::Text(value.to_string()))
            }

            fn visit_str<E>(self, value: &str) -> Result<YamlNode, E> {
                Ok(YamlNode::Text(value.to_owned()))
            }

            fn visit_unit<E>(self) -> Result<YamlNode, E> {
                Ok(YamlNode::Null)
            }

            fn visit_none<E>(self) -> Result<YamlNode, E> {
                Ok(YamlNode::Null)
            }

            fn visit_some<D: Deserializer<'de>>(
                self,
                deserializer: D,
            ) -> Result<YamlNode, D::Error> {
                YamlNode::deserialize(deserializer)
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<YamlNode, A::Error> {
                let mut elements = Vec::new();
                while let Some(element) = access.next_element()? {
                    elements.push(element);
                }
                Ok(YamlNode::List(elements))
            }

            fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<YamlNode, A::Error> {
                let mut members = Vec::new();
                while let Some((key, member)) = access.next_entry::<YamlNode, YamlNode>()? {
                    let key = match key {
                        YamlNode::Text(text) => text,
                        other => {
                            return Err(serde::de::Error::custom(format!(
                                "a key must be a plain name, but is {}",
                                other.kind()
                            )));
                        }
                    };
                    members.push((key, member));
                }
                Ok(YamlNode::Map(members))
            }
        }
        deserializer.deserialize_any(NodeVisitor)
    }
}

/// Collects the errors and notices that arise while a configuration is parsed. Also holds the
/// environment and the base directory.
pub(super) struct Diagnostics<'a> {
    environment: &'a BTreeMap<String, String>,
    dir: &'a Path,
    problems: RefCell<Vec<String>>,
    notices: RefCell<Vec<ConfigNotice>>,
    known_variables: RefCell<BTreeSet<String>>,
}

impl<'a> Diagnostics<'a> {
    pub(super) fn new(dir: &'a Path, environment: &'a BTreeMap<String, String>) -> Self {
        Self {
            environment,
            dir,
            problems: RefCell::default(),
            notices: RefCell::default(),
            known_variables: RefCell::default(),
        }
    }

    /// Returns the directory of the configuration file, against which relative paths are resolved.
    pub(super) fn dir(&self) -> &Path {
        self.dir
    }

    pub(super) fn add_problem(&self, text: impl Into<String>) {
        self.problems.borrow_mut().push(text.into());
    }

    pub(super) fn info(&self, text: impl Into<String>) {
        self.notices
            .borrow_mut()
            .push(ConfigNotice::Info(text.into()));
    }

    pub(super) fn warn(&self, text: impl Into<String>) {
        self.notices
            .borrow_mut()
            .push(ConfigNotice::Warning(text.into()));
    }

    /// Warns about `ORDERER_…` variables that match no key. Only variables that name one of
    /// `sections` are considered, because container platforms set variables such as `ORDERER_PORT`
    /// for a service called `orderer`.
    pub(super) fn warn_about_unknown_variables(&self, sections: &[&str]) {
        let known = self.known_variables.borrow();
        for name in self.environment.keys() {
            let is_orderer_variable = sections.iter().any(|section| {
                name.starts_with(&format!("{VARIABLE_PREFIX}_{}_", section.to_uppercase()))
            });
            if is_orderer_variable && !known.contains(name) {
                let suggestion = nearest(name, known.iter().map(String::as_str))
                    .map(|suggestion| format!("; did you mean {suggestion}?"))
                    .unwrap_or_default();
                self.warn(format!(
                    "the environment variable {name} is ignored: it matches no configuration \
                     key{suggestion}"
                ));
            }
        }
    }

    pub(super) fn finish(self) -> Result<Vec<ConfigNotice>, Vec<String>> {
        let problems = self.problems.into_inner();
        if problems.is_empty() {
            Ok(self.notices.into_inner())
        } else {
            Err(problems)
        }
    }
}

/// One section of the configuration file, combined with the environment variables that override it.
pub(super) struct Section<'a> {
    diagnostics: &'a Diagnostics<'a>,
    path: String,
    members: Vec<(String, YamlNode)>,
    known: RefCell<Vec<&'static str>>,
}

impl<'a> Section<'a> {
    /// Creates a section from `node`. `path` is the section's dotted name, and is empty for the
    /// root.
    pub(super) fn new(diagnostics: &'a Diagnostics<'a>, path: String, node: YamlNode) -> Self {
        let members = match node {
            YamlNode::Map(members) => members,
            YamlNode::Null => Vec::new(),
            // Go's encoders write an empty string for an absent section.
            YamlNode::Text(text) if text.is_empty() => Vec::new(),
            other => {
                diagnostics.add_problem(format!(
                    "'{path}' must be a section with keys, but is {}",
                    other.kind()
                ));
                Vec::new()
            }
        };
        Self {
            diagnostics,
            path,
            members,
            known: RefCell::default(),
        }
    }

    /// Returns the dotted name of `key`, including all enclosing sections.
    pub(super) fn qualified_name(&self, key: &str) -> String {
        if self.path.is_empty() {
            key.to_owned()
        } else {
            format!("{}.{key}", self.path)
        }
    }

    fn member(&self, key: &'static str) -> Option<&YamlNode> {
        self.known.borrow_mut().push(key);
        self.members
            .iter()
            .find(|(known, _)| known.eq_ignore_ascii_case(key))
            .map(|(_, node)| node)
    }

    /// Returns the subsection `key`, which is empty if the file does not contain it.
    pub(super) fn section(&self, key: &'static str) -> Section<'a> {
        let node = self.member(key).cloned().unwrap_or(YamlNode::Null);
        Section::new(self.diagnostics, self.qualified_name(key), node)
    }

    /// Registers `key` as known, and returns `true` if the file gives it a non-null value.
    pub(super) fn has(&self, key: &'static str) -> bool {
        !matches!(self.member(key), None | Some(YamlNode::Null))
    }

    /// Returns the value of the environment variable that overrides `key`. As in Fabric, an empty
    /// variable is ignored.
    fn env_override(&self, key: &str) -> Option<&'a str> {
        let name = format!(
            "{VARIABLE_PREFIX}_{}",
            self.qualified_name(key).replace('.', "_").to_uppercase()
        );
        let found = self.diagnostics.environment.get(&name).map(String::as_str);
        self.diagnostics.known_variables.borrow_mut().insert(name);
        found.filter(|value| !value.is_empty())
    }

    /// Returns the string value of `key`, or an empty string if the key is unset.
    pub(super) fn text(&self, key: &'static str) -> String {
        let node = self.member(key);
        if let Some(text) = self.env_override(key) {
            return text.to_owned();
        }
        match node {
            None | Some(YamlNode::Null) => String::new(),
            Some(YamlNode::Text(text)) => text.clone(),
            Some(other) => {
                self.reject(
                    key,
                    &format!("must be a scalar value, but is {}", other.kind()),
                );
                String::new()
            }
        }
    }

    /// Returns the string value of `key`, or `default` if the key is unset.
    pub(super) fn text_or(&self, key: &'static str, default: &str) -> String {
        let text = self.text(key);
        if text.is_empty() {
            default.to_owned()
        } else {
            text
        }
    }

    /// Returns the string value of `key`. If the key is unset, records Fabric's notice about the
    /// default and returns `default`.
    pub(super) fn text_or_log_default(&self, key: &'static str, default: &str) -> String {
        let text = self.text(key);
        if text.is_empty() {
            self.log_default(key, &default);
            return default.to_owned();
        }
        text
    }

    /// Returns the value of `key` as a path resolved against the configuration directory, or `None`
    /// if the key is unset.
    pub(super) fn path(&self, key: &'static str) -> Option<PathBuf> {
        let text = self.text(key);
        (!text.is_empty()).then(|| self.diagnostics.dir.join(text))
    }

    /// Returns the value of `key` as a list of paths resolved against the configuration directory.
    pub(super) fn paths(&self, key: &'static str) -> Vec<PathBuf> {
        let node = self.member(key);
        let elements = match (self.env_override(key), node) {
            (Some(text), _) => value::parse_list(text),
            (None, Some(YamlNode::Text(text))) => value::parse_list(text),
            (None, None | Some(YamlNode::Null)) => Vec::new(),
            (None, Some(YamlNode::List(elements))) => elements
                .iter()
                .filter_map(|element| match element {
                    YamlNode::Text(text) => Some(text.clone()),
                    YamlNode::Null => None,
                    other => {
                        self.reject(
                            key,
                            &format!(
                                "must be a list of file names, but contains {}",
                                other.kind()
                            ),
                        );
                        None
                    }
                })
                .collect(),
            (None, Some(other)) => {
                self.reject(
                    key,
                    &format!("must be a list of file names, but is {}", other.kind()),
                );
                Vec::new()
            }
        };
        elements
            .into_iter()
            .filter(|element| !element.is_empty())
            .map(|element| self.diagnostics.dir.join(element))
            .collect()
    }

    /// Returns the boolean value of `key`, or `false` if the key is unset.
    pub(super) fn boolean(&self, key: &'static str) -> bool {
        let text = self.text(key);
        self.value_or_reject(key, &text, value::parse_bool(&text))
            .unwrap_or_default()
    }

    /// Returns the integer value of `key`, which must not exceed `max`, or 0 if the key is unset.
    pub(super) fn number(&self, key: &'static str, max: u64) -> u64 {
        let text = self.text(key);
        self.value_or_reject(key, &text, value::parse_number(&text, max))
            .unwrap_or_default()
    }

    /// Returns the value of `key` as a size of at most `max` bytes, or `default` if the key is
    /// unset or zero.
    pub(super) fn size_or(&self, key: &'static str, max: u64, default: u64) -> u64 {
        let text = self.text(key);
        match self.value_or_reject(key, &text, value::parse_size(&text, max)) {
            None | Some(0) => default,
            Some(size) => size,
        }
    }

    /// Returns the value of `key` as a duration, or zero if the key is unset.
    pub(super) fn duration(&self, key: &'static str) -> Duration {
        let text = self.text(key);
        if text.is_empty() {
            return Duration::ZERO;
        }
        let Some((duration, is_unitless)) =
            self.value_or_reject(key, &text, value::parse_duration(&text))
        else {
            return Duration::ZERO;
        };
        if is_unitless {
            self.diagnostics.warn(format!(
                "{} is {text} without a unit, which means nanoseconds; add a unit, for \
                 example {text}s",
                self.qualified_name(key)
            ));
        }
        duration
    }

    /// Returns the value of `key` as a duration, or `default` if the key is unset or zero.
    pub(super) fn duration_or(&self, key: &'static str, default: Duration) -> Duration {
        let duration = self.duration(key);
        if duration.is_zero() {
            default
        } else {
            duration
        }
    }

    /// Returns the entry of `choices` whose name matches the value of `key`, ignoring case. Returns
    /// the first entry if the key is unset.
    pub(super) fn choice<T: Copy>(&self, key: &'static str, choices: &[(&str, T)]) -> T {
        let text = self.text(key);
        let found = choices
            .iter()
            .find(|(label, _)| label.eq_ignore_ascii_case(&text));
        if let Some((_, value)) = found {
            return *value;
        }
        if !text.is_empty() {
            let known: Vec<&str> = choices.iter().map(|(label, _)| *label).collect();
            self.reject(
                key,
                &format!(
                    "is `{}`, but must be one of {}",
                    text.escape_debug(),
                    known.join(", ")
                ),
            );
        }
        choices[0].1
    }

    /// Records Fabric's notice that `key` is unset and takes the value `default`.
    pub(super) fn log_default(&self, key: &str, default: &dyn fmt::Display) {
        self.diagnostics.info(format!(
            "{} unset, setting to {default}",
            self.qualified_name(key)
        ));
    }

    /// Records an error about the value of `key`.
    pub(super) fn reject(&self, key: &str, reason: &str) {
        self.diagnostics
            .add_problem(format!("'{}' {reason}", self.qualified_name(key)));
    }

    fn value_or_reject<T>(
        &self,
        key: &str,
        text: &str,
        value: Result<T, value::ValueError>,
    ) -> Option<T> {
        value
            .map_err(|error| {
                self.reject(key, &format!("is `{}`, which {error}", text.escape_debug()));
            })
            .ok()
    }

    /// Records an error, with Fabric's message, if the section contains keys that were never read.
    /// Call this after reading all keys.
    pub(super) fn reject_unknown_keys(self) {
        let unknown_keys = self.unknown_keys();
        if !unknown_keys.is_empty() {
            let names: Vec<&str> = unknown_keys.iter().map(|(name, _)| name.as_str()).collect();
            let hints: Vec<&str> = unknown_keys.iter().map(|(_, hint)| hint.as_str()).collect();
            self.diagnostics.add_problem(format!(
                "'{}' has invalid keys: {}{}",
                self.path,
                names.join(", "),
                hints.concat()
            ));
        }
    }

    /// Like [`Section::reject_unknown_keys`], but records only warnings. Used for sections in which
    /// Fabric tolerates unknown keys.
    pub(super) fn warn_about_unknown_keys(self) {
        for (name, hint) in self.unknown_keys() {
            self.diagnostics.warn(format!(
                "{} is not a known key and is ignored{hint}",
                self.qualified_name(&name)
            ));
        }
    }

    /// Returns the keys that were never read, and keys that appear twice in different letter case,
    /// each with a hint for the user.
    fn unknown_keys(&self) -> Vec<(String, String)> {
        let known = self.known.borrow();
        let mut seen: Vec<&str> = Vec::new();
        let mut unknown_keys = BTreeMap::new();
        for (key, _) in &self.members {
            match known.iter().find(|known| known.eq_ignore_ascii_case(key)) {
                Some(known) if seen.contains(known) => {
                    unknown_keys.insert(key.clone(), format!(" ({known} is specified twice)"));
                }
                Some(known) => seen.push(known),
                None => {
                    let hint = nearest(key, known.iter().copied())
                        .map(|suggestion| format!(" (did you mean {suggestion}?)"))
                        .unwrap_or_default();
                    unknown_keys.insert(key.clone(), hint);
                }
            }
        }
        unknown_keys.into_iter().collect()
    }
}
