//! Calendar periods in HOCON syntax, such as `100d` or `6m`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use quorate_ledger::Timestamp;
use time::{Date, Month, OffsetDateTime};

const MICROS_PER_DAY: i64 = 86_400_000_000;

/// The longest allowed retention period in days (100 years).
const MAX_DAYS: u32 = 36_525;

/// A number of days or calendar months.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Period {
    /// A number of 24-hour days.
    Days(u32),
    /// A number of calendar months, which vary in length.
    Months(u32),
}

/// An error returned for a string that is not a valid period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "is not a valid period; use a positive integer and one of the units d (days), w (weeks), \
     m (months) or y (years), such as 100d, up to 100 years"
)]
pub struct PeriodError;

impl FromStr for Period {
    type Err = PeriodError;

    fn from_str(text: &str) -> Result<Self, PeriodError> {
        let text = text.trim();
        let end = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
        let (number, unit) = text.split_at(end);
        let number: u32 = number.parse().map_err(|_| PeriodError)?;
        let (factor, max, constructor): (u32, u32, fn(u32) -> Self) = match unit.trim_start() {
            "" | "d" | "day" | "days" => (1, MAX_DAYS, Self::Days),
            "w" | "week" | "weeks" => (7, MAX_DAYS, Self::Days),
            "m" | "mo" | "month" | "months" => (1, 1_200, Self::Months),
            "y" | "year" | "years" => (12, 1_200, Self::Months),
            _ => return Err(PeriodError),
        };
        match number.checked_mul(factor) {
            Some(count @ 1..) if count <= max => Ok(constructor(count)),
            _ => Err(PeriodError),
        }
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Days(days) => write!(f, "{days}d"),
            Self::Months(months) => write!(f, "{months}m"),
        }
    }
}

impl Period {
    /// Returns `time` minus this period. If the resulting month is too short for the day of the
    /// month, its last day is used.
    pub fn before(self, time: Timestamp) -> Timestamp {
        match self {
            Self::Days(days) => time - Duration::from_secs(u64::from(days) * 86_400),
            Self::Months(months) => months_before(time, months)
                // Saturate if the date is outside the calendar's range.
                .unwrap_or(Timestamp::from_micros(i64::MIN)),
        }
    }
}

fn months_before(time: Timestamp, months: u32) -> Option<Timestamp> {
    let moment = OffsetDateTime::from_unix_timestamp(time.as_seconds()).ok()?;
    let date = moment.date();
    let count = i64::from(date.year()) * 12 + i64::from(u8::from(date.month())) - 1;
    let count = count - i64::from(months);
    let year = i32::try_from(count.div_euclid(12)).ok()?;
    let month = Month::try_from(count.rem_euclid(12) as u8 + 1).ok()?;
    let day = date.day().min(month.length(year));
    let then = Date::from_calendar_date(year, month, day).ok()?;
    let days = i64::from(date.to_julian_day() - then.to_julian_day());
    let micros = time.as_micros().checked_sub(days * MICROS_PER_DAY)?;
    Some(Timestamp::from_micros(micros))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn periods_use_calendar_days_and_months() {
        let now: Timestamp = "2026-03-31T10:11:12.131415Z".parse().unwrap();
        for (text, then) in [
            ("100d", "2025-12-21T10:11:12.131415Z"),
            ("7", "2026-03-24T10:11:12.131415Z"),
            ("2 weeks", "2026-03-17T10:11:12.131415Z"),
            ("1m", "2026-02-28T10:11:12.131415Z"),
            ("15 months", "2024-12-31T10:11:12.131415Z"),
            ("2y", "2024-03-31T10:11:12.131415Z"),
        ] {
            let period: Period = text.parse().unwrap();
            assert_eq!(period.before(now), then.parse().unwrap(), "{text}");
        }
        for text in ["", "d", "0d", "-1d", "1.5d", "1h", "101y", "99999999999d", "5 d d"] {
            assert_eq!(text.parse::<Period>(), Err(PeriodError), "{text}");
        }
    }

    proptest! {
        #[test]
        fn period_round_trips_and_subtracts(
            count in 1..=1_200_u32,
            months: bool,
            now in 0..10_000_000_000_i64,
        ) {
            let period = if months { Period::Months(count) } else { Period::Days(count) };
            prop_assert_eq!(period.to_string().parse(), Ok(period));
            let now = Timestamp::from_seconds(now);
            let then = period.before(now);
            let days = now.since(then).as_secs() / 86_400;
            let (min, max) = if months { (28, 31) } else { (1, 1) };
            prop_assert!((u64::from(count) * min..=u64::from(count) * max).contains(&days));
            prop_assert!(Period::before(period, Timestamp::from_micros(i64::MIN)) <= then);
        }
    }
}
