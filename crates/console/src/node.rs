//! The node's console. Each item in the navigation has a module with its routes. `login` runs
//! before all of them, and gives each handler the `Session` through which it calls the node.

mod action;
mod failover;
mod flows;
mod instance;
mod ledger;
mod login;
mod network;
mod notary;
mod overview;
mod session;
mod system;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use quorate_node_api::ConsolePort;

use self::session::Session;
use crate::page::{NavItem, PageError};
use crate::site;

static NAVIGATION: [NavItem; 7] = [
    NavItem {
        label: "Overview",
        url: "./",
        icon: "M4 4h7v9H4zM15 4h5v5h-5zM15 13h5v7h-5zM4 17h7v3H4z",
    },
    NavItem {
        label: "Failover",
        url: "failover",
        icon: "M4 8h15M15 4l4 4-4 4M20 16H5M9 12l-4 4 4 4",
    },
    NavItem { label: "Flows", url: "flows", icon: "M3 12h4l3-7 4 14 3-7h4" },
    NavItem { label: "Ledger", url: "ledger", icon: "M5 3h14v18H5zM9 8h6M9 12h6M9 16h3" },
    NavItem {
        label: "Network",
        url: "network",
        icon: "M9 3h6v5H9zM3 16h6v5H3zM15 16h6v5h-6zM12 8v4M6 16v-4h12v4",
    },
    NavItem {
        label: "Notary",
        url: "notary",
        icon: "M12 3l8 3v6c0 4-3 7.5-8 9-5-1.5-8-5-8-9V6zM9 12l2 2 4-4",
    },
    NavItem { label: "System", url: "apps", icon: "M4 6h16M4 12h16M4 18h16M9 4v4M15 10v4M8 16v4" },
];

/// Returns the pages of a node, for [`quorate_node_api::ConsoleHost`].
pub fn router() -> Router {
    let web_port_only = Router::new()
        .merge(flows::routes())
        .merge(ledger::routes())
        .merge(network::routes())
        .merge(notary::routes())
        .merge(system::routes())
        .layer(middleware::from_fn(require_web_port));
    let pages = web_port_only
        .merge(overview::routes())
        .merge(failover::routes())
        .merge(login::routes())
        .fallback(async || PageError::no_such_page())
        .layer(middleware::from_fn(login::authenticate_and_frame));
    site::mount(pages)
}

fn navigation(port: ConsolePort) -> &'static [NavItem] {
    match port {
        ConsolePort::Web => &NAVIGATION,
        ConsolePort::Operations => &NAVIGATION[..2],
    }
}

async fn require_web_port(session: Session, request: Request, next: Next) -> Response {
    if session.is_on_web_port() {
        return next.run(request).await;
    }
    PageError::not_found("the operations port serves only the Overview and Failover pages")
        .with_remedy("open the console at the webAddress of an active instance")
        .into_response()
}
