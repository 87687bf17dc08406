//! Exposes the decoders of queries and witnesses to the fuzz targets in `fuzz/`.

pub use crate::query_samples::{Case, QUERY_CASES};
pub use crate::witness::fuzzing::{is_authentic_witness, sample_witness};
