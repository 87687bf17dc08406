//! The two steps of an action: a confirmation page, and a redirect that reports the result.

use askama::Template;
use axum::Extension;
use axum::response::{IntoResponse, Redirect, Response};

use super::session::Session;
use crate::format;
use crate::page::{Page, PageError};

/// The maximum length of a notice. It must fit into a cookie after percent-encoding.
const MAX_NOTICE_CHARS: usize = 300;

/// A page that says what an action will do. Its button sends a POST request.
pub(super) struct Confirmation {
    /// The heading, such as `Kill 12 flows?`.
    pub(super) question: String,
    /// What will happen, one paragraph each.
    pub(super) effects: Vec<String>,
    /// The label of the button, such as `Kill 12 flows`.
    pub(super) button: String,
    /// Whether the action interrupts service or cannot be undone.
    pub(super) is_destructive: bool,
    /// The URL of the POST request, with the action's arguments in its query string.
    pub(super) action_url: String,
    pub(super) cancel_url: String,
}

#[derive(Template)]
#[template(path = "confirmation.html")]
struct ConfirmationForm {
    confirmation: Confirmation,
    csrf_token: String,
}

impl Confirmation {
    pub(super) fn page(self, section: &'static str, session: &Session) -> Result<Page, PageError> {
        let form = ConfirmationForm { confirmation: self, csrf_token: session.csrf_token() };
        Page::new(section, &form.confirmation.question, &form)
    }
}

/// A response extension with the message that the next page shows.
#[derive(Clone)]
pub(super) struct Notice(pub(super) String);

/// Redirects to `url`, which shows `message` once. Build the URL with [`format::url`].
pub(super) fn done(url: &str, message: impl std::fmt::Display) -> Response {
    let notice = Notice(format::truncate(message, MAX_NOTICE_CHARS));
    (Extension(notice), Redirect::to(url)).into_response()
}
