//! The expiry of this orderer's certificates, and of those that other consenters present to it.

use std::collections::BTreeMap;
use std::time::Duration;

use askama::Template;
use axum::extract::{Query, State};
use quorate_orderer::console::OrdererView;
use serde::Deserialize;

use super::health::Channel;
use super::pager::Pager;
use super::{Tone, consenter_name, date_time};
use crate::format;
use crate::page::{Page, PageError};

/// A certificate with fewer seconds left causes a warning.
const WARNING_SECONDS: i64 = 30 * 86_400;
/// A certificate with fewer seconds left is shown as an error. The log warns from then on too.
const URGENT_SECONDS: i64 = 7 * 86_400;

/// Certificates in the order in which they expire.
pub(super) struct Certificates(Vec<Certificate>);

struct Certificate {
    owner: String,
    role: &'static str,
    /// Seconds since the Unix epoch, or `None` for a consenter that is not connected.
    expires: Option<i64>,
    tone: Tone,
    status: String,
}

impl Certificate {
    fn new(owner: String, role: &'static str, expires: Option<i64>, now: i64) -> Self {
        let left = expires.map(|expires| expires.saturating_sub(now));
        let period = format::duration(Duration::from_secs(left.unwrap_or(0).unsigned_abs()));
        let (tone, status) = match left {
            None => (Tone::Neutral, "unknown: not connected".to_owned()),
            Some(..0) => (Tone::Bad, format!("expired {period} ago")),
            Some(0..URGENT_SECONDS) => (Tone::Bad, format!("expires in {period}")),
            Some(URGENT_SECONDS..WARNING_SECONDS) => (Tone::Warn, format!("expires in {period}")),
            Some(_) => (Tone::Ok, format!("valid for {period}")),
        };
        Self { owner, role, expires, tone, status }
    }

    fn date(&self) -> Option<String> {
        self.expires.map(date_time)
    }
}

impl Certificates {
    /// Lists the orderer's own certificates, and one for each other consenter of `channels`.
    pub(super) fn new(orderer: &OrdererView, channels: &[Channel]) -> Self {
        let now = orderer.clock().now_seconds();
        let mut consenters = BTreeMap::new();
        for raft in channels.iter().flat_map(|channel| &channel.overview.raft) {
            for member in raft.consenters.iter().filter(|member| member.id != raft.id) {
                let known = consenters.entry(&member.address).or_insert(member);
                if known.certificate_expires.is_none() {
                    *known = member;
                }
            }
        }
        let mut all = Vec::new();
        for (role, expires) in orderer.certificates() {
            let owner = "this orderer".to_owned();
            all.push(Certificate::new(owner, role, Some(expires.0), now));
        }
        for member in consenters.into_values() {
            let owner = consenter_name(member.id, &member.address);
            all.push(Certificate::new(owner, "server TLS", member.certificate_expires, now));
        }
        all.sort_by_key(|certificate| (certificate.tone, certificate.expires));
        Self(all)
    }

    /// Describes the certificate that expires first, if it needs renewal.
    pub(super) fn warning(&self) -> Option<(Tone, String)> {
        let mut expiring = self.0.iter().filter(|entry| entry.tone <= Tone::Warn);
        let first = expiring.next()?;
        let others = match expiring.count() {
            0 => String::new(),
            count => format!(" and {}", format::count(count, "other")),
        };
        let role = first.role;
        let owner = &first.owner;
        let status = &first.status;
        let text = format!("The {role} certificate of {owner} {status}. Renew it{others}.");
        Some((first.tone, text))
    }
}

#[derive(Deserialize)]
pub(super) struct Position {
    #[serde(default)]
    page: usize,
}

#[derive(Template)]
#[template(path = "orderer/certificates.html")]
struct List<'a> {
    warning: Option<(Tone, String)>,
    certificates: &'a [Certificate],
    pager: Pager,
}

pub(super) async fn list(
    State(orderer): State<OrdererView>,
    Query(position): Query<Position>,
) -> Result<Page, PageError> {
    let channels = orderer.channels(|_| true).await.into_iter();
    let all = Certificates::new(&orderer, &Vec::from_iter(channels.map(Channel::new)));
    let pager = Pager::new(all.0.len(), position.page, "certificates", &[]);
    let content = List { warning: all.warning(), certificates: &all.0[pager.rows.clone()], pager };
    Page::new("certificates", "Certificates", &content)
}
