//! Exposes the decoders of queries and witnesses to the fuzz targets in `fuzz/`.

pub use crate::peer_queries::cases::{Case, QUERY_CASES};
pub use crate::witness::fuzzing::{is_authentic_witness, sample_witness};
