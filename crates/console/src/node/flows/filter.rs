//! The filter of the flow list, as it appears in URLs.

use std::time::Duration;

use quorate_rpc::api::{FlowOrder, FlowQuery, FlowState};
use serde::Deserialize;

use super::now;
use crate::format;
use crate::page::PageError;

pub(super) const UNFINISHED: [FlowState; 4] =
    [FlowState::Running, FlowState::Suspended, FlowState::Hospitalised, FlowState::Paused];

/// An empty field sets no condition.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    pub(super) state: String,
    #[serde(rename = "type")]
    pub(super) class: String,
    pub(super) party: String,
    pub(super) text: String,
    /// The minimum time since the flow's last step, in seconds.
    pub(super) suspended: String,
    /// Matches flows that started before this time in UTC, as a `datetime-local` field sends it.
    pub(super) before: String,
    pub(super) order: String,
    /// The page cursor.
    pub(super) after: String,
}

impl Filter {
    pub(super) fn query(&self) -> Result<FlowQuery, PageError> {
        let given = |text: &str| Some(text.trim().to_owned()).filter(|it| !it.is_empty());
        let states = match self.state.as_str() {
            "" => Vec::new(),
            "unfinished" => UNFINISHED.to_vec(),
            name => vec![serde_json::from_value(name.into()).map_err(invalid("state"))?],
        };
        let party = given(&self.party).map(|name| name.parse());
        let order = given(&self.order).map(|it| serde_json::from_value::<FlowOrder>(it.into()));
        let seconds = given(&self.suspended).map(|seconds| seconds.parse::<u32>());
        let seconds = seconds.transpose().map_err(invalid("time suspended"))?;
        let before = given(&self.before).map(|time| match time.matches(':').count() {
            1 => format!("{time}:00Z").parse(),
            _ => format!("{time}Z").parse(),
        });
        Ok(FlowQuery {
            started_before: before.transpose().map_err(invalid("start time"))?,
            states,
            class: given(&self.class),
            party: party.transpose().map_err(invalid("party"))?,
            text: given(&self.text),
            suspended_before: seconds.map(|it| now() - Duration::from_secs(it.into())),
            order: order.transpose().map_err(invalid("order"))?,
            after: given(&self.after),
            ..FlowQuery::default()
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.url("", &[]).is_empty()
    }

    /// Returns the URL of `page` with this filter, without its cursor.
    pub(super) fn url(&self, page: &str, more: &[(&str, &str)]) -> String {
        let own: &[(&str, &str)] = &[
            ("state", &self.state),
            ("type", &self.class),
            ("party", &self.party),
            ("text", &self.text),
            ("suspended", &self.suspended),
            ("before", &self.before),
            ("order", &self.order),
        ];
        format::url(page, &[more, own].concat())
    }
}

fn invalid<E: std::fmt::Display>(name: &'static str) -> impl FnOnce(E) -> PageError {
    move |error| PageError::invalid(format!("cannot use the filter's {name}: {error}"))
}
