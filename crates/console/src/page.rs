//! What a handler returns, and the frame with the navigation that surrounds it.

use askama::Template;
use axum::body::{Body, to_bytes};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};

use crate::{format, site};

/// The maximum length of the message on an error page, which may quote the request.
const MAX_ERROR_CHARS: usize = 2_000;

/// The content of a page, without its [`Frame`].
#[derive(Clone)]
pub(crate) struct Page {
    section: &'static str,
    title: String,
    html: String,
}

impl Page {
    /// Renders `content`. `section` is the URL of the [`NavItem`] that the page belongs to, and
    /// `title` is for the browser's tab.
    pub(crate) fn new(
        section: &'static str,
        title: impl Into<String>,
        content: &impl Template,
    ) -> Result<Self, PageError> {
        Ok(Self { section, title: title.into(), html: content.render()? })
    }
}

impl IntoResponse for Page {
    /// The response has no body until [`Frame::wrap`] adds it.
    fn into_response(self) -> Response {
        axum::Extension(self).into_response()
    }
}

/// A failure that is shown instead of a page.
#[derive(Debug, Template)]
#[template(path = "error.html")]
pub(crate) struct PageError {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    pub(crate) remedy: Option<String>,
}

impl PageError {
    pub(crate) fn new(status: StatusCode, message: impl std::fmt::Display) -> Self {
        Self { status, message: format::truncate(message, MAX_ERROR_CHARS), remedy: None }
    }

    pub(crate) fn invalid(message: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn not_found(message: impl std::fmt::Display) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub(crate) fn no_such_page() -> Self {
        Self::not_found("the console has no such page")
    }

    pub(crate) fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        self.remedy = Some(remedy.into());
        self
    }

    fn title(&self) -> &'static str {
        match self.status.as_u16() {
            401 | 403 => "Access denied",
            404 | 410 => "Not found",
            409 | 501 => "Not possible",
            400..=499 => "Invalid request",
            502..=504 => "Temporarily unavailable",
            _ => "Internal error",
        }
    }

    fn to_page(&self) -> Page {
        Page { section: "", title: self.title().to_owned(), html: self.to_string() }
    }
}

impl From<askama::Error> for PageError {
    fn from(error: askama::Error) -> Self {
        let message = format!("cannot render the page: {error}");
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }
}

impl IntoResponse for PageError {
    fn into_response(self) -> Response {
        (self.status, self.to_page()).into_response()
    }
}

/// A link in the navigation.
pub(crate) struct NavItem {
    pub(crate) label: &'static str,
    pub(crate) url: &'static str,
    /// The data of an SVG path that is stroked on a grid of 24 by 24.
    pub(crate) icon: &'static str,
}

/// Everything on a page apart from its content.
#[derive(Default)]
pub(crate) struct Frame {
    /// `Node`, `Orderer` or `Network`.
    pub(crate) server: &'static str,
    /// The name of the node, the orderer or the services.
    pub(crate) name: String,
    pub(crate) navigation: &'static [NavItem],
    pub(crate) has_search: bool,
    pub(crate) user: Option<String>,
    /// The CSRF token for the logout button, if there is a login session.
    pub(crate) csrf_token: Option<String>,
    /// The result of the user's last action.
    pub(crate) notice: Option<String>,
}

#[derive(Template)]
#[template(path = "frame.html")]
struct Document<'a> {
    frame: &'a Frame,
    page: Page,
    assets_version: &'static str,
}

impl Frame {
    /// Completes a response that holds a [`Page`]. An error from axum, such as a malformed query
    /// string, becomes an error page. Other responses are not changed.
    pub(crate) async fn wrap(&self, response: Response) -> Response {
        let (mut parts, body) = response.into_parts();
        let page = match parts.extensions.remove::<Page>() {
            Some(page) => page,
            None if parts.status.is_client_error() => {
                let text = to_bytes(body, MAX_ERROR_CHARS).await.unwrap_or_default();
                let text = String::from_utf8_lossy(&text);
                let message = match text.trim_start_matches("Failed to deserialize query string: ")
                {
                    "" => "this page does not accept the request",
                    text => text,
                };
                PageError::new(parts.status, message).to_page()
            }
            None => return Response::from_parts(parts, body),
        };
        let document = Document { frame: self, page, assets_version: site::assets_version() };
        let html = HeaderValue::from_static("text/html; charset=utf-8");
        parts.headers.insert(CONTENT_TYPE, html);
        parts.headers.remove(CONTENT_LENGTH);
        Response::from_parts(parts, Body::from(document.to_string()))
    }
}
