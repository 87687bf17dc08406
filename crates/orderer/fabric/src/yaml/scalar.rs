//! Parses numbers, sizes and booleans in the notations that Fabric's tools accept.

/// Parses an integer in Go's notation, in which a leading zero means octal.
pub(super) fn integer(text: &str) -> Option<i128> {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let digits = unsigned.to_ascii_lowercase().replace('_', "");
    let (radix, digits) = match digits.as_bytes() {
        [b'0', b'x', ..] => (16, &digits[2..]),
        [b'0', b'o', ..] => (8, &digits[2..]),
        [b'0', b'b', ..] => (2, &digits[2..]),
        [b'0', ..] => (8, &digits[..]),
        _ => (10, &digits[..]),
    };
    let value = i128::from(u64::from_str_radix(digits, radix).ok()?);
    let value = if text.starts_with('-') { -value } else { value };
    (!unsigned.starts_with(['_', '+'])).then_some(value)
}

pub(super) fn float(text: &str) -> Option<f64> {
    text.parse().ok().filter(|value: &f64| value.is_finite())
}

/// Parses a boolean of YAML 1.1 or of Go's `strconv`.
pub(super) fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" => Some(true),
        "false" | "f" | "no" | "n" | "off" => Some(false),
        _ => None,
    }
}

/// Parses an integer, or a number of bytes such as `64 KB`. The units are powers of 1024.
#[must_use]
pub fn size(text: &str) -> Option<i128> {
    let text = text.trim().to_ascii_lowercase();
    let short = text.strip_suffix('b').unwrap_or(&text);
    for (unit, shift) in [('k', 10), ('m', 20), ('g', 30)] {
        if let Some(number) = short.strip_suffix(unit) {
            return Some(integer(number.trim_end())? << shift);
        }
    }
    integer(&text)
}
