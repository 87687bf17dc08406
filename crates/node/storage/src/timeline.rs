//! The formats of the columns `flows.timeline` and `flows.parties`.
//!
//! A timeline has one line per event: the time in milliseconds as hexadecimal, a space, a letter
//! for the kind, and the text. A step appends its lines in the statement that updates the flow's
//! row, so the timeline needs no write of its own. Readers skip lines that they cannot parse.

use std::collections::BTreeSet;

use quorate_flow::{TimelineEvent, TimelineKind};
use quorate_identity::X500Name;
use quorate_ledger::Timestamp;

/// The length in characters beyond which the next step drops the older part of a timeline.
const MAX_TIMELINE_CHARS: usize = 4_096;

/// The maximum length of an event's text, in characters.
const MAX_EVENT_CHARS: usize = 300;

/// The first character of a timeline that has lost its older part.
const TRUNCATED: char = '~';

const KINDS: [(TimelineKind, char); 5] = [
    (TimelineKind::Progress, 'P'),
    (TimelineKind::Waiting, 'W'),
    (TimelineKind::Transaction, 'T'),
    (TimelineKind::Hospitalised, 'H'),
    (TimelineKind::Paused, 'S'),
];

/// Returns the SQL assignments that apply a step's `d.events` and `d.peers` to a flow's row.
pub(crate) fn assignments() -> String {
    let kept = MAX_TIMELINE_CHARS / 2;
    format!(
        "parties = COALESCE(d.peers, parties),
         timeline = CASE WHEN LENGTH(timeline) > {MAX_TIMELINE_CHARS}
             THEN '{TRUNCATED}' || SUBSTR(timeline, LENGTH(timeline) - {kept})
             ELSE timeline END || d.events"
    )
}

pub(crate) fn encode(events: &[TimelineEvent]) -> String {
    let mut lines = String::new();
    for event in events {
        lines += &format!("{:x} ", event.at.as_micros() / 1_000);
        lines.extend(KINDS.iter().find(|it| it.0 == event.kind).map(|it| it.1));
        // The text may come from a peer, which must not be able to add lines.
        let text = event.text.chars().take(MAX_EVENT_CHARS);
        lines.extend(text.map(|c| if c.is_control() { ' ' } else { c }));
        lines.push('\n');
    }
    lines
}

/// Returns the events of a timeline, and whether earlier ones were dropped.
pub(crate) fn decode(lines: &str) -> (Vec<TimelineEvent>, bool) {
    let events = lines.lines().filter_map(|line| {
        let (millis, rest) = line.split_once(' ')?;
        let micros = i64::from_str_radix(millis, 16).ok()?.checked_mul(1_000)?;
        let (kind, letter) = KINDS.iter().find(|it| rest.starts_with(it.1))?;
        Some(TimelineEvent {
            at: Timestamp::from_micros(micros),
            kind: *kind,
            text: rest.strip_prefix(*letter)?.to_owned(),
        })
    });
    (events.collect(), lines.starts_with(TRUNCATED))
}

/// Puts each name between two line breaks, so that a substring search matches only whole names.
pub(crate) fn encode_parties(parties: &BTreeSet<X500Name>) -> Option<String> {
    let names: Vec<&str> = parties.iter().map(X500Name::as_str).collect();
    (!names.is_empty()).then(|| format!("\n{}\n", names.join("\n")))
}
