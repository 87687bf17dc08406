//! The maintenance schedule: a six-field cron expression, evaluated in UTC.
//!
//! The fields are seconds, minutes, hours, days of the month, months and days of the week. A field
//! is `*`, a number, a range `a-b`, or a comma-separated list of these. `*` and ranges may have a
//! step (`*/15`, `10-40/5`). Months and days of the week may be written as names (`JAN`, `MON`).
//!
//! As in cron, a day matches if either of the two day fields matches it. If one of those fields
//! starts with `*` or `?`, both must match.
//!
//! Parsing and searching are left to `croner`, without its extensions (`L`, `W`, `#` and `+`).

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use croner::parser::{CronParser, Seconds, Year};
use croner::{
    CivilDate, CivilDateTime, CivilTime, Cron, CronDateTime, CronError, Resolution, Weekday,
};
use quorate_ledger::Timestamp;
use time::{Date, Month, OffsetDateTime};

/// The start of the search that checks whether a cron schedule ever matches: 4950-01-01.
///
/// `croner` searches until the year 5000, so a late start keeps a failed search short. The longest
/// possible gap is 40 years: 29 February on a given weekday, across a century year that is not a
/// leap year.
const FIRST_MATCH_SEARCH_START: i64 = 94_039_747_200;

/// The maximum number of maintenance windows checked for overlaps. This covers more than a week at
/// one window every ten seconds.
const MAX_WINDOWS: usize = 70_000;

/// The maximum number of overlaps between maintenance windows that are reported individually.
const MAX_OVERLAPS: usize = 5;

/// The maximum length of a cron expression, in bytes.
const MAX_BYTES: usize = 1024;

/// The name and the allowed values of each field of a cron expression.
const FIELDS: [(&str, &str); 6] = [
    ("seconds", "0 to 59"),
    ("minutes", "0 to 59"),
    ("hours", "0 to 23"),
    ("days of the month", "1 to 31"),
    ("months", "1 to 12 or a name from JAN to DEC"),
    ("days of the week", "0 to 7 or a name from SUN to SAT"),
];

/// A six-field cron expression that matches at least one time.
#[derive(Clone, PartialEq, Eq)]
pub struct Schedule {
    text: String,
    cron: Box<Cron>,
}

/// An error returned for a string that is not a valid cron schedule for maintenance.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    /// The cron expression does not have six fields.
    #[error(
        "has {0} fields but must have 6: seconds, minutes, hours, days of the month, months, \
         days of the week, as in \"00 30 14,15 * * 5\""
    )]
    FieldCount(usize),
    /// One field of the cron expression is invalid.
    #[error(
        "'{part}' in the {field} field is not a number from {values}, a range or `*`; split a \
         descending range in two, as in 22-23,0-2, and put a positive step only after a range \
         or `*`, as in 10-59/5"
    )]
    InvalidField {
        /// The name of the invalid field of the cron expression.
        field: &'static str,
        /// The invalid list element within a comma-separated field of the cron expression.
        part: String,
        /// The values that the invalid cron field allows.
        values: &'static str,
    },
    /// The cron expression matches no date, for example 30 February.
    #[error("never matches: none of its months has such a day")]
    NeverMatches,
    /// The cron expression exceeds the length limit.
    #[error("is longer than {MAX_BYTES} bytes")]
    TooLong,
}

/// Rewrites a day-of-week range that starts at 0 to start at `SUN`.
///
/// `croner` reads a final `SUN` as 7 unless the range also starts with `SUN`, so `0-SUN` would
/// match every day instead of only Sundays.
fn name_leading_sunday(part: &str) -> String {
    match part.trim_start_matches('0').strip_prefix('-') {
        Some(last) if part.starts_with('0') => format!("SUN-{last}"),
        _ => part.to_owned(),
    }
}

/// Parses six cron fields. Returns `None` if they are invalid or use one of `croner`'s extensions.
fn parse(fields: [&str; 6]) -> Option<Cron> {
    let weekdays: Vec<_> = fields[5].split(',').map(name_leading_sunday).collect();
    let text = format!("{} {}", fields[..5].join(" "), weekdays.join(",")).replace('?', "*");
    // By default, `croner` does not count `*/2` as a wildcard in a day field.
    let match_both_day_fields =
        [fields[3], fields[5]].iter().any(|field| field.starts_with(['*', '?']));
    let parser = CronParser::builder()
        .seconds(Seconds::Required)
        .year(Year::Disallowed)
        .dom_and_dow(match_both_day_fields);
    let cron = parser.build().parse(&text).ok()?;
    let days = &cron.pattern.days;
    let weekdays = &cron.pattern.days_of_week;
    let is_extended = text.contains('+') || days.has_modifiers() || weekdays.has_modifiers();
    (!is_extended).then_some(cron)
}

/// Finds the invalid list element of a cron expression by parsing each one alone, because
/// `croner`'s errors do not name the field.
fn invalid_field(fields: [&str; 6]) -> Option<ScheduleError> {
    FIELDS.into_iter().enumerate().find_map(|(index, (field, values))| {
        let part = fields[index].split(',').find(|part| {
            let mut alone = ["*"; 6];
            alone[index] = part;
            parse(alone).is_none()
        })?;
        let part = part.to_owned();
        Some(ScheduleError::InvalidField { field, part, values })
    })
}

impl FromStr for Schedule {
    type Err = ScheduleError;

    fn from_str(text: &str) -> Result<Self, ScheduleError> {
        if text.len() > MAX_BYTES {
            return Err(ScheduleError::TooLong);
        }
        let fields: Vec<&str> = text.split_whitespace().collect();
        let fields = <[&str; 6]>::try_from(fields)
            .map_err(|fields| ScheduleError::FieldCount(fields.len()))?;
        let Some(cron) = parse(fields) else {
            return Err(invalid_field(fields).unwrap_or(ScheduleError::NeverMatches));
        };
        let schedule = Self { text: fields.join(" "), cron: Box::new(cron) };
        match schedule.next_after(Timestamp::from_seconds(FIRST_MATCH_SEARCH_START)) {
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

/// The start times of two consecutive maintenance windows, where the second starts before the first
/// is expected to finish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Overlap {
    pub(crate) first: Timestamp,
    pub(crate) second: Timestamp,
}

impl Schedule {
    /// Returns the schedule's first time after `time`. Returns `None` only outside the years 1 to
    /// 5000.
    pub(crate) fn next_after(&self, time: Timestamp) -> Option<Timestamp> {
        let start = Utc(OffsetDateTime::from_unix_timestamp(time.as_seconds()).ok()?);
        let Utc(due) = self.cron.find_next_occurrence(&start, false).ok()?;
        Some(Timestamp::from_seconds(due.unix_timestamp()))
    }

    /// Returns, in order, the schedule's times after `time`, up to and including `last`.
    pub(crate) fn between(
        &self,
        time: Timestamp,
        last: Timestamp,
    ) -> impl Iterator<Item = Timestamp> + '_ {
        std::iter::successors(self.next_after(time), |due| self.next_after(*due))
            .take_while(move |due| *due <= last)
    }

    /// Finds overlaps among maintenance windows of length `duration` that start after `time`, up to
    /// and including `last`.
    ///
    /// Returns the first [`MAX_OVERLAPS`] overlaps and the total count.
    pub(crate) fn overlaps(
        &self,
        time: Timestamp,
        last: Timestamp,
        duration: Duration,
    ) -> (Vec<Overlap>, usize) {
        let mut overlaps = Vec::new();
        let mut count = 0;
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
}

/// Lets `croner` calculate with the `time` crate, so that it needs neither `chrono` nor `jiff`.
#[derive(Clone)]
struct Utc(OffsetDateTime);

impl CronDateTime for Utc {
    fn to_civil(&self) -> CivilDateTime {
        let (year, month, day) = self.0.to_calendar_date();
        let (hour, minute, second) = self.0.time().as_hms();
        CivilDateTime::new(
            CivilDate::from_parts_unchecked(year, u8::from(month).into(), day.into()),
            CivilTime::from_parts_unchecked(hour.into(), minute.into(), second.into()),
        )
    }

    fn civil_weekday(&self) -> Weekday {
        Weekday::from_days_from_sunday(self.0.weekday().number_days_from_sunday().into())
    }

    fn resolve_civil(&self, at: CivilDateTime) -> Result<Resolution<Self>, CronError> {
        let resolve = || {
            let date = Date::from_calendar_date(
                at.year(),
                Month::try_from(at.month() as u8)?,
                at.day() as u8,
            )?;
            let time = date.with_hms(at.hour() as u8, at.minute() as u8, at.second() as u8)?;
            Ok(Resolution::Single(Self(time.assume_utc())))
        };
        resolve().map_err(|_: time::error::ComponentRange| CronError::InvalidDate)
    }

    fn checked_add_seconds(&self, seconds: i64) -> Option<Self> {
        self.0.checked_add(time::Duration::seconds(seconds)).map(Self)
    }

    fn cmp_instant(&self, other: &Self) -> Ordering {
        self.0.cmp(&other.0)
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
        text.parse().unwrap_or_else(|error| panic!("{text}: {error}"))
    }

    #[test]
    fn next_time_follows_cron_rules() {
        let check = |text: &str, after: &str, due: &str| {
            let [after, due] = [after, due].map(|time| at(&format!("{time}Z")));
            assert_eq!(schedule(text).next_after(after), Some(due), "{text}");
        };
        let fridays = "00 30 14,15 * * 5";
        check(fridays, "2026-11-20T14:30:00", "2026-11-20T15:30:00");
        check(fridays, "2026-11-20T15:30:00", "2026-11-27T14:30:00");
        let named = "00 30 14,15 * * FRI";
        check(named, "2026-11-16T00:00:00", "2026-11-20T14:30:00");
        // The next time is strictly later than the given time, if only by a fraction of a second.
        let daily = "0 0 0 * * *";
        check(daily, "2026-12-31T23:59:59.999999", "2027-01-01T00:00:00");
        check(daily, "2027-01-01T00:00:00", "2027-01-02T00:00:00");
        let stepped = "*/20 * * * * *";
        check(stepped, "2026-01-01T00:00:40", "2026-01-01T00:01:00");
        let ranges = "5 10-40/15 3 1 jan-mar ?";
        check(ranges, "2026-01-01T03:40:05", "2026-02-01T03:10:05");
        let leap_day = "0 0 12 29 2 *";
        check(leap_day, "2026-01-01T00:00:00", "2028-02-29T12:00:00");
        check(leap_day, "2096-03-01T00:00:00", "2104-02-29T12:00:00");
        let year_end = "59 59 23 31 12 *";
        check(year_end, "1969-12-31T23:59:58", "1969-12-31T23:59:59");
        for (text, after, due) in [
            // Either day field may match, unless one starts with `*`. Then both must match.
            ("0 0 0 13 * 5", "2026-11-14", "2026-11-20"),
            ("0 0 0 13 * */5", "2026-11-01", "2026-11-13"),
            ("0 0 0 */2 * 5", "2026-11-14", "2026-11-27"),
            // The longest gap: 29 February on a Sunday.
            ("0 0 0 29 2 */7", "2088-03-01", "2128-02-29"),
            ("0 0 0 * * 7", "2026-11-20", "2026-11-22"),
            ("0 0 0 * * 0", "2026-11-20", "2026-11-22"),
            // A range from Sunday to `SUN` is Sunday only, but `0-7` is the whole week.
            ("0 0 0 * * 0-SUN", "2026-11-20", "2026-11-22"),
            ("0 0 0 * * 3,00-sun/2", "2026-11-20", "2026-11-22"),
            ("0 0 0 * * SUN-SUN", "2026-11-20", "2026-11-22"),
            ("0 0 0 * * 0-7", "2026-11-20", "2026-11-21"),
        ] {
            let [after, due] = [after, due].map(|date| format!("{date}T00:00:00"));
            check(text, &after, &due);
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
            ("60 * * * * *", "'60' in the seconds field is not a number from 0 to 59"),
            ("0 * 24 * * *", "hours"),
            ("0 * * 0 * *", "days of the month field is not a number from 1 to 31"),
            ("0 * * * 13 *", "months field is not a number from 1 to 12 or a name from JAN to DEC"),
            ("0 * * * * 8", "days of the week"),
            ("0 * * * * MO", "'MO'"),
            ("0 1, * * * *", "'' in the minutes field"),
            ("0 -1 * * * *", "'-1'"),
            ("0 +1 * * * *", "'+1'"),
            ("0 * 22-2 * * *", "descending range"),
            ("0 */0 * * * *", "step"),
            ("0 */x * * * *", "step"),
            ("0 5/10 * * * *", "range"),
            ("0 */65536 * * * *", "step"),
            ("0 1-2/65535 * * * *", "step"),
            ("0 0 0 L * *", "'L' in the days of the month"),
            ("0 0 0 1,15W * *", "'15W'"),
            ("0 0 0 * * 5#2", "'5#2'"),
            ("0 0 0 1 * +5", "'+5'"),
            ("0 0 0 * ß€ *", "months"),
            ("@daily", "has 1 fields"),
            ("* * * 31 2 */2", "never matches"),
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
        let fields =
            (field(0, 59), field(0, 59), field(0, 23), field(1, 28), field(1, 12), field(0, 7));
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
        fn parser_never_panics(text in "([-0-9*/,?#+@LWa-zé]{1,5} |\\* |[0-9] ){6}|\\PC{0,60}") {
            if let Ok(schedule) = text.parse::<Schedule>() {
                prop_assert!(schedule.next_after(Timestamp::from_seconds(1_800_000_000)).is_some());
            }
        }
    }
}
