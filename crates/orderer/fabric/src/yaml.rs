//! Deserialises YAML files, with support for anchors and merge keys.

use serde::de::{DeserializeOwned, Error as _};

/// Deserialises YAML text into `T`. The error is a single line that includes the line and column.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    let mut options = serde_saphyr::Options::default();
    options.with_snippet = false;
    // Type erasure compiles the deserialiser once instead of once per target type, which used to
    // make up a quarter of this crate.
    serde_saphyr::with_deserializer_from_str_with_options(text, options, |yaml| {
        erased_serde::deserialize(&mut <dyn erased_serde::Deserializer>::erase(yaml))
            .map_err(serde_saphyr::Error::custom)
    })
    .map_err(|error| error.to_string())
}
