//! The page of one flow.

use std::time::Duration;

use askama::Template;
use axum::extract::Query;
use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use quorate_rpc::api::{FailureKind, FlowDetails, FlowEntry, FlowEventKind, FlowId, FlowState};
use quorate_rpc::{ErrorCode, Method, methods};
use serde::Deserialize;
use serde_json::Value;

use super::actions::{Action, Button};
use super::{SECTION, age, badge, initiator, now, run_time};
use crate::format;
use crate::node::session::Session;
use crate::page::{Page, PageError};

/// The maximum length of the arguments, the result or the error on the page, in characters.
const MAX_TEXT_CHARS: usize = 10_000;

/// The width of the bar of a step that took no time, in percent.
const MIN_BAR_WIDTH: f64 = 1.5;

#[derive(Deserialize)]
pub(super) struct Key {
    id: FlowId,
}

/// A row of the timeline.
struct Step {
    at: Timestamp,
    label: String,
    transaction: Option<String>,
    tone: &'static str,
    /// The time until the next step, unless it is under a millisecond.
    duration: String,
    /// The position of the step's bar, in percent of the time that the timeline covers.
    left: f64,
    width: f64,
}

#[derive(Template)]
#[template(path = "flows/detail.html")]
struct Detail {
    flow: FlowEntry,
    steps: Vec<Step>,
    is_truncated: bool,
    arguments: Option<String>,
    result: Option<String>,
    error: Option<String>,
    buttons: Vec<Button>,
    may_open_transactions: bool,
    may_open_vault: bool,
}

impl Detail {
    fn new(details: FlowDetails, buttons: Vec<Button>, may_call: impl Fn(Method) -> bool) -> Self {
        let status = &details.flow.status;
        // A responder's only argument is its session, and it rarely returns a value.
        let is_responder = initiator(&details.flow).is_some();
        let is_result_empty = is_responder && status.result.as_ref().is_some_and(Value::is_null);
        let json = |value: &Value| format::truncate(format_args!("{value:#}"), MAX_TEXT_CHARS);
        let too_large = || "The result is too large to show.".into();
        let result = || status.result.as_ref().map_or_else(too_large, json);
        Self {
            steps: steps(&details),
            is_truncated: details.timeline_truncated,
            arguments: details.arguments.as_ref().filter(|_| !is_responder).map(json),
            result: (status.state == FlowState::Completed && !is_result_empty).then(result),
            error: status.error.as_ref().map(|it| format::truncate(it, MAX_TEXT_CHARS)),
            buttons,
            may_open_transactions: may_call(Method::TransactionDetails),
            may_open_vault: may_call(Method::VaultQuery),
            flow: details.flow,
        }
    }

    /// The node reports an unknown outcome instead of any other failure if the flow has a
    /// transaction in doubt, or has finalised one with another party.
    fn is_outcome_unknown(&self) -> bool {
        self.flow.status.failure.as_ref().is_some_and(|it| it.kind == FailureKind::OutcomeUnknown)
    }
}

#[derive(Template)]
#[template(path = "flows/gone.html")]
struct Gone {
    id: FlowId,
}

pub(super) async fn page(
    session: Session,
    Query(Key { id }): Query<Key>,
) -> Result<Page, PageError> {
    let details = match session.call(methods::FlowDetails { flow_id: id.clone() }).await {
        // This is how the open page of a health check ends, so it is not an error.
        Err(error) if error.code == ErrorCode::NotFound => {
            return Page::new(SECTION, "Flow", &Gone { id });
        }
        details => details?,
    };
    let buttons = Action::buttons(&session, &[details.flow.status.state], |name| {
        format!("flow-action?action={name}&id={id}")
    });
    let detail = Detail::new(details, buttons, |method| session.may_call(method));
    Page::new(SECTION, &detail.flow.status.class, &detail)
}

fn steps(details: &FlowDetails) -> Vec<Step> {
    let status = &details.flow.status;
    let step = |at, label: &str, tone| Step {
        at,
        label: label.to_owned(),
        transaction: None,
        tone,
        duration: String::new(),
        left: 0.0,
        width: 0.0,
    };
    let mut steps = vec![step(status.started_at, "Started", "info")];
    steps.extend(details.timeline.iter().map(|event| {
        // The time of an event is rounded down.
        let at = event.at.max(status.started_at);
        let text = &event.text;
        match event.kind {
            FlowEventKind::Progress => step(at, text.trim_end_matches('.'), "info"),
            FlowEventKind::Waiting => step(at, &format!("Waiting for {text}"), "neutral"),
            FlowEventKind::Hospitalised => step(at, &format!("Hospitalised: {text}"), "bad"),
            FlowEventKind::Paused => step(at, "Paused by an operator", "warn"),
            FlowEventKind::Transaction => {
                Step { transaction: Some(text.clone()), ..step(at, "Transaction", "info") }
            }
        }
    }));
    let (label, tone) = badge(&status.state);
    let label = match status.failure.as_ref().and_then(|it| it.reported_by.as_ref()) {
        Some(party) => format!("{label}: {} reported an error", party.organisation()),
        None => label.to_owned(),
    };
    steps.extend(status.finished_at.map(|at| step(at, &label, tone)));

    let mut end = status.finished_at.unwrap_or_else(now);
    let total = end.since(status.started_at).max(Duration::from_millis(1));
    let percent = |part: Duration| part.div_duration_f64(total).min(1.0) * (100.0 - MIN_BAR_WIDTH);
    for step in steps.iter_mut().rev() {
        let duration = std::mem::replace(&mut end, step.at).since(step.at);
        step.left = percent(step.at.since(status.started_at));
        step.width = percent(duration) + MIN_BAR_WIDTH;
        if duration.as_millis() > 0 {
            step.duration = format::duration(duration);
        }
    }
    steps
}

fn party_url(party: &X500Name) -> String {
    format::url("flows", &[("party", party.as_str())])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const BOB: &str = "O=Bob, L=Oslo, C=NO";

    /// Renders the page of a finished flow whose status also has the members of `outcome`.
    fn render(started_by: &str, mut outcome: Value) -> String {
        let time = "2026-01-31T12:00:00Z";
        outcome["flowId"] = json!("00000000-0000-4000-8000-000000000001");
        outcome["class"] = json!("cash.Payment");
        outcome["startedAt"] = json!(time);
        outcome["finishedAt"] = json!(time);
        let details = json!({
            "flow": { "status": outcome, "startedBy": started_by, "parties": [], "updatedAt": time },
            "arguments": { "session": 1 },
            "timeline": [],
            "timelineTruncated": false,
        });
        let mut details: FlowDetails = serde_json::from_value(details).unwrap();
        details.flow.status.result = Some(Value::Null);
        Detail::new(details, Vec::new(), |_| false).render().unwrap()
    }

    #[test]
    fn failure_shows_its_code_and_the_reporting_party() {
        let failure =
            json!({ "kind": "application", "code": "a.No", "retryable": false, "reportedBy": BOB });
        let page = render("user ops", json!({ "state": "failed", "failure": failure }));
        for expected in [">a.No<", "Error reported by", "Failed: Bob reported an error"] {
            assert!(page.contains(expected), "{page}");
        }
    }

    #[test]
    fn failure_says_whether_money_may_have_moved() {
        for (state, kind, is_unknown) in [
            ("failed", "insufficient", false),
            ("killed", "killed", false),
            ("failed", "outcomeUnknown", true),
            ("killed", "outcomeUnknown", true),
        ] {
            let failure = json!({ "kind": kind, "retryable": false });
            let page = render("user ops", json!({ "state": state, "failure": failure }));
            assert_eq!(page.contains("Money may have moved, or may still"), is_unknown, "{page}");
            assert_eq!(page.contains("finalised no transaction"), !is_unknown, "{page}");
            assert!(page.contains("and the vault."), "{page}");
        }
        let page = render("user ops", json!({ "state": "completed" }));
        assert!(!page.contains("may have moved"), "{page}");
    }

    #[test]
    fn responder_has_no_arguments_and_no_empty_result() {
        for (started_by, has_cards) in [(BOB, false), ("user O=Bob, L=Oslo, C=NO", true)] {
            let page = render(started_by, json!({ "state": "completed" }));
            assert_eq!(page.contains("<h2>Arguments"), has_cards, "{page}");
            assert_eq!(page.contains("<h2>Result"), has_cards, "{page}");
        }
    }
}
