//! The Failover page. `range` selects the time range, `timeline` lays out the diagram, and `actions`
//! has the handover and the flags of instances.

mod actions;
mod range;
mod timeline;

use std::collections::BTreeMap;
use std::time::Duration;

use askama::Template;
use axum::Router;
use axum::extract::Query;
use axum::routing::get;
use quorate_ledger::Timestamp;
use quorate_rpc::api::{
    FailoverHistory, InstanceStatus, OwnershipTransfer, Partitions, is_running,
};
use quorate_rpc::methods;

use self::range::{Range, RangeQuery};
use self::timeline::Timeline;
use super::instance::{labels, other_consoles, role_tone};
use super::session::Session;
use crate::format;
use crate::page::{Page, PageError};

const PAGE: &str = "failover";

/// The maximum number of transfers on a page. The range is shortened if it has more.
const MAX_TRANSFERS: usize = 100;
/// The maximum number of rows in the table of instances. Those that are down are left out first.
const MAX_INSTANCES: usize = 100;
/// The usual upper limit for the gap of a planned switch.
const PLANNED_GAP_MILLIS: u64 = 1_000;

pub(super) fn routes() -> Router {
    Router::new()
        .route("/failover", get(show))
        .route("/instance-action", get(actions::confirm).post(actions::perform))
}

struct Link {
    label: &'static str,
    url: String,
}

/// The history, with a short label for each instance in it.
struct History {
    data: FailoverHistory,
    labels: BTreeMap<String, String>,
}

impl History {
    async fn load(session: &Session) -> Result<Self, PageError> {
        let data = session.call(methods::FailoverHistory {}).await?;
        let listed = data.instances.iter().map(|it| it.instance.as_str());
        let names = listed.chain(data.periods.iter().map(|it| it.instance.as_str()));
        let labels = labels(names.collect());
        Ok(Self { data, labels })
    }

    fn label(&self, instance: &str) -> &str {
        self.labels.get(instance).map_or("", String::as_str)
    }

    fn is_hot_hot(&self) -> bool {
        self.data.mode == "hot-hot"
    }

    fn is_responding(&self, status: &InstanceStatus) -> bool {
        self.data.instance.as_ref() == Some(&status.instance)
    }

    /// Describes what an instance holds.
    fn share(&self, partitions: Partitions, generation: Option<u64>) -> String {
        match generation {
            _ if partitions.is_empty() => "–".to_owned(),
            _ if self.is_hot_hot() || partitions != Partitions::ALL => {
                format::count(partitions.len(), "partition")
            }
            Some(generation) => format!("Lease {generation}"),
            None => "Lease".to_owned(),
        }
    }

    /// Returns the numbers of the partitions, unless the set has all of them.
    fn numbers(partitions: Partitions) -> String {
        match partitions {
            Partitions::ALL => String::new(),
            _ => partitions.to_string().replace(',', ", "),
        }
    }
}

fn millis(value: u64) -> String {
    format::duration(Duration::from_millis(value))
}

/// A transfer as the table and the timeline show it.
struct Change<'a> {
    transfer: &'a OwnershipTransfer,
    /// The end of the gap, or the current time if it is open.
    end: Timestamp,
    title: &'static str,
    explanation: &'static str,
    tone: &'static str,
    from: Option<&'a str>,
    to: Option<&'a str>,
    share: String,
    numbers: String,
    gap: Option<String>,
    zoom_url: String,
}

impl<'a> Change<'a> {
    fn new(history: &'a History, transfer: &'a OwnershipTransfer) -> Self {
        let (title, explanation) = describe(&transfer.reason);
        let end = transfer.gained_at.unwrap_or(history.data.now);
        let bound = if transfer.planned { "" } else { "≤ " };
        Self {
            transfer,
            end,
            title,
            explanation,
            tone: match (transfer.gap_millis, transfer.planned) {
                (None, _) => "neutral",
                (_, true) => "warn",
                (_, false) => "bad",
            },
            from: transfer.from.as_ref().map(|name| history.label(name)),
            to: transfer.to.as_ref().map(|name| history.label(name)),
            share: history.share(transfer.partitions, transfer.generation),
            numbers: History::numbers(transfer.partitions),
            gap: transfer.gap_millis.map(|gap| format!("{bound}{}", millis(gap))),
            zoom_url: Range::around(transfer.lost_at, end).url(),
        }
    }
}

/// Returns the title and the explanation of a transfer's reason.
fn describe(reason: &str) -> (&'static str, &'static str) {
    match reason {
        "started" => ("Started", "The history has no earlier owner."),
        "shutdown" => ("Shutdown", "The instance was asked to stop."),
        "handover" => ("Handover", "An operator requested the switch."),
        "preferred" => ("Preferred", "The preferred instance was ready."),
        "drained" => ("Drained", "An operator drained the instance."),
        "reloaded" => ("Apps changed", "A package was installed or retired."),
        "rebalanced" => ("Rebalanced", "The instance had more than its share."),
        "isolated" => ("Isolated", "Another instance could reach more peers."),
        "slow" => ("Slow", "The other instances reached the database far faster."),
        "maintenance" => ("Maintenance", "A recovery or a command held the lease."),
        "failed" => ("Stepped down", "The instance could no longer serve."),
        "expired" => ("Lease expired", "The instance stopped sending heartbeats."),
        "crashed" => ("Process died", "It exited without releasing its lease."),
        "restarted" => ("Restarted", "The old process did not release its lease."),
        "forced" => ("Forced promotion", "The lease was taken without waiting."),
        "restored" => ("Restored", "The history after the backup is lost."),
        _ => ("Unknown", "Another release or a recovery made the change."),
    }
}

struct InstanceRow<'a> {
    status: &'a InstanceStatus,
    label: &'a str,
    is_responding: bool,
    tone: &'static str,
    share: String,
    numbers: String,
    heartbeat: String,
    consoles: Vec<Link>,
    actions: Vec<Link>,
}

impl<'a> InstanceRow<'a> {
    fn new(history: &'a History, status: &'a InstanceStatus, session: &Session) -> Self {
        // A standby's web port is listed too: it opens after a failover, when this page is stale.
        let consoles = [("Web", &status.web_url), ("Operations", &status.operations_url)];
        let consoles = consoles.into_iter().filter_map(|(label, url)| {
            let url = format!("{}{PAGE}", url.as_ref()?);
            let is_http = url.starts_with("http://") || url.starts_with("https://");
            (is_http && is_running(&status.role)).then_some(Link { label, url })
        });
        Self {
            status,
            label: history.label(&status.instance),
            is_responding: history.is_responding(status),
            tone: role_tone(&status.role),
            share: history.share(status.partitions, status.generation),
            numbers: History::numbers(status.partitions),
            heartbeat: millis(status.renewed_millis_ago),
            consoles: consoles.collect(),
            actions: actions::links(history, status, session),
        }
    }
}

#[derive(Template)]
#[template(path = "failover.html")]
struct FailoverPage<'a> {
    history: &'a History,
    range: Range,
    /// The links to other ranges, and whether each is the current one.
    presets: Vec<(Link, bool)>,
    earlier_url: Option<String>,
    later_url: Option<String>,
    is_shortened: bool,
    open_gaps: Vec<Change<'a>>,
    timeline: Timeline,
    instances: Vec<InstanceRow<'a>>,
    /// Newest first.
    changes: Vec<Change<'a>>,
    other_consoles: Vec<(String, String)>,
}

impl FailoverPage<'_> {
    fn summary(&self) -> &'static str {
        match self.history.data.mode.as_str() {
            "hot-cold" => "Hot-cold: one instance holds the lease until it stops or fails.",
            "hot-warm" => "Hot-warm: one instance holds the lease, and a standby can take over.",
            "hot-hot" => "Hot-hot: the active instances share 64 partitions.",
            _ => "Single instance: no standby takes over while it is down.",
        }
    }

    fn has_actions(&self) -> bool {
        self.instances.iter().any(|row| !row.actions.is_empty())
    }

    fn longest_gap(&self) -> Option<&str> {
        let longest = self.changes.iter().max_by_key(|it| it.transfer.gap_millis);
        longest?.gap.as_deref()
    }
}

async fn show(session: Session, Query(query): Query<RangeQuery>) -> Result<Page, PageError> {
    let history = History::load(&session).await?;
    let data = &history.data;
    let requested = query.resolve(data)?;
    let change = |transfer| Change::new(&history, transfer);
    let newest_first = data.transfers.iter().rev();
    let open = newest_first.clone().filter(|it| it.to.is_none());
    let mut visible = newest_first.filter(|it| requested.overlaps(it.lost_at, it.gained_at));
    let changes = Vec::from_iter(visible.by_ref().take(MAX_TRANSFERS).map(change));
    let omitted = visible.next().and_then(|it| it.gained_at);
    let range = Range { from: omitted.unwrap_or(requested.from), ..requested };

    let mut instances = Vec::from_iter(&data.instances);
    instances.sort_by_key(|status| status.role == "down");
    instances.truncate(MAX_INSTANCES);
    instances.sort_by_key(|status| &status.instance);
    let row = |status| InstanceRow::new(&history, status, &session);
    let has_earlier = data.periods.first().is_some_and(|it| it.from < range.from);
    let page = FailoverPage {
        history: &history,
        range,
        presets: query.presets(),
        earlier_url: has_earlier.then(|| requested.ending_at(range.from).url()),
        later_url: requested.later_url(data.now),
        is_shortened: omitted.is_some(),
        // Each step of a planned switch has a short gap, which is no reason for an alert.
        open_gaps: open
            .filter(|it| !it.planned || it.gap_millis > Some(PLANNED_GAP_MILLIS))
            .map(change)
            .collect(),
        timeline: Timeline::new(&history, range, &changes),
        instances: instances.into_iter().map(row).collect(),
        changes,
        other_consoles: other_consoles(data, session.is_on_web_port()),
    };
    Page::new(PAGE, "Failover", &page)
}
