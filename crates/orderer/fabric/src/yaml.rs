//! Reads YAML files as Fabric's tools do.
//!
//! Those tools accept much that the YAML standard or a typed schema rejects, and existing files
//! rely on it. [`parse`] accepts the same, and returns a warning for each doubtful construct.
//! `tree` resolves aliases, merge keys and duplicate keys. `decode` converts the tree to the
//! caller's type by the rules of a [`Dialect`].

mod decode;
mod scalar;
mod tree;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;

use serde::de::{self, DeserializeOwned};

pub use scalar::size;

/// The maximum number of warnings about one file.
const MAX_WARNINGS: usize = 100;

/// The rules by which YAML is converted to a type. In all of them, a struct may be null.
#[derive(Clone, Copy)]
pub enum Dialect<'a> {
    /// For Quorate's own files. Unknown and duplicate keys are errors.
    Strict,
    /// As in `cryptogen` and the MSP loader. Unknown keys are ignored.
    Lenient,
    /// For finding out which keys a file has. Keys without a value are kept, and may repeat.
    KeepingNull,
    /// As in `configtxgen`. Keys ignore case, values are converted to the expected type, and
    /// `CONFIGTX_*` environment variables, which the function looks up, override keys of the file.
    Configtx(&'a dyn Fn(&str) -> Option<String>),
}

/// The error returned for YAML text that is invalid or does not fit the expected type. The message
/// is a single line that includes the line number.
#[derive(Debug, thiserror::Error)]
#[error("{}{problem}", place.as_deref().unwrap_or_default())]
pub struct YamlError {
    place: Option<String>,
    problem: String,
}

impl YamlError {
    fn new(problem: impl fmt::Display) -> Self {
        Self { place: None, problem: problem.to_string() }
    }

    /// Sets the position of the error, unless it already has one.
    fn at(mut self, place: impl fmt::Display) -> Self {
        self.place.get_or_insert_with(|| format!("{place}: "));
        self
    }
}

impl de::Error for YamlError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(message)
    }

    fn unknown_variant(value: &str, expected: &'static [&'static str]) -> Self {
        let names: Vec<_> = expected.iter().copied().filter(|name| !name.is_empty()).collect();
        Self::new(format!("expected {}, found {value:?}", names.join(" or ")))
    }

    fn unknown_field(_: &str, expected: &'static [&'static str]) -> Self {
        Self::new(format!("unknown key; expected one of {}", expected.join(", ")))
    }

    fn missing_field(key: &'static str) -> Self {
        Self::new(format!("the key {key} is missing"))
    }

    fn duplicate_field(key: &'static str) -> Self {
        Self::new(format!("the key {key} appears twice in different case; remove one"))
    }
}

/// The state of one call to [`parse`].
struct Context<'a> {
    dialect: Dialect<'a>,
    /// Warnings by line. The set reports an anchor once, however many aliases it has.
    warnings: RefCell<BTreeSet<(usize, String)>>,
}

impl Context<'_> {
    fn warn(&self, line: usize, text: String) {
        let mut warnings = self.warnings.borrow_mut();
        if warnings.len() < MAX_WARNINGS {
            warnings.insert((line, text));
        }
    }
}

/// Deserialises the first document of a YAML text. Also returns warnings for the operator.
///
/// # Errors
/// Returns an error if the text is not YAML, exceeds a limit, or does not fit `T`.
pub fn parse<T: DeserializeOwned>(
    text: &str,
    dialect: Dialect<'_>,
) -> Result<(T, Vec<String>), YamlError> {
    let context = Context { dialect, warnings: RefCell::default() };
    let value = decode::decode(tree::read(text, &context)?, &context)?;
    let warnings = context.warnings.into_inner().into_iter();
    let warnings = warnings.map(|(line, text)| format!("line {line}: {text}"));
    Ok((value, warnings.collect()))
}

/// Decodes the content of a YAML file: UTF-16 if it starts with that byte order mark, else UTF-8.
#[must_use]
pub fn text(bytes: &[u8]) -> String {
    let unit = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8_lossy(bytes).into_owned(),
    };
    let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(unit).collect();
    String::from_utf16_lossy(&units)
}
