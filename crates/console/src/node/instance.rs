//! How all pages show an instance: its label, and the tone of its role.

use std::collections::{BTreeMap, BTreeSet};

use quorate_rpc::api::{FailoverHistory, is_running};

use crate::format;

/// The maximum length of an instance's label.
const MAX_LABEL_CHARS: usize = 80;

/// Labels each instance with the first of these that is unique: its machine, its machine and the
/// last part of its directory, or its full name.
pub(super) fn labels(names: BTreeSet<&str>) -> BTreeMap<String, String> {
    let candidates = |name: &str| {
        let (machine, directory) = name.split_once(':').unwrap_or((name, ""));
        let last = directory.rsplit('/').next().unwrap_or_default();
        [machine.to_owned(), format!("{last} on {machine}")]
    };
    let mut uses = BTreeMap::<String, usize>::new();
    for candidate in names.iter().flat_map(|name| candidates(name)) {
        *uses.entry(candidate).or_default() += 1;
    }
    let label = |name: &str| {
        let unique = candidates(name).into_iter().find(|it| uses[it] == 1);
        let label = format::truncate(unique.as_deref().unwrap_or(name), MAX_LABEL_CHARS);
        (name.to_owned(), label)
    };
    names.into_iter().map(label).collect()
}

/// The maximum number of other consoles that a page offers when its instance stops responding.
const MAX_OTHER_CONSOLES: usize = 4;

/// Returns the label and the console's URL of the other instances that are running. A standby's web
/// port opens when it takes over.
pub(super) fn other_consoles(
    history: &FailoverHistory,
    is_on_web_port: bool,
) -> Vec<(String, String)> {
    let mut labels = labels(history.instances.iter().map(|it| it.instance.as_str()).collect());
    let others = history.instances.iter();
    let others =
        others.filter(|it| is_running(&it.role) && Some(&it.instance) != history.instance.as_ref());
    let links = others.filter_map(|it| {
        let url = it.web_url.as_ref().filter(|_| is_on_web_port).or(it.operations_url.as_ref())?;
        let is_http = url.starts_with("http://") || url.starts_with("https://");
        labels.remove(&it.instance).zip(is_http.then(|| url.clone()))
    });
    links.take(MAX_OTHER_CONSOLES).collect()
}

pub(super) fn role_tone(role: &str) -> &'static str {
    match role {
        "active" => "ok",
        "standby" | "read-only" => "info",
        "down" | "quarantined" => "bad",
        _ => "warn",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_on_one_machine_get_different_labels() {
        let names = ["a:/node", "b:/east/node", "b:/spare", "b:/west/node"];
        let found = Vec::from_iter(labels(BTreeSet::from(names)).into_values());
        assert_eq!(found, ["a", "b:/east/node", "spare on b", "b:/west/node"]);
    }
}
