//! Timestamps and time windows. This module never reads a clock, so callers supply the current
//! time.

use std::{
    fmt,
    io::{self, Read},
    ops::{Add, Sub},
    str::FromStr,
    time::Duration,
};

use ::time::{UtcDateTime, format_description::BorrowedFormatItem, macros::format_description};
use borsh::{BorshDeserialize, BorshSerialize};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{canonical, reference::serde_as_text};

const MICROS_PER_SECOND: i64 = 1_000_000;

/// The Gregorian calendar repeats every 400 years. A timestamp can be far outside the years that
/// the `time` crate supports, so it is shifted by whole cycles for conversion.
const CYCLE_YEARS: i64 = 400;
const CYCLE_SECONDS: i64 = 146_097 * 86_400;

const INPUT_FORMAT: &[BorrowedFormatItem<'_>] = format_description!(
    version = 2,
    "[year]-[month]-[day]T[hour]:[minute]:[second][optional [.[subsecond]]]"
);
const OUTPUT_AFTER_YEAR: &[BorrowedFormatItem<'_>] =
    format_description!("-[month]-[day]T[hour]:[minute]:[second]");

/// A point in time, in microseconds since 1970-01-01T00:00:00Z, ignoring leap seconds.
///
/// The text and JSON form is RFC 3339 in UTC with six decimal places, e.g.
/// `2026-01-31T09:30:00.000000Z`. Input may have any UTC offset, as in `2026-01-31T10:30:00+01:00`.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize, JsonSchema,
)]
#[schemars(with = "String", rename = "Time", extend("format" = "date-time"))]
pub struct Timestamp(i64);

impl Timestamp {
    /// The Unix epoch, 1970-01-01T00:00:00Z.
    pub const EPOCH: Self = Self(0);
    /// The latest representable time.
    pub const MAX: Self = Self(i64::MAX);

    /// Creates a timestamp from microseconds since the Unix epoch.
    pub const fn from_micros(micros: i64) -> Self {
        Self(micros)
    }

    /// Creates a timestamp from seconds since the Unix epoch, saturating on overflow.
    pub const fn from_seconds(seconds: i64) -> Self {
        Self(seconds.saturating_mul(MICROS_PER_SECOND))
    }

    /// Returns the number of microseconds since the Unix epoch.
    pub const fn as_micros(self) -> i64 {
        self.0
    }

    /// Returns the number of whole seconds since the Unix epoch, rounded down. Certificates use
    /// this unit.
    pub const fn as_seconds(self) -> i64 {
        self.0.div_euclid(MICROS_PER_SECOND)
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub fn since(self, earlier: Self) -> Duration {
        let micros = i128::from(self.0) - i128::from(earlier.0);
        // A non-negative difference of two i64 values fits in a u64.
        Duration::from_micros(u64::try_from(micros).unwrap_or(0))
    }
}

/// Adds a duration, saturating at the latest representable time.
impl Add<Duration> for Timestamp {
    type Output = Self;
    fn add(self, duration: Duration) -> Self {
        let micros = i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
        Self(self.0.saturating_add(micros))
    }
}

/// Subtracts a duration, saturating at the earliest representable time.
impl Sub<Duration> for Timestamp {
    type Output = Self;
    fn sub(self, duration: Duration) -> Self {
        let micros = i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
        Self(self.0.saturating_sub(micros))
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.as_seconds();
        let micros = self.0.rem_euclid(MICROS_PER_SECOND);
        let shifted = UtcDateTime::from_unix_timestamp(seconds.rem_euclid(CYCLE_SECONDS));
        let shifted = shifted.map_err(|_| fmt::Error)?;
        let year = i64::from(shifted.year()) + seconds.div_euclid(CYCLE_SECONDS) * CYCLE_YEARS;
        let rest = shifted.format(OUTPUT_AFTER_YEAR).map_err(|_| fmt::Error)?;
        // ISO 8601 requires a sign for years outside 0..=9999.
        match year {
            0..=9999 => write!(f, "{year:04}{rest}.{micros:06}Z"),
            _ => write!(f, "{year:+07}{rest}.{micros:06}Z"),
        }
    }
}

impl fmt::Debug for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error returned when a string is not a valid timestamp.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid time {text:?}; expected RFC 3339 as in 2026-01-31T09:30:00Z or \
     2026-01-31T10:30:00+01:00, with at most six decimal places"
)]
pub struct TimestampError {
    text: String,
}

impl FromStr for Timestamp {
    type Err = TimestampError;

    fn from_str(text: &str) -> Result<Self, TimestampError> {
        parse(text).ok_or_else(|| TimestampError { text: text.chars().take(64).collect() })
    }
}

fn parse(text: &str) -> Option<Timestamp> {
    let (text, offset_seconds) = split_offset(text)?;
    let sign = usize::from(text.starts_with(['+', '-']));
    let year_digits = text[sign..].find('-')?;
    let (year, rest) = text.split_at(sign + year_digits);
    // The length limit rejects more than six decimal places, which would be lost.
    if !(4..=6).contains(&year_digits) || rest.len() > "-01-31T09:30:00.000000".len() {
        return None;
    }
    let year: i64 = year.parse().ok()?;
    let rest = rest.to_ascii_uppercase().replace(' ', "T");
    let shifted = format!("{:04}{rest}", year.rem_euclid(CYCLE_YEARS));
    let shifted = UtcDateTime::parse(&shifted, INPUT_FORMAT).ok()?;
    let seconds = shifted.unix_timestamp() + year.div_euclid(CYCLE_YEARS) * CYCLE_SECONDS;
    let seconds = seconds - offset_seconds;
    let micros =
        i128::from(seconds) * i128::from(MICROS_PER_SECOND) + i128::from(shifted.microsecond());
    Some(Timestamp(i64::try_from(micros).ok()?))
}

/// Splits a timestamp into the local time and its offset from UTC, in seconds.
fn split_offset(text: &str) -> Option<(&str, i64)> {
    if let Some(local) = text.strip_suffix(['Z', 'z']) {
        return Some((local, 0));
    }
    let (local, offset) = text.split_at_checked(text.len().checked_sub("+01:00".len())?)?;
    let (sign, offset) = match offset.split_at_checked(1)? {
        // An unescaped plus sign in the query string of a URL is decoded as a space.
        ("+" | " ", offset) => (1, offset),
        ("-", offset) => (-1, offset),
        _ => return None,
    };
    let offset = ::time::Time::parse(offset, format_description!("[hour]:[minute]")).ok()?;
    let minutes = i64::from(offset.hour()) * 60 + i64::from(offset.minute());
    Some((local, sign * minutes * 60))
}

serde_as_text!(Timestamp);

/// The period in which a transaction may be notarised. It has an inclusive start, an exclusive end,
/// or both.
#[derive(Clone, Copy, PartialEq, Eq, Debug, BorshSerialize, Serialize, Deserialize)]
#[serde(try_from = "UncheckedTimeWindow")]
pub struct TimeWindow {
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<Timestamp>,
}

/// A deserialised time window that has not been validated.
#[derive(BorshDeserialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct UncheckedTimeWindow {
    #[serde(default)]
    from: Option<Timestamp>,
    #[serde(default)]
    until: Option<Timestamp>,
}

/// The error returned for a time window that is empty or unbounded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TimeWindowError {
    /// The window has neither a start nor an end.
    #[error("a time window needs a start or an end")]
    Unbounded,
    /// The end of the window is not after its start.
    #[error("the time window from {from} until {until} is empty")]
    Empty {
        /// The inclusive start of the empty time window.
        from: Timestamp,
        /// The exclusive end of the empty time window, which is not after its start.
        until: Timestamp,
    },
}

impl TimeWindow {
    /// Creates a window from `from` (inclusive) to `until` (exclusive).
    pub fn between(from: Timestamp, until: Timestamp) -> Result<Self, TimeWindowError> {
        Self::new(Some(from), Some(until))
    }

    /// Creates a window that starts at `from` and has no end.
    pub fn from_time(from: Timestamp) -> Self {
        Self { from: Some(from), until: None }
    }

    /// Creates a window that has no start and ends before `until`.
    pub fn until_time(until: Timestamp) -> Self {
        Self { from: None, until: Some(until) }
    }

    /// Creates a window that extends `tolerance` to either side of `time`, for contracts that need
    /// the current time. The tolerance is at least one millisecond, so that the window is not
    /// empty.
    pub fn around(time: Timestamp, tolerance: Duration) -> Self {
        let tolerance = tolerance.max(Duration::from_millis(1));
        Self { from: Some(time - tolerance), until: Some(time + tolerance) }
    }

    /// Creates a window from an optional start and an optional end. At least one must be given, and
    /// the start must precede the end.
    pub fn new(from: Option<Timestamp>, until: Option<Timestamp>) -> Result<Self, TimeWindowError> {
        match (from, until) {
            (None, None) => Err(TimeWindowError::Unbounded),
            (Some(from), Some(until)) if from >= until => {
                Err(TimeWindowError::Empty { from, until })
            }
            _ => Ok(Self { from, until }),
        }
    }

    /// Returns the inclusive start of the window.
    pub fn from(&self) -> Option<Timestamp> {
        self.from
    }

    /// Returns the exclusive end of the window.
    pub fn until(&self) -> Option<Timestamp> {
        self.until
    }

    /// Returns true if `time` is inside the window.
    pub fn contains(&self, time: Timestamp) -> bool {
        self.from.is_none_or(|from| from <= time) && self.until.is_none_or(|until| time < until)
    }
}

impl TryFrom<UncheckedTimeWindow> for TimeWindow {
    type Error = TimeWindowError;
    fn try_from(window: UncheckedTimeWindow) -> Result<Self, TimeWindowError> {
        Self::new(window.from, window.until)
    }
}

impl BorshDeserialize for TimeWindow {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        UncheckedTimeWindow::deserialize_reader(reader)?.try_into().map_err(canonical::invalid_data)
    }
}

impl fmt::Display for TimeWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.from, self.until) {
            (Some(from), Some(until)) => write!(f, "from {from} until {until}"),
            (Some(from), None) => write!(f, "from {from}"),
            (None, Some(until)) => write!(f, "until {until}"),
            (None, None) => write!(f, "any time"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn timestamps_format_and_parse() {
        for (micros, text) in [
            (0, "1970-01-01T00:00:00.000000Z"),
            (-1, "1969-12-31T23:59:59.999999Z"),
            (951_782_400_000_000, "2000-02-29T00:00:00.000000Z"),
            (1_769_851_800_123_456, "2026-01-31T09:30:00.123456Z"),
            (253_402_300_799_000_000, "9999-12-31T23:59:59.000000Z"),
            (253_402_300_800_000_000, "+010000-01-01T00:00:00.000000Z"),
            (-62_167_219_200_000_001, "-000001-12-31T23:59:59.999999Z"),
            (i64::MAX, "+294247-01-10T04:00:54.775807Z"),
            (i64::MIN, "-290308-12-21T19:59:05.224192Z"),
        ] {
            assert_eq!(Timestamp::from_micros(micros).to_string(), text);
            assert_eq!(text.parse(), Ok(Timestamp::from_micros(micros)));
        }
        for (micros, text) in [
            (500_000, "1970-01-01T00:00:00.5Z"),
            (0, "1970-01-01t00:00:00z"),
            (0, "+1970-01-01 00:00:00Z"),
            (0, "1970-01-01T00:00:00+00:00"),
            (0, "1970-01-01T00:00:00-00:00"),
            (0, "1970-01-01T05:45:00+05:45"),
            (0, "1970-01-01T01:00:00 01:00"),
            (0, "1970-01-01T23:59:00+23:59"),
            (1, "1969-12-31T23:30:00.000001-00:30"),
            (i64::MAX, "+294247-01-10T05:00:54.775807+01:00"),
        ] {
            assert_eq!(text.parse(), Ok(Timestamp::from_micros(micros)));
        }
        for invalid in [
            "",
            "Z",
            "2026-02-30T00:00:00Z",
            "2026-13-01T00:00:00Z",
            "2026-01-01T24:00:00Z",
            "2026-01-01T00:00:00",
            "2026-01-01T00:00:00+24:00",
            "2026-01-01T00:00:00+00:60",
            "2026-01-01T00:00:00+0100",
            "2026-01-01T00:00:00Z+01:00",
            "2026-01-01T00:00:00+01:00Z",
            "2026-01-01T00:00:00.1234567+01:00",
            "2026-01-01 10:00",
            "+294247-01-10T04:00:54.775807-00:01",
            "2026-01-01T00:00:00.Z",
            "2026-01-01T00:00:00.1234567Z",
            "2016-12-31T23:59:60Z",
            "2100-02-29T00:00:00Z",
            "+294247-01-10T04:00:54.775808Z",
            "é",
        ] {
            assert!(invalid.parse::<Timestamp>().is_err(), "{invalid}");
        }
    }

    proptest! {
        #[test]
        fn text_round_trips(micros: i64) {
            let time = Timestamp::from_micros(micros);
            prop_assert_eq!(time.to_string().parse::<Timestamp>(), Ok(time));
        }

        #[test]
        fn parsing_never_panics(text in "\\PC{0,40}") {
            let _ = text.parse::<Timestamp>();
        }
    }

    #[test]
    fn time_window_boundaries() {
        let at = Timestamp::from_seconds;
        let window = TimeWindow::between(at(10), at(20)).unwrap();
        assert!(window.contains(at(10)) && !window.contains(at(20)) && !window.contains(at(9)));
        assert!(TimeWindow::between(at(20), at(20)).is_err());
        assert!(TimeWindow::from_time(at(5)).contains(at(5)));
        assert!(serde_json::from_str::<TimeWindow>("{}").is_err());
        assert!(borsh::from_slice::<TimeWindow>(&[0, 0]).is_err());
        assert_eq!(at(5).since(at(9)), Duration::ZERO);
        assert_eq!(Timestamp::MAX + Duration::MAX, Timestamp::MAX);
    }
}
