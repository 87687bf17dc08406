//! The list of channels with the orderer's health, and the page of one channel.

use askama::Template;
use axum::extract::{Query, State};
use quorate_orderer::console::OrdererView;
use serde::Deserialize;

use super::certificates::Certificates;
use super::health::Channel;
use super::leaders::Timeline;
use super::pager::Pager;
use super::{Tone, channel_unavailable};
use crate::format;
use crate::page::{Page, PageError};

/// A subset of the channels, which the list counts and can be limited to.
struct Group {
    key: &'static str,
    label: &'static str,
    contains: fn(&Channel) -> bool,
}

static GROUPS: [Group; 4] = [
    Group { key: "", label: "All channels", contains: |_| true },
    Group { key: "problems", label: "With problems", contains: Channel::has_problem },
    Group { key: "leading", label: "Led by this orderer", contains: Channel::is_led_here },
    Group { key: "onboarding", label: "Catching up", contains: Channel::is_catching_up },
];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Filter {
    name: String,
    show: String,
    page: usize,
}

#[derive(Template)]
#[template(path = "orderer/channels.html")]
struct List<'a> {
    orderer: &'a OrdererView,
    health: (Tone, &'static str, String),
    certificates: Certificates,
    groups: [(&'static Group, usize); 4],
    filter: Filter,
    channels: &'a [&'a Channel],
    pager: Pager,
}

pub(super) async fn list(
    State(orderer): State<OrdererView>,
    Query(filter): Query<Filter>,
) -> Result<Page, PageError> {
    let Some(group) = GROUPS.iter().find(|group| group.key == filter.show) else {
        return Err(PageError::invalid(
            "the parameter show must be problems, leading or onboarding",
        ));
    };
    let is_starting = orderer.is_starting();
    let (all, failed_checks) = tokio::join!(orderer.channels(|_| true), orderer.failed_checks());
    let all = Vec::from_iter(all.into_iter().map(Channel::new));
    let name = filter.name.trim().to_lowercase();
    let matches = |channel: &&Channel| channel.name.contains(&name) && (group.contains)(channel);
    let mut matching = Vec::from_iter(all.iter().filter(matches));
    matching.sort_by_key(|channel| channel.tone);
    let parameters = [("name", name.as_str()), ("show", group.key)];
    let pager = Pager::new(matching.len(), filter.page, "./", &parameters);
    let size = |group: &Group| all.iter().filter(|channel| (group.contains)(channel)).count();
    let certificates = Certificates::new(&orderer, &all);
    let content = List {
        orderer: &orderer,
        health: health(is_starting, &failed_checks, &all, &certificates),
        certificates,
        groups: GROUPS.each_ref().map(|group| (group, size(group))),
        filter,
        channels: &matching[pager.rows.clone()],
        pager,
    };
    Page::new("./", "Channels", &content)
}

/// Summarises the orderer's health as a severity, a word and a sentence.
fn health(
    is_starting: bool,
    failed_checks: &[(String, String)],
    channels: &[Channel],
    certificates: &Certificates,
) -> (Tone, &'static str, String) {
    if let Some((name, reason)) = failed_checks.first() {
        return (Tone::Bad, "Unhealthy", format!("The {name} check fails: {reason}"));
    }
    if is_starting {
        return (Tone::Info, "Starting", "The orderer is opening its channels.".to_owned());
    }
    let total = format::count(channels.len(), "channel");
    for (tone, title, text) in [
        (Tone::Bad, "Outage", "This orderer cannot order transactions in"),
        (Tone::Warn, "Degraded", "There are problems in"),
        (
            Tone::Info,
            "Synchronising",
            "This orderer is waiting for blocks or for the leader's status in",
        ),
    ] {
        let affected = channels.iter().filter(|channel| channel.tone == tone).count();
        if affected > 0 {
            return (tone, title, format!("{text} {} of {total}.", format::number(affected)));
        }
    }
    if matches!(certificates.warning(), Some((Tone::Bad, _))) {
        let text = "All health checks pass, but connections fail with an expired certificate.";
        return (Tone::Warn, "At risk", text.to_owned());
    }
    (Tone::Ok, "Healthy", format!("This orderer has {total}, and all health checks pass."))
}

#[derive(Deserialize)]
pub(super) struct Selection {
    name: String,
}

#[derive(Template)]
#[template(path = "orderer/channel.html")]
struct Detail<'a> {
    channel: &'a Channel,
    certificates: Certificates,
    timeline: Option<Timeline>,
}

pub(super) async fn channel(
    State(orderer): State<OrdererView>,
    Query(Selection { name }): Query<Selection>,
) -> Result<Page, PageError> {
    let found = orderer.channels(|other| other == name).await.pop();
    let channel = Channel::new(found.ok_or_else(|| channel_unavailable(&orderer, &name))?);
    let content = Detail {
        channel: &channel,
        certificates: Certificates::new(&orderer, std::slice::from_ref(&channel)),
        timeline: Timeline::new(&orderer, &name),
    };
    Page::new("./", name, &content)
}
