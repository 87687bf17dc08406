//! Renders the differences between two channel configurations as human-readable text.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use quorate_fabric::proto::common::Config;
use serde_json::{Map, Value};

use super::text;

/// Renders the differences between two configurations of a channel as an indented tree. `+` marks
/// additions, `-` marks removals, and `before -> after` marks changed values. Versions are omitted,
/// because they follow from the other changes. Returns an empty string if the configurations do not
/// differ.
#[must_use]
pub fn config_difference(before: &Config, after: &Config) -> String {
    let mut out = DiffWriter::default();
    let root = |config: &Config| super::config(config)["channel_group"].clone();
    out.group(0, &root(before), &root(after));
    out.text
}

#[derive(Default)]
struct DiffWriter {
    text: String,
}

impl DiffWriter {
    fn line(&mut self, depth: usize, text: &str) {
        let indent = 2 * depth;
        writeln!(self.text, "{:indent$}{text}", "").expect("writing to a String cannot fail");
    }

    /// Writes a heading and its body, or nothing if the body is empty.
    fn section(&mut self, depth: usize, heading: &str, write_body: impl FnOnce(&mut Self, usize)) {
        let mut inner = Self::default();
        write_body(&mut inner, depth + 1);
        if !inner.text.is_empty() {
            self.line(depth, heading);
            self.text.push_str(&inner.text);
        }
    }

    /// Writes the differences between two configuration groups, omitting the intermediate `values`,
    /// `policies` and `groups` levels.
    fn group(&mut self, depth: usize, before: &Value, after: &Value) {
        self.write_mod_policy(depth, before, after);
        for kind in ["values", "policies"] {
            for (name, before, after) in pairs(&before[kind], &after[kind]) {
                let key = content_key(kind);
                match (before, after) {
                    (Some(before), Some(after)) => self.section(depth, name, |out, depth| {
                        out.write_mod_policy(depth, before, after);
                        out.value(depth, &before[key], &after[key]);
                    }),
                    (None, Some(after)) => self.write_entry(depth, '+', name, &after[key]),
                    (Some(before), None) => self.write_entry(depth, '-', name, &before[key]),
                    (None, None) => {}
                }
            }
        }
        for (name, before, after) in pairs(&before["groups"], &after["groups"]) {
            match (before, after) {
                (Some(before), Some(after)) => {
                    self.section(depth, name, |out, depth| out.group(depth, before, after));
                }
                (None, Some(after)) => self.write_group(depth, '+', name, after),
                (Some(before), None) => self.write_group(depth, '-', name, before),
                (None, None) => {}
            }
        }
    }

    fn value(&mut self, depth: usize, before: &Value, after: &Value) {
        if before == after {
            return;
        }
        if let (Some(before), Some(after)) = (text::policy(before), text::policy(after)) {
            return self.line(depth, &format!("{before} -> {after}"));
        }
        match (before, after) {
            (Value::Object(_), Value::Object(_)) => {
                for (name, before, after) in pairs(before, after) {
                    match (before, after) {
                        (Some(before), Some(after)) if is_leaf(before) || is_leaf(after) => {
                            self.write_change(depth, name, before, after);
                        }
                        (Some(before), Some(after)) => {
                            self.section(depth, name, |out, depth| out.value(depth, before, after));
                        }
                        (None, Some(after)) => self.write_entry(depth, '+', name, after),
                        (Some(before), None) => self.write_entry(depth, '-', name, before),
                        (None, None) => {}
                    }
                }
            }
            (Value::Array(before), Value::Array(after)) => self.list(depth, before, after),
            _ => self.line(depth, &format!("{} -> {}", text::inline(before), text::inline(after))),
        }
    }

    /// Writes the difference between two lists: the removed elements, then the added ones, or a
    /// note if only the order differs.
    fn list(&mut self, depth: usize, before: &[Value], after: &[Value]) {
        let mut removed = Vec::new();
        let mut added = after.to_vec();
        for element in before {
            match added.iter().position(|found| found == element) {
                Some(index) => drop(added.remove(index)),
                None => removed.push(element),
            }
        }
        if removed.is_empty() && added.is_empty() {
            return self.line(depth, "order changed");
        }
        for element in removed {
            self.line(depth, &format!("- {}", one_line(element)));
        }
        for element in &added {
            self.line(depth, &format!("+ {}", one_line(element)));
        }
    }

    fn write_mod_policy(&mut self, depth: usize, before: &Value, after: &Value) {
        let key = "mod_policy";
        self.write_change(depth, key, &before[key], &after[key]);
    }

    fn write_change(&mut self, depth: usize, name: &str, before: &Value, after: &Value) {
        if before != after {
            let before = text::inline(before);
            let after = text::inline(after);
            self.line(depth, &format!("{name}: {before} -> {after}"));
        }
    }

    fn write_entry(&mut self, depth: usize, sign: char, name: &str, value: &Value) {
        match one_line(value) {
            empty if empty.is_empty() => self.line(depth, &format!("{sign} {name}")),
            rendered => self.line(depth, &format!("{sign} {name}: {rendered}")),
        }
    }

    fn write_group(&mut self, depth: usize, sign: char, name: &str, group: &Value) {
        self.line(depth, &format!("{sign} {name}"));
        for kind in ["values", "policies"] {
            for (name, entry) in members(&group[kind]) {
                self.write_entry(depth + 1, sign, name, &entry[content_key(kind)]);
            }
        }
        for (name, inner) in members(&group["groups"]) {
            self.write_group(depth + 1, sign, name, inner);
        }
    }
}

/// Returns the key under which an entry of a configuration group's `values` or `policies` map holds
/// its content in `configtxlator` JSON.
fn content_key(kind: &str) -> &'static str {
    if kind == "values" { "value" } else { "policy" }
}

fn is_leaf(value: &Value) -> bool {
    !matches!(value, Value::Object(_) | Value::Array(_))
}

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Pairs the members of two JSON objects by name, sorted by name.
fn pairs<'a>(
    before: &'a Value,
    after: &'a Value,
) -> Vec<(&'a String, Option<&'a Value>, Option<&'a Value>)> {
    let all = members(before).chain(members(after));
    let names: BTreeSet<&String> = all.map(|(name, _)| name).collect();
    let pair = |name: &'a String| (name, before.get(name), after.get(name));
    names.into_iter().map(pair).collect()
}

/// Renders a JSON value on one line, omitting absent and empty parts.
fn one_line(value: &Value) -> String {
    if let Some(policy) = text::policy(value) {
        return policy;
    }
    match value {
        Value::Null => String::new(),
        Value::Object(members) => {
            if let (Some(host), Some(port)) = (members.get("host"), members.get("port")) {
                return address(members, host, port);
            }
            let rendered: Vec<String> = members
                .iter()
                .filter_map(|(name, member)| match one_line(member) {
                    // A capability is an empty object, so only its name is shown.
                    empty if empty.is_empty() => member.as_object().map(|_| name.clone()),
                    rendered => Some(format!("{name} {rendered}")),
                })
                .collect();
            rendered.join(", ")
        }
        Value::Array(elements) => {
            let rendered: Vec<String> = elements.iter().map(one_line).collect();
            rendered.join(", ")
        }
        scalar => text::inline(scalar),
    }
}

/// Renders a consenter or an anchor peer as its address, followed by its certificates if it has
/// any.
fn address(members: &Map<String, Value>, host: &Value, port: &Value) -> String {
    let mut rendered = quorate_runtime::net::join(&text::inline(host), port);
    let certificates = ["client_tls_cert", "server_tls_cert"].map(|name| members.get(name));
    let [Some(client), Some(server)] = certificates else {
        return rendered;
    };
    // A rotated certificate can have the same subject as the old one, so the serial number is shown
    // too.
    rendered.push_str(&format!(", {}", with_serial(server)));
    if client != server {
        rendered.push_str(&format!(", client certificate {}", with_serial(client)));
    }
    rendered
}

fn with_serial(certificate: &Value) -> String {
    let rendered = text::inline(certificate);
    match text::serial(certificate) {
        Some(number) => format!("{rendered}, serial number {number}"),
        None => rendered,
    }
}
