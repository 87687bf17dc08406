//! The flows pages.

use axum::Router;

pub(super) fn routes() -> Router {
    Router::new()
}
