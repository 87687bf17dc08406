//! The vault browser.

use askama::Template;
use axum::extract::Query;
use quorate_ledger::Timestamp;
use quorate_ledger::vault::{
    Criteria, PageCursor, PageRequest, SoftLockFilter, Sort, SortKey, StateStatus, VaultQuery,
};
use quorate_rpc::{api, methods};
use serde::Deserialize;

use super::view::Names;
use crate::format;
use crate::node::Session;
use crate::page::{Page, PageError};

/// The number of states on one page.
const PAGE_SIZE: u32 = 25;

/// The values and labels of the status filter.
const STATUSES: [(&str, &str); 4] =
    [("", "Unconsumed"), ("locked", "Soft-locked"), ("consumed", "Consumed"), ("all", "All")];

/// The query string. An empty value selects the default.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    status: String,
    #[serde(rename = "type")]
    state_type: String,
    /// The legal name of a participant.
    party: String,
    /// Dates in UTC, such as `2026-01-31`.
    from: String,
    before: String,
    /// The page cursor.
    after: String,
}

impl Filter {
    fn criteria(&self, names: &Names) -> Result<Criteria, PageError> {
        let mut all = vec![match self.status.as_str() {
            "" | "unconsumed" | "locked" => Criteria::unconsumed(),
            "consumed" => Criteria::Status(StateStatus::Consumed),
            "all" => Criteria::All,
            _ => {
                let message = "the status must be unconsumed, locked, consumed or all";
                return Err(PageError::invalid(message));
            }
        }];
        if self.status == "locked" {
            all.push(Criteria::SoftLocked(SoftLockFilter::Locked));
        }
        match self.state_type.trim() {
            "" => {}
            name if name.contains(char::is_control) => {
                return Err(PageError::invalid("a state type cannot contain control characters"));
            }
            name => all.push(Criteria::of_type(name)),
        }
        if !self.party.is_empty() {
            let found = names.parties().find(|(_, name)| name.as_str() == self.party);
            let (key, _) = found.ok_or_else(|| {
                PageError::invalid(format!("cannot find '{}' in the network map", self.party))
            })?;
            all.push(Criteria::Hosts(vec![key.clone()]));
        }
        let from = start_of_day(&self.from)?;
        let until = start_of_day(&self.before)?;
        if from.or(until).is_some() {
            all.push(Criteria::RecordedBetween { from, until });
        }
        Ok(Criteria::And(all))
    }

    /// Returns the URL of the page that starts after the cursor.
    fn url(&self, after: &str) -> String {
        let parameters = [
            ("status", self.status.as_str()),
            ("type", self.state_type.as_str()),
            ("party", self.party.as_str()),
            ("from", self.from.as_str()),
            ("before", self.before.as_str()),
            ("after", after),
        ];
        format::url("vault", &parameters)
    }
}

fn start_of_day(date: &str) -> Result<Option<Timestamp>, PageError> {
    let time = (!date.is_empty()).then(|| format!("{date}T00:00:00Z").parse());
    let invalid = |_| PageError::invalid(format!("'{date}' is not a date such as 2026-01-31"));
    time.transpose().map_err(invalid)
}

#[derive(Template)]
#[template(path = "ledger/vault.html")]
struct VaultPage {
    filter: Filter,
    names: Names,
    /// The legal name and the label of each party.
    parties: Vec<(String, String)>,
    page: api::VaultPage,
}

pub(super) async fn page(
    session: Session,
    Query(filter): Query<Filter>,
) -> Result<Page, PageError> {
    let names = Names::load(&session).await;
    let query = VaultQuery {
        criteria: filter.criteria(&names)?,
        sort: vec![Sort { by: SortKey::Recorded, descending: true }],
        page: PageRequest {
            after: (!filter.after.is_empty()).then(|| PageCursor(filter.after.clone())),
            ..PageRequest::first(PAGE_SIZE)
        },
    };
    let page = session.call(methods::VaultQuery { query }).await?;
    let parties = names.parties().map(|(key, name)| (name.to_string(), names.of(key)));
    let mut parties: Vec<_> = parties.collect();
    parties.sort();
    let content = VaultPage { filter, names, parties, page };
    Page::new(super::SECTION, "Vault", &content)
}
