//! Exposes this crate's private decoders to the fuzz targets in `fuzz/`.

pub use crate::api::deliver::fuzzing::deliver_request;
pub use crate::api::participation::fuzzing::join_form;
pub use crate::cluster::fuzzing::step;
