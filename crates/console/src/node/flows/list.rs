//! The flow list and the hospital.

use std::collections::BTreeSet;
use std::time::Duration;

use askama::Template;
use axum::extract::Query;
use quorate_rpc::api::{self, FlowEntry, FlowPage, HospitalRecord};
use quorate_rpc::{ErrorCode, Method, RpcError, RpcResult, methods};

use super::actions::{Action, Button};
use super::filter::{Filter, UNFINISHED};
use super::{Choice, SECTION, age, badge, choices, initiator, name_choices, party_names, run_time};
use crate::format;
use crate::node::session::Session;
use crate::page::{Page, PageError};

/// The maximum length of an error or another message in a table, in characters.
const MAX_MESSAGE_CHARS: usize = 300;

/// `hospitalSnapshot` returns all hospitalised flows at once, so it is not called if there are more.
const MAX_SNAPSHOT_FLOWS: u64 = 2_000;

/// How long the hospital page waits for other instances to report their automatic retries.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);

const STATES: [(&str, &str); 8] = [
    ("unfinished", "Unfinished"),
    ("running", "Running"),
    ("suspended", "Suspended"),
    ("hospitalised", "Hospitalised"),
    ("paused", "Paused"),
    ("completed", "Completed"),
    ("failed", "Failed"),
    ("killed", "Killed"),
];

const WAITS: [(&str, &str); 5] = [
    ("10", "Over 10 seconds"),
    ("60", "Over 1 minute"),
    ("600", "Over 10 minutes"),
    ("3600", "Over 1 hour"),
    ("86400", "Over 1 day"),
];

/// One page of flows, with the links around it.
struct Listing {
    flows: Vec<FlowEntry>,
    heading: String,
    remaining: u64,
    buttons: Vec<Button>,
    first_url: Option<String>,
    next_url: Option<String>,
}

impl Listing {
    fn has_unfinished(&self) -> bool {
        self.flows.iter().any(|flow| !flow.status.state.is_finished())
    }

    async fn load(session: &Session, filter: &Filter, path: &str) -> Result<Self, PageError> {
        let query = filter.query()?;
        let states = query.states.clone();
        let is_first = query.after.is_none();
        let FlowPage { flows, remaining, next } =
            session.call(methods::QueryFlows { query }).await?;
        let states = match is_first && remaining == 0 {
            true => flows.iter().map(|flow| flow.status.state).collect(),
            false if states.is_empty() => UNFINISHED.to_vec(),
            false => states,
        };
        let noun = if is_first { "flow" } else { "more flow" };
        Ok(Self {
            heading: match remaining < u64::from(api::MAX_COUNTED_FLOWS) {
                true => format::count(flows.len() as u64 + remaining, noun),
                false => format!("Over {}", format::count(remaining, noun)),
            },
            buttons: Action::buttons(session, &states, |name| {
                filter.url("flows-action", &[("action", name)])
            }),
            first_url: (!is_first).then(|| filter.url(path, &[])),
            next_url: next.map(|cursor| filter.url(path, &[("after", &cursor)])),
            flows,
            remaining,
        })
    }
}

#[derive(Template)]
#[template(path = "flows/list.html")]
struct List {
    may_start: bool,
    filter: Filter,
    states: Vec<Choice>,
    parties: Vec<Choice>,
    waits: Vec<Choice>,
    orders: Vec<Choice>,
    classes: BTreeSet<String>,
    listing: Listing,
}

pub(super) async fn flows(
    session: Session,
    Query(filter): Query<Filter>,
) -> Result<Page, PageError> {
    let listing = Listing::load(&session, &filter, "flows").await?;
    let parties = party_names(&session).await;
    let list = List {
        may_start: session.may_call(Method::StartFlow),
        states: choices(STATES, &[&filter.state]),
        parties: name_choices(&parties, &[&filter.party]),
        waits: choices(WAITS, &[&filter.suspended]),
        orders: choices([("longestSuspended", "Longest suspended")], &[&filter.order]),
        classes: listing.flows.iter().map(|it| it.status.class.clone()).collect(),
        filter,
        listing,
    };
    Page::new(SECTION, "Flows", &list)
}

/// Returns a flow's error, or what it is doing.
fn activity(flow: &FlowEntry) -> String {
    let status = &flow.status;
    let wait = status.waiting_for.as_ref().map(|it| format!("Waiting for {it}"));
    let progress = status.progress.clone().filter(|_| !status.state.is_finished());
    shorten(&status.error.clone().or(wait).or(progress).unwrap_or_default())
}

fn shorten(message: &str) -> String {
    format::truncate(message, MAX_MESSAGE_CHARS)
}

fn organisations(flow: &FlowEntry) -> String {
    let names = flow.parties.iter().map(|name| name.organisation());
    shorten(&Vec::from_iter(names).join(", "))
}

#[derive(Template)]
#[template(path = "flows/hospital.html")]
struct Hospital {
    may_start: bool,
    may_retry: bool,
    listing: Listing,
    retrying: Option<RpcResult<Retrying>>,
}

/// The oldest of the flows that are retrying an operation, and the number of all.
struct Retrying {
    records: Vec<HospitalRecord>,
    total: usize,
}

pub(super) async fn hospital(
    session: Session,
    Query(filter): Query<Filter>,
) -> Result<Page, PageError> {
    let filter =
        Filter { state: "hospitalised".to_owned(), after: filter.after, ..Filter::default() };
    let listing = Listing::load(&session, &filter, "hospital").await?;
    let is_small = filter.after.is_empty() && listing.remaining <= MAX_SNAPSHOT_FLOWS;
    let retrying = match is_small && session.may_call(Method::HospitalSnapshot) {
        true => Some(retrying(&session).await),
        false => None,
    };
    let hospital = Hospital {
        may_start: session.may_call(Method::StartFlow),
        may_retry: session.may_call(Method::RetryFlow),
        listing,
        retrying,
    };
    Page::new(SECTION, "Flow hospital", &hospital)
}

/// Automatic retries are not stored, so only the instances that run the flows can list them.
async fn retrying(session: &Session) -> RpcResult<Retrying> {
    let snapshot = session.call(methods::HospitalSnapshot {});
    let snapshot = tokio::time::timeout(SNAPSHOT_TIMEOUT, snapshot).await;
    let late = |_| RpcError::new(ErrorCode::TimedOut, "an instance has not reported its flows yet");
    let mut records = snapshot.map_err(late)??;
    records.retain(|record| record.treatment == "retry");
    records.sort_by_key(|record| record.admitted_at);
    let total = records.len();
    records.truncate(api::DEFAULT_FLOWS_PER_PAGE as usize);
    Ok(Retrying { records, total })
}
