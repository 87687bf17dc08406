//! JSON with the escaping of Go's encoder, for HTTP responses that must match Fabric's byte for
//! byte.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;

/// Builds an HTTP response with `value` as its JSON body, like Go's `json.Marshal`.
pub fn response(status: StatusCode, value: &impl Serialize) -> Response {
    build(status, encode(value))
}

/// Builds an HTTP response with `value` and a newline as its body, like Go's `json.Encoder`.
pub fn line_response(status: StatusCode, value: &impl Serialize) -> Response {
    build(status, encode(value) + "\n")
}

/// Builds an HTTP [`line_response`] with the body `{"error": …}`, like most of Fabric's handlers.
pub fn error_response(status: StatusCode, error: impl std::fmt::Display) -> Response {
    line_response(status, &serde_json::json!({"error": error.to_string()}))
}

fn build(status: StatusCode, body: String) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
}

fn encode(value: &impl Serialize) -> String {
    let plain = serde_json::to_string(value)
        .expect("plain data with string keys always serialises to JSON");
    let mut escaped = String::with_capacity(plain.len());
    for character in plain.chars() {
        match character {
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                escaped.push_str(&format!("\\u{:04x}", u32::from(character)));
            }
            other => escaped.push(other),
        }
    }
    escaped
}
