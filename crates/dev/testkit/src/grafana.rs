//! Inspects the Grafana dashboards in `deploy/grafana`.

use std::collections::BTreeSet;

/// Returns the registered names of the metrics that a dashboard queries. Tests use this because
/// Grafana shows an empty panel instead of an error for an unknown metric.
///
/// # Panics
/// Panics if a query has no `job` selector, which this function relies on to find metric names.
pub fn queried_metrics(dashboard: &str) -> BTreeSet<&str> {
    let mut prefixes: Vec<&str> = dashboard.split("{job=~").collect();
    prefixes.pop();
    let queries = dashboard.matches("\"expr\":").count();
    assert!(
        queries > 0 && prefixes.len() >= queries,
        "only {} of {queries} queries have a job selector",
        prefixes.len()
    );
    let is_separator = |character: char| !character.is_ascii_alphanumeric() && character != '_';
    prefixes
        .into_iter()
        .filter_map(|text| text.rsplit(is_separator).next())
        // A histogram is registered without the `_bucket` suffix.
        .map(|name| name.strip_suffix("_bucket").unwrap_or(name))
        .collect()
}
