//! The orderer's console. It is read-only and has no login: the orderer authenticates each
//! connection by its TLS client certificate.

mod access;
mod blocks;
mod certificates;
mod channels;
mod health;
mod leaders;
mod pager;

use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use axum::routing::get;
use axum::{Extension, Router};
use quorate_orderer::console::{Client, OrdererView};
use time::OffsetDateTime;

use crate::page::{Frame, NavItem, PageError};
use crate::{format, site};

/// The number of characters that are shown of a consenter's address.
const MAX_ADDRESS_CHARS: usize = 260;

static NAVIGATION: [NavItem; 3] = [
    NavItem { label: "Channels", url: "./", icon: "M12 3l9 5-9 5-9-5zM3 12l9 5 9-5M3 16l9 5 9-5" },
    NavItem {
        label: "Leader changes",
        url: "leaders",
        icon: "M4 8h15M15 4l4 4-4 4M20 16H5M9 12l-4 4 4 4",
    },
    NavItem {
        label: "Certificates",
        url: "certificates",
        icon: "M12 3a6 6 0 1 0 0 12 6 6 0 0 0 0-12zM8.5 14L7 21l5-2 5 2-1.5-7",
    },
];

/// Returns the pages of an orderer, for [`quorate_orderer::service::OrdererContext::console`].
pub fn router(orderer: OrdererView) -> Router {
    let pages = Router::new()
        .route("/", get(channels::list))
        .route("/channel", get(channels::channel))
        .route("/leaders", get(leaders::recent))
        .route("/certificates", get(certificates::list))
        .route("/blocks", get(blocks::list))
        .route("/block", get(blocks::block))
        .route("/transaction", get(blocks::transaction))
        .fallback(async || PageError::no_such_page())
        .layer(middleware::from_fn_with_state(orderer.clone(), authorise_and_frame))
        .with_state(orderer);
    site::mount(pages)
}

async fn authorise_and_frame(
    State(orderer): State<OrdererView>,
    Extension(client): Extension<Client>,
    request: Request,
    next: Next,
) -> Response {
    let mut frame = Frame { server: "Orderer", ..Frame::default() };
    match &client {
        Client::Anonymous => return frame.wrap(access::refuse(&client)).await,
        Client::Monitor { .. } => {}
        Client::Administrator(administrator) => frame.user = Some(administrator.name().to_owned()),
    }
    frame.name = orderer.name().to_owned();
    frame.navigation = &NAVIGATION;
    frame.wrap(next.run(request).await).await
}

/// The severity of a status, worst first. Its text is a CSS class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tone {
    Bad,
    Warn,
    Info,
    Ok,
    Neutral,
}

impl std::fmt::Display for Tone {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Bad => "bad",
            Self::Warn => "warn",
            Self::Info => "info",
            Self::Ok => "ok",
            Self::Neutral => "neutral",
        })
    }
}

/// Formats seconds since the Unix epoch: `2026-01-31 12:00:00`.
fn date_time(seconds: i64) -> String {
    let Ok(time) = OffsetDateTime::from_unix_timestamp(seconds) else {
        return seconds.to_string();
    };
    let (hour, minute, second) = time.to_hms();
    format!("{} {hour:02}:{minute:02}:{second:02}", time.date())
}

/// Names a consenter by its address, or by its Raft ID if the address is unknown.
fn consenter_name(id: u64, address: &str) -> String {
    match address {
        "" => format!("Consenter {id}"),
        _ => format::truncate(address, MAX_ADDRESS_CHARS),
    }
}

fn channel_unavailable(orderer: &OrdererView, name: &str) -> PageError {
    if orderer.is_starting() {
        let status = axum::http::StatusCode::SERVICE_UNAVAILABLE;
        return PageError::new(status, "the orderer is still opening its channels");
    }
    PageError::not_found(format!("this orderer does not serve the channel {name:?}"))
        .with_remedy("check the channel's name and status in the list of channels")
}
