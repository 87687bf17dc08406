//! Quotes and escapes the values in a legal name's text form. It does not validate them.
//!
//! As in Corda, a value with a special character is written in quotes (RFC 1779):
//! `O="Example, Inc."`. The escapes of RFC 2253 are read too: `O=Example\, Inc.` and
//! `O=Example\2C Inc.`.

use std::borrow::Cow;

/// The characters that make a value need quotes.
const SPECIAL: [char; 7] = [',', ';', '+', '<', '>', '"', '\\'];

/// The characters that need a backslash inside quotes.
const ESCAPED: [char; 2] = ['"', '\\'];

/// Appends the canonical form of `value` to `text`.
pub(super) fn write_value(text: &mut String, value: &str) {
    if !value.contains(SPECIAL) {
        text.push_str(value);
        return;
    }
    text.push('"');
    for character in value.chars() {
        if ESCAPED.contains(&character) {
            text.push('\\');
        }
        text.push(character);
    }
    text.push('"');
}

/// Splits a name at each comma and semicolon that is neither quoted nor escaped.
pub(super) fn split_attributes(text: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    text.split(move |character: char| {
        match character {
            _ if is_escaped => is_escaped = false,
            '\\' => is_escaped = true,
            '"' => is_quoted = !is_quoted,
            ',' | ';' => return !is_quoted,
            _ => {}
        }
        false
    })
}

/// Removes the quotes and escapes from a value. Returns `None` if they are malformed.
pub(super) fn read_value(text: &str) -> Option<Cow<'_, str>> {
    let text = match text.strip_prefix('"') {
        Some(rest) => rest.strip_suffix('"')?,
        None => text,
    };
    if !text.contains(ESCAPED) {
        return Some(Cow::Borrowed(text));
    }
    let mut bytes = text.bytes();
    let mut value = Vec::new();
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => return None,
            b'\\' => match bytes.next()? {
                next if next == b' ' || next.is_ascii_punctuation() => value.push(next),
                next => value.extend(hex::decode([next, bytes.next()?]).ok()?),
            },
            _ => value.push(byte),
        }
    }
    String::from_utf8(value).ok().map(Cow::Owned)
}
