//! Finds the metrics that the Grafana dashboards and Prometheus alert rules in `deploy/` query.
//!
//! Tests compare them with the exported metrics, because a query for an unknown metric is not an
//! error: the panel stays empty, and the alert never fires.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The files that query the metrics of nodes and notaries.
pub const NODE_FILES: &[&str] = &[
    "grafana/quorate-nodes.json",
    "prometheus/rules/common.yaml",
    "prometheus/rules/nodes.yaml",
    "prometheus/rules/notaries.yaml",
];

/// The files that query the metrics of floats and bridges.
pub const FIREWALL_FILES: &[&str] =
    &["prometheus/rules/common.yaml", "prometheus/rules/firewalls.yaml"];

/// The files that query the metrics of orderers.
pub const ORDERER_FILES: &[&str] = &[
    "grafana/quorate-orderers.json",
    "prometheus/rules/common.yaml",
    "prometheus/rules/orderers.yaml",
];

/// Returns the registered names of the metrics that `files`, relative to `deploy/`, query.
///
/// # Panics
/// Panics if a file cannot be read or queries no metric.
pub fn queried_metrics(files: &[&str]) -> BTreeSet<String> {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy");
    let mut names = BTreeSet::new();
    for file in files {
        let text = fs::read_to_string(deploy.join(file)).expect("the file is in deploy/");
        let found = metric_names(&queries(&text));
        assert!(!found.is_empty(), "{file} queries no metric");
        names.extend(found);
    }
    names
}

/// Joins the lines of a JSON or YAML file that belong to an `expr` or `query` key.
fn queries(text: &str) -> String {
    let mut key_indent = None;
    let lines = text.lines().filter(|line| {
        let content = line.trim_start();
        let indent = line.len() - content.len();
        if key_indent.is_none_or(|key_indent| indent <= key_indent) {
            let keys = ["expr:", "\"expr\":", "\"query\":"];
            let is_query = keys.iter().any(|key| content.starts_with(key));
            key_indent = is_query.then_some(indent);
        }
        key_indent.is_some()
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns the words with an underscore, except for functions, label matchers and ranges.
fn metric_names(queries: &str) -> BTreeSet<String> {
    let is_separator = |character: char| !character.is_ascii_alphanumeric() && character != '_';
    queries
        .replace(" (", "(")
        .split(['{', '}', '[', ']'])
        .step_by(2)
        .flat_map(|text| text.split_inclusive(is_separator))
        .filter(|word| word.contains('_') && !word.ends_with('('))
        .map(|word| word.trim_end_matches(is_separator))
        // A histogram is registered without the `_bucket` suffix.
        .map(|name| name.strip_suffix("_bucket").unwrap_or(name).to_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_metrics_in_queries_are_found() {
        let text = r#"
            "expr": "rate(metric_a_bucket{some_label=~\"$job\"}[$__rate_interval])",
            "query": "label_values(metric_b, job)",
            expr: |
              metric_c
              - on (job) group_right () metric_d
            annotations:
              runbook_url: no_metric
        "#;
        let found = Vec::from_iter(metric_names(&queries(text)));
        assert_eq!(found, ["metric_a", "metric_b", "metric_c", "metric_d"]);
    }
}
