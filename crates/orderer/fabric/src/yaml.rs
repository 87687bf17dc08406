//! Deserialises YAML files, with support for anchors and merge keys.

use serde::de::{DeserializeOwned, Error as _};

/// The error returned for YAML text that is invalid or does not fit the expected type. The message
/// is a single line that includes the line and column.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct YamlError(Box<serde_saphyr::Error>);

/// Deserialises YAML text into `T`.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, YamlError> {
    let mut options = serde_saphyr::Options::default();
    options.with_snippet = false;
    // Type erasure compiles the deserialiser once instead of once per target type, which used to
    // make up a quarter of this crate.
    serde_saphyr::with_deserializer_from_str_with_options(text, options, |yaml| {
        erased_serde::deserialize(&mut <dyn erased_serde::Deserializer>::erase(yaml))
            .map_err(serde_saphyr::Error::custom)
    })
    .map_err(|error| YamlError(Box::new(error)))
}
