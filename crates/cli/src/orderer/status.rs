//! `quorate orderer status`: prints a human-readable report on a running orderer and its channels.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use quorate_orderer::config;
use quorate_orderer_admin::status::{
    ChannelOverview, ConsenterOverview, OrdererOverview, RaftOverview, STARTING,
};
use time::OffsetDateTime;

/// Timeout for the orderer's response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A certificate that expires within this many seconds is highlighted.
const EXPIRY_WARNING_SECONDS: i64 = 7 * 24 * 60 * 60;

const DAY: i64 = 24 * 60 * 60;

/// With more channels than this, `orderer status` details only those that may need attention.
const SUMMARY_THRESHOLD: usize = 20;

#[derive(Args)]
pub(super) struct Arguments {
    /// Operations endpoint of the orderer [default: Operations.ListenAddress in orderer.yaml]
    #[arg(short = 'o', long, value_name = "HOST:PORT")]
    orderer_address: Option<String>,
    #[command(flatten)]
    tls: super::EndpointTls,
    /// Show only this channel. Can be repeated
    #[arg(short = 'c', long = "channelID", visible_alias = "channel-id", value_name = "NAME")]
    channels: Vec<String>,
    /// Show every channel in full. By default, if there are more than 20, only those that need
    /// attention are shown
    #[arg(long)]
    all: bool,
    /// Print the orderer's response as JSON
    #[arg(long)]
    json: bool,
}

/// Prints an orderer's status. The exit code is 0 if the orderer is healthy and ready, and 1 if it
/// is not or does not respond.
pub(super) async fn run(
    arguments: &Arguments,
    environment: &BTreeMap<String, String>,
) -> Result<ExitCode> {
    let address = match &arguments.orderer_address {
        Some(address) => address.clone(),
        None => connect_address(&config::load(environment)?.options.operations.listen_address),
    };
    let client = arguments.tls.client(&address, REQUEST_TIMEOUT)?;
    let mut overview = client.overview().await.with_context(|| {
        format!(
            "cannot get the status from {address} (check that the orderer is running and \
             that this is its Operations.ListenAddress)"
        )
    })?;
    if overview.status == STARTING && !arguments.channels.is_empty() {
        bail!("the orderer at {address} is starting, and has not opened its channels yet");
    }
    for channel in &arguments.channels {
        if !overview.channels.contains_key(channel) {
            bail!("the orderer at {address} does not have channel {channel}");
        }
    }
    if !arguments.channels.is_empty() {
        overview.channels.retain(|name, _| arguments.channels.contains(name));
    }
    if arguments.json {
        crate::print_json(&overview)?;
    } else {
        let now = OffsetDateTime::now_utc().unix_timestamp();
        let all = arguments.all || !arguments.channels.is_empty();
        crate::print(&format_overview(&address, &overview, all, now))?;
    }
    let healthy = overview.ready && overview.checks.values().all(|outcome| outcome == "OK");
    Ok(crate::exit_code(healthy))
}

/// Converts a listen address to an address to connect to, replacing a wildcard IP address with
/// `localhost`.
fn connect_address(listen_address: &str) -> String {
    match listen_address.rsplit_once(':') {
        Some(("" | "0.0.0.0" | "::" | "[::]", port)) => format!("localhost:{port}"),
        _ => listen_address.to_owned(),
    }
}

fn format_overview(address: &str, overview: &OrdererOverview, all: bool, now: i64) -> String {
    let mut out = String::new();
    let ready = if overview.ready { "ready" } else { "NOT READY" };
    // Writing to a string cannot fail.
    let _ = writeln!(
        out,
        "orderer at {address}: {}, {ready}, version {}",
        overview.status, overview.version
    );
    for (check, outcome) in &overview.checks {
        if outcome != "OK" {
            let _ = writeln!(out, "  {check} FAILS: {outcome}");
        }
    }
    for certificate in &overview.certificates {
        let expiry = format_expiry(certificate.expires, now);
        let _ = writeln!(out, "  {} certificate {expiry}", certificate.role);
    }
    let count = overview.channels.len();
    let summarise = !all && count > SUMMARY_THRESHOLD;
    if summarise {
        let channels = || overview.channels.values();
        let groups = channels().filter_map(|channel| channel.raft.as_ref());
        let led = groups.filter(|raft| raft.leader == raft.id).count();
        let flagged = channels().filter(|channel| needs_attention(channel));
        let attention = match flagged.count() {
            0 => "none need attention".to_owned(),
            flagged => format!("{flagged} MAY NEED ATTENTION"),
        };
        let _ = writeln!(
            out,
            "{count} channels, {led} led by this orderer; {attention} (-c NAME shows one, \
             --all shows all)"
        );
        for (address, expires) in expiring_certificates(overview, now) {
            let expiry = format_expiry(expires, now);
            let _ = writeln!(out, "  consenter {address}, certificate {expiry}");
        }
    }
    for (name, channel) in &overview.channels {
        if !summarise || needs_attention(channel) {
            out.push_str(&format_channel(name, channel, now));
        }
    }
    if overview.status == STARTING {
        out.push_str("its channels are not open yet\n");
    } else if overview.channels.is_empty() {
        out.push_str("no channels\n");
    }
    out
}

/// Returns the certificate expiry time of each consenter whose certificate has expired or expires
/// soon. A consenter of several channels is listed once.
fn expiring_certificates(overview: &OrdererOverview, now: i64) -> BTreeMap<&str, i64> {
    let channels = overview.channels.values();
    channels
        .filter_map(|channel| channel.raft.as_ref())
        .flat_map(|raft| &raft.consenters)
        .filter_map(|consenter| Some((consenter.address.as_str(), consenter.certificate_expires?)))
        .filter(|(_, expires)| expires - now < EXPIRY_WARNING_SECONDS)
        .collect()
}

/// Returns whether a channel needs an operator's attention. That is the case if it has failed, has
/// advice for the operator, is catching up, has no leader or is not voting, or if one of its
/// consenters is unreachable or awaits a restart.
fn needs_attention(channel: &ChannelOverview) -> bool {
    let raft = channel.raft.as_ref();
    channel.reason.is_some()
        || channel.advice.is_some()
        || channel.replication.is_some()
        || raft.is_some_and(|raft| {
            let is_healthy = |consenter: &ConsenterOverview| {
                !consenter.rotated && raft.active.contains(&consenter.id)
            };
            raft.leader == 0 || !raft.votes || !raft.consenters.iter().all(is_healthy)
        })
}

fn format_channel(name: &str, channel: &ChannelOverview, now: i64) -> String {
    let mut out = format!(
        "channel {name}: {}, {}, {} blocks",
        channel.consensus_relation, channel.status, channel.height
    );
    if channel.first_block > 0 {
        let _ = write!(out, " (starting at block {})", channel.first_block);
    }
    out.push('\n');
    if let Some(reason) = &channel.reason {
        let _ = writeln!(out, "  FAILED: {reason}");
    }
    if let Some(advice) = &channel.advice {
        let _ = writeln!(out, "  TO DO: {advice}");
    }
    if let Some(progress) = &channel.replication {
        let _ = writeln!(out, "  replicating: {progress}");
    }
    if let Some(raft) = &channel.raft {
        out.push_str(&format_raft(raft, now));
    }
    out
}

fn format_raft(raft: &RaftOverview, now: i64) -> String {
    let RaftOverview { id, leader, role, term, commit, votes, active, consenters, .. } = raft;
    let leadership = match consenters.iter().find(|consenter| consenter.id == *leader) {
        _ if leader == id => "this orderer is the leader".to_owned(),
        Some(consenter) => format!("led by {leader} ({})", consenter.address),
        None => "NO LEADER".to_owned(),
    };
    let mut out = format!(
        "  consenter {id}, {role}, {leadership}, term {term}, entry {commit}; {} of {} \
         consenters are active\n",
        consenters.iter().filter(|consenter| active.contains(&consenter.id)).count(),
        consenters.len()
    );
    if !consenters.iter().any(|consenter| consenter.id == *id) {
        out.push_str(
            "  this orderer was removed from the consenter set and will become a follower\n",
        );
    }
    if !votes {
        out.push_str(
            "  this consenter is new or has lost its WAL: it does not vote until a leader \
             has brought it up to date\n",
        );
    }
    for consenter in consenters {
        let activity = if consenter.rotated {
            ", NEEDS A RESTART with its new TLS certificate"
        } else if active.contains(&consenter.id) || active.is_empty() {
            ""
        } else {
            ", UNREACHABLE"
        };
        let lag = match consenter.lag {
            None => String::new(),
            Some(0) => ", up to date".to_owned(),
            Some(lag) => format!(", {lag} entries behind"),
        };
        let certificate = consenter
            .certificate_expires
            .map(|expires| format!(", certificate {}", format_expiry(expires, now)))
            .unwrap_or_default();
        let ConsenterOverview { id, address, .. } = consenter;
        let _ = writeln!(out, "    {id} {address}{activity}{lag}{certificate}");
    }
    out
}

/// Formats a certificate's expiry date, highlighting it if it is past or near. Both arguments are
/// Unix times in seconds.
fn format_expiry(expires: i64, now: i64) -> String {
    let date = OffsetDateTime::from_unix_timestamp(expires)
        .map_or_else(|_| expires.to_string(), |date| date.date().to_string());
    let seconds_left = expires - now;
    if seconds_left < 0 {
        format!("EXPIRED on {date}")
    } else if seconds_left < EXPIRY_WARNING_SECONDS {
        format!("EXPIRES SOON, on {date} ({} days)", seconds_left / DAY)
    } else {
        format!("valid until {date} ({} days)", seconds_left / DAY)
    }
}

#[cfg(test)]
mod tests {
    use quorate_orderer_admin::status::CertificateExpiry;

    use super::*;

    #[test]
    fn problems_are_highlighted() {
        let now = 1_800_000_000;
        let consenter = |id: u64, lag| ConsenterOverview {
            id,
            address: format!("orderer{id}:7050"),
            lag,
            certificate_expires: Some(now + 400 * DAY),
            rotated: id == 1,
        };
        let overview = OrdererOverview {
            status: "OK".to_owned(),
            ready: false,
            version: "1".to_owned(),
            checks: BTreeMap::from([("WAL".to_owned(), "no space".to_owned())]),
            certificates: vec![CertificateExpiry {
                role: "server TLS".to_owned(),
                expires: now + 2 * DAY,
                seconds_left: 2 * DAY,
            }],
            channels: BTreeMap::from([(
                "books".to_owned(),
                ChannelOverview {
                    consensus_relation: "consenter".to_owned(),
                    status: "active".to_owned(),
                    height: 70,
                    first_block: 12,
                    reason: None,
                    advice: Some("restart it".to_owned()),
                    replication: None,
                    raft: Some(RaftOverview {
                        id: 2,
                        leader: 2,
                        role: "leader".to_owned(),
                        term: 4,
                        commit: 80,
                        applied: 80,
                        log: (60, 80),
                        snapshot_block: 50,
                        votes: true,
                        // The leader may still report a consenter that was just removed (4) as
                        // active.
                        active: vec![2, 1, 4],
                        consenters: vec![
                            consenter(1, Some(0)),
                            consenter(2, None),
                            consenter(3, Some(9)),
                        ],
                    }),
                },
            )]),
        };
        let text = format_overview("localhost:8443", &overview, false, now);
        for expected in [
            "NOT READY",
            "WAL FAILS: no space",
            "server TLS certificate EXPIRES SOON",
            "channel books: consenter, active, 70 blocks (starting at block 12)",
            "consenter 2, leader, this orderer is the leader, term 4, entry 80; 2 of 3 \
             consenters are active",
            "  TO DO: restart it",
            "1 orderer1:7050, NEEDS A RESTART with its new TLS certificate, up to date, \
             certificate valid until",
            "3 orderer3:7050, UNREACHABLE, 9 entries behind",
        ] {
            assert!(text.contains(expected), "{expected} is not in\n{text}");
        }
        assert!(format_expiry(now - 1, now).starts_with("EXPIRED"));

        // With many channels, only the one that needs attention is shown.
        let mut overview = overview;
        let mut healthy = overview.channels["books"].clone();
        healthy.advice = None;
        let raft = healthy.raft.as_mut().expect("the channel has a Raft status");
        raft.active.push(3);
        raft.consenters[0].rotated = false;
        raft.consenters[2].certificate_expires = Some(now + 3 * DAY);
        for number in 0..SUMMARY_THRESHOLD {
            overview.channels.insert(format!("channel{number}"), healthy.clone());
        }
        let text = format_overview("localhost:8443", &overview, false, now);
        assert!(text.contains("21 channels, 21 led by this orderer; 1 MAY NEED ATTENTION"));
        assert!(text.contains("channel books:") && !text.contains("channel channel3:"));
        // An expiring certificate is reported once per consenter, not once per channel.
        let expiry_line = "consenter orderer3:7050, certificate EXPIRES SOON";
        assert_eq!(text.matches(expiry_line).count(), 1, "{text}");
        let text = format_overview("localhost:8443", &overview, true, now);
        assert!(text.contains("channel channel3:"));

        overview.status = STARTING.to_owned();
        overview.channels.clear();
        let text = format_overview("localhost:8443", &overview, false, now);
        assert!(text.contains("its channels are not open yet"), "{text}");
    }
}
