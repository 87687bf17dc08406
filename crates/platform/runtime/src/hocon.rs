//! Parses HOCON, the format of `node.conf`, into a tree of values with source locations.
//!
//! The parser supports comments (`#`, `//`), optional commas and outer braces, unquoted, quoted and
//! triple-quoted strings, the separators `:` and `=` (optional before `{`), dotted and quoted keys,
//! `+=`, object merging, and concatenation of strings, arrays and objects. The substitutions
//! `${key}` and `${?key}` may refer to a key's own previous value, and fall back to environment
//! variables. `include "file"`, with `file(…)` and `required(…)`, is relative to the including
//! file.
//!
//! There are two deviations from the specification, so that the examples in Corda's documentation
//! parse unchanged:
//!
//! * `"${NAME}"` *inside* quotes is replaced by the environment variable `NAME`. An unset variable
//!   is an error, whereas `"${?NAME}"` yields an empty string. For the literal characters, write
//!   `"\u0024{NAME}"` or use triple quotes, in which nothing is replaced.
//! * After the `}` of an object, the next key may follow on the same line without a comma.
//!
//! A truncated or malformed file causes an [`Error`] with a line and column. File size, nesting
//! depth and substitution work are limited, so a malicious file cannot exhaust resources.
//!
//! [`crate::config`] decodes the tree into typed options.

mod parser;
mod resolve;
mod value;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use value::{Kind, Object, Origin, Value};

/// The maximum size of a configuration file, in bytes.
pub const MAX_FILE_BYTES: u64 = 1024 * 1024;
/// The maximum nesting depth of objects, arrays and dotted keys.
pub const MAX_DEPTH: usize = 64;
/// The maximum nesting depth of `include` directives.
pub const MAX_INCLUDE_DEPTH: usize = 16;
/// The maximum total number of files that one configuration may include.
pub const MAX_INCLUDES: usize = 64;
/// The maximum recursion depth when resolving HOCON `${...}` substitutions. Each level of object or
/// array nesting also counts.
pub const MAX_RESOLUTION_DEPTH: usize = 256;
/// The maximum number of undefined `${...}` variables that one configuration error lists.
const MAX_MISSING_VARIABLES: usize = 100;
/// The maximum work for resolving HOCON `${...}` substitutions, counted as the values and
/// characters that are visited or produced.
pub const MAX_RESOLUTION_WORK: usize = 8 * 1024 * 1024;

/// An error reading or parsing a HOCON configuration, with its location and a suggested fix.
#[derive(Debug, thiserror::Error)]
#[error("{origin}: {reason}")]
pub struct Error {
    /// The file, line and column of the error.
    pub origin: Origin,
    /// A description of the error and how to fix it. Omits configuration values, which may be
    /// secrets.
    pub reason: String,
    /// The underlying I/O error, if a file could not be read.
    #[source]
    pub source: Option<io::Error>,
}

impl Error {
    fn new(origin: &Origin, reason: impl Into<String>) -> Self {
        Self { origin: origin.clone(), reason: reason.into(), source: None }
    }
}

/// The undefined `${...}` variables found so far in a configuration. They are reported together, so
/// that the operator can fix all of them at once.
#[derive(Default)]
struct MissingVariables(Vec<(Origin, String, String)>);

impl MissingVariables {
    /// Records that the variable `name`, used at `origin`, is undefined. For a variable used
    /// several times, the earliest position is kept.
    fn add(&mut self, origin: &Origin, name: &str, reason: String) {
        let position = |origin: &Origin| (origin.line, origin.column);
        if let Some(known) = self.0.iter_mut().find(|(_, known, _)| known == name) {
            if position(origin) < position(&known.0) {
                known.0 = origin.clone();
            }
        } else if self.0.len() < MAX_MISSING_VARIABLES {
            self.0.push((origin.clone(), name.to_owned(), reason));
        }
    }

    fn into_error(mut self) -> Option<Error> {
        self.0.sort_by_key(|(origin, ..)| (origin.line, origin.column));
        let mut remaining = self.0.into_iter();
        let (origin, _, mut reason) = remaining.next()?;
        for (number, (origin, name, _)) in remaining.enumerate() {
            reason.push_str(if number == 0 { ". Also undefined: " } else { ", " });
            reason.push_str(&format!("`{}` at {origin}", name.escape_debug()));
        }
        Some(Error::new(&origin, reason))
    }
}

/// A snapshot of the process's environment variables. `Debug` output shows only their names.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Environment {
    variables: BTreeMap<String, String>,
}

impl Environment {
    /// Creates an environment without variables.
    pub fn empty() -> Self {
        Self::default()
    }

    /// Returns the value of the variable `name`, if it is set.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }

    /// Iterates over all variables as name and value pairs, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.variables.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

impl<N: Into<String>, V: Into<String>> FromIterator<(N, V)> for Environment {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(variables: I) -> Self {
        let variables =
            variables.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        Self { variables }
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.variables.keys()).finish()
    }
}

/// Parses a configuration from a string. `source` identifies the string in error messages.
/// `include` is rejected, because there is no base directory.
///
/// # Errors
/// Returns an error if the text is malformed or a required substitution is undefined.
pub fn parse_str(text: &str, source: &str, environment: &Environment) -> Result<Value, Error> {
    Ok(parse(text, Arc::from(source), None, environment)?.0)
}

/// Parses a configuration file and the files that it includes.
///
/// # Errors
/// Returns an error if a file is unreadable, too large, not UTF-8 or malformed, or if a required
/// substitution is undefined.
pub fn parse_file(path: &Path, environment: &Environment) -> Result<Value, Error> {
    Ok(parse_file_and_list(path, environment)?.0)
}

/// Like [`parse_file`], but also lists the files that were read, starting with `path`.
///
/// # Errors
/// As for [`parse_file`].
pub fn parse_file_and_list(
    path: &Path,
    environment: &Environment,
) -> Result<(Value, Vec<PathBuf>), Error> {
    let source: Arc<str> = Arc::from(path.to_string_lossy());
    let origin = Origin::file(source.clone());
    let text = read_text(path).map_err(|failure| failure.into_error(&origin, "the file"))?;
    let dir = path.parent().unwrap_or(Path::new("")).to_owned();
    let (value, mut files) = parse(&text, source, Some(dir), environment)?;
    files.insert(0, path.to_owned());
    Ok((value, files))
}

fn parse(
    text: &str,
    source: Arc<str>,
    dir: Option<PathBuf>,
    environment: &Environment,
) -> Result<(Value, Vec<PathBuf>), Error> {
    let (root, missing, included_files) =
        parser::Parser::new(text, source.clone(), dir, environment).parse_root()?;
    let start = Origin { source, line: 1, column: 1 };
    let value = resolve::resolve(&root, missing, &start, environment)?;
    Ok((value, included_files))
}

enum ReadFileError {
    Io(io::Error),
    TooLarge,
    NotUtf8 { line: usize },
}

impl ReadFileError {
    /// Converts a failure to read a configuration file into an [`Error`] at `origin`.
    /// `file_description` names the file in the message.
    fn into_error(self, origin: &Origin, file_description: &str) -> Error {
        match self {
            ReadFileError::Io(source) => Error {
                origin: origin.clone(),
                reason: format!("{file_description} cannot be read"),
                source: Some(source),
            },
            ReadFileError::TooLarge => Error::new(
                origin,
                format!(
                    "{file_description} is larger than {MAX_FILE_BYTES} bytes; check that it \
                     is a configuration file"
                ),
            ),
            ReadFileError::NotUtf8 { line } => Error::new(
                origin,
                format!(
                    "{file_description} is not valid UTF-8 in line {line}; save it as UTF-8 text"
                ),
            ),
        }
    }
}

fn read_text(path: &Path) -> Result<String, ReadFileError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
        .map_err(ReadFileError::Io)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(ReadFileError::TooLarge);
    }
    String::from_utf8(bytes).map_err(|error| {
        let valid = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        ReadFileError::NotUtf8 { line: valid.iter().filter(|byte| **byte == b'\n').count() + 1 }
    })
}

/// Formats `text` as a HOCON string in which no variable is expanded.
pub fn quote(text: &str) -> String {
    let json = serde_json::Value::from(text).to_string();
    json.replace("${", "\\u0024{")
}

#[cfg(test)]
mod tests;
