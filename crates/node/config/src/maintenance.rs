//! Decodes the audit, maintenance and notary health check settings.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use quorate_node_flow_runner::system::NotaryHealthCheck;
use quorate_node_maintenance::{
    FlowHistory, MaintenanceMode, Period, ProcessedMessageCleanup, Schedule, ScheduledArchive,
};
use quorate_runtime::config::Section;

use super::InvalidChoiceError;

/// The default number of days for which duplicate messages are detected in normal operation. This
/// is Corda's default.
const DEFAULT_SENDER_RETENTION_DAYS: u32 = 7;

/// The default retention of finished flows. It is long, because a client that repeats a request
/// after this period starts the flow again.
const DEFAULT_FLOW_RETENTION: Period = Period::Days(90);

/// The maximum retention period for database records, in days (100 years).
const MAX_RETENTION_DAYS: u64 = 36_525;

const SECONDS_PER_DAY: u64 = 86_400;

/// The audit events to record in the database, from `auditService.eventsToRecord`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventsToRecord {
    /// No audit events are recorded in the database.
    None,
    /// RPC calls are recorded in the database as audit events.
    Rpc,
    /// All supported audit events are recorded. Currently these are only RPC calls.
    All,
}

impl EventsToRecord {
    /// Returns whether RPC calls are recorded in the database for auditing.
    pub fn includes_rpc(self) -> bool {
        self != Self::None
    }
}

impl FromStr for EventsToRecord {
    type Err = InvalidChoiceError;

    fn from_str(text: &str) -> Result<Self, InvalidChoiceError> {
        match text.to_ascii_uppercase().as_str() {
            "NONE" => Ok(Self::None),
            "RPC" => Ok(Self::Rpc),
            "ALL" => Ok(Self::All),
            _ => Err(InvalidChoiceError("NONE, RPC, ALL")),
        }
    }
}

impl fmt::Display for EventsToRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "NONE",
            Self::Rpc => "RPC",
            Self::All => "ALL",
        })
    }
}

/// Decodes the `notaryHealthCheck` section. Returns `None` if the section is absent.
pub(crate) fn notary_health_check(root: &Section<'_>) -> Option<NotaryHealthCheck> {
    let section = root.section("notaryHealthCheck");
    if !section.is_present() {
        return None;
    }
    let seconds =
        |key, default| Duration::from_secs(section.integer_or(key, default, 1..=SECONDS_PER_DAY));
    let check = NotaryHealthCheck {
        period: seconds("waitPeriodSeconds", 120),
        timeout: seconds("waitForOutstandingFlowsSeconds", 300),
    };
    section.finish();
    Some(check)
}

pub(crate) fn finished_flow_retention(root: &Section<'_>) -> Period {
    root.parsed_or("finishedFlowRetentionPeriod", DEFAULT_FLOW_RETENTION)
}

pub(crate) fn flow_history(root: &Section<'_>) -> FlowHistory {
    let section = root.section("flowHistory");
    let days = |count| Duration::from_secs(count * SECONDS_PER_DAY);
    let range = || Duration::from_secs(1)..=days(MAX_RETENTION_DAYS);
    let history = FlowHistory {
        retention: section.duration_or("retention", "seconds", days(1), range()),
        failure_retention: section.duration_or("failureRetention", "seconds", days(30), range()),
        max_completed: section.integer_or("maxCompleted", 1_000_000, 0..=100_000_000) as u32,
        max_failures: section.integer_or("maxFailures", 10_000, 0..=1_000_000) as u32,
    };
    section.finish();
    history
}

pub(crate) fn events_to_record(enterprise: &Section<'_>) -> EventsToRecord {
    let service = enterprise.section("auditService");
    let events = service.parsed_or("eventsToRecord", EventsToRecord::None);
    service.finish();
    events
}

/// Decodes the `maintenanceMode` section. Returns `None` if the section is absent or invalid.
pub(crate) fn decode_mode(enterprise: &Section<'_>) -> Option<MaintenanceMode> {
    enterprise.warn_ignored(
        "maintenanceCustomFlow",
        "maintenance does not start flows; use an external timer to run `quorate shell … \
         flow start`",
    );
    let processed_messages = processed_messages(enterprise.section("processedMessageCleanup"));
    let section = enterprise.section("maintenanceMode");
    if !section.is_present() {
        if processed_messages.is_some() {
            enterprise.report_warning(
                "processedMessageCleanup",
                "has no effect without maintenanceMode, which schedules the cleanup",
            );
        }
        return None;
    }
    let schedule = section.required::<Schedule>(
        "schedule",
        "set it to a cron expression with six fields, such as \"00 30 14,15 * * 5\" (UTC)",
    );
    if !section.has("duration") {
        let reason =
            "is missing; set it to the expected maximum duration of a window, such as \"10m\"";
        section.report_problem("duration", reason);
    }
    let duration = section.duration_or(
        "duration",
        "milliseconds",
        Duration::ZERO,
        Duration::from_secs(1)..=Duration::from_secs(7 * SECONDS_PER_DAY),
    );
    let rpc_audit_retention = section.required::<Period>(
        "rpcAuditDataRetentionPeriod",
        "set it to how long RPC audit records are kept, such as \"100d\"",
    );
    let archive = scheduled_archive(section.section("archive"));
    section.finish();
    Some(MaintenanceMode {
        archive,
        schedule: schedule?,
        duration,
        rpc_audit_retention: rpc_audit_retention?,
        processed_messages,
    })
}

fn scheduled_archive(section: Section<'_>) -> Option<ScheduledArchive> {
    if !section.is_present() {
        return None;
    }
    let directory = section.required::<String>(
        "directory",
        "set it to the absolute path of a directory that exists on every instance",
    );
    if directory.as_ref().is_some_and(|it| !it.starts_with('/')) {
        section.report_problem("directory", "must be an absolute path");
    }
    let keep = section.parsed_or("keep", ScheduledArchive::DEFAULT_KEEP);
    section.finish();
    Some(ScheduledArchive { directory: directory?.into(), keep })
}

fn processed_messages(section: Section<'_>) -> Option<ProcessedMessageCleanup> {
    if !section.is_present() {
        return None;
    }
    let days = |key| section.integer(key, 1..=MAX_RETENTION_DAYS);
    let to_days = |days: u64| u32::try_from(days).unwrap_or(u32::MAX);
    let general_retention_days = days("generalRetentionPeriodInDays").map(to_days);
    let sender = section.integer_or(
        "senderRetentionPeriodInDays",
        DEFAULT_SENDER_RETENTION_DAYS.into(),
        1..=MAX_RETENTION_DAYS,
    );
    section.finish();
    Some(ProcessedMessageCleanup { general_retention_days, sender_retention_days: to_days(sender) })
}
