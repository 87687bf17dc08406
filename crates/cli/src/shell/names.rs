//! Resolves abbreviated flow and party names, as Corda's shell does.

use std::fmt::Display;

use quorate_identity::{Party, X500Name};
use quorate_rpc::Method;
use quorate_rpc::api::{NodeInfo, RegisteredFlow};
use serde_json::{Map, Value};

use super::error::CommandError;

/// Finds the flow that `input` refers to. It is the flow with that name, with or without the
/// application prefix, or else the only flow whose name contains `input`. Returns `None` if no flow
/// matches, and an error if several do.
pub(super) fn resolve_flow<'a>(
    flows: &'a [RegisteredFlow],
    input: &str,
) -> Result<Option<&'a RegisteredFlow>, CommandError> {
    if let Some(exact) = flows.iter().find(|flow| flow.name == input) {
        return Ok(Some(exact));
    }
    let candidates = flows.iter().filter(|flow| flow.name.contains(input));
    let candidates: Vec<_> = candidates.collect();
    // `Issue` resolves to `cash.Issue`, even though `cash.IssueAndPay` also contains it.
    let unqualified_matches = candidates.iter().copied().filter(|flow| {
        let before = flow.name.strip_suffix(input);
        before.is_some_and(|before| before.ends_with('.'))
    });
    let unqualified_matches: Vec<_> = unqualified_matches.collect();
    match (&unqualified_matches[..], &candidates[..]) {
        (&[flow], _) | (_, &[flow]) => Ok(Some(flow)),
        (_, []) => Ok(None),
        _ => Err(ambiguous_name(input, candidates.iter().map(|flow| &flow.name))),
    }
}

/// Returns all legal identities that a node hosts.
pub(super) fn parties(node: &NodeInfo) -> impl Iterator<Item = &Party> {
    node.legal_identities.iter().map(|identity| &identity.party)
}

/// Returns whether an attribute value of the X.500 `name` equals `text`. Unless `exact` is set, a
/// case-insensitive substring match is enough.
pub(super) fn name_matches(name: &X500Name, text: &str, exact: bool) -> bool {
    name.attributes().any(|(_, part)| match exact {
        true => part == text,
        false => part.to_lowercase().contains(&text.to_lowercase()),
    })
}

fn ambiguous_name(input: &str, candidates: impl Iterator<Item = impl Display>) -> CommandError {
    let candidates: String = candidates.map(|name| format!("\n  {name}")).collect();
    CommandError::Usage(format!(
        "'{input}' is ambiguous or incomplete; use one of these full names:{candidates}"
    ))
}

/// Returns the names of an RPC operation's arguments that hold a party's legal name or a list of
/// legal names.
pub(super) fn party_fields(method: Method) -> &'static [&'static str] {
    match method {
        Method::WellKnownPartyFromX500Name => &["name", "x500Name"],
        // Elsewhere, `name` may be that of an application.
        _ => &["party", "x500Name", "notary", "notaries"],
    }
}

/// Returns the strings in the fields listed in `parties` that are not full legal names. A field may
/// hold one string or a list. With `nested`, also searches nested objects, such as query criteria.
pub(super) fn abbreviated_parties<'a>(
    fields: &'a mut Map<String, Value>,
    parties: &[&str],
    nested: bool,
) -> Vec<&'a mut String> {
    fn strings(value: &mut Value) -> Vec<&mut String> {
        match value {
            Value::String(text) => vec![text],
            Value::Array(items) => items.iter_mut().flat_map(strings).collect(),
            _ => Vec::new(),
        }
    }
    fn objects(value: &mut Value) -> Vec<&mut Map<String, Value>> {
        match value {
            Value::Object(fields) => vec![fields],
            Value::Array(items) => items.iter_mut().flat_map(objects).collect(),
            _ => Vec::new(),
        }
    }
    let mut found = Vec::new();
    for (name, value) in fields {
        if parties.contains(&name.as_str()) {
            let names = strings(value).into_iter();
            found.extend(names.filter(|text| !text.contains('=')));
        } else if nested {
            let inner = objects(value).into_iter();
            found.extend(inner.flat_map(|fields| abbreviated_parties(fields, parties, true)));
        }
    }
    found
}
