//! An injectable time source.
//!
//! A [`Clock`] provides wall-clock time (for timestamps), monotonic time (for intervals) and
//! sleeping. Lease decisions do not use it, because they rely on the database's clock. Tests use
//! [`Clock::manual`], which moves only when the test advances it.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::simulation::{self, System};

/// A source of wall-clock and monotonic time. Cheap to clone.
#[derive(Clone)]
pub struct Clock(Source);

#[derive(Clone)]
enum Source {
    System { origin: Instant, simulated: Option<Arc<dyn System>> },
    Manual(watch::Receiver<ManualTime>),
}

#[derive(Clone, Copy)]
struct ManualTime {
    wall_micros: i64,
    monotonic: Duration,
}

impl Clock {
    /// Returns a clock that reads the operating system's time.
    pub fn system() -> Self {
        Self(Source::System { origin: Instant::now(), simulated: simulation::current() })
    }

    /// Creates a clock that stays at `wall_micros` (microseconds since the Unix epoch) until the
    /// returned [`ManualClock`] moves it.
    pub fn manual(wall_micros: i64) -> (Clock, ManualClock) {
        let (sender, receiver) =
            watch::channel(ManualTime { wall_micros, monotonic: Duration::ZERO });
        let clock = Clock(Source::Manual(receiver));
        (clock, ManualClock(Arc::new(sender)))
    }

    /// Returns the wall-clock time in microseconds since the Unix epoch. The value can jump
    /// forwards or backwards.
    pub fn now_micros(&self) -> i64 {
        match &self.0 {
            Source::System { simulated: Some(system), .. } => system.now_micros(),
            Source::System { .. } => match SystemTime::now().duration_since(UNIX_EPOCH) {
                Ok(after) => i64::try_from(after.as_micros()).unwrap_or(i64::MAX),
                Err(before) => {
                    i64::try_from(before.duration().as_micros()).map_or(i64::MIN, |micros| -micros)
                }
            },
            Source::Manual(manual_time) => manual_time.borrow().wall_micros,
        }
    }

    /// Returns the wall-clock time in whole seconds since the Unix epoch, the resolution that
    /// certificates use.
    pub fn now_seconds(&self) -> i64 {
        self.now_micros().div_euclid(1_000_000)
    }

    /// Returns the wall-clock time as an RFC 3339 string in UTC.
    pub fn rfc3339(&self) -> String {
        OffsetDateTime::from_unix_timestamp_nanos(i128::from(self.now_micros()) * 1000)
            .ok()
            .and_then(|time| time.format(&Rfc3339).ok())
            .unwrap_or_default()
    }

    /// Returns the time elapsed since the clock was created. The value never decreases, and clones
    /// of a clock share its starting point.
    pub fn monotonic(&self) -> Duration {
        match &self.0 {
            Source::System { origin, .. } => origin.elapsed(),
            Source::Manual(manual_time) => manual_time.borrow().monotonic,
        }
    }

    /// Waits for `duration` of monotonic time, measured from this call. Cancellation-safe. On a
    /// manual clock whose [`ManualClock`] has been dropped, a pending sleep never completes.
    pub fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + Send + 'static {
        let deadline = self.monotonic().saturating_add(duration);
        let source = self.0.clone();
        let system = matches!(source, Source::System { .. }).then(|| tokio::time::sleep(duration));
        async move {
            if let Some(sleep) = system {
                sleep.await;
            } else if let Source::Manual(mut manual_time) = source
                && manual_time.wait_for(|now| now.monotonic >= deadline).await.is_err()
            {
                std::future::pending::<()>().await;
            }
        }
    }
}

impl Default for Clock {
    fn default() -> Self {
        Self::system()
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.0 {
            Source::System { .. } => "system",
            Source::Manual(_) => "manual",
        };
        f.debug_struct("Clock")
            .field("source", &kind)
            .field("now_micros", &self.now_micros())
            .finish()
    }
}

/// The handle with which a test moves a manual [`Clock`].
#[derive(Clone)]
pub struct ManualClock(Arc<watch::Sender<ManualTime>>);

impl ManualClock {
    /// Advances both wall-clock and monotonic time, and wakes the sleeps whose deadline is reached.
    pub fn advance(&self, duration: Duration) {
        self.0.send_modify(|manual_time| {
            manual_time.monotonic = manual_time.monotonic.saturating_add(duration);
            let micros = i64::try_from(duration.as_micros()).unwrap_or(i64::MAX);
            manual_time.wall_micros = manual_time.wall_micros.saturating_add(micros);
        });
    }

    /// Sets the wall-clock time, to simulate an adjustment by an operator or NTP. Monotonic time
    /// does not change.
    pub fn set_wall_micros(&self, wall_micros: i64) {
        self.0.send_modify(|manual_time| manual_time.wall_micros = wall_micros);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn manual_clock_moves_only_when_advanced() {
        let (clock, controller) = Clock::manual(5_000_000);
        let sleeper = clock.clone();
        let mut sleep_future = Box::pin(sleeper.sleep(Duration::from_secs(10)));
        controller.advance(Duration::from_secs(9));
        let early = tokio::time::timeout(Duration::from_millis(5), &mut sleep_future).await;
        assert!(early.is_err());
        controller.set_wall_micros(-1);
        assert_eq!((clock.now_micros(), clock.now_seconds()), (-1, -1));
        assert_eq!(clock.monotonic(), Duration::from_secs(9));
        controller.advance(Duration::from_secs(1));
        sleep_future.await;
        assert_eq!(clock.now_micros(), 999_999);
    }

    #[test]
    fn system_clock_is_plausible_and_monotonic() {
        let clock = Clock::system();
        assert!(clock.now_seconds() > 1_750_000_000);
        let before = clock.monotonic();
        assert!(clock.clone().monotonic() >= before);
    }
}
