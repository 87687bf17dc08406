//! Reads `orderer.yaml` by the rules of Viper, Fabric's Go configuration library. It builds on the
//! walker, Quorate's generic reader of configuration trees.
//!
//! The walker looks up keys, tracks which were read, suggests similar names and collects the
//! problems. This module adds `ORDERER_…` overrides, Go's value formats, the rule that an empty or
//! zero value is unset, and Fabric's wording. Start reading at [`decode`].

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_fabric::yaml::{self, Dialect};
use quorate_runtime::Secret;
use quorate_runtime::config::{self, MAX_PROBLEMS, OnUnknownKeys, REDACTED, Report, nearest};
use quorate_runtime::hocon::{Kind, Object, Origin, Value};
use serde_json::Value as Json;

use super::value::{self, ValueError, excerpt};
use super::{ConfigNotice, MAX_CONFIG_BYTES, OptionsError};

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

/// The prefixes of the keys whose relative paths Fabric resolves against the working directory.
const WORKING_DIRECTORY_KEYS: [&str; 6] =
    ["General.Cluster.Server", "General.BCCSP.", "Debug.", "Consensus.", "Operations.", "Admin."];

/// Parses `text`, which is the content of the YAML file `file`. Also returns warnings.
pub(super) fn parse_yaml(
    text: &str,
    file: &Path,
    dialect: Dialect<'_>,
) -> Result<(Value, Vec<ConfigNotice>), OptionsError> {
    let (document, warnings) = yaml::parse(text, dialect).map_err(|error| OptionsError::Yaml {
        path: file.to_owned(),
        reason: excerpt(&error.to_string()),
    })?;
    let origin = Origin::file(file.to_string_lossy().into());
    let notice =
        |text: String| ConfigNotice::Warning(format!("{}, {}", file.display(), excerpt(&text)));
    Ok((to_value(document, &origin), warnings.into_iter().map(notice).collect()))
}

/// Converts parsed YAML so that every scalar is a string, because Viper, Fabric's configuration
/// library, converts freely between scalar types.
fn to_value(node: Json, origin: &Origin) -> Value {
    let convert = |node| to_value(node, origin);
    let kind = match node {
        Json::Null => Kind::Null,
        Json::Bool(_) | Json::Number(_) => Kind::String(node.to_string()),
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
        members: tree.as_object(),
        is_used: true,
        is_secret: false,
    });
    context.warn_about_unknown_variables();
    let summary = context.report.finish().map_err(|error| {
        let problems = error.0.into_iter();
        let problems = problems.map(|problem| format!("'{}' {}", problem.key, problem.reason));
        OptionsError::Invalid { problems: problems.collect() }
    })?;
    let notes = summary.notes.into_iter();
    let warnings = summary.warnings.into_iter();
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
            Kind::Array(items) if items.is_empty() => {}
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
    members: Option<&'a Object>,
    tolerates_unknown_keys: bool,
    is_used: bool,
    is_secret: bool,
}

impl<'a> Section<'a> {
    /// Returns the subsection `key`, which is empty if the file does not contain it.
    pub(super) fn section(&self, key: &str) -> Self {
        self.subsection(key, self.walker.value(key))
    }

    /// Returns the sections in the list `key`. A single section is a list of one.
    pub(super) fn sections(&self, key: &str) -> Vec<Self> {
        let items = self.walker.value(key).map(|value| match &value.kind {
            Kind::Array(items) => &items[..],
            _ => std::slice::from_ref(value),
        });
        let items = items.unwrap_or_default().iter();
        items.map(|item| self.subsection(key, Some(item))).collect()
    }

    fn subsection(&self, key: &str, value: Option<&'a Value>) -> Self {
        let path = self.walker.full_key(key);
        let value = value.filter(|value| self.is_used || value.as_object().is_some());
        let value = value.and_then(|value| self.context.section_value(&path, value));
        Self {
            walker: self.walker.external_section(key, value),
            members: value.and_then(Value::as_object),
            ..*self
        }
    }

    /// Makes invalid values cause warnings instead of errors, unless the section `is_used`.
    pub(super) fn used_if(mut self, is_used: bool) -> Self {
        self.is_used = is_used;
        self
    }

    /// Keeps unknown keys out of messages, because a typing error can turn a secret into a key.
    pub(super) fn containing_secret(mut self) -> Self {
        self.is_secret = true;
        self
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

    /// Returns whether the file or the environment gives `key` a value.
    pub(super) fn is_set(&self, key: &str) -> bool {
        // `|` runs both calls, which mark the key and its variable as known.
        self.has(key) | self.env_override(key).is_some()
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
        if self.check_loggable(key, &text) { text } else { String::new() }
    }

    /// Returns whether `text`, a value of `key`, is safe to log. If not, records an error that does
    /// not quote it.
    fn check_loggable(&self, key: &str, text: &str) -> bool {
        value::check_loggable(text)
            .inspect_err(|error| self.reject(key, &error.to_string()))
            .is_ok()
    }

    /// Returns the value of `key`, which never appears in a message.
    pub(super) fn secret(&self, key: &str) -> Secret {
        Secret::new(self.unchecked_text(key))
    }

    fn unchecked_text(&self, key: &str) -> String {
        let value = self.walker.value(key);
        let file_override = self.env_override(&format!("{key}.File"));
        if let Some(text) = self.env_override(key).or_else(|| value?.text()) {
            return text.to_owned();
        }
        // Fabric replaces `{File: name}` with the content of that file.
        let file = file_override.or_else(|| {
            let members = value?.as_object()?;
            members.get("File").or_else(|| members.get("file"))?.text()
        });
        let reason = match (file, value) {
            (Some(file), _) => match read_value(file) {
                Ok(text) => return text,
                Err(error) => format!("refers to a file that cannot be read: {error}"),
            },
            (None, Some(value)) => format!("must be a scalar value, but is {}", describe(value)),
            (None, None) => return String::new(),
        };
        self.reject(key, &reason);
        String::new()
    }

    fn nonempty_text(&self, key: &str) -> Option<String> {
        Some(self.text(key)).filter(|text| !text.is_empty())
    }

    pub(super) fn text_or(&self, key: &str, default: &str) -> String {
        self.nonempty_text(key).unwrap_or_else(|| default.to_owned())
    }

    pub(super) fn text_or_log_default(&self, key: &str, default: &str) -> String {
        self.nonempty_text(key).unwrap_or_else(|| self.log_default(key, default).to_owned())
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

    /// Resolves `name`, a value of `key`. If it is not safe to log, records an error and returns a
    /// placeholder, so that the key is not also reported as unset.
    fn checked_path(&self, key: &str, name: &str) -> PathBuf {
        if !self.check_loggable(key, name) {
            return self.resolve(REDACTED);
        }
        let path = self.resolve(name);
        let full_key = self.walker.full_key(key);
        // Choosing the wrong one of two Raft directories would look like the loss of the WAL.
        if full_key.starts_with("Consensus.")
            && let (Ok(ours), Ok(fabrics)) = (path.canonicalize(), Path::new(name).canonicalize())
            && ours != fabrics
        {
            let ours = ours.display();
            let fabrics = fabrics.display();
            let reason = format!("could mean {ours} or {fabrics}; specify an absolute path");
            self.reject(key, &reason);
        }
        if WORKING_DIRECTORY_KEYS.iter().any(|prefix| full_key.starts_with(prefix))
            && !path.exists()
            && let Ok(existing) = std::path::absolute(name)
            && existing.exists()
        {
            self.warn(format!(
                "{full_key} is resolved against the working directory, as in Fabric; specify the \
                 absolute path {}",
                existing.display()
            ));
            return existing;
        }
        path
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
            (None, Some(Kind::Object(members))) if members.is_empty() => {}
            (None, Some(_)) => self.reject(key, "must be a list of file names, but is a section"),
            (None, None) => {}
        }
        names.iter().map(|name| self.checked_path(key, name)).collect()
    }

    /// Returns the boolean value of `key`, or `false` if the key is unset.
    pub(super) fn boolean(&self, key: &str) -> bool {
        self.parsed(key, value::parse_bool)
    }

    /// Returns the integer value of `key`, reduced to at most `max`, or 0 if the key is unset.
    pub(super) fn number(&self, key: &str, max: u32) -> u32 {
        let number = self.parsed(key, |text| value::parse_number(text, u64::MAX));
        narrow(number.min(max.into()))
    }

    /// Returns the value of `key` as a TCP port, or 0 if the key is unset.
    pub(super) fn port(&self, key: &str) -> u16 {
        let max = u16::MAX.into();
        narrow(self.parsed(key, |text| {
            value::parse_number(text, max).map_err(|_| ValueError::Number { max })
        }))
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
        let found = choices.iter().find(|(label, _)| label.eq_ignore_ascii_case(&text));
        if let Some((_, value)) = found {
            return *value;
        }
        if !text.is_empty() {
            let known: Vec<&str> = choices.iter().map(|(label, _)| *label).collect();
            let text = excerpt(&text);
            let known = known.join(", ");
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
            let reason = format!("is `{}`, which {error}", excerpt(&text));
            match error {
                ValueError::Negative => self.ignore(key, &reason),
                _ => self.reject(key, &reason),
            }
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

    /// Records a warning that the value of `key` has no effect.
    pub(super) fn ignore(&self, key: &str, reason: &str) {
        let name = self.walker.full_key(key);
        self.warn(format!("{name} is ignored: it {reason}"));
    }

    /// Records an error about the value of `key`, and names the environment variable that set it.
    pub(super) fn reject(&self, key: &str, reason: &str) {
        if !self.is_used {
            return self.ignore(key, reason);
        }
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
        let mut names = Vec::new();
        let mut hints = String::new();
        for (name, _) in self.walker.unknown_members() {
            let similar = self.walker.similar_key(name);
            let is_duplicate =
                similar.as_ref().is_some_and(|known| known.eq_ignore_ascii_case(name));
            // Fabric prefers its own spelling of a key. Between two other spellings it chooses at
            // random, and they could name different WAL or key directories.
            let preferred = similar.as_ref().and_then(|known| self.members?.get(known));
            let is_ambiguous = is_duplicate && preferred.is_none();
            let shown = excerpt(if self.is_secret { REDACTED } else { name });
            let (name, hint) = match similar {
                Some(known) if is_duplicate => {
                    (known.clone(), format!(" ({known} is specified twice)"))
                }
                Some(known) => (shown, format!(" (did you mean {known}?)")),
                None => (shown, String::new()),
            };
            let is_tolerated = self.tolerates_unknown_keys && !is_ambiguous;
            if is_tolerated && is_duplicate {
                let name = self.walker.full_key(&name);
                self.warn(format!("{name} is specified twice; the other spelling is ignored"));
            } else if is_tolerated {
                let name = self.walker.full_key(&name);
                self.warn(format!("{name} is not a known key and is ignored{hint}"));
            } else if names.len() < MAX_PROBLEMS {
                names.push(name);
                hints.push_str(&hint);
            }
        }
        if !names.is_empty() {
            let reason = format!("has invalid keys: {}{hints}", names.join(", "));
            self.context.report.add_problem(None, self.walker.path(), reason);
        }
    }
}

/// Reads a value from `file`, without a final line break.
fn read_value(file: &str) -> std::io::Result<String> {
    let text = std::io::read_to_string(File::open(file)?.take(MAX_CONFIG_BYTES))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// Converts a number that was already checked against a maximum of type `T`.
fn narrow<T: TryFrom<u64>>(number: u64) -> T {
    T::try_from(number).ok().expect("the number was range-checked when it was parsed")
}
