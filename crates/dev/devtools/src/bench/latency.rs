//! Summarises measured durations.

use std::time::Duration;

pub(super) fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

/// Returns the nearest-rank `quantile` (0 to 1) of the sorted durations, or zero if the slice is
/// empty.
pub(super) fn percentile(sorted: &[Duration], quantile: f64) -> Duration {
    let rank = (quantile * sorted.len() as f64).ceil() as usize;
    let value = sorted.get(rank.saturating_sub(1));
    value.copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentile_uses_nearest_rank() {
        let sorted: Vec<Duration> = (1..=200).map(Duration::from_millis).collect();
        for (quantile, expected) in [(0.0, 1), (0.5, 100), (0.99, 198), (1.0, 200)] {
            let expected = Duration::from_millis(expected);
            assert_eq!(percentile(&sorted, quantile), expected);
        }
        assert_eq!(percentile(&sorted[..1], 0.99), Duration::from_millis(1));
        assert_eq!(percentile(&[], 0.5), Duration::ZERO);
    }
}
