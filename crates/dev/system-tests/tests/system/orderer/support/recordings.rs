//! Loads the recordings and compares responses with them.

use std::fs;

use bytes::Bytes;
use serde_json::Value;

use crate::orderer_harness::fixture;

/// The bytes of a fixture.
pub(crate) fn bytes(path: &str) -> Bytes {
    let file = fixture(path);
    fs::read(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display())).into()
}

pub(crate) fn json_fixture(path: &str) -> Value {
    serde_json::from_slice(&bytes(path)).unwrap()
}

/// Returns a string field of a case, or an empty string if it is missing.
pub(crate) fn text<'a>(case: &'a Value, key: &str) -> &'a str {
    case[key].as_str().unwrap_or_default()
}

/// Compares a message with the recorded one, ignoring any suffix that comes from a Go library.
pub(crate) fn same_text(got: &str, recorded: &str) -> bool {
    const FOREIGN: &[&str] = &["proto:", "x509:", "time:", "multipart:", "mime:", "http:", "json:"];
    match FOREIGN.iter().filter_map(|mark| recorded.find(mark)).min() {
        Some(end) => got.starts_with(&recorded[..end]),
        None => got == recorded,
    }
}
