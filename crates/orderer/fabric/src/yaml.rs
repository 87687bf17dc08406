//! Reads YAML files, with anchors and merge keys, into the types that describe them.

use serde::de::{DeserializeOwned, Error as _};

/// The value that a file describes, or why it does not describe one: in a line that names line and column.
pub(crate) fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    let mut options = serde_saphyr::Options::default();
    options.with_snippet = false;
    // The reader behind a virtual table is compiled once, and not for every type that is read: it was a quarter of this crate.
    serde_saphyr::with_deserializer_from_str_with_options(text, options, |yaml| {
        erased_serde::deserialize(&mut <dyn erased_serde::Deserializer>::erase(yaml))
            .map_err(serde_saphyr::Error::custom)
    })
    .map_err(|error| error.to_string())
}
