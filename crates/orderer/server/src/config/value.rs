//! Parsers for configuration values in the formats that Go and Fabric accept, and the rules for
//! showing a value in a message.

use std::time::Duration;

use quorate_fabric::config::duration::GoDuration;
use quorate_runtime::config::REDACTED;

/// The maximum length of a configuration value, in bytes. This is Linux's limit for a path.
const MAX_VALUE_BYTES: usize = 4096;

/// The maximum number of characters that a message quotes from the configuration.
const MAX_EXCERPT_CHARS: usize = 256;

/// An invalid configuration value. The message describes the expected format.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ValueError {
    #[error("is not a duration; use for example 5s, 250ms or 1m0s")]
    Duration,
    #[error("must not be negative")]
    Negative,
    #[error("is not a whole number from 0 to {max}")]
    Number { max: u64 },
    #[error("is not a size of at most {max} bytes; use for example 1048576, 512 KB or 1 MB")]
    Size { max: u64 },
    #[error("is neither true nor false")]
    Boolean,
    #[error("contains PEM data; put keys and certificates in files and specify the file names")]
    Pem,
    #[error("contains a control character")]
    ControlCharacter,
    #[error("is longer than {MAX_VALUE_BYTES} bytes")]
    TooLong,
}

/// Returns whether `text` contains PEM data, either plain or in Base64 as in a Kubernetes secret.
fn contains_pem(text: &str) -> bool {
    text.contains("-----BEGIN") || text.contains("LS0tLS1CRUdJT")
}

/// Checks that a value is safe to log. The components that use a path or an address quote it in
/// their errors.
pub(super) fn check_loggable(text: &str) -> Result<(), ValueError> {
    if contains_pem(text) {
        Err(ValueError::Pem)
    } else if text.contains(char::is_control) {
        Err(ValueError::ControlCharacter)
    } else if text.len() > MAX_VALUE_BYTES {
        Err(ValueError::TooLong)
    } else {
        Ok(())
    }
}

/// Returns `text` for use in a message: truncated, with control characters escaped, and redacted if
/// it contains PEM data.
pub(super) fn excerpt(text: &str) -> String {
    if contains_pem(text) {
        return REDACTED.to_owned();
    }
    let mut shown = String::new();
    let mut characters = text.chars();
    for character in characters.by_ref().take(MAX_EXCERPT_CHARS) {
        match character {
            '\'' | '"' => shown.push(character),
            _ => shown.extend(character.escape_debug()),
        }
    }
    if characters.next().is_some() {
        shown.push('…');
    }
    shown
}

/// Parses a duration in the format of Go's `time.ParseDuration` (`1m0s`, `250ms`, `1.5h`). As in
/// Fabric, an integer without a unit means nanoseconds. The returned flag is `true` if the value
/// was a non-zero integer without a unit.
pub(super) fn parse_duration(text: &str) -> Result<(Duration, bool), ValueError> {
    let trimmed = text.trim();
    if let Ok(nanos) = trimmed.parse::<u64>() {
        return Ok((Duration::from_nanos(nanos), nanos != 0));
    }
    if let Some(nanos) = parse_float(trimmed) {
        return Ok((Duration::from_nanos(nanos), nanos != 0));
    }
    if trimmed
        .strip_prefix('-')
        .is_some_and(|rest| rest.parse::<GoDuration>().is_ok() || parse_float(rest).is_some())
    {
        return Err(ValueError::Negative);
    }
    let duration = trimmed.parse().ok().and_then(GoDuration::to_std);
    Ok((duration.ok_or(ValueError::Duration)?, false))
}

/// Parses a non-negative number and drops its fraction, as Fabric does for an integer setting.
fn parse_float(text: &str) -> Option<u64> {
    let float = text.parse::<f64>().ok()?;
    (0.0..u64::MAX as f64).contains(&float).then_some(float as u64)
}

/// Parses an integer of at most `max`, like Go's `strconv.ParseInt` with base 0. An empty string
/// is zero. As in Fabric, booleans and fractions are converted.
pub(super) fn parse_number(text: &str, max: u64) -> Result<u64, ValueError> {
    let trimmed = text.trim();
    if trimmed.is_empty() {
        return Ok(0);
    }
    let magnitude = trimmed.strip_prefix(['+', '-']).unwrap_or(trimmed);
    let lower = magnitude.to_ascii_lowercase().replace('_', "");
    let (digits, base) = match lower.get(..2) {
        Some("0x") => (&lower[2..], 16),
        Some("0o") => (&lower[2..], 8),
        Some("0b") => (&lower[2..], 2),
        _ if lower.len() > 1 && lower.starts_with('0') => (&lower[1..], 8),
        _ => (lower.as_str(), 10),
    };
    let parsed = u64::from_str_radix(digits, base)
        .ok()
        .or_else(|| parse_float(&lower))
        .or_else(|| lower.parse::<bool>().ok().map(u64::from));
    match parsed {
        Some(1..) if trimmed.starts_with('-') => Err(ValueError::Negative),
        Some(parsed) if parsed <= max => Ok(parsed),
        _ => Err(ValueError::Number { max }),
    }
}

/// Parses a size of at most `max` bytes. Accepts a plain number or the case-insensitive suffixes
/// `k`, `m` and `g` (powers of 1024), each optionally followed by `b`.
pub(super) fn parse_size(text: &str, max: u64) -> Result<u64, ValueError> {
    let trimmed = text.trim();
    let digits = trimmed.find(|c: char| !c.is_ascii_digit()).unwrap_or(trimmed.len());
    let (count, unit) = trimmed.split_at(digits);
    let shift = match unit.trim_start().to_ascii_lowercase().as_str() {
        "k" | "kb" => 10,
        "m" | "mb" => 20,
        "g" | "gb" => 30,
        _ => {
            return parse_number(trimmed, max).map_err(|error| match error {
                ValueError::Negative => error,
                _ => ValueError::Size { max },
            });
        }
    };
    let count = count.parse::<u64>().ok();
    match count.and_then(|count| count.checked_mul(1 << shift)) {
        Some(bytes) if bytes <= max => Ok(bytes),
        _ => Err(ValueError::Size { max }),
    }
}

/// Parses a boolean in the formats of Go's `strconv.ParseBool` and YAML 1.1. An empty string is
/// `false`, and a number other than zero is `true`.
pub(super) fn parse_bool(text: &str) -> Result<bool, ValueError> {
    match text.trim().to_ascii_lowercase().as_str() {
        "1" | "t" | "true" | "y" | "yes" | "on" => Ok(true),
        "0" | "f" | "false" | "n" | "no" | "off" | "" => Ok(false),
        other => other.parse::<f64>().map(|number| number != 0.0).map_err(|_| ValueError::Boolean),
    }
}

/// Parses a list written as one string: either `[a, b]` or a single element. An empty string is an
/// empty list.
pub(super) fn parse_list(text: &str) -> Vec<String> {
    let trimmed = text.trim();
    let opened = trimmed.strip_prefix('[');
    match opened.and_then(|inner| inner.strip_suffix(']')) {
        Some(inner) => inner
            .split(',')
            .map(|element| element.trim().to_owned())
            .filter(|element| !element.is_empty())
            .collect(),
        None if trimmed.is_empty() => Vec::new(),
        None => vec![trimmed.to_owned()],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn durations_parse_as_in_go() {
        for (text, nanos) in [
            ("1m0s", 60_000_000_000),
            ("2h0m0s", 7_200_000_000_000),
            ("250ms", 250_000_000),
            ("0.1s", 100_000_000),
            ("1.5h", 5_400_000_000_000),
            (".5s", 500_000_000),
            ("1.s", 1_000_000_000),
            ("+3us", 3_000),
            ("3\u{b5}s", 3_000),
            ("642ms", 642_000_000),
            ("200000h", 720_000_000_000_000_000),
            ("0", 0),
        ] {
            assert_eq!(parse_duration(text), Ok((Duration::from_nanos(nanos), false)), "{text}");
        }
        assert_eq!(parse_duration("15"), Ok((Duration::from_nanos(15), true)));
        for invalid_text in ["", "s", "1d", "5 s", "1m 0s", "-5s", ".s", "1.2.3s", "9999999h", "٣s"]
        {
            assert!(parse_duration(invalid_text).is_err(), "{invalid_text}");
        }
    }

    #[test]
    fn sizes_parse_as_in_fabric() {
        let max = u64::from(u32::MAX);
        for (text, bytes) in [
            ("1 MB", 1 << 20),
            ("1mb", 1 << 20),
            ("512 K", 512 << 10),
            ("3g", 3 << 30),
            ("1048576", 1 << 20),
            ("", 0),
        ] {
            assert_eq!(parse_size(text, max), Ok(bytes), "{text}");
        }
        for invalid_text in ["4g", "1 TB", "MB", "1.5 MB", "-1", "99999999999999999999 MB"] {
            assert!(parse_size(invalid_text, max).is_err(), "{invalid_text}");
        }
    }

    #[test]
    fn numbers_booleans_and_lists_parse() {
        assert_eq!(parse_number("7050", 65535), Ok(7050));
        assert_eq!(parse_number("0x1b8a", 65535), Ok(7050));
        assert_eq!(parse_number("010", 65535), Ok(8));
        assert_eq!(parse_number("", 65535), Ok(0));
        for invalid_text in ["65536", "-1", "0x", "nan", "seven"] {
            assert!(parse_number(invalid_text, 65535).is_err(), "{invalid_text}");
        }
        assert_eq!(parse_bool("TRUE"), Ok(true));
        assert_eq!(parse_bool("off"), Ok(false));
        assert!(parse_bool("maybe").is_err());
        assert_eq!(parse_list("[tls/ca.crt,  b ]"), ["tls/ca.crt", "b"]);
        assert_eq!(parse_list("tls/ca.crt"), ["tls/ca.crt"]);
        assert!(parse_list("").is_empty() && parse_list("[]").is_empty());
    }

    proptest! {
        #[test]
        fn any_text_is_read_or_refused(text in "[0-9.+msuhnkKMB xob\\-]{0,12}|\\PC{0,10}") {
            let _ = parse_duration(&text);
            let _ = parse_size(&text, u64::MAX);
            let _ = parse_number(&text, 10);
            let _ = parse_list(&text);
        }
    }
}
