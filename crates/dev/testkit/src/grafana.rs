//! Grafana's boards, as they lie in `deploy/grafana`.

use std::collections::BTreeSet;

/// The metrics that a board asks for, by the names under which they are registered. A query about a metric that nobody
/// has shows an empty panel, and no error.
///
/// # Panics
/// If a query does not say of which job it wants a metric: that is how they are found.
pub fn metrics_of(board: &str) -> BTreeSet<&str> {
    let mut before: Vec<&str> = board.split("{job=~").collect();
    before.pop();
    let queries = board.matches("\"expr\":").count();
    assert!(
        queries > 0 && before.len() >= queries,
        "of {queries} queries {} name a job",
        before.len()
    );
    let is_other = |letter: char| !letter.is_ascii_alphanumeric() && letter != '_';
    before
        .into_iter()
        .filter_map(|text| text.rsplit(is_other).next())
        // Of a histogram.
        .map(|name| name.strip_suffix("_bucket").unwrap_or(name))
        .collect()
}
