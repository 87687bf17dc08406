//! Configuration overrides from environment variables, in Corda's spelling and in the spellings
//! that container platforms allow.

use std::collections::BTreeMap;

use super::Report;
use crate::hocon::{Environment, Kind, MAX_DEPTH, Object, Origin, Value, parse_str};

/// The prefixes that mark an environment variable as a configuration override. A prefix is
/// case-insensitive and is followed by `_` or `.`.
const PREFIXES: [&str; 2] = ["corda", "quorate"];

/// The maximum number of parts of a quoted configuration key, such as `"dataSource.url"`, that is
/// split at its dots into nested objects. A longer key is left whole.
const MAX_KEY_PARTS: usize = 8;

/// Applies environment variables as overrides to a configuration tree.
///
/// `corda_rpcSettings_address`, `CORDA_RPCSETTINGS_ADDRESS`, `corda.rpcSettings.address` and
/// `QUORATE_rpcSettings_address` all set `rpcSettings.address`. Names are case-insensitive, because
/// some platforms change their case. A value that starts with `[` or `{` is parsed as HOCON. List
/// elements are addressed by index, as in `corda_rpcUsers_0_password`.
///
/// Variables listed in `reserved` (compared case-insensitively) are skipped. A variable that
/// matches no known key causes a warning instead of an error, because a platform that runs a
/// service named `corda` sets variables such as `CORDA_PORT` automatically.
pub fn apply_environment(
    root: &mut Value,
    environment: &Environment,
    reserved: &[&str],
    report: &Report,
) {
    let mut seen: BTreeMap<String, (&str, &str)> = BTreeMap::new();
    for (name, text) in environment.iter() {
        let is_this_variable = |other: &&str| other.eq_ignore_ascii_case(name);
        if reserved.iter().any(is_this_variable) {
            continue;
        }
        let Some(keys) = keys(name) else { continue };
        let origin = Origin::environment(name);
        let canonical = keys.join(".").to_ascii_lowercase();
        if let Some((other, previous)) = seen.get(&canonical)
            && *previous != text
        {
            let reason = format!(
                "is also set by `{other}`, to a different value; unset one of the variables"
            );
            report.add_problem(Some(origin), keys.join("."), reason);
            continue;
        }
        seen.insert(canonical, (name, text));
        let value = if text.trim_start().starts_with(['[', '{']) {
            match parse_str(&format!("value = {text}"), name, &Environment::empty()) {
                Ok(Value { kind: Kind::Object(mut members), .. }) if members.len() == 1 => {
                    members.remove("value")
                }
                _ => None,
            }
        } else {
            Some(Value::new(&origin, Kind::String(text.to_owned())))
        };
        let Some(mut value) = value else {
            let reason = "starts with `[` or `{` but is not a valid HOCON list or object; \
                          correct or quote the value";
            report.add_problem(Some(origin), keys.join("."), reason);
            continue;
        };
        set_origin(&mut value, &origin);
        set_path(root, &keys, value, &origin, report);
    }
}

/// Splits a variable name into a configuration key path. Returns `None` if the name is not a valid
/// override.
fn keys(name: &str) -> Option<Vec<&str>> {
    let (prefix, rest) = name.split_once(['_', '.'])?;
    if !PREFIXES.iter().any(|known| known.eq_ignore_ascii_case(prefix)) {
        return None;
    }
    let separator = if name.as_bytes().get(prefix.len()) == Some(&b'.') { '.' } else { '_' };
    let keys: Vec<&str> = rest.split(separator).collect();
    (keys.len() <= MAX_DEPTH && keys.iter().all(|key| !key.is_empty())).then_some(keys)
}

fn set_path(node: &mut Value, keys: &[&str], value: Value, origin: &Origin, report: &Report) {
    let Some((key, rest)) = keys.split_first() else {
        *node = value;
        return;
    };
    match &mut node.kind {
        Kind::Object(members) => {
            let existing = members
                .get_key_value(*key)
                .map(|(known, _)| known)
                .or_else(|| members.keys().find(|known| known.eq_ignore_ascii_case(key)));
            let name = existing.cloned().unwrap_or_else(|| (*key).to_owned());
            let empty = || Value::new(origin, Kind::Object(Object::new()));
            let member = members.entry(name).or_insert_with(empty);
            set_path(member, rest, value, origin, report);
        }
        Kind::Array(items) => {
            let count = items.len();
            let index = key.parse::<usize>().ok();
            match index.and_then(|index| items.get_mut(index)) {
                Some(item) => set_path(item, rest, value, origin, report),
                None => report.add_problem(
                    Some(origin.clone()),
                    *key,
                    format!(
                        "is not a valid index: the list at {} has length {count}, and \
                         indexes start at 0",
                        node.origin
                    ),
                ),
            }
        }
        // Variables set by the platform (`CORDA_PORT`, `CORDA_PORT_10002_TCP`) can conflict with
        // each other, which is harmless.
        _ if node.origin.environment_variable().is_some() => {
            report.add_warning(
                Some(origin.clone()),
                *key,
                "is ignored: another environment variable sets a parent key to a scalar value",
            );
        }
        _ => report.add_problem(
            Some(origin.clone()),
            *key,
            format!(
                "is nested under a scalar value set at {}; remove one of the two settings",
                node.origin
            ),
        ),
    }
}

/// Sets the source location of the configuration `value` and of all nested values to `origin`.
fn set_origin(value: &mut Value, origin: &Origin) {
    value.origin = origin.clone();
    let set = |nested: &mut Value| set_origin(nested, origin);
    match &mut value.kind {
        Kind::Array(items) => items.iter_mut().for_each(set),
        Kind::Object(members) => members.values_mut().for_each(set),
        _ => {}
    }
}

/// Expands quoted dotted keys (`"dataSource.url" = …`), which generated files contain, into nested
/// objects as if they were unquoted.
pub fn expand_dotted_keys(value: Value) -> Value {
    let Value { origin, kind } = value;
    let kind = match kind {
        Kind::Array(items) => Kind::Array(items.into_iter().map(expand_dotted_keys).collect()),
        Kind::Object(members) => {
            let mut expanded = Value::new(&origin, Kind::Object(Object::new()));
            for (key, value) in members {
                let value = expand_dotted_keys(value);
                let mut parts: Vec<&str> = key.split('.').collect();
                if parts.len() > MAX_KEY_PARTS || parts.iter().any(|part| part.is_empty()) {
                    parts = vec![&key];
                }
                let mut nested = value;
                for part in parts.into_iter().rev() {
                    let origin = nested.origin.clone();
                    let members = Object::from([(part.to_owned(), nested)]);
                    nested = Value::new(&origin, Kind::Object(members));
                }
                expanded = expanded.merged_with(nested);
            }
            expanded.kind
        }
        scalar => scalar,
    };
    Value { origin, kind }
}
