//! The Overview page: health, warnings, and topology from `nodeOverview`, and charts from `nodeActivity`.

mod charts;
mod topology;

use std::time::Duration;

use askama::Template;
use axum::Router;
use axum::extract::Query;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use quorate_rpc::api::{ActivitySample, NodeHealth, NodeOverview, NodeWarning};
use quorate_rpc::{ErrorCode, Method, RpcError, RpcResult, methods};
use serde::Deserialize;

use self::charts::Charts;
use self::topology::Topology;
use super::instance::other_consoles;
use super::session::Session;
use crate::page::{Page, PageError};

/// `nodeOverview` limits its own reads, but its audit record waits for the database.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// The health is shown without the charts if they take longer. A later refresh gets them.
const CHARTS_TIMEOUT: Duration = Duration::from_secs(2);

/// The ranges of the charts: the name, the length in seconds, and the label of the failure count.
const RANGES: [(&str, u32, &str); 5] = [
    ("10m", 600, "Failed in the last 10 minutes"),
    ("1h", 3_600, "Failed in the last hour"),
    ("6h", 21_600, "Failed in the last 6 hours"),
    ("24h", 86_400, "Failed in the last 24 hours"),
    ("7d", 604_800, "Failed in the last 7 days"),
];

#[derive(Deserialize)]
struct RangeQuery {
    range: Option<String>,
}

pub(super) fn routes() -> Router {
    Router::new().route("/", get(home))
}

/// Shows the overview. A login leads here, so a user who may only use flows is redirected to them.
async fn home(session: Session, Query(query): Query<RangeQuery>) -> Response {
    let may_open_flows = session.is_on_web_port() && session.may_call(Method::QueryFlows);
    if may_open_flows && !session.may_call(Method::NodeOverview) {
        return Redirect::to("flows").into_response();
    }
    overview(session, query).await.into_response()
}

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage {
    topology: Topology,
    range: &'static str,
    charts: RpcResult<Charts>,
    latest: Option<ActivitySample>,
    /// The number of flows that have failed in the range.
    failed: u64,
    failed_label: &'static str,
    has_flow_pages: bool,
    other_consoles: Vec<(String, String)>,
    node: NodeOverview,
}

impl OverviewPage {
    /// Returns the label and the tone of the node's health.
    fn health(&self) -> (&'static str, &'static str) {
        match self.node.health {
            NodeHealth::Healthy => ("Healthy", "ok"),
            NodeHealth::Degraded => ("Degraded", "warn"),
            NodeHealth::Unavailable => ("Unavailable", "bad"),
        }
    }

    fn ranges() -> [&'static str; 5] {
        RANGES.map(|(name, ..)| name)
    }

    /// Returns the label, number, tone and page of each count of flows.
    fn counts(&self) -> Vec<(&'static str, u64, &'static str, &'static str)> {
        let Some(latest) = &self.latest else { return Vec::new() };
        let tone = |count, tone| if count > 0 { tone } else { "neutral" };
        vec![
            ("Unfinished flows", latest.unfinished, "neutral", "flows?state=unfinished"),
            (
                "Stuck flows",
                latest.stuck,
                tone(latest.stuck, "warn"),
                "flows?order=longestSuspended",
            ),
            (
                "Hospitalised flows",
                latest.hospitalised,
                tone(latest.hospitalised, "bad"),
                "hospital",
            ),
            (self.failed_label, self.failed, tone(self.failed, "warn"), "flows?state=failed"),
        ]
    }

    fn title(warning: &NodeWarning) -> String {
        warning.code.replace('-', " ")
    }
}

async fn overview(session: Session, query: RangeQuery) -> Result<Page, PageError> {
    let selected =
        RANGES.into_iter().find(|(name, ..)| query.range.as_ref().is_none_or(|it| it == name));
    let (range, seconds, failed_label) = selected.ok_or_else(|| {
        PageError::invalid(format!(
            "the range must be one of {}",
            OverviewPage::ranges().join(", ")
        ))
    })?;
    let (node, activity, history) = tokio::join!(
        tokio::time::timeout(CALL_TIMEOUT, session.call(methods::NodeOverview {})),
        optional(&session, methods::NodeActivity { seconds: Some(seconds) }),
        optional(&session, methods::FailoverHistory {}),
    );
    let node = node.map_err(|_| {
        let message = "the node did not respond in time; if RPC auditing is on, its database \
            probably accepts no writes";
        PageError::new(StatusCode::SERVICE_UNAVAILABLE, message)
            .with_remedy("check the database, or open the console on a standby's operations port")
    })??;
    let history = history.ok();
    let is_notary = node.notaries.iter().any(|notary| notary.kind.is_some());
    let samples = activity.iter().flat_map(|it| &it.samples);
    let page = OverviewPage {
        topology: Topology::new(&node, session.is_on_web_port()),
        range,
        latest: activity.as_ref().ok().and_then(|it| it.latest.clone()),
        failed: samples.map(|sample| sample.failed).sum(),
        failed_label,
        charts: activity.map(|it| Charts::new(&it, history.as_ref(), is_notary)),
        has_flow_pages: session.is_on_web_port(),
        other_consoles: history
            .map(|it| other_consoles(&it, session.is_on_web_port()))
            .unwrap_or_default(),
        node,
    };
    Page::new("./", "Overview", &page)
}

/// Makes a call that the page can do without. A missing permission is not recorded as a denied call.
async fn optional<C: methods::Call>(session: &Session, call: C) -> RpcResult<C::Response> {
    if !session.may_call(C::METHOD) {
        let message = format!("this needs the permission InvokeRpc.{}", C::METHOD);
        return Err(RpcError::new(ErrorCode::PermissionDenied, message));
    }
    let late = |_| RpcError::new(ErrorCode::TimedOut, "the database does not respond in time");
    tokio::time::timeout(CHARTS_TIMEOUT, session.call(call)).await.map_err(late)?
}

#[cfg(test)]
mod tests {
    use quorate_ledger::Timestamp;

    use super::*;

    fn page(stuck: u64, hospitalised: u64) -> OverviewPage {
        let node = NodeOverview {
            legal_name: "O=PartyA, L=London, C=GB".parse().unwrap(),
            instance: "a:/node".to_owned(),
            mode: "single".to_owned(),
            health: NodeHealth::Healthy,
            summary: String::new(),
            warnings: Vec::new(),
            instances: Vec::new(),
            databases: Vec::new(),
            notaries: Vec::new(),
            peers: Vec::new(),
            peer_count: 0,
        };
        let latest = ActivitySample {
            at: Timestamp::from_micros(0),
            interval_millis: 10_000,
            completed: 0,
            failed: 0,
            mean_micros: None,
            p95_micros: None,
            unfinished: 9,
            stuck,
            hospitalised,
            outbound: 0,
            notarised: 0,
            notary_batch_micros: None,
            notary_queued: 0,
            commit_micros: None,
            round_trip_micros: None,
            database_bytes: None,
            replication_lag_micros: None,
        };
        OverviewPage {
            topology: Topology::new(&node, true),
            range: "10m",
            charts: Err(RpcError::new(ErrorCode::TimedOut, "no charts")),
            latest: Some(latest),
            failed: 0,
            failed_label: RANGES[0].2,
            has_flow_pages: true,
            other_consoles: Vec::new(),
            node,
        }
    }

    #[test]
    fn stuck_and_hospitalised_flows_are_counted_and_highlighted() {
        let expected = [
            ("Unfinished flows", 9, "neutral", "flows?state=unfinished"),
            ("Stuck flows", 2, "warn", "flows?order=longestSuspended"),
            ("Hospitalised flows", 3, "bad", "hospital"),
            ("Failed in the last 10 minutes", 0, "neutral", "flows?state=failed"),
        ];
        assert_eq!(page(2, 3).counts(), expected);
        assert!(page(0, 0).counts().iter().all(|(_, _, tone, _)| *tone == "neutral"));
    }
}
