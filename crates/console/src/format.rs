//! Formats values for display.

use std::fmt::Display;
use std::time::Duration;

/// Groups the digits of a number: `1,234,567`.
pub(crate) fn number(value: impl Display) -> String {
    let mut text = value.to_string();
    let start = usize::from(text.starts_with('-'));
    let digits = text[start..].bytes().take_while(u8::is_ascii_digit).count();
    for offset in (1..digits).rev().skip(2).step_by(3) {
        text.insert(start + offset, ',');
    }
    text
}

/// Returns a count with a noun that has a regular plural: `1 flow`, `2,000 flows`.
pub(crate) fn count(value: impl Display, noun: &str) -> String {
    let value = number(value);
    let suffix = if value == "1" { "" } else { "s" };
    format!("{value} {noun}{suffix}")
}

/// Returns a size in a binary unit, with at most one decimal: `512 bytes`, `6.9 MiB`, `500 MiB`.
pub(crate) fn bytes(size: u64) -> String {
    let power = (size.max(1).ilog2() / 10).min(4);
    match power.checked_sub(1).and_then(|it| ["KiB", "MiB", "GiB", "TiB"].get(it as usize)) {
        Some(unit) => {
            format!("{} {unit}", (size as f64 / 1024_f64.powi(power as i32) * 10.0).round() / 10.0)
        }
        None => count(size, "byte"),
    }
}

/// Returns a duration in at most two units: `850 ms`, `3.2 s`, `5 min 3 s`, `2 h 1 min`, `12 days`.
pub(crate) fn duration(value: Duration) -> String {
    match value.as_secs() {
        0 => format!("{} ms", value.as_millis()),
        1..10 => format!("{:.1} s", value.as_secs_f64()),
        seconds @ 10..60 => format!("{seconds} s"),
        seconds @ 60..3_600 => format!("{} min {} s", seconds / 60, seconds % 60),
        seconds @ 3_600..172_800 => format!("{} h {} min", seconds / 3_600, seconds / 60 % 60),
        seconds => count(seconds / 86_400, "day"),
    }
}

/// Converts an RFC 3339 time in UTC, such as a `Timestamp`, to `2026-01-31 12:00:00`.
pub(crate) fn time(value: impl Display) -> String {
    let text = value.to_string().replace('T', " ");
    text.split(['.', 'Z']).next().unwrap_or_default().to_owned()
}

/// Returns the first `max_chars` characters, followed by an ellipsis if there are more.
pub(crate) fn truncate(value: impl Display, max_chars: usize) -> String {
    let mut text = value.to_string();
    if let Some((end, _)) = text.char_indices().nth(max_chars) {
        text.replace_range(end.., "…");
    }
    text
}

/// Returns the start of a flow or transaction id.
pub(crate) fn short_id(id: impl Display) -> String {
    truncate(id, 8)
}

/// Returns the relative URL of a page. Parameters with an empty value are left out.
pub(crate) fn url(page: &str, parameters: &[(&str, &str)]) -> String {
    let parameters = parameters.iter().filter(|(_, value)| !value.is_empty());
    let mut query = form_urlencoded::Serializer::new(String::new());
    match query.extend_pairs(parameters).finish().as_str() {
        "" => page.to_owned(),
        query => format!("{page}?{query}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digits_are_grouped_before_the_decimal_point() {
        let grouped = ["", "999", "-100", "1000", "-1234567.8912"].map(number);
        assert_eq!(grouped, ["", "999", "-100", "1,000", "-1,234,567.8912"]);
    }

    #[test]
    fn truncation_counts_characters() {
        assert_eq!([truncate("äöü", 2), truncate("äöü", 3)], ["äö…", "äöü"]);
    }
}
