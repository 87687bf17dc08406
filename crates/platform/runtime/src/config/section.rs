//! Typed access to the keys of one configuration object.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use super::units::{parse_bytes, parse_duration};
use super::{OnUnknownKeys, REDACTED, Report, Secret, nearest};
use crate::hocon::{Kind, Object, Origin, Value};
use crate::tasks::error_chain;

/// A configuration object whose keys are decoded one by one. If the object is absent, every key has
/// its default.
///
/// A value that cannot be decoded is recorded as a problem in the [`Report`], and the getter
/// behaves as if the key were absent. [`Report::finish`] then returns all problems together.
pub struct Section<'a> {
    pub(super) report: &'a Report,
    path: String,
    members: Option<&'a Object>,
    origin: Option<Origin>,
    known: RefCell<BTreeSet<String>>,
}

impl<'a> Section<'a> {
    /// Returns the section for the top-level object of a configuration.
    pub fn root(value: impl Into<Option<&'a Value>>, report: &'a Report) -> Self {
        Self::new(report, String::new(), value.into())
    }

    fn new(report: &'a Report, path: String, value: Option<&'a Value>) -> Self {
        let members = value.and_then(Value::as_object);
        if let (Some(value), None) = (value, members) {
            let actual = value.type_description();
            let reason = format!("is {actual} but must be an object `{{ … }}`");
            report.add_problem(Some(value.origin.clone()), path.clone(), reason);
        }
        Self {
            report,
            path,
            members,
            origin: value.map(|value| value.origin.clone()),
            known: RefCell::default(),
        }
    }

    /// Returns a configuration section for a `value` that the caller supplies, such as the parsed
    /// content of a file that `key` names. Keys of the new section are reported as children of
    /// `key`. Without a value, the section is absent.
    pub fn external_section<'b>(
        &self,
        key: &str,
        value: impl Into<Option<&'b Value>>,
    ) -> Section<'b>
    where
        'a: 'b,
    {
        Section::new(self.report, self.full_key(key), value.into())
    }

    /// Returns whether the section exists in the configuration.
    pub fn is_present(&self) -> bool {
        self.members.is_some()
    }

    /// Returns whether `key` is set to a value other than `null`.
    pub fn has(&self, key: &str) -> bool {
        self.value(key).is_some()
    }

    /// Returns the undecoded value of `key` and exempts the key and its nested keys from being
    /// reported as unknown configuration keys.
    pub fn value(&self, key: &str) -> Option<&'a Value> {
        self.known.borrow_mut().insert(key.to_owned());
        let (_, value) = self.member(key)?;
        (value.kind != Kind::Null).then_some(value)
    }

    fn member(&self, key: &str) -> Option<(&'a String, &'a Value)> {
        let members = self.members?;
        members.get_key_value(key).or_else(|| {
            // Keys that come from environment variables always match case-insensitively.
            members.iter().find(|(name, value)| {
                (self.report.ignores_case || value.origin.environment_variable().is_some())
                    && name.eq_ignore_ascii_case(key)
            })
        })
    }

    /// Returns this section's keys that are set but that no getter has read so far, with their
    /// values, sorted.
    pub fn unknown_members(&self) -> impl Iterator<Item = (&'a String, &'a Value)> + use<'a> {
        let known = self.known.borrow();
        let used: BTreeSet<&String> =
            known.iter().filter_map(|key| Some(self.member(key)?.0)).collect();
        let members = self.members.into_iter().flatten();
        members.filter(move |(name, _)| !used.contains(name))
    }

    /// Returns the known key that is most similar to `name`, as a "did you mean" suggestion.
    pub fn similar_key(&self, name: &str) -> Option<String> {
        nearest(name, self.known.borrow().iter().map(String::as_str)).map(str::to_owned)
    }

    /// Returns the full dotted path of this section, which is empty for the root.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns the source location of `key`, or that of the section if the key is absent.
    pub fn origin(&self, key: &str) -> Option<Origin> {
        self.value(key).map(|value| value.origin.clone()).or_else(|| self.origin.clone())
    }

    /// Returns the full dotted path of a key in this section.
    pub fn full_key(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    /// Records a configuration error about `key` of this section, with the key's source location.
    pub fn report_problem(&self, key: &str, reason: impl Into<String>) {
        self.report.add_problem(self.origin(key), self.full_key(key), reason);
    }

    /// Records a configuration warning about `key` of this section, with the key's source location.
    pub fn report_warning(&self, key: &str, reason: impl Into<String>) {
        self.report.add_warning(self.origin(key), self.full_key(key), reason);
    }

    /// Records a note about `key` of this section, with the key's source location.
    pub fn report_note(&self, key: &str, reason: impl Into<String>) {
        self.report.add_note(self.origin(key), self.full_key(key), reason);
    }

    /// Warns that `key` has no effect, if the key is set. Use this for keys that are accepted only
    /// for compatibility with existing files.
    pub fn warn_ignored(&self, key: &str, explanation: &str) {
        if self.has(key) {
            self.report_warning(key, format!("has no effect: {explanation}"));
        }
    }

    /// Adds a note that `key` is not needed, if the key is set. Use this for harmless keys that
    /// existing files contain.
    pub fn note_unneeded(&self, key: &str, explanation: &str) {
        if self.has(key) {
            self.report_note(key, format!("is not needed: {explanation}"));
        }
    }

    /// Reports an error if `key` is set. Use this for keys of unsupported features.
    pub fn reject_if_set(&self, key: &str, explanation: &str) {
        if self.has(key) {
            self.report_problem(key, explanation);
        }
    }

    /// Records the value of a key that the caller decoded itself, for the listing of the
    /// configuration in effect.
    pub fn record_setting(&self, key: &str, display_value: impl Into<String>) {
        let origin = self.value(key).map(|value| value.origin.clone());
        self.report.add_setting(self.full_key(key), display_value, origin);
    }

    /// Returns the text of `key` without adding it to the listing of the configuration in effect.
    /// Use this for values that need custom formatting when displayed.
    pub fn raw_text(&self, key: &str) -> Option<&'a str> {
        let value = self.value(key)?;
        if value.text().is_none() {
            let actual = value.type_description();
            self.report_problem(key, format!("is {actual} but must be a single value"));
        }
        value.text()
    }

    /// Returns the value of `key` as a string. Numbers and booleans are accepted as strings too.
    pub fn text(&self, key: &str) -> Option<String> {
        let text = self.raw_text(key)?.to_owned();
        self.record_setting(key, &text);
        Some(text)
    }

    /// Returns the value of `key` as a string, or `default` if the key is absent.
    pub fn text_or(&self, key: &str, default: &str) -> String {
        self.text(key).unwrap_or_else(|| self.record_default(key, default.to_owned()))
    }

    /// Parses the value of `key` as a `T`. Returns `None` if the key is absent or invalid.
    pub fn parsed<T>(&self, key: &str) -> Option<T>
    where
        T: FromStr + fmt::Display,
        T::Err: std::error::Error,
    {
        let value = self.raw_text(key)?.parse::<T>();
        self.record(key, value.map_err(|error| error_chain(&error)))
    }

    /// Parses the value of `key` as a `T`, or returns `default` if the key is absent or invalid.
    pub fn parsed_or<T>(&self, key: &str, default: T) -> T
    where
        T: FromStr + fmt::Display,
        T::Err: std::error::Error,
    {
        self.parsed(key).unwrap_or_else(|| self.record_default(key, default))
    }

    /// Parses the value of a mandatory key. If the key is missing, reports an error that includes
    /// `remedy`.
    pub fn required<T>(&self, key: &str, remedy: &str) -> Option<T>
    where
        T: FromStr + fmt::Display,
        T::Err: std::error::Error,
    {
        if !self.has(key) {
            self.report_problem(key, format!("is missing; {remedy}"));
        }
        self.parsed(key)
    }

    /// Reports an error if the boolean `key` is `true`. Use this for switches that enable an
    /// unsupported feature.
    pub fn reject_if_true(&self, key: &str, explanation: &str) {
        if self.has(key) && self.boolean_or(key, false) {
            self.report_problem(key, explanation);
        }
    }

    /// Warns that the boolean `key` has no effect if it is `true`. Use this for switches that can
    /// safely be ignored.
    pub fn warn_ignored_if_true(&self, key: &str, explanation: &str) {
        if self.has(key) && self.boolean_or(key, false) {
            self.warn_ignored(key, explanation);
        }
    }

    /// Returns the value of `key` as a boolean, or `default`. Quoted values are accepted, because
    /// generated configuration files contain them.
    pub fn boolean_or(&self, key: &str, default: bool) -> bool {
        let value = self.raw_text(key).and_then(|text| {
            let decoded = match text.to_ascii_lowercase().as_str() {
                "true" | "yes" | "on" => Ok(true),
                "false" | "no" | "off" => Ok(false),
                _ => Err("must be true or false"),
            };
            self.record(key, decoded)
        });
        value.unwrap_or_else(|| self.record_default(key, default))
    }

    /// Returns the value of `key` as an integer within `range`, or `default` if the key is absent
    /// or invalid.
    pub fn integer_or(&self, key: &str, default: u64, range: RangeInclusive<u64>) -> u64 {
        self.integer(key, range).unwrap_or_else(|| self.record_default(key, default))
    }

    /// Returns the value of `key` as an integer within `range`, or `None` if the key is absent or
    /// invalid.
    pub fn integer(&self, key: &str, range: RangeInclusive<u64>) -> Option<u64> {
        let min = range.start();
        let max = range.end();
        let decoded = match self.raw_text(key)?.parse::<u64>() {
            Ok(value) if range.contains(&value) => Ok(value),
            _ => Err(format!("must be a whole number from {min} to {max}")),
        };
        self.record(key, decoded)
    }

    /// Returns the value of `key` as a duration within `range`, or `default`. A number without a
    /// unit is interpreted in `unit`, which is `milliseconds` or `seconds`.
    pub fn duration_or(
        &self,
        key: &str,
        unit: &'static str,
        default: Duration,
        range: RangeInclusive<Duration>,
    ) -> Duration {
        let min = range.start();
        let max = range.end();
        match self.raw_text(key).map(|text| parse_duration(text, unit)) {
            Some(Ok(duration)) if range.contains(&duration) => {
                self.record_setting(key, format!("{duration:?}"));
                return duration;
            }
            Some(Ok(_)) => self.report_problem(key, format!("must be from {min:?} to {max:?}")),
            Some(Err(error)) => self.report_problem(key, error.to_string()),
            None => {}
        }
        self.report.add_setting(self.full_key(key), format!("{default:?}"), None);
        default
    }

    /// Returns the value of `key` as a size in bytes within `range`, or `default`.
    pub fn bytes_or(&self, key: &str, default: u64, range: RangeInclusive<u64>) -> u64 {
        let min = range.start();
        let max = range.end();
        let decoded = self.raw_text(key).map(|text| match parse_bytes(text) {
            Ok(bytes) if range.contains(&bytes) => Ok(bytes),
            Ok(_) => Err(format!("must be from {min} to {max} bytes")),
            Err(error) => Err(error.to_string()),
        });
        let bytes = decoded.and_then(|decoded| self.record(key, decoded));
        bytes.unwrap_or_else(|| self.record_default(key, default))
    }

    /// Returns the value of `key` as a [`Secret`]. The value is redacted in the effective
    /// configuration.
    pub fn secret(&self, key: &str) -> Option<Secret> {
        let secret = Secret::new(self.raw_text(key)?);
        self.record_setting(key, REDACTED);
        self.report.add_secret(secret.clone());
        Some(secret)
    }

    /// Returns the value of `key` as a list of strings. A single string is treated as a list with
    /// one element.
    pub fn texts(&self, key: &str) -> Vec<String> {
        let found: Vec<String> = self.elements(key).map(|(_, text)| text.to_owned()).collect();
        self.record_list_setting(key, &found);
        found
    }

    /// Parses each element of the list at `key` as a `T`. Invalid elements are reported and
    /// skipped.
    pub fn parsed_list<T>(&self, key: &str) -> Vec<T>
    where
        T: FromStr + fmt::Display,
        T::Err: std::error::Error,
    {
        let mut found = Vec::new();
        for (value, text) in self.elements(key) {
            match text.parse::<T>() {
                Ok(parsed) => found.push(parsed),
                Err(error) => self.report.add_problem(
                    Some(value.origin.clone()),
                    self.full_key(key),
                    error_chain(&error),
                ),
            }
        }
        self.record_list_setting(key, &found);
        found
    }

    /// Returns the subsection at `key`. If the key is absent, all keys of the subsection have their
    /// defaults.
    pub fn section(&self, key: &str) -> Section<'a> {
        Section::new(self.report, self.full_key(key), self.value(key))
    }

    /// Returns a section for each object in the list at `key`.
    pub fn sections(&self, key: &str) -> Vec<Section<'a>> {
        let Some(value) = self.value(key) else {
            return Vec::new();
        };
        let Some(items) = list_items(value) else {
            let actual = value.type_description();
            let reason = format!("is {actual} but must be a list `[ {{ … }}, … ]`");
            self.report_problem(key, reason);
            return Vec::new();
        };
        let path = self.full_key(key);
        let indexed_section =
            |(index, item)| Section::new(self.report, format!("{path}[{index}]"), Some(item));
        items.into_iter().enumerate().map(indexed_section).collect()
    }

    /// Finishes decoding this configuration section and reports the keys that were never requested
    /// as unknown.
    ///
    /// Dropping the section has the same effect, so keep it alive until all its keys have been
    /// read.
    pub fn finish(self) {}

    fn elements(&self, key: &str) -> impl Iterator<Item = (&'a Value, &'a str)> + '_ {
        let items = |value| list_items(value).unwrap_or_else(|| vec![value]);
        let values = self.value(key).map(items).unwrap_or_default();
        let key = key.to_owned();
        values.into_iter().filter_map(move |value| {
            let text = value.text();
            if text.is_none() {
                let actual = value.type_description();
                let reason = format!("contains {actual} where a single value is expected");
                self.report.add_problem(Some(value.origin.clone()), self.full_key(&key), reason);
            }
            text.map(|text| (value, text))
        })
    }

    fn unknown_key_message(&self, key: &str) -> String {
        /// The maximum number of valid keys that the error for an unknown configuration key lists
        /// when it has no similar key to suggest. With more valid keys, none are listed.
        const MAX_LISTED_KEYS: usize = 12;
        if let Some(suggestion) = self.similar_key(key) {
            return format!("is not a known key; did you mean `{suggestion}`?");
        }
        let known: Vec<String> = self.known.borrow().iter().cloned().collect();
        match known.len() {
            1..=MAX_LISTED_KEYS => format!(
                "is not a known key; this section accepts {}; remove the key or move it to the \
                 right section",
                known.join(", ")
            ),
            _ => "is not a known key; remove it, or check its section and spelling".to_owned(),
        }
    }

    /// Records a key's decoded value for the listing of the configuration in effect, or reports why
    /// decoding it failed.
    fn record<T: fmt::Display>(
        &self,
        key: &str,
        decoded: Result<T, impl Into<String>>,
    ) -> Option<T> {
        let value = decoded.map_err(|reason| self.report_problem(key, reason)).ok()?;
        self.record_setting(key, value.to_string());
        Some(value)
    }

    fn record_list_setting<T: fmt::Display>(&self, key: &str, list: &[T]) {
        let display_value: Vec<String> = list.iter().map(ToString::to_string).collect();
        self.record_setting(key, format!("[{}]", display_value.join(", ")));
    }

    fn record_default<T: fmt::Display>(&self, key: &str, default: T) -> T {
        self.report.add_setting(self.full_key(key), default.to_string(), None);
        default
    }
}

/// Returns the elements of a list. As in Typesafe Config, an object whose keys are numbers counts
/// as a list.
fn list_items(value: &Value) -> Option<Vec<&Value>> {
    match &value.kind {
        Kind::Array(items) => Some(items.iter().collect()),
        Kind::Object(members) if !members.is_empty() => {
            let mut items = Vec::new();
            for (key, item) in members {
                items.push((key.parse::<u32>().ok()?, item));
            }
            items.sort_by_key(|(index, _)| *index);
            Some(items.into_iter().map(|(_, item)| item).collect())
        }
        _ => None,
    }
}

impl Drop for Section<'_> {
    fn drop(&mut self) {
        for (key, value) in self.unknown_members() {
            let from_environment = value.origin.environment_variable().is_some();
            let origin = Some(value.origin.clone());
            let reason = self.unknown_key_message(key);
            match self.report.on_unknown_keys {
                OnUnknownKeys::Fail if !from_environment => {
                    self.report.add_problem(origin, self.full_key(key), reason);
                }
                OnUnknownKeys::Ignore => {}
                _ => self.report.add_warning(origin, self.full_key(key), reason),
            }
        }
    }
}

impl fmt::Debug for Section<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Section")
            .field("path", &self.path)
            .field("present", &self.is_present())
            .finish()
    }
}
