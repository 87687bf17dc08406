//! Expiry warnings for the certificates of peers ([`ExpiryWatch`]) and of this orderer
//! ([`track_expiry`]).

use std::time::Duration;

use quorate_fabric::config::duration::GoDuration;
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::CertificateSummary;
use quorate_runtime::{Clock, Tasks};
use time::OffsetDateTime;

const LOG: &str = "orderer.common.server";
const HOUR: i64 = 60 * 60;
const DAY: i64 = 24 * HOUR;
const WEEK: i64 = 7 * DAY;

/// Logs when one of this orderer's certificates expires, and logs a warning one week before it
/// does.
///
/// `role` names the certificate in the log. Fabric's names are `enrollment`, `server TLS` and
/// `client TLS`. Quorate also tracks their CA certificates.
pub(crate) fn track_expiry(role: &'static str, not_after: UnixTime, clock: &Clock, tasks: &Tasks) {
    let remaining = not_after.0.saturating_sub(clock.now_seconds());
    let (info, warning) = expiry_messages(role, not_after.0, remaining);
    if let Some(info) = info {
        tracing::info!(target: LOG, "{info}");
    }
    if let Some(warning) = warning {
        tracing::warn!(target: LOG, "{warning}");
        return;
    }
    let clock = clock.clone();
    let shutdown = tasks.shutdown().clone();
    tasks.spawn(format!("track expiry of the {role} certificate"), async move {
        loop {
            let remaining = not_after.0.saturating_sub(clock.now_seconds());
            if remaining <= WEEK {
                tracing::warn!(target: LOG, "The {role} certificate will expire within one week");
                return;
            }
            // Sleep for at most a day, because the wall clock may be adjusted.
            let delay = u64::try_from(remaining.saturating_sub(WEEK).min(DAY)).unwrap_or(0);
            tokio::select! {
                () = shutdown.requested() => return,
                () = clock.sleep(Duration::from_secs(delay)) => {}
            }
        }
    });
}

/// Returns the info message and the warning for a certificate that expires in `remaining` seconds.
fn expiry_messages(role: &str, not_after: i64, remaining: i64) -> (Option<String>, Option<String>) {
    if remaining < 0 {
        return (None, Some(format!("The {role} certificate has expired")));
    }
    let end = OffsetDateTime::from_unix_timestamp(not_after).ok();
    let info = end.map(|end| {
        let date = end.date();
        let (hour, minute, second) = end.to_hms();
        let time = format!("{hour:02}:{minute:02}:{second:02}");
        format!("The {role} certificate will expire on {date} {time} +0000 UTC")
    });
    let days = remaining / DAY;
    let hours = remaining % DAY / HOUR;
    let warning = (remaining < WEEK)
        .then(|| format!("The {role} certificate expires within {days} days and {hours} hours"));
    (info, warning)
}

/// Minimum interval between two warnings that the certificate of a stream's peer will expire.
const WARNING_INTERVAL_SECONDS: i64 = 300;

/// Produces rate-limited expiry warnings for the peer certificate of one stream.
pub(super) struct ExpiryWatch {
    common_name: String,
    not_after: i64,
    threshold: i64,
    endpoint: String,
    last_warning: Option<i64>,
}

impl ExpiryWatch {
    /// Creates a tracker that starts warning `threshold` before a peer's certificate expires.
    pub(super) fn new(
        certificate: &CertificateSummary,
        endpoint: String,
        threshold: Duration,
    ) -> Self {
        Self {
            common_name: certificate.common_name.clone(),
            not_after: certificate.not_after.0,
            threshold: i64::try_from(threshold.as_secs()).unwrap_or(i64::MAX),
            endpoint,
            last_warning: None,
        }
    }

    /// Logs a warning if the certificate of a stream's peer expires soon, with a rate limit.
    pub(super) fn warn_if_due(&mut self, clock: &Clock, channel: &str) {
        if let Some(warning) = self.check(clock.now_seconds(), channel) {
            tracing::warn!(target: super::LOG, "{warning}");
        }
    }

    /// Returns the certificate expiry warning that is due at `now` (Unix time in seconds), if any.
    /// An empty `channel` stands for all channels.
    fn check(&mut self, now: i64, channel: &str) -> Option<String> {
        let remaining = self.not_after.saturating_sub(now);
        let recently_warned = self
            .last_warning
            .is_some_and(|last| now.saturating_sub(last) < WARNING_INTERVAL_SECONDS);
        if remaining > self.threshold || recently_warned {
            return None;
        }
        self.last_warning = Some(now);
        let sign = if remaining < 0 { "-" } else { "" };
        let channels = match channel {
            "" => "all channels".to_owned(),
            name => format!("channel {name}"),
        };
        Some(format!(
            "Certificate of {} from {} for {channels} expires in less than {sign}{}",
            self.common_name,
            self.endpoint,
            GoDuration::from(Duration::from_secs(remaining.unsigned_abs()))
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_certificate_messages_match_fabric() {
        let end = 1_910_610_480;
        let info = "The server TLS certificate will expire on 2030-07-18 13:08:00 +0000 UTC";
        let soon = "The server TLS certificate expires within 2 days and 12 hours";
        for (remaining, expected) in [
            (WEEK, (Some(info), None)),
            (2 * DAY + 12 * HOUR + 59, (Some(info), Some(soon))),
            (-1, (None, Some("The server TLS certificate has expired"))),
        ] {
            let (info, warning) = expiry_messages("server TLS", end, remaining);
            assert_eq!((info.as_deref(), warning.as_deref()), expected);
        }
    }

    #[tokio::test]
    async fn task_waits_until_one_week_before_expiry() {
        let tasks = Tasks::new("test");
        let (clock, clock_control) = Clock::manual(0);
        track_expiry("enrollment", UnixTime(WEEK + 10 * DAY), &clock, &tasks);
        assert_eq!(tasks.running().len(), 1);
        clock_control.set_wall_micros(10 * DAY * 1_000_000);
        clock_control.advance(Duration::from_secs(DAY.unsigned_abs()));
        while !tasks.running().is_empty() {
            tokio::task::yield_now().await;
        }
    }

    #[test]
    fn peer_warning_starts_at_threshold_and_is_rate_limited() {
        let certificate = CertificateSummary {
            public_key: Vec::new(),
            common_name: "orderer1".to_owned(),
            not_after: UnixTime(10 * WEEK),
        };
        let threshold = Duration::from_secs(WEEK.unsigned_abs());
        let mut watch = ExpiryWatch::new(&certificate, "127.0.0.1:7050".to_owned(), threshold);
        let prefix = "Certificate of orderer1 from 127.0.0.1:7050 for channel";
        assert_eq!(watch.check(9 * WEEK - 1, "c"), None);
        let expected = format!("{prefix} c expires in less than 168h0m0s");
        assert_eq!(watch.check(9 * WEEK, "c"), Some(expected));
        assert_eq!(watch.check(9 * WEEK + 299, "c"), None);
        assert!(watch.check(9 * WEEK + 300, "c").is_some());
        let expected = format!("{prefix} d expires in less than -5s");
        assert_eq!(watch.check(10 * WEEK + 5, "d"), Some(expected));
    }
}
