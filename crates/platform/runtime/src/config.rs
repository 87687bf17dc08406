//! Decodes a configuration tree into typed options, and reports all errors at once.
//!
//! A component reads its options from a [`Section`], requesting each key by name, type and default.
//! When the section is dropped, keys that were never requested are reported as unknown, with the
//! most similar known key as a suggestion. A [`Report`] collects the problems, each with its file,
//! line, key, reason and remedy. The report also records every effective value, so that the current
//! configuration can be displayed with secrets redacted.
//!
//! Call [`crate::hocon::parse_file`], [`expand_dotted_keys`] and [`apply_environment`] in that
//! order, then decode the sections. The orderer builds the same tree from YAML instead.

mod environment;
mod nearest;
mod section;
mod units;
mod unprotected;

use std::cell::RefCell;
use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use zeroize::Zeroizing;

use crate::hocon::{Environment, Origin};

pub use environment::{apply_environment, expand_dotted_keys};
pub use nearest::nearest;
pub use section::Section;
pub use unprotected::{PASSWORD_RULE, Unprotected, is_weak_password};

/// The maximum number of configuration errors that one report keeps. The same limit applies
/// separately to warnings and to notes. Further entries are dropped.
pub const MAX_PROBLEMS: usize = 100;

/// A secret string that is redacted in `Debug` output and zeroed in memory when dropped.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Secret(Zeroizing<String>);

impl Secret {
    /// Wraps a string as a secret.
    pub fn new(text: impl Into<String>) -> Self {
        Self(Zeroizing::new(text.into()))
    }

    /// Returns the secret in plain text. Call this only where the value is actually used.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Returns whether the secret is the empty string.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(REDACTED)
    }
}

/// The placeholder that is displayed instead of a secret. It does not reveal the secret's length.
pub const REDACTED: &str = "********";

/// An error, warning or note about one configuration key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The source location of the key's value or, for a missing key, of the enclosing section.
    pub origin: Option<Origin>,
    /// The full key, such as `rpcSettings.address`.
    pub key: String,
    /// A description of the problem and how to fix it. Contains no secrets.
    pub reason: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(origin) = &self.origin {
            write!(f, "{origin}: ")?;
        }
        if self.key.is_empty() {
            return f.write_str(&self.reason);
        }
        write!(f, "`{}`: {}", self.key.escape_debug(), self.reason)
    }
}

/// All problems found in a configuration, sorted by line and column.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ConfigError(pub Vec<Problem>);

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_slice() {
            [only] => write!(f, "{only}"),
            all => {
                write!(f, "the configuration has {} problems", all.len())?;
                all.iter().try_for_each(|problem| write!(f, "\n  {problem}"))
            }
        }
    }
}

/// Whether unknown configuration keys cause an error, cause a warning or are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnUnknownKeys {
    /// Report unknown configuration keys as errors, so that loading the configuration fails.
    #[default]
    Fail,
    /// Report unknown configuration keys as warnings.
    Warn,
    /// Ignore unknown configuration keys.
    Ignore,
}

impl FromStr for OnUnknownKeys {
    type Err = ParseKeyPolicyError;

    fn from_str(text: &str) -> Result<Self, ParseKeyPolicyError> {
        match text.to_ascii_uppercase().as_str() {
            "FAIL" => Ok(Self::Fail),
            "WARN" => Ok(Self::Warn),
            "IGNORE" => Ok(Self::Ignore),
            _ => Err(ParseKeyPolicyError),
        }
    }
}

/// The error returned when a string is not a valid [`OnUnknownKeys`] policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("expected FAIL, WARN or IGNORE")]
pub struct ParseKeyPolicyError;

/// The effective value of one configuration key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// The full dotted key, such as `rpcSettings.address`.
    pub key: String,
    /// The value as text, or [`REDACTED`] for a secret.
    pub value: String,
    /// The file position or environment variable that set the value, or `None` if the default is
    /// used.
    pub origin: Option<Origin>,
}

/// Collects problems, warnings, notes and effective values while a configuration is decoded.
#[derive(Debug, Default)]
pub struct Report {
    on_unknown_keys: OnUnknownKeys,
    ignores_case: bool,
    problems: RefCell<Vec<Problem>>,
    warnings: RefCell<Vec<Problem>>,
    notes: RefCell<Vec<Problem>>,
    settings: RefCell<Vec<Setting>>,
    secrets: RefCell<Vec<Secret>>,
    files: RefCell<Vec<PathBuf>>,
    unprotected: RefCell<unprotected::Findings>,
}

/// The warnings, notes and effective values of a successfully decoded configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DecodeSummary {
    /// Warnings about suspicious configuration settings that do not prevent startup.
    pub warnings: Vec<Problem>,
    /// Informational notes about configuration keys that are accepted but not needed.
    pub notes: Vec<Problem>,
    /// The value in effect for each configuration key, including defaults, sorted by key.
    pub settings: Vec<Setting>,
    /// The secret values in the configuration, so that they can be removed from other text.
    pub secrets: Vec<Secret>,
    /// The files from which the configuration was read, starting with the main file.
    pub files: Vec<PathBuf>,
}

impl Report {
    /// Creates an empty report of configuration problems, with the given policy for unknown keys.
    pub fn new(on_unknown_keys: OnUnknownKeys) -> Self {
        Self { on_unknown_keys, ..Self::default() }
    }

    /// Makes configuration keys match in any letter case, as Fabric's do. If a key is given in
    /// several spellings, one is used and the others count as unknown.
    pub fn ignoring_case(mut self) -> Self {
        self.ignores_case = true;
        self
    }

    /// Records a configuration error, which makes [`Report::finish`] fail.
    pub fn add_problem(
        &self,
        origin: Option<Origin>,
        key: impl Into<String>,
        reason: impl Into<String>,
    ) {
        push_limited(&self.problems, origin, key.into(), reason.into());
    }

    /// Records a warning about a configuration key. A warning does not prevent startup.
    pub fn add_warning(
        &self,
        origin: Option<Origin>,
        key: impl Into<String>,
        reason: impl Into<String>,
    ) {
        push_limited(&self.warnings, origin, key.into(), reason.into());
    }

    /// Records an informational note about a configuration key, for the operator.
    pub fn add_note(
        &self,
        origin: Option<Origin>,
        key: impl Into<String>,
        reason: impl Into<String>,
    ) {
        push_limited(&self.notes, origin, key.into(), reason.into());
    }

    /// Records that a value is secret. [`Section::secret`] calls this for the values that it reads.
    pub fn add_secret(&self, secret: Secret) {
        self.secrets.borrow_mut().push(secret);
    }

    /// Records that part of the configuration was read from `files`.
    pub fn add_files(&self, files: Vec<PathBuf>) {
        self.files.borrow_mut().extend(files);
    }

    fn add_setting(&self, key: String, value: impl Into<String>, origin: Option<Origin>) {
        self.settings.borrow_mut().push(Setting { key, value: value.into(), origin });
    }

    /// Returns whether no configuration errors have been recorded so far.
    pub fn is_clean(&self) -> bool {
        self.problems.borrow().is_empty()
    }

    /// Finishes decoding the configuration and returns the warnings, notes and effective values.
    ///
    /// # Errors
    /// Returns all recorded problems if there is at least one.
    pub fn finish(self) -> Result<DecodeSummary, ConfigError> {
        self.unprotected.take().add_to(&self);
        let mut problems = self.problems.into_inner();
        if problems.is_empty() {
            let mut settings = self.settings.into_inner();
            settings.sort_by(|left, right| left.key.cmp(&right.key));
            return Ok(DecodeSummary {
                warnings: self.warnings.into_inner(),
                notes: self.notes.into_inner(),
                secrets: self.secrets.into_inner(),
                files: self.files.into_inner(),
                settings,
            });
        }
        let position = |origin: &Origin| (origin.line, origin.column);
        problems.sort_by_key(|problem| problem.origin.as_ref().map(position));
        Err(ConfigError(problems))
    }
}

/// Appends a problem unless the list already holds [`MAX_PROBLEMS`] entries.
fn push_limited(list: &RefCell<Vec<Problem>>, origin: Option<Origin>, key: String, reason: String) {
    let mut list = list.borrow_mut();
    if list.len() < MAX_PROBLEMS {
        list.push(Problem { origin, key, reason });
    }
}

impl DecodeSummary {
    /// Formats the effective configuration, one key per line, with the source of each value.
    /// Secrets are redacted.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for Setting { key, value, origin } in &self.settings {
            let source = origin.as_ref().map_or("default".into(), Origin::to_string);
            text.push_str(&format!("{key} = {value}  # {source}\n"));
        }
        text
    }
}

/// Returns the variables for `${…}` substitutions that a file does not define: the environment
/// and, as in Corda, `baseDirectory`.
pub fn substitution_variables(environment: &Environment, base: &Path) -> Environment {
    let base = base.to_string_lossy();
    let directory = ("baseDirectory", &*base);
    environment.iter().chain([directory]).collect()
}

#[cfg(test)]
mod tests;
