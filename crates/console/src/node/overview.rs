//! The Overview page: health, warnings, topology and charts, all from one call of `nodeOverview`.

mod charts;
mod topology;

use std::time::Duration;

use askama::Template;
use axum::Router;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use quorate_rpc::api::{NodeHealth, NodeOverview, NodeWarning};
use quorate_rpc::{Method, methods};

use self::charts::Charts;
use self::topology::Topology;
use super::session::Session;
use crate::page::{Page, PageError};

/// `nodeOverview` limits its own reads, but its audit record waits for the database.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) fn routes() -> Router {
    Router::new().route("/", get(home))
}

/// Shows the overview. A login leads here, so a user who may only use flows is redirected to them.
async fn home(session: Session) -> Response {
    let may_open_flows = session.is_on_web_port() && session.may_call(Method::QueryFlows);
    if may_open_flows && !session.may_call(Method::NodeOverview) {
        return Redirect::to("flows").into_response();
    }
    overview(session).await.into_response()
}

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage {
    topology: Topology,
    charts: Charts,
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

    fn title(warning: &NodeWarning) -> String {
        warning.code.replace('-', " ")
    }
}

async fn overview(session: Session) -> Result<Page, PageError> {
    let call = tokio::time::timeout(CALL_TIMEOUT, session.call(methods::NodeOverview {}));
    let node = call.await.map_err(|_| {
        let message = "the node did not respond in time; if RPC auditing is on, its database \
            probably accepts no writes";
        PageError::new(StatusCode::SERVICE_UNAVAILABLE, message)
            .with_remedy("check the database, or open the console on a standby's operations port")
    })??;
    let page = OverviewPage {
        topology: Topology::new(&node, session.is_on_web_port()),
        charts: Charts::new(&node, &topology::short_name(&node, &node.instance)),
        node,
    };
    Page::new("./", "Overview", &page)
}
