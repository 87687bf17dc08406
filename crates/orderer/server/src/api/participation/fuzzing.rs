//! Exposes the parser of multipart forms to the fuzz targets.

use axum::body::Body;
use bytes::Bytes;
use hyper::Request;

use super::form::{BLOCK_PART, check_content_type, read_file};

/// Returns the config block in the form of a join request, whose body may have `max_bytes`.
pub async fn join_form(request: Request<Body>, max_bytes: usize) -> Option<Bytes> {
    check_content_type(request.headers()).ok()?;
    read_file(request, BLOCK_PART, max_bytes).await.ok()
}
