//! The tree of values that a parsed configuration consists of.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

/// The source location of a configuration value.
#[derive(Clone, PartialEq, Eq)]
pub struct Origin {
    /// The file path, or `environment variable NAME`.
    pub source: Arc<str>,
    /// The line number, starting at 1, or 0 if the origin has no position within its source.
    pub line: u32,
    /// The column in characters, starting at 1, or 0 if the origin has no position within its
    /// source.
    pub column: u32,
}

impl Origin {
    /// Creates a source location that refers to a whole configuration file, without a line or
    /// column.
    pub fn file(source: Arc<str>) -> Self {
        Self { source, line: 0, column: 0 }
    }

    /// Creates the source location of a configuration value set by the environment variable `name`.
    pub fn environment(name: &str) -> Self {
        Self::file(Arc::from(format!("{ENVIRONMENT_PREFIX}{name}")))
    }

    /// Returns the name of the environment variable that set the configuration value, if one did.
    pub fn environment_variable(&self) -> Option<&str> {
        let name = self.source.strip_prefix(ENVIRONMENT_PREFIX);
        name.filter(|_| self.line == 0)
    }
}

const ENVIRONMENT_PREFIX: &str = "environment variable ";

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.line == 0 {
            return f.write_str(&self.source);
        }
        write!(f, "{}:{}:{}", self.source, self.line, self.column)
    }
}

impl fmt::Debug for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// The members of a HOCON object, by key.
pub type Object = BTreeMap<String, Value>;

/// The type and contents of a HOCON value.
#[derive(Clone, PartialEq, Eq)]
pub enum Kind {
    /// `null`, which is treated like an absent key.
    Null,
    /// An unquoted `true` or `false`.
    Boolean(bool),
    /// A number, kept as its source text.
    Number(String),
    /// A quoted string, or unquoted text that is not a number, a boolean or `null`.
    String(String),
    /// An array, written as `[…]`.
    Array(Vec<Value>),
    /// An object, written as `{…}`.
    Object(Object),
}

/// A configuration value with its source location. `Debug` output omits the contents, which may be
/// secret.
#[derive(Clone, PartialEq, Eq)]
pub struct Value {
    /// The source location of the value.
    pub origin: Origin,
    /// The type and contents of the value.
    pub kind: Kind,
}

impl Value {
    pub(crate) fn new(origin: &Origin, kind: Kind) -> Self {
        let origin = origin.clone();
        Self { origin, kind }
    }

    /// Returns the text of a string, number, boolean or null, or `None` for an array or object.
    pub fn text(&self) -> Option<&str> {
        match &self.kind {
            Kind::Null => Some("null"),
            Kind::Boolean(true) => Some("true"),
            Kind::Boolean(false) => Some("false"),
            Kind::Number(text) | Kind::String(text) => Some(text),
            Kind::Array(_) | Kind::Object(_) => None,
        }
    }

    /// Returns the members if this value is an object.
    pub fn as_object(&self) -> Option<&Object> {
        match &self.kind {
            Kind::Object(object) => Some(object),
            _ => None,
        }
    }

    /// Returns the value's type for use in error messages, such as `a string` or `an object`.
    pub fn type_description(&self) -> &'static str {
        match self.kind {
            Kind::Null => "null",
            Kind::Boolean(_) => "a boolean",
            Kind::Number(_) => "a number",
            Kind::String(_) => "a string",
            Kind::Array(_) => "a list",
            Kind::Object(_) => "an object",
        }
    }

    /// Converts the value to JSON. Secrets are not redacted.
    pub fn to_json(&self) -> serde_json::Value {
        match &self.kind {
            Kind::Null => serde_json::Value::Null,
            Kind::Boolean(value) => (*value).into(),
            Kind::Number(text) => serde_json::from_str::<serde_json::Number>(text)
                .map_or_else(|_| text.clone().into(), serde_json::Value::Number),
            Kind::String(text) => text.clone().into(),
            Kind::Array(items) => items.iter().map(Value::to_json).collect(),
            Kind::Object(members) => serde_json::Value::Object(
                members.iter().map(|(key, value)| (key.clone(), value.to_json())).collect(),
            ),
        }
    }

    /// Merges `other` over this configuration value. Two objects are merged recursively. In all
    /// other cases, `other` replaces this value.
    pub(crate) fn merged_with(self, other: Value) -> Value {
        match (self.kind, other.kind) {
            (Kind::Object(mut base), Kind::Object(overrides)) => {
                for (key, value) in overrides {
                    let merged = match base.remove(&key) {
                        Some(old) => old.merged_with(value),
                        None => value,
                    };
                    base.insert(key, merged);
                }
                Value::new(&self.origin, Kind::Object(base))
            }
            (_, kind) => Value::new(&other.origin, kind),
        }
    }

    /// Returns the cost of copying this value, which counts towards the work limit for HOCON
    /// substitutions: the number of nested values plus the length of their keys and text.
    pub(super) fn weight(&self) -> usize {
        1 + match &self.kind {
            Kind::Null | Kind::Boolean(_) => 0,
            Kind::Number(text) | Kind::String(text) => text.len(),
            Kind::Array(items) => items.iter().map(Value::weight).sum(),
            Kind::Object(members) => {
                members.iter().map(|(key, value)| key.len() + value.weight()).sum()
            }
        }
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.type_description(), self.origin)
    }
}
