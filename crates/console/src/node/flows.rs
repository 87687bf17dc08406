//! The flow pages: the list and the hospital, one flow, the operator's actions, and the start form.

mod actions;
mod detail;
mod fields;
mod filter;
mod list;
mod start;

use axum::Router;
use axum::routing::get;
use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use quorate_rpc::api::{FlowEntry, FlowState, FlowStatus};
use quorate_rpc::{Method, methods};
use quorate_runtime::Clock;

use super::session::Session;
use crate::format;

const SECTION: &str = "flows";

/// The maximum number of parties in a picker. In a larger network, the user types the name.
const MAX_PICKER_PARTIES: usize = 1_000;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/flows", get(list::flows))
        .route("/hospital", get(list::hospital))
        .route("/flow", get(detail::page))
        .route("/flow-action", get(actions::confirm_one).post(actions::apply_to_one))
        .route("/flows-action", get(actions::confirm_all).post(actions::apply_to_all))
        .route("/start", get(start::page).post(start::submit))
}

/// An option of a `select` element.
struct Choice {
    value: String,
    label: String,
    is_selected: bool,
}

/// Builds options from values and labels. A selected value that is not among them is added, so
/// that the form never shows something other than what was requested.
fn choices<'a>(
    options: impl IntoIterator<Item = (&'a str, &'a str)>,
    selected: &[&'a str],
) -> Vec<Choice> {
    let mut options = Vec::from_iter(options);
    for &value in selected {
        if !value.is_empty() && options.iter().all(|option| option.0 != value) {
            options.push((value, value));
        }
    }
    let choice = |(value, label): (&str, &str)| Choice {
        value: value.to_owned(),
        label: label.to_owned(),
        is_selected: selected.contains(&value),
    };
    options.into_iter().map(choice).collect()
}

/// Like [`choices`], for values that are their own labels. Returns none if `names` is empty.
fn name_choices(names: &[String], selected: &[&str]) -> Vec<Choice> {
    match names {
        [] => Vec::new(),
        _ => choices(names.iter().map(|it| (it.as_str(), it.as_str())), selected),
    }
}

/// Returns the legal names for a party picker, or none if no picker can be offered.
async fn party_names(session: &Session) -> Vec<String> {
    if !session.may_call(Method::NetworkMapSnapshot) {
        return Vec::new();
    }
    let nodes = session.call(methods::NetworkMapSnapshot {}).await;
    let nodes = nodes.unwrap_or_default().into_iter();
    let identities = nodes.flat_map(|node| node.legal_identities);
    let mut names = Vec::from_iter(identities.map(|it| it.party.name.to_string()));
    names.sort();
    names.dedup();
    if names.len() > MAX_PICKER_PARTIES {
        names.clear();
    }
    names
}

/// Returns the label and the tone of a state.
fn badge(state: &FlowState) -> (&'static str, &'static str) {
    match state {
        FlowState::Running => ("Running", "info"),
        FlowState::Suspended => ("Suspended", "info"),
        FlowState::Hospitalised => ("Hospitalised", "bad"),
        FlowState::Paused => ("Paused", "warn"),
        FlowState::Completed => ("Completed", "ok"),
        FlowState::Failed => ("Failed", "bad"),
        FlowState::Killed => ("Killed", "neutral"),
        FlowState::Gone => ("Gone", "neutral"),
    }
}

/// Returns the party to which a responder flow responds. No other origin is a legal name.
fn initiator(flow: &FlowEntry) -> Option<X500Name> {
    flow.started_by.as_ref()?.parse().ok()
}

fn now() -> Timestamp {
    Timestamp::from_micros(Clock::system().now_micros())
}

fn age(time: &Timestamp) -> String {
    format::duration(now().since(*time))
}

/// Returns how long a flow took, or has taken so far.
fn run_time(flow: &FlowStatus) -> String {
    format::duration(flow.finished_at.unwrap_or_else(now).since(flow.started_at))
}
