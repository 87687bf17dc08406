//! Reads `orderer.yaml` by the rules of Viper, Fabric's Go configuration library. It builds on the
//! walker, Quorate's generic reader of configuration trees.
//!
//! The walker looks up keys, tracks which were read, suggests similar names and collects the
//! problems. This module adds `ORDERER_…` overrides, Go's value formats, the rule that an empty or
//! zero value is unset, and Fabric's wording. Start reading at [`decode`].

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_runtime::config::{self, MAX_PROBLEMS, OnUnknownKeys, Report, nearest};
use quorate_runtime::hocon::{Kind, Origin, Value};
use serde_json::Value as Json;

use super::value::{self, ValueError, excerpt};
use super::{ConfigNotice, OptionsError};

/// The prefix of all environment variables that override settings.
const VARIABLE_PREFIX: &str = "ORDERER";

/// The top-level sections of `orderer.yaml`. An `ORDERER_<SECTION>_…` variable is certainly meant
/// for the orderer.
const SECTIONS: [&str; 10] = [
    "General",
    "FileLedger",
    "Debug",
    "Consensus",
    "Operations",
    "Metrics",
    "ChannelParticipation",
    "Admin",
    "Quorate",
    "Kafka",
];

/// Parses `text`, which is the content of the YAML file `file`.
pub(super) fn parse_yaml(text: &str, file: &Path) -> Result<Value, OptionsError> {
    let document: Option<Json> = serde_saphyr::from_str(text).map_err(|error| {
        // Omit the source excerpt around the error, which may contain a PIN.
        let message = error.to_string();
        let first_line = message.lines().map(str::trim).find(|line| !line.is_empty());
        OptionsError::Yaml {
            path: file.to_owned(),
            reason: excerpt(first_line.unwrap_or("unknown error")),
        }
    })?;
    let origin = Origin::file(file.to_string_lossy().into());
    Ok(to_value(document.unwrap_or_default(), &origin))
}

/// Converts parsed YAML so that every scalar is a string, because Viper, Fabric's configuration
/// library, converts freely between scalar types.
fn to_value(node: Json, origin: &Origin) -> Value {
    let convert = |node| to_value(node, origin);
    let kind = match node {
        Json::Null => Kind::Null,
        Json::Bool(value) => Kind::String(value.to_string()),
        // A whole number may be written as a float, such as `1e3`.
        Json::Number(number) => Kind::String(match number.as_f64() {
            Some(float) if number.is_f64() => float.to_string(),
            _ => number.to_string(),
        }),
        Json::String(text) => Kind::String(text),
        Json::Array(items) => Kind::Array(items.into_iter().map(convert).collect()),
        Json::Object(members) => {
            let members = members.into_iter().map(|(key, node)| (key, convert(node)));
            Kind::Object(members.collect())
        }
    };
    let origin = origin.clone();
    Value { origin, kind }
}

fn describe(value: &Value) -> &'static str {
    match value.kind {
        Kind::Array(_) => "a list",
        Kind::Object(_) => "a section",
        _ => "a scalar value",
    }
}

/// Decodes the parsed configuration `tree` by calling `read` on its root section. Returns the
/// result with the messages to log, or all invalid settings. Relative paths are resolved against
/// `dir`.
pub(super) fn decode<T>(
    tree: &Value,
    dir: &Path,
    environment: &BTreeMap<String, String>,
    read: impl FnOnce(Section<'_>) -> T,
) -> Result<(T, Vec<ConfigNotice>), OptionsError> {
    let context = Context {
        // `Section` reports unknown keys itself, in Fabric's words.
        report: Report::new(OnUnknownKeys::Ignore).ignoring_case(),
        environment,
        dir,
        known_variables: RefCell::default(),
    };
    let decoded = read(Section {
        walker: config::Section::root(context.section_value("", tree), &context.report),
        context: &context,
        tolerates_unknown_keys: false,
    });
    context.warn_about_unknown_variables();
    let summary = context.report.finish().map_err(|error| {
        let problems = error.0.into_iter();
        let problems = problems.map(|problem| format!("'{}' {}", problem.key, problem.reason));
        OptionsError::Invalid {
            problems: problems.collect(),
        }
    })?;
    let (notes, warnings) = (summary.notes.into_iter(), summary.warnings.into_iter());
    let notices = notes
        .map(|note| ConfigNotice::Info(note.reason))
        .chain(warnings.map(|warning| ConfigNotice::Warning(warning.reason)));
    Ok((decoded, notices.collect()))
}

/// The state that all sections of one configuration share.
struct Context<'a> {
    report: Report,
    environment: &'a BTreeMap<String, String>,
    dir: &'a Path,
    known_variables: RefCell<BTreeSet<String>>,
}

impl Context<'_> {
    /// Returns `value` if it is a YAML mapping. Records an error unless it is a mapping or empty.
    fn section_value<'v>(&self, path: &str, value: &'v Value) -> Option<&'v Value> {
        match &value.kind {
            Kind::Object(_) => return Some(value),
            Kind::Null => {}
            // Go's encoders write an empty string for an absent section.
            Kind::String(text) if text.is_empty() => {}
            _ => {
                let reason = format!("must be a section with keys, but is {}", describe(value));
                self.report.add_problem(None, path, reason);
            }
        }
        None
    }

    /// Warns about `ORDERER_…` variables that match no key. Only variables that name one of
    /// [`SECTIONS`] are considered, because container platforms set variables such as
    /// `ORDERER_PORT` for a service called `orderer`.
    fn warn_about_unknown_variables(&self) {
        let known = self.known_variables.borrow();
        for name in self.environment.keys() {
            let is_orderer_variable = SECTIONS.iter().any(|section| {
                name.starts_with(&format!("{VARIABLE_PREFIX}_{}_", section.to_uppercase()))
            });
            if is_orderer_variable && !known.contains(name) {
                let suggestion = nearest(name, known.iter().map(String::as_str))
                    .map(|suggestion| format!("; did you mean {suggestion}?"))
                    .unwrap_or_default();
                let name = excerpt(name);
                let warning = format!(
                    "the environment variable {name} is ignored: it matches no configuration \
                     key{suggestion}"
                );
                self.report.add_warning(None, "", warning);
            }
        }
    }
}

/// One section of the configuration file, combined with the environment variables that override it.
///
/// Dropping the section reports the keys that were never read.
pub(super) struct Section<'a> {
    walker: config::Section<'a>,
    context: &'a Context<'a>,
    tolerates_unknown_keys: bool,
}

impl<'a> Section<'a> {
    /// Returns the subsection `key`, which is empty if the file does not contain it.
    pub(super) fn section(&self, key: &str) -> Self {
        let path = self.walker.full_key(key);
        let value = self
            .walker
            .value(key)
            .and_then(|value| self.context.section_value(&path, value));
        Self {
            walker: self.walker.external_section(key, value),
            context: self.context,
            tolerates_unknown_keys: self.tolerates_unknown_keys,
        }
    }

    /// Makes unknown keys in this section and its subsections cause warnings instead of errors.
    pub(super) fn tolerating_unknown_keys(mut self) -> Self {
        self.tolerates_unknown_keys = true;
        self
    }

    /// Marks `key` as a valid configuration key, and returns `true` if the file gives it a non-null
    /// value.
    pub(super) fn has(&self, key: &str) -> bool {
        self.walker.has(key)
    }

    /// Returns the name of the environment variable that overrides `key`.
    fn variable_name(&self, key: &str) -> String {
        let path = self.walker.full_key(key).replace('.', "_").to_uppercase();
        format!("{VARIABLE_PREFIX}_{path}")
    }

    /// Returns the value of the environment variable that overrides `key`. As in Fabric, an empty
    /// variable is ignored.
    fn env_override(&self, key: &str) -> Option<&'a str> {
        let name = self.variable_name(key);
        let found = self.context.environment.get(&name).map(String::as_str);
        self.context.known_variables.borrow_mut().insert(name);
        found.filter(|value| !value.is_empty())
    }

    /// Returns the string value of `key`. Returns an empty string if the key is unset or, with an
    /// error, if the value is not safe to log.
    pub(super) fn text(&self, key: &str) -> String {
        let text = self.unchecked_text(key);
        if self.check_loggable(key, &text) {
            text
        } else {
            String::new()
        }
    }

    /// Returns whether `text`, a value of `key`, is safe to log. If not, records an error that does
    /// not quote it.
    fn check_loggable(&self, key: &str, text: &str) -> bool {
        value::check_loggable(text)
            .inspect_err(|error| self.reject(key, &error.to_string()))
            .is_ok()
    }

    fn unchecked_text(&self, key: &str) -> String {
        let value = self.walker.value(key);
        let text = self.env_override(key).or_else(|| {
            let value = value?;
            if value.text().is_none() {
                let reason = format!("must be a scalar value, but is {}", describe(value));
                self.reject(key, &reason);
            }
            value.text()
        });
        text.unwrap_or_default().to_owned()
    }

    fn nonempty_text(&self, key: &str) -> Option<String> {
        Some(self.text(key)).filter(|text| !text.is_empty())
    }

    pub(super) fn text_or(&self, key: &str, default: &str) -> String {
        self.nonempty_text(key)
            .unwrap_or_else(|| default.to_owned())
    }

    pub(super) fn text_or_log_default(&self, key: &str, default: &str) -> String {
        self.nonempty_text(key)
            .unwrap_or_else(|| self.log_default(key, default).to_owned())
    }

    /// Resolves `path` against the directory of the configuration file.
    pub(super) fn resolve(&self, path: impl AsRef<Path>) -> PathBuf {
        self.context.dir.join(path)
    }

    /// Returns the value of `key` as a resolved path, or `None` if the key is unset.
    pub(super) fn path(&self, key: &str) -> Option<PathBuf> {
        let name = self.unchecked_text(key);
        (!name.is_empty()).then(|| self.checked_path(key, &name))
    }

    /// Resolves `name`, a value of `key`, and records an error if it is not safe to log. The path
    /// is returned even then, so that the key is not also reported as unset.
    fn checked_path(&self, key: &str, name: &str) -> PathBuf {
        self.check_loggable(key, name);
        self.resolve(name)
    }

    /// Returns the value of `key` as a list of resolved paths.
    pub(super) fn paths(&self, key: &str) -> Vec<PathBuf> {
        let mut names = Vec::new();
        let kind = self.walker.value(key).map(|value| &value.kind);
        match (self.env_override(key), kind) {
            (Some(text), _) => names = value::parse_list(text),
            (None, Some(Kind::String(text))) => names = value::parse_list(text),
            (None, Some(Kind::Array(items))) => {
                for item in items {
                    match &item.kind {
                        Kind::String(text) if !text.is_empty() => names.push(text.clone()),
                        Kind::String(_) | Kind::Null => {}
                        _ => {
                            let found = describe(item);
                            let reason =
                                format!("must be a list of file names, but contains {found}");
                            self.reject(key, &reason);
                        }
                    }
                }
            }
            (None, Some(_)) => self.reject(key, "must be a list of file names, but is a section"),
            (None, None) => {}
        }
        names
            .iter()
            .map(|name| self.checked_path(key, name))
            .collect()
    }

    /// Returns the boolean value of `key`, or `false` if the key is unset.
    pub(super) fn boolean(&self, key: &str) -> bool {
        self.parsed(key, value::parse_bool)
    }

    /// Returns the integer value of `key`, which must not exceed `max`, or 0 if the key is unset.
    pub(super) fn number<T: Into<u64> + TryFrom<u64>>(&self, key: &str, max: T) -> T {
        narrow(self.parsed(key, |text| value::parse_number(text, max.into())))
    }

    /// Returns the value of `key` as a size of at most `max` bytes, or `default` if the key is
    /// unset or zero.
    pub(super) fn size_or<T: Into<u64> + TryFrom<u64>>(&self, key: &str, max: T, default: T) -> T {
        match self.parsed(key, |text| value::parse_size(text, max.into())) {
            0 => default,
            size => narrow(size),
        }
    }

    /// Returns the value of `key` as a duration, or `None` if the key is unset or zero.
    pub(super) fn duration(&self, key: &str) -> Option<Duration> {
        let (duration, is_unitless) = self.parsed(key, value::parse_duration);
        if is_unitless {
            let name = self.walker.full_key(key);
            let text = excerpt(self.unchecked_text(key).trim());
            self.warn(format!(
                "{name} is {text} without a unit, which means nanoseconds; add a unit, for \
                 example {text}s"
            ));
        }
        (!duration.is_zero()).then_some(duration)
    }

    /// Returns the value of `key` as a duration, or `default` seconds if the key is unset or zero.
    pub(super) fn seconds_or(&self, key: &str, default: u64) -> Duration {
        self.duration(key).unwrap_or(Duration::from_secs(default))
    }

    /// Returns the entry of `choices` whose name matches the value of `key`, ignoring case. Returns
    /// the first entry if the key is unset.
    pub(super) fn choice<T: Copy>(&self, key: &str, choices: &[(&str, T)]) -> T {
        let text = self.text(key);
        let found = choices
            .iter()
            .find(|(label, _)| label.eq_ignore_ascii_case(&text));
        if let Some((_, value)) = found {
            return *value;
        }
        if !text.is_empty() {
            let known: Vec<&str> = choices.iter().map(|(label, _)| *label).collect();
            let (text, known) = (excerpt(&text), known.join(", "));
            self.reject(key, &format!("is `{text}`, but must be one of {known}"));
        }
        choices[0].1
    }

    /// Parses the value of `key`. Returns `T::default()` if it is unset or, with an error, invalid.
    fn parsed<T: Default>(
        &self,
        key: &str,
        parse: impl FnOnce(&str) -> Result<T, ValueError>,
    ) -> T {
        let text = self.unchecked_text(key);
        // The parsers ignore surrounding whitespace, such as a final newline.
        if text.is_empty() || !self.check_loggable(key, text.trim()) {
            return T::default();
        }
        parse(&text).unwrap_or_else(|error| {
            self.reject(key, &format!("is `{}`, which {error}", excerpt(&text)));
            T::default()
        })
    }

    /// Records Fabric's notice that `key` is unset, and returns `default`.
    pub(super) fn log_default<T: Display>(&self, key: &str, default: T) -> T {
        let name = self.walker.full_key(key);
        self.info(format!("{name} unset, setting to {default}"));
        default
    }

    pub(super) fn info(&self, text: impl Into<String>) {
        self.context.report.add_note(None, "", text);
    }

    pub(super) fn warn(&self, text: impl Into<String>) {
        self.context.report.add_warning(None, "", text);
    }

    /// Records an error about the value of `key`, and names the environment variable that set it.
    pub(super) fn reject(&self, key: &str, reason: &str) {
        let name = self.walker.full_key(key);
        let reason = match self.env_override(key) {
            Some(_) => format!("{reason} (set by {})", self.variable_name(key)),
            None => reason.to_owned(),
        };
        self.context.report.add_problem(None, name, reason);
    }
}

impl Drop for Section<'_> {
    fn drop(&mut self) {
        let (mut names, mut hints) = (Vec::new(), String::new());
        for (name, _) in self.walker.unknown_members() {
            let similar = self.walker.similar_key(name);
            // Never tolerated: the two values could name different WAL or key directories.
            let is_duplicate = similar
                .as_ref()
                .is_some_and(|known| known.eq_ignore_ascii_case(name));
            let (name, hint) = match similar {
                Some(known) if is_duplicate => {
                    (known.clone(), format!(" ({known} is specified twice)"))
                }
                Some(known) => (excerpt(name), format!(" (did you mean {known}?)")),
                None => (excerpt(name), String::new()),
            };
            if self.tolerates_unknown_keys && !is_duplicate {
                let name = self.walker.full_key(&name);
                self.warn(format!("{name} is not a known key and is ignored{hint}"));
            } else if names.len() < MAX_PROBLEMS {
                names.push(name);
                hints.push_str(&hint);
            }
        }
        if !names.is_empty() {
            let reason = format!("has invalid keys: {}{hints}", names.join(", "));
            self.context
                .report
                .add_problem(None, self.walker.path(), reason);
        }
    }
}

/// Converts a number that was already checked against a maximum of type `T`.
fn narrow<T: TryFrom<u64>>(number: u64) -> T {
    T::try_from(number)
        .ok()
        .expect("the number was range-checked when it was parsed")
}
