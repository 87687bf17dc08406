//! The maintenance schedule: a six-field cron expression, evaluated in UTC.
//!
//! The fields are seconds, minutes, hours, days of the month, months and days of the week. A field
//! is `*`, a number, a range `a-b`, or a comma-separated list of these. `*` and ranges may have a
//! step (`*/15`, `10-40/5`). Months and days of the week may be written as names (`JAN`, `MON`).
//!
//! As in cron, a day matches if either of the two day fields matches it. If one of those fields
//! starts with `*` or `?`, both must match.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use quorate_ledger::Timestamp;
use time::{Date, OffsetDateTime, Time};

/// The number of days searched for the next matching day. The longest possible gap is 40 years: 29
/// February on a given weekday, across a century year that is not a leap year.
const MAX_SEARCH_DAYS: u32 = 41 * 366;

/// The maximum number of windows checked for overlaps. This covers more than a week at one window
/// every ten seconds.
const MAX_WINDOWS: usize = 70_000;

/// The maximum number of overlaps that are reported individually.
pub const MAX_OVERLAPS: usize = 5;

/// The maximum length of a cron expression, in bytes.
const MAX_BYTES: usize = 1024;

/// A six-field cron expression that matches at least one time.
#[derive(Clone, PartialEq, Eq)]
pub struct Schedule {
    text: String,
    seconds: NumberSet,
    minutes: NumberSet,
    hours: NumberSet,
    days: NumberSet,
    months: NumberSet,
    weekdays: NumberSet,
    /// Whether a day must match both the day-of-month and the day-of-week field.
    match_both_day_fields: bool,
}

/// A bit set of numbers below 64.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NumberSet(u64);

impl NumberSet {
    fn contains(self, number: u8) -> bool {
        self.0 >> number & 1 == 1
    }

    /// Returns the smallest member that is greater than or equal to `min`.
    fn first_at_least(self, min: u8) -> Option<u8> {
        let rest = self.0.checked_shr(u32::from(min)).unwrap_or(0);
        let next = u32::from(min) + rest.trailing_zeros();
        (rest != 0).then_some(next as u8)
    }
}

/// The name and allowed values of one cron field.
struct FieldSpec {
    name: &'static str,
    min: u8,
    max: u8,
    /// Symbolic names for the field's values, starting at `min`.
    names: &'static [&'static str],
}

const FIELDS: [FieldSpec; 6] = [
    FieldSpec::new("seconds", 0, 59, &[]),
    FieldSpec::new("minutes", 0, 59, &[]),
    FieldSpec::new("hours", 0, 23, &[]),
    FieldSpec::new("days of the month", 1, 31, &[]),
    FieldSpec::new(
        "months",
        1,
        12,
        &[
            "JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC",
        ],
    ),
    // As in cron, both 0 and 7 mean Sunday.
    FieldSpec::new(
        "days of the week",
        0,
        7,
        &["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"],
    ),
];

/// An error returned for a string that is not a valid schedule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    /// The expression does not have six fields.
    #[error(
        "has {0} fields but must have 6: seconds, minutes, hours, days of the month, months, days of the week, as in \
         \"00 30 14,15 * * 5\""
    )]
    FieldCount(usize),
    /// One field of the expression is invalid.
    #[error("'{part}' in the {field} field {reason}")]
    InvalidField {
        /// The name of the invalid field.
        field: &'static str,
        /// The invalid list element within the field.
        part: String,
        /// The reason why the element is invalid.
        reason: String,
    },
    /// The expression matches no date, for example 30 February.
    #[error("never matches: none of its months has such a day")]
    NeverMatches,
    /// The expression exceeds the length limit.
    #[error("is longer than {MAX_BYTES} bytes")]
    TooLong,
}

impl FieldSpec {
    const fn new(name: &'static str, min: u8, max: u8, names: &'static [&'static str]) -> Self {
        Self {
            name,
            min,
            max,
            names,
        }
    }

    fn error(&self, part: &str, reason: impl Into<String>) -> ScheduleError {
        ScheduleError::InvalidField {
            field: self.name,
            part: part.to_owned(),
            reason: reason.into(),
        }
    }

    fn parse(&self, text: &str) -> Result<NumberSet, ScheduleError> {
        let mut bits = 0;
        for part in text.split(',') {
            let (range, step) = match part.split_once('/') {
                None => (part, None),
                Some((range, step)) => {
                    let step = step.parse::<u8>().ok().filter(|step| *step > 0);
                    let step = step.ok_or_else(|| {
                        self.error(
                            part,
                            "has an invalid step; put a positive number after the '/'",
                        )
                    })?;
                    (range, Some(step))
                }
            };
            let (first, last) = match (range, range.split_once('-')) {
                ("*" | "?", _) => (self.min, self.max),
                (_, Some((first, last))) => {
                    let endpoints = (self.number(part, first)?, self.number(part, last)?);
                    if endpoints.0 > endpoints.1 {
                        let reason = "is a descending range; split it in two, as in 22-23,0-2";
                        return Err(self.error(part, reason));
                    }
                    endpoints
                }
                (_, None) => {
                    let first = self.number(part, range)?;
                    if step.is_some() {
                        let reason = "has a step after a single number; use a range, as in 10-59/5";
                        return Err(self.error(part, reason));
                    }
                    (first, first)
                }
            };
            for number in (first..=last).step_by(usize::from(step.unwrap_or(1))) {
                bits |= 1_u64 << number;
            }
        }
        Ok(NumberSet(bits))
    }

    fn number(&self, part: &str, text: &str) -> Result<u8, ScheduleError> {
        let upper = text.to_ascii_uppercase();
        if let Some(index) = self.names.iter().position(|name| *name == upper) {
            return Ok(self.min + index as u8);
        }
        let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let number = text.parse::<u8>().ok().filter(|_| digits);
        number
            .filter(|number| (self.min..=self.max).contains(number))
            .ok_or_else(|| {
                let names = match (self.names.first(), self.names.last()) {
                    (Some(first), Some(last)) => format!(" or a name from {first} to {last}"),
                    _ => String::new(),
                };
                let (min, max) = (self.min, self.max);
                self.error(part, format!("is not a number from {min} to {max}{names}"))
            })
    }
}

impl FromStr for Schedule {
    type Err = ScheduleError;

    fn from_str(text: &str) -> Result<Self, ScheduleError> {
        if text.len() > MAX_BYTES {
            return Err(ScheduleError::TooLong);
        }
        let fields: Vec<&str> = text.split_ascii_whitespace().collect();
        let Ok([seconds, minutes, hours, days, months, weekdays]) =
            <[&str; 6]>::try_from(fields.as_slice())
        else {
            return Err(ScheduleError::FieldCount(fields.len()));
        };
        let is_wildcard = |field: &str| field.starts_with(['*', '?']);
        let match_both_day_fields = is_wildcard(days) || is_wildcard(weekdays);
        let mut of_week = FIELDS[5].parse(weekdays)?;
        // Normalise Sunday from 7 to 0.
        of_week.0 = of_week.0 & 0x7f | of_week.0 >> 7;
        let schedule = Self {
            text: fields.join(" "),
            seconds: FIELDS[0].parse(seconds)?,
            minutes: FIELDS[1].parse(minutes)?,
            hours: FIELDS[2].parse(hours)?,
            days: FIELDS[3].parse(days)?,
            months: FIELDS[4].parse(months)?,
            weekdays: of_week,
            match_both_day_fields,
        };
        // A schedule that matches at all does so within any 41 years, so the starting point does
        // not matter.
        match schedule.next_after(Timestamp::EPOCH) {
            Some(_) => Ok(schedule),
            None => Err(ScheduleError::NeverMatches),
        }
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl fmt::Debug for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Schedule({})", self.text)
    }
}

/// Two consecutive maintenance windows, where the second starts before the first is expected to
/// finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Overlap {
    /// The start time of the first window.
    pub first: Timestamp,
    /// The start time of the second window.
    pub second: Timestamp,
}

impl Schedule {
    /// Returns the first matching time after `time`. Returns `None` only at the end of the
    /// calendar's range.
    pub fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        let second = time.as_seconds().checked_add(1)?;
        let start = OffsetDateTime::from_unix_timestamp(second).ok()?;
        let (mut date, mut since) = (start.date(), start.time());
        for _ in 0..MAX_SEARCH_DAYS {
            if self.matches_day(date)
                && let Some(due) = self.time_of_day(since)
            {
                let due = OffsetDateTime::new_utc(date, due).unix_timestamp();
                return Some(Timestamp::from_seconds(due));
            }
            date = date.next_day()?;
            since = Time::MIDNIGHT;
        }
        None
    }

    /// Returns, in order, the matching times after `time`, up to and including `last`.
    pub fn between(
        &self,
        time: Timestamp,
        last: Timestamp,
    ) -> impl Iterator<Item = Timestamp> + '_ {
        std::iter::successors(self.next_after(time), |due| self.next_after(*due))
            .take_while(move |due| *due <= last)
    }

    /// Finds overlaps among windows of length `duration` that start after `time`, up to and
    /// including `last`.
    ///
    /// Returns the first [`MAX_OVERLAPS`] overlaps and the total count.
    pub fn overlaps(
        &self,
        time: Timestamp,
        last: Timestamp,
        duration: Duration,
    ) -> (Vec<Overlap>, usize) {
        let (mut overlaps, mut count) = (Vec::new(), 0);
        let mut previous: Option<Timestamp> = None;
        for second in self.between(time, last).take(MAX_WINDOWS) {
            if let Some(first) = previous
                && second < first + duration
            {
                count += 1;
                if overlaps.len() < MAX_OVERLAPS {
                    overlaps.push(Overlap { first, second });
                }
            }
            previous = Some(second);
        }
        (overlaps, count)
    }

    fn matches_day(&self, date: Date) -> bool {
        let of_month = self.days.contains(date.day());
        let of_week = self
            .weekdays
            .contains(date.weekday().number_days_from_sunday());
        self.months.contains(u8::from(date.month()))
            && if self.match_both_day_fields {
                of_month && of_week
            } else {
                of_month || of_week
            }
    }

    /// Returns the first matching time of day at or after `since`.
    fn time_of_day(&self, since: Time) -> Option<Time> {
        let (mut hour, mut minute, mut second) = since.as_hms();
        loop {
            let due = self.hours.first_at_least(hour)?;
            if due > hour {
                (hour, minute, second) = (due, 0, 0);
            }
            let Some(due) = self.minutes.first_at_least(minute) else {
                (hour, minute, second) = (hour + 1, 0, 0);
                continue;
            };
            if due > minute {
                (minute, second) = (due, 0);
            }
            let Some(due) = self.seconds.first_at_least(second) else {
                (minute, second) = (minute + 1, 0);
                continue;
            };
            return Time::from_hms(hour, minute, due).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    fn schedule(text: &str) -> Schedule {
        text.parse()
            .unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    #[test]
    fn next_time_follows_cron_rules() {
        for (text, after, due) in [
            // 14:30 and 15:30 on Fridays.
            (
                "00 30 14,15 * * 5",
                "2026-11-20T14:30:00Z",
                "2026-11-20T15:30:00Z",
            ),
            (
                "00 30 14,15 * * 5",
                "2026-11-20T15:30:00Z",
                "2026-11-27T14:30:00Z",
            ),
            (
                "00 30 14,15 * * FRI",
                "2026-11-16T00:00:00Z",
                "2026-11-20T14:30:00Z",
            ),
            // The next time is strictly later than the given time, even if only by a fraction of a
            // second.
            (
                "0 0 0 * * *",
                "2026-12-31T23:59:59.999999Z",
                "2027-01-01T00:00:00Z",
            ),
            (
                "0 0 0 * * *",
                "2027-01-01T00:00:00Z",
                "2027-01-02T00:00:00Z",
            ),
            (
                "*/20 * * * * *",
                "2026-01-01T00:00:40Z",
                "2026-01-01T00:01:00Z",
            ),
            (
                "5 10-40/15 3 1 jan-mar ?",
                "2026-01-01T03:40:05Z",
                "2026-02-01T03:10:05Z",
            ),
            (
                "0 0 12 29 2 *",
                "2026-01-01T00:00:00Z",
                "2028-02-29T12:00:00Z",
            ),
            (
                "0 0 12 29 2 *",
                "2096-03-01T00:00:00Z",
                "2104-02-29T12:00:00Z",
            ),
            // Either day field may match, unless one starts with `*`. Then both must match.
            (
                "0 0 0 13 * 5",
                "2026-11-14T00:00:00Z",
                "2026-11-20T00:00:00Z",
            ),
            (
                "0 0 0 13 * */5",
                "2026-11-01T00:00:00Z",
                "2026-11-13T00:00:00Z",
            ),
            (
                "0 0 0 * * 7",
                "2026-11-20T00:00:00Z",
                "2026-11-22T00:00:00Z",
            ),
            (
                "0 0 0 * * 0",
                "2026-11-20T00:00:00Z",
                "2026-11-22T00:00:00Z",
            ),
            (
                "59 59 23 31 12 *",
                "1969-12-31T23:59:58Z",
                "1969-12-31T23:59:59Z",
            ),
        ] {
            assert_eq!(
                schedule(text).next_after(at(after)),
                Some(at(due)),
                "{text}"
            );
        }
        assert_eq!(schedule(" 0  0 0 * * 1 ").to_string(), "0 0 0 * * 1");
        assert_eq!(schedule("0 0 0 * * *").next_after(Timestamp::MAX), None);
    }

    #[test]
    fn parse_error_names_field() {
        for (text, expected) in [
            ("", "has 0 fields"),
            ("30 14 * * 5", "has 5 fields"),
            ("0 30 14 * * 5 root", "has 7 fields"),
            (
                "60 * * * * *",
                "'60' in the seconds field is not a number from 0 to 59",
            ),
            ("0 * 24 * * *", "hours"),
            (
                "0 * * 0 * *",
                "days of the month field is not a number from 1 to 31",
            ),
            (
                "0 * * * 13 *",
                "months field is not a number from 1 to 12 or a name from JAN to DEC",
            ),
            ("0 * * * * 8", "days of the week"),
            ("0 * * * * MO", "'MO'"),
            ("0 1, * * * *", "'' in the minutes field"),
            ("0 -1 * * * *", "'-1'"),
            ("0 +1 * * * *", "'+1'"),
            ("0 * 22-2 * * *", "descending range"),
            ("0 */0 * * * *", "step"),
            ("0 */x * * * *", "step"),
            ("0 5/10 * * * *", "range"),
            ("0 0 0 30 2 *", "never matches"),
            ("0 0 0 31 4,6,9,11 *", "never matches"),
        ] {
            let error = text.parse::<Schedule>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
        let long = format!("0 0 0 {}1 * *", "1,".repeat(2_000));
        assert_eq!(long.parse::<Schedule>(), Err(ScheduleError::TooLong));
    }

    #[test]
    fn overlapping_windows_are_found() {
        let week = Duration::from_secs(7 * 86_400);
        let now = at("2026-11-16T00:00:00Z");
        let twice = schedule("0 0,5 2 * * *");
        let (overlaps, count) = twice.overlaps(now, now + week, Duration::from_secs(301));
        assert_eq!((overlaps.len(), count), (MAX_OVERLAPS, 7));
        assert_eq!(overlaps[0].first, at("2026-11-16T02:00:00Z"));
        assert_eq!(overlaps[0].second, at("2026-11-16T02:05:00Z"));
        // A window that starts exactly when the previous one finishes does not overlap it.
        let (_, count) = twice.overlaps(now, now + week, Duration::from_secs(300));
        assert_eq!(count, 0);
        let (_, count) = schedule("* * * * * *").overlaps(now, now + week, week);
        assert_eq!(count, MAX_WINDOWS - 1);
    }

    /// Generates a valid cron field with values from `min` to `max`.
    fn field(min: u8, max: u8) -> impl Strategy<Value = String> {
        let number = move || min..=max;
        let part = prop_oneof![
            3 => Just("*".to_owned()),
            1 => (1..=max).prop_map(|step| format!("*/{step}")),
            3 => number().prop_map(|number| number.to_string()),
            2 => (number(), number(), 1..=5_u8).prop_map(|(a, b, step)| {
                format!("{}-{}/{step}", a.min(b), a.max(b))
            }),
        ];
        proptest::collection::vec(part, 1..=3).prop_map(|parts| parts.join(","))
    }

    fn any_schedule() -> impl Strategy<Value = String> {
        let fields = (
            field(0, 59),
            field(0, 59),
            field(0, 23),
            field(1, 28),
            field(1, 12),
            field(0, 7),
        );
        fields.prop_map(|(a, b, c, d, e, f)| format!("{a} {b} {c} {d} {e} {f}"))
    }

    /// Returns whether a cron field matches `number`. This is an independent reference
    /// implementation.
    fn names(field: &str, min: u32, max: u32, number: u32) -> bool {
        field.split(',').any(|part| {
            let (range, step) = part.split_once('/').unwrap_or((part, "1"));
            let (first, last) = match range.split_once('-') {
                Some((first, last)) => (first.parse().unwrap(), last.parse().unwrap()),
                None if range == "*" => (min, max),
                None => (range.parse().unwrap(), range.parse().unwrap()),
            };
            let step: u32 = step.parse().unwrap();
            number >= first && number <= last && (number - first).is_multiple_of(step)
        })
    }

    /// Returns whether the cron expression matches `time`, by checking each field directly.
    fn is_due(text: &str, time: Timestamp) -> bool {
        let fields: Vec<&str> = text.split(' ').collect();
        let moment = OffsetDateTime::from_unix_timestamp(time.as_seconds()).unwrap();
        let weekday = u32::from(moment.weekday().number_days_from_sunday());
        let of_month = names(fields[3], 1, 31, moment.day().into());
        let of_week = names(fields[5], 0, 7, weekday) || weekday == 0 && names(fields[5], 0, 7, 7);
        let day = if fields[3].starts_with('*') || fields[5].starts_with('*') {
            of_month && of_week
        } else {
            of_month || of_week
        };
        day && names(fields[0], 0, 59, moment.second().into())
            && names(fields[1], 0, 59, moment.minute().into())
            && names(fields[2], 0, 23, moment.hour().into())
            && names(fields[4], 1, 12, u8::from(moment.month()).into())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn next_after_returns_earliest_match(
            text in any_schedule(),
            start in 0..4_000_000_000_i64,
        ) {
            let Ok(schedule) = text.parse::<Schedule>() else {
                // Every month has days 1 to 28, but a schedule that must match both day fields may
                // still match no date.
                return Err(TestCaseError::reject("never matches"));
            };
            let start = Timestamp::from_seconds(start);
            let next = schedule.next_after(start).unwrap();
            prop_assert!(next > start);
            prop_assert!(is_due(&text, next), "{text}: {next} is not due");
            // Check every second of the half hour at each end of the gap, and sample points in
            // between.
            let gap = i64::try_from(next.since(start).as_secs()).unwrap();
            let near = (1..1_800).flat_map(|second| [second, gap - second]);
            let between = (1..500).map(|step| gap / 500 * step);
            for second in near.chain(between).filter(|second| (1..gap).contains(second)) {
                let time = Timestamp::from_seconds(start.as_seconds() + second);
                prop_assert!(!is_due(&text, time), "{text}: {time} is due before {next}");
            }
        }

        #[test]
        fn parser_never_panics(text in "[-0-9*/,?A-Za-z ]{0,60}") {
            if let Ok(schedule) = text.parse::<Schedule>() {
                prop_assert!(schedule.next_after(Timestamp::from_seconds(1_800_000_000)).is_some());
            }
        }
    }
}
