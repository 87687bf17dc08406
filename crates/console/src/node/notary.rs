//! The Notary page: the workers of each notary and, on a notary, its lag and recent conflicts.

use askama::Template;
use axum::Router;
use axum::routing::get;
use quorate_rpc::api::{NotaryKind, NotaryOverview, NotaryStatus, NotaryWorker, Reachability};
use quorate_rpc::methods;

use super::session::Session;
use crate::page::{Page, PageError};

pub(super) fn routes() -> Router {
    Router::new().route("/notary", get(notary))
}

#[derive(Template)]
#[template(path = "notary.html")]
struct NotaryPage {
    status: NotaryStatus,
    is_notary: bool,
}

impl NotaryPage {
    /// Returns the label and the tone of a worker's state.
    fn state(worker: &NotaryWorker) -> (&'static str, &'static str) {
        match worker.reachability {
            Reachability::Up => ("signing", "ok"),
            Reachability::NotSigning => ("not signing", "warn"),
            Reachability::Down => ("unreachable", "bad"),
            Reachability::Unknown => ("not probed", "neutral"),
        }
    }

    fn round_trip(worker: &NotaryWorker) -> String {
        let millis = worker.round_trip_micros.map(|micros| micros as f64 / 1e3);
        millis.map_or("–".to_owned(), |millis| format!("{millis:.1} ms"))
    }

    /// Returns the headings of the counters that this node knows for a notary's workers.
    fn headings(notary: &NotaryOverview) -> &'static [&'static str] {
        match notary.kind {
            None => &[],
            Some(NotaryKind::Cluster) => {
                &["Signed", "Conflicts", "Queued", "Blocks applied", "Lag in blocks"]
            }
            Some(NotaryKind::Single | NotaryKind::SharedDatabase) => {
                &["Signed", "Conflicts", "Queued"]
            }
        }
    }

    /// Returns a worker's value for each of the [headings](Self::headings).
    fn counters(notary: &NotaryOverview, worker: &NotaryWorker) -> Vec<String> {
        let values = worker.counters.as_ref().map(|it| {
            [Some(it.signed), Some(it.conflicts), Some(it.queued), it.applied_blocks, it.lag_blocks]
        });
        let values = values.unwrap_or_default().into_iter();
        let texts = values.map(|value| value.map_or("–".to_owned(), crate::format::number));
        texts.take(Self::headings(notary).len()).collect()
    }

    fn kind(notary: &NotaryOverview) -> Option<&'static str> {
        notary.kind.map(|kind| match kind {
            NotaryKind::Single => "single",
            NotaryKind::SharedDatabase => "shared-database",
            NotaryKind::Cluster => "cluster",
        })
    }

    fn storage(notary: &NotaryOverview) -> &'static str {
        match notary.kind {
            Some(NotaryKind::Cluster) => {
                "Each worker applies the blocks of an ordering channel to its own database."
            }
            Some(NotaryKind::SharedDatabase) => {
                "The workers share one database of spent states, so none can lag."
            }
            Some(NotaryKind::Single) | None => "The spent states are in this node's database.",
        }
    }
}

async fn notary(session: Session) -> Result<Page, PageError> {
    let mut status = session.call(methods::NotaryStatus {}).await?;
    status.notaries.sort_by_key(|notary| notary.kind.is_none());
    let is_notary = status.notaries.iter().any(|notary| notary.kind.is_some());
    Page::new("notary", "Notary", &NotaryPage { status, is_notary })
}
