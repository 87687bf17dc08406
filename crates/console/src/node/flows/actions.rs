//! Retries, pauses and kills flows.
//!
//! An action on a filter makes one call per flow, so each flow gets the same permission check,
//! safety check and audit record as an action on that flow alone.

use std::time::{Duration, Instant};

use askama::Template;
use axum::extract::Query;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use quorate_ledger::Timestamp;
use quorate_rpc::api::FlowState::{self, Hospitalised, Paused, Running, Suspended};
use quorate_rpc::api::{FlowId, FlowPage, FlowQuery};
use quorate_rpc::{Method, RpcResult, methods};
use serde::Deserialize;

use super::filter::{Filter, UNFINISHED};
use super::{SECTION, badge};
use crate::format;
use crate::node::action::{Confirmation, done};
use crate::node::session::Session;
use crate::page::{Page, PageError};

/// The number of flows that an action on a filter reads at once, and acts on concurrently.
const BATCH_FLOWS: u32 = 128;
const MAX_CONCURRENT_CALLS: usize = 32;

/// After this time, an action on a filter starts no further batch and offers to continue. Proxies
/// end a request that takes much longer.
const TIME_LIMIT: Duration = Duration::from_secs(15);

/// The maximum number of refusals that a report lists.
const MAX_LISTED_REFUSALS: usize = 50;

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Retry,
    Pause,
    Kill,
}

struct Spec {
    name: &'static str,
    verb: &'static str,
    past: &'static str,
    method: Method,
    states: &'static [FlowState],
    effect: &'static str,
}

/// A link to the confirmation of an action.
pub(super) struct Button {
    pub(super) label: &'static str,
    pub(super) url: String,
    pub(super) is_destructive: bool,
}

impl Action {
    fn spec(self) -> Spec {
        match self {
            Self::Retry => Spec {
                name: "retry",
                verb: "Retry",
                past: "Retried",
                method: Method::RetryFlow,
                states: &[Hospitalised, Paused],
                effect: "A retried flow continues from its last checkpoint. If its error occurs \
                         again, it returns to the hospital.",
            },
            Self::Pause => Spec {
                name: "pause",
                verb: "Pause",
                past: "Paused",
                method: Method::PauseFlow,
                states: &[Running, Suspended, Hospitalised],
                effect: "A paused flow does not run until you retry it, even after a restart. It \
                         keeps its soft locks, and its counterparties keep waiting.",
            },
            Self::Kill => Spec {
                name: "kill",
                verb: "Kill",
                past: "Killed",
                method: Method::KillFlow,
                states: &UNFINISHED,
                effect: "A killed flow cannot be resumed. Its soft locks are released, and its \
                         counterparties receive an error. The node refuses to kill a flow whose \
                         transaction is final or may still be notarised.",
            },
        }
    }

    /// Returns the actions that the user may apply to a flow in one of `states`. `url` receives the
    /// name of the action.
    pub(super) fn buttons(
        session: &Session,
        states: &[FlowState],
        url: impl Fn(&str) -> String,
    ) -> Vec<Button> {
        let buttons = [Self::Retry, Self::Pause, Self::Kill].map(|action| {
            let spec = action.spec();
            let applies = states.iter().any(|state| spec.states.contains(state));
            (applies && session.may_call(spec.method)).then(|| Button {
                label: spec.verb,
                url: url(spec.name),
                is_destructive: action == Self::Kill,
            })
        });
        buttons.into_iter().flatten().collect()
    }

    async fn apply(self, session: &Session, flow_id: FlowId) -> RpcResult<bool> {
        match self {
            Self::Retry => session.call(methods::RetryFlow { flow_id }).await,
            Self::Pause => session.call(methods::PauseFlow { flow_id }).await,
            Self::Kill => session.call(methods::KillFlow { flow_id }).await,
        }
    }
}

#[derive(Deserialize)]
pub(super) struct Target {
    action: Action,
    id: FlowId,
}

pub(super) async fn confirm_one(
    session: Session,
    Query(Target { action, id }): Query<Target>,
) -> Result<Page, PageError> {
    session.require(action.spec().method)?;
    let Spec { name, verb, effect, .. } = action.spec();
    let details = session.call(methods::FlowDetails { flow_id: id.clone() });
    let class = details.await.map(|it| format!(" ({})", it.flow.status.class));
    let confirmation = Confirmation {
        question: format!("{verb} this flow?"),
        effects: vec![format!("Flow {id}{}", class.unwrap_or_default()), effect.to_owned()],
        button: format!("{verb} flow"),
        is_destructive: action == Action::Kill,
        action_url: format!("flow-action?action={name}&id={id}"),
        cancel_url: format!("flow?id={id}"),
    };
    confirmation.page(SECTION, &session)
}

pub(super) async fn apply_to_one(
    session: Session,
    Query(Target { action, id }): Query<Target>,
) -> Result<Response, PageError> {
    let url = format!("flow?id={id}");
    Ok(match action.apply(&session, id).await? {
        true => done(&url, format!("{} the flow.", action.spec().past)),
        false => {
            done(&url, "Nothing was changed, because the flow has finished or changed its state.")
        }
    })
}

/// An action on a filter. The confirmation adds the limits, so that the action does not reach
/// flows that have started or become old enough since then.
#[derive(Deserialize)]
pub(super) struct Scope {
    action: Action,
    started_before: Option<Timestamp>,
    suspended_before: Option<Timestamp>,
    count: Option<u64>,
}

impl Scope {
    fn query(&self, filter: &Filter) -> Result<FlowQuery, PageError> {
        let query = filter.query()?;
        let spec = self.action.spec();
        let mut states = spec.states.to_vec();
        states.retain(|state| query.states.is_empty() || query.states.contains(state));
        if states.is_empty() {
            let message = format!("cannot {} flows that are {}", spec.name, filter.state);
            return Err(PageError::invalid(message));
        }
        Ok(FlowQuery {
            states,
            started_before: self.started_before,
            suspended_before: self.suspended_before.or(query.suspended_before),
            // An action does not move a flow in the default order, so no flow is visited twice.
            order: None,
            limit: Some(BATCH_FLOWS),
            ..query
        })
    }

    fn url(&self, filter: &Filter, query: &FlowQuery) -> String {
        let text = |time: Option<Timestamp>| time.map(|it| it.to_string()).unwrap_or_default();
        filter.url(
            "flows-action",
            &[
                ("action", self.action.spec().name),
                ("started_before", &text(query.started_before)),
                ("suspended_before", &text(query.suspended_before)),
                ("after", query.after.as_deref().unwrap_or_default()),
            ],
        )
    }
}

async fn find(session: &Session, query: &FlowQuery) -> RpcResult<FlowPage> {
    let query = query.clone();
    session.call(methods::QueryFlows { query }).await
}

fn total(page: &FlowPage) -> u64 {
    page.flows.len() as u64 + page.remaining
}

fn describe(query: &FlowQuery) -> String {
    let states = Vec::from_iter(query.states.iter().map(|state| badge(state).0));
    let commas = states.len().saturating_sub(2);
    let conditions = [
        Some(format!(
            "the state is {}",
            states.join(" or ").replacen(" or ", ", ", commas).to_lowercase()
        )),
        query.class.as_ref().map(|it| format!("the type is {it}")),
        query.party.as_ref().map(|it| format!("a party is {it}")),
        query.text.as_ref().map(|it| format!("the text “{it}” occurs")),
        query.suspended_before.map(|it| format!("the last step was before {}", format::time(it))),
    ];
    let conditions = Vec::from_iter(conditions.into_iter().flatten());
    format!("Filter: {}.", conditions.join("; "))
}

pub(super) async fn confirm_all(
    session: Session,
    Query(scope): Query<Scope>,
    Query(filter): Query<Filter>,
) -> Result<Response, PageError> {
    session.require(scope.action.spec().method)?;
    let Spec { name, verb, effect, .. } = scope.action.spec();
    let mut query = scope.query(&filter)?;
    let page = find(&session, &query).await?;
    let cancel_url = filter.url("flows", &[]);
    let Some(newest) = page.flows.first().map(|flow| flow.status.started_at) else {
        return Ok(done(&cancel_url, format!("The filter matches no flow to {name}.")));
    };
    query.started_before = Some(newest + Duration::from_micros(1));
    let button = format!("{verb} {}", format::count(total(&page), "flow"));
    let confirmation = Confirmation {
        question: format!("{button}?"),
        effects: vec![
            describe(&query),
            effect.to_owned(),
            "Flows that start after you opened this page are not affected.".to_owned(),
        ],
        button,
        is_destructive: scope.action != Action::Retry,
        action_url: format!("{}&count={}", scope.url(&filter, &query), total(&page)),
        cancel_url,
    };
    Ok(confirmation.page(SECTION, &session)?.into_response())
}

#[derive(Default, Template)]
#[template(path = "flows/report.html")]
struct Report {
    summary: String,
    failed: u64,
    refusals: Vec<(FlowId, PageError)>,
    continue_url: Option<String>,
    list_url: String,
}

pub(super) async fn apply_to_all(
    session: Session,
    Query(scope): Query<Scope>,
    Query(filter): Query<Filter>,
) -> Result<Response, PageError> {
    let session = &session;
    let action = scope.action;
    let deadline = Instant::now() + TIME_LIMIT;
    session.require(action.spec().method)?;
    let mut query = scope.query(&filter)?;
    let mut page = find(session, &query).await?;
    let confirmed = scope.started_before.and(scope.count).unwrap_or(0);
    if total(&page) > confirmed {
        let message = "Nothing was changed, because more flows match than you confirmed.";
        return Ok(done(&scope.url(&filter, &query), message));
    }
    let mut report = Report::default();
    let mut applied = 0_u64;
    let mut skipped = 0_u64;
    loop {
        let calls = futures::stream::iter(page.flows).map(|flow| async move {
            let id = flow.status.flow_id;
            (action.apply(session, id.clone()).await, id)
        });
        for (outcome, id) in calls.buffered(MAX_CONCURRENT_CALLS).collect::<Vec<_>>().await {
            match outcome {
                Ok(true) => applied += 1,
                Ok(false) => skipped += 1,
                Err(error) => {
                    report.failed += 1;
                    report.refusals.push((id, error.into()));
                }
            }
        }
        report.refusals.truncate(MAX_LISTED_REFUSALS);
        query.after = page.next;
        let unvisited = confirmed.saturating_sub(applied + skipped + report.failed);
        if query.after.is_none() || unvisited == 0 || Instant::now() >= deadline {
            break;
        }
        query.limit = u32::try_from(unvisited.min(BATCH_FLOWS.into())).ok();
        match find(session, &query).await {
            Ok(next) => page = next,
            // Report what was done. If the error persists, the attempt to continue shows it.
            Err(_) => break,
        }
    }
    report.summary = format!("{} {}.", action.spec().past, format::count(applied, "flow"));
    if skipped > 0 {
        let skipped = format::count(skipped, "flow");
        report.summary += &format!(" {skipped} had already finished or changed state.");
    }
    report.list_url = filter.url("flows", &[]);
    report.continue_url = query.after.is_some().then(|| scope.url(&filter, &query));
    if report.failed == 0 && report.continue_url.is_none() {
        return Ok(done(&report.list_url, &report.summary));
    }
    Ok(Page::new(SECTION, "Flows", &report)?.into_response())
}
