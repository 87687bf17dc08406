//! Searches the stored flows of all instances, as of their last commits, and the flow history.
//!
//! Only the start time is indexed. An index on a column that each step changes would slow down
//! every payment, so the other conditions are checked row by row.

use std::cmp::Reverse;

use quorate_flow::{FlowId, FlowStatus, FlowView, Origin, TimelineEvent};
use quorate_identity::X500Name;
use quorate_ledger::{Timestamp, TxId};

use super::{FlowRecord, checkpoint, flow_record, page_limit};
use crate::error::Error;
use crate::options::Engine;
use crate::sql::{Row, Value, values};
use crate::{Store, timeline};

const OPERATION: &str = "searching flows";

/// The number of characters of a flow's arguments and outcome that are read, for a flow in a page
/// and for a single flow.
const MAX_LISTED_CHARS: u32 = 4_096;
const MAX_DETAIL_CHARS: u32 = 65_536;

/// The maximum number of parties that are returned for one flow.
const MAX_LISTED_PARTIES: usize = 32;

/// The time of a flow's last commit.
const UPDATED_AT: &str = "COALESCE(finished_at, updated_at)";

/// A set of rows with its own index on the start time. A search merges their results.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Unfinished,
    /// The unfinished flows, and the finished ones that have a client id.
    Stored,
    CompletedHistory,
    FailedHistory,
}

impl Source {
    /// Returns the sources that can have a match.
    fn of(filter: &FlowFilter, order: FlowOrder) -> Vec<Self> {
        let wants = |status| filter.statuses.is_empty() || filter.statuses.contains(&status);
        let mut sources = vec![Self::Stored];
        sources.extend(wants(FlowStatus::Completed).then_some(Self::CompletedHistory));
        let wants_failures = wants(FlowStatus::Failed) || wants(FlowStatus::Killed);
        sources.extend(wants_failures.then_some(Self::FailedHistory));
        let only_unfinished = order == FlowOrder::LongestSuspended
            || filter.suspended_before.is_some()
            || sources == [Self::Stored];
        if only_unfinished { vec![Self::Unfinished] } else { sources }
    }

    fn table(self) -> &'static str {
        match self {
            Self::Unfinished | Self::Stored => "flows",
            Self::CompletedHistory | Self::FailedHistory => "flow_history",
        }
    }

    /// Returns the condition of the partial index.
    fn condition(self) -> &'static str {
        match self {
            Self::Unfinished => "finished_at IS NULL AND started_at > -1",
            Self::Stored => "started_at >= 0",
            Self::CompletedHistory => "status = 'COMPLETED'",
            Self::FailedHistory => "status <> 'COMPLETED'",
        }
    }

    fn select(self, max_chars: u32) -> String {
        let (header, updated_at) = match self {
            Self::Unfinished | Self::Stored => {
                ("CASE WHEN status IN ('HOSPITALISED', 'PAUSED') THEN checkpoint END", UPDATED_AT)
            }
            Self::CompletedHistory | Self::FailedHistory => {
                ("NULLIF(flow_id, flow_id)", "finished_at")
            }
        };
        format!(
            "SELECT flow_id, class, SUBSTR(arguments, 1, {max_chars}), client_id, origin, status,
                 progress,
                 CASE WHEN status = 'KILLED' THEN outcome ELSE SUBSTR(outcome, 1, {max_chars}) END,
                 started_at, finished_at, owner, generation, {header}, {updated_at},
                 COALESCE(parties, ''), timeline
             FROM {}",
            self.table()
        )
    }
}

/// Selects the flows that meet all conditions. The default matches every flow.
#[derive(Debug, Clone, Default)]
pub struct FlowFilter {
    /// The statuses to match, or none to match all.
    pub statuses: Vec<FlowStatus>,
    /// The registered name of the flow.
    pub class: Option<String>,
    /// The client, peer or service that started the flow.
    pub origin: Option<Origin>,
    /// A party with which the flow has had a session.
    pub party: Option<X500Name>,
    /// A flow id or its first eight digits, a transaction id, or a part of the class, client id,
    /// progress, error or a party's name. The case of ASCII letters is ignored.
    pub text: Option<String>,
    /// Matches unfinished flows whose last commit was before this time.
    pub suspended_before: Option<Timestamp>,
    /// Matches flows that started before this time.
    pub started_before: Option<Timestamp>,
}

/// The order of a flow search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FlowOrder {
    /// The latest start comes first.
    Newest,
    /// Only unfinished flows are returned, and the earliest last commit comes first.
    LongestSuspended,
}

/// The sort key of a flow: the time that the [`FlowOrder`] compares, and the flow's id.
pub type FlowPosition = (Timestamp, FlowId);

/// A stored flow, for display.
#[derive(Debug, Clone)]
pub struct ListedFlow {
    /// The flow's row. Long arguments and outcomes are truncated, and are then not valid JSON.
    pub record: FlowRecord,
    /// The reason why the flow is in the flow hospital, if it is.
    pub hospital_reason: Option<String>,
    /// The time of the flow's last commit, by the database's clock.
    pub updated_at: Timestamp,
    /// The parties with which the flow has had sessions.
    pub parties: Vec<X500Name>,
    /// The flow's events, oldest first.
    pub timeline: Vec<TimelineEvent>,
    /// Whether events before those in `timeline` were dropped.
    pub timeline_truncated: bool,
}

/// One page of a flow search.
#[derive(Debug, Clone)]
pub struct FlowPage {
    /// The flows, in the requested order.
    pub flows: Vec<ListedFlow>,
    /// The number of matching flows after this page, up to the requested maximum.
    pub remaining: u64,
    /// The position after which the next page starts, unless this is the last page.
    pub next: Option<FlowPosition>,
}

impl Store {
    /// Returns up to `limit` matching flows after the position `after`, and counts up to
    /// `max_counted` more.
    pub async fn search_flows(
        &self,
        filter: &FlowFilter,
        order: FlowOrder,
        after: Option<FlowPosition>,
        limit: u32,
        max_counted: u32,
    ) -> Result<FlowPage, Error> {
        let filter = filter.clone();
        let limit = page_limit(limit);
        let sort = match order {
            FlowOrder::Newest => "started_at DESC, flow_id DESC".to_owned(),
            FlowOrder::LongestSuspended => format!("{UPDATED_AT}, flow_id"),
        };
        let _permit = self.database().scan_permit().await?;
        let page = self.snapshot(async move |connection| {
            connection.enable_custom_plans(OPERATION).await?;
            let engine = connection.engine();
            let sources = Source::of(&filter, order);
            let mut flows = Vec::new();
            for &source in &sources {
                let (matches, parameters) = condition(engine, source, &filter, order, after)?;
                // The subquery keeps the wide columns out of the sort.
                let sql = format!(
                    "{} WHERE flow_id IN (
                         SELECT flow_id FROM {} WHERE {matches} ORDER BY {sort} LIMIT {limit})
                     ORDER BY {sort}",
                    source.select(MAX_LISTED_CHARS),
                    source.table()
                );
                for row in connection.fetch_dynamic(OPERATION, sql, parameters).await? {
                    flows.push(listed_flow(&row)?);
                }
            }
            let position = |flow: &ListedFlow| match order {
                FlowOrder::Newest => (flow.record.start.started_at, flow.record.flow),
                FlowOrder::LongestSuspended => (flow.updated_at, flow.record.flow),
            };
            if order == FlowOrder::Newest {
                flows.sort_by_key(|flow| Reverse(position(flow)));
                flows.truncate(limit as usize);
            }
            let last = flows.last().map(position);
            let mut remaining = 0;
            for source in sources.into_iter().filter(|_| flows.len() as i64 == limit) {
                let (matches, parameters) = condition(engine, source, &filter, order, last)?;
                let sql = format!(
                    "SELECT COUNT(*) FROM (SELECT 1 FROM {} WHERE {matches} LIMIT {}) AS later",
                    source.table(),
                    u64::from(max_counted) - remaining
                );
                let rows = connection.fetch_dynamic(OPERATION, sql, parameters).await?;
                remaining += rows.first().map_or(Ok(0), |row| row.count(0))?;
            }
            let next = last.filter(|_| remaining > 0);
            Ok(FlowPage { flows, remaining, next })
        });
        page.await
    }

    /// Returns one flow with its timeline, if it is stored or in the history.
    pub async fn listed_flow(&self, flow: FlowId) -> Result<Option<ListedFlow>, Error> {
        let mut reader = self.reader().await?;
        // In this order, a flow that moves to the history meanwhile is found.
        for source in [Source::Stored, Source::CompletedHistory] {
            let sql = format!("{} WHERE flow_id = $1", source.select(MAX_DETAIL_CHARS));
            if let Some(row) =
                reader.fetch_dynamic("reading a flow", sql, values![&flow]).await?.first()
            {
                return listed_flow(row).map(Some);
            }
        }
        Ok(None)
    }
}

fn listed_flow(row: &Row) -> Result<ListedFlow, Error> {
    let (record, hospital_reason) = match flow_record(row) {
        Ok(record) => {
            let header = row.opt_bytes(12).unwrap_or_default();
            (record, header.and_then(|it| FlowView::stored_hospital_reason(&it)))
        }
        // A damaged row must not fail the page on which an operator would find it.
        Err(_) => {
            let readable = checkpoint(row.flow_id(0)?, row, &[]);
            let record = FlowRecord {
                flow: readable.flow,
                start: readable.start,
                status: readable.status,
                progress: None,
                outcome: None,
                finished_at: None,
                owner: row.text(10).unwrap_or_default(),
                generation: 0,
            };
            (record, readable.damage)
        }
    };
    let names = row.text(14)?;
    let parties = names.trim().lines().filter_map(|name| name.parse().ok());
    let (timeline, timeline_truncated) = timeline::decode(&row.text(15)?);
    Ok(ListedFlow {
        record,
        hospital_reason,
        updated_at: row.timestamp(13)?,
        parties: parties.take(MAX_LISTED_PARTIES).collect(),
        timeline,
        timeline_truncated,
    })
}

/// Returns the SQL condition of a search, and its parameters.
fn condition(
    engine: Engine,
    source: Source,
    filter: &FlowFilter,
    order: FlowOrder,
    after: Option<FlowPosition>,
) -> Result<(String, Vec<Value>), Error> {
    let mut parameters = Vec::new();
    let mut bind = |value: Value| {
        parameters.push(value);
        format!("${}", parameters.len())
    };
    let (position, like) = match engine {
        Engine::Postgres => ("STRPOS", "ILIKE"),
        Engine::Sqlite => ("INSTR", "LIKE"),
    };
    let statuses = &filter.statuses;
    let mut terms = vec![source.condition().to_owned()];
    if !statuses.is_empty() {
        let wanted = FlowStatus::ALL.iter().filter(|it| statuses.contains(it));
        let names: Vec<_> = wanted.map(|status| status.name()).collect();
        terms.push(format!("status IN ('{}')", names.join("', '")));
    }
    if let Some(class) = &filter.class {
        terms.push(format!("class = {}", bind(class.as_str().into())));
    }
    if let Some(origin) = &filter.origin {
        let origin = serde_json::to_string(origin);
        let origin = origin.map_err(|error| Error::corrupt("flow origin", error))?;
        terms.push(format!("origin = {}", bind(origin.into())));
    }
    if let Some(party) = &filter.party {
        let name = bind(timeline::encode_parties(&[party.clone()].into()).into());
        terms.push(format!("{position}(parties, {name}) > 0"));
    }
    if let Some(time) = filter.suspended_before {
        terms.push(format!("{UPDATED_AT} < {}", bind(time.as_micros().into())));
    }
    if let Some(time) = filter.started_before {
        terms.push(format!("started_at < {}", bind(time.as_micros().into())));
    }
    if let Some((time, flow)) = after {
        let time = bind(time.as_micros().into());
        let flow = bind((&flow).into());
        let (key, beyond) = match order {
            FlowOrder::Newest => ("started_at", '<'),
            FlowOrder::LongestSuspended => (UPDATED_AT, '>'),
        };
        terms.push(format!(
            "{key} {beyond}= {time} AND ({key} <> {time} OR flow_id {beyond} {flow})"
        ));
    }
    if let Some(text) = &filter.text {
        let escaped = text.replace('!', "!!").replace('%', "!%").replace('_', "!_");
        let contains = format!("{like} {} ESCAPE '!'", bind(format!("%{escaped}%").into()));
        let columns: &[&str] = match text.parse::<TxId>() {
            Ok(_) => &["client_id", "timeline"],
            Err(_) => &[
                "class",
                "client_id",
                "progress",
                "parties",
                "CASE status WHEN 'FAILED' THEN outcome WHEN 'HOSPITALISED' THEN timeline END",
            ],
        };
        let mut any = Vec::from_iter(columns.iter().map(|it| format!("{it} {contains}")));
        if let Ok(flow) = text.parse::<FlowId>() {
            any.push(format!("flow_id = {}", bind((&flow).into())));
        } else if let (8, Ok(prefix)) = (text.len(), u32::from_str_radix(text, 16)) {
            let prefix = bind((&prefix.to_be_bytes()).into());
            any.push(format!("SUBSTR(flow_id, 1, 4) = {prefix}"));
        }
        terms.push(format!("({})", any.join(" OR ")));
    }
    Ok((terms.join(" AND "), parameters))
}
