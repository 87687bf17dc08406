//! Decodes the mutual exclusion settings in `enterpriseConfiguration`, which let only one instance
//! of a node be active at a time.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use quorate_runtime::config::Section;
use quorate_runtime::host::host_name;

use super::LoadOptions;

/// The default interval between lease renewals, as in Corda's hot-cold deployment documentation.
pub const DEFAULT_UPDATE_INTERVAL: Duration = Duration::from_secs(20);
/// The default time after the last lease renewal before another instance may take over, as in
/// Corda's hot-cold deployment documentation.
pub const DEFAULT_WAIT_INTERVAL: Duration = Duration::from_secs(40);

/// The maximum length of `machineName`, the host's name in a hot-cold pair, in bytes.
const MAX_MACHINE_NAME_BYTES: usize = 255;

/// The hot-cold settings from `enterpriseConfiguration.mutualExclusionConfiguration`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MutualExclusion {
    /// Whether several instances may run this node, with one active at a time.
    ///
    /// If disabled, there is still only one writer, but a second instance takes the lease from the
    /// first instead of waiting.
    pub enabled: bool,
    /// The name of this host. Together with the base directory, it identifies the instance.
    pub machine_name: String,
    /// How often the active node instance renews the database lease that keeps it active.
    pub update_interval: Duration,
    /// How long after the last lease renewal another instance may take over. Always greater than
    /// `update_interval`.
    pub wait_interval: Duration,
    /// What a node instance does when another instance holds the lease and is therefore active.
    pub when_held: WhenHeld,
    /// What a node instance does after it has lost the lease that made it the active instance.
    pub when_lost: WhenLost,
}

/// What a node instance does when another instance holds the lease and is therefore active. This is
/// configurable because Corda's documentation describes different behaviours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenHeld {
    /// The instance waits as a standby, and takes over automatically when the lease is free.
    Wait,
    /// The instance exits shortly after it starts if another instance of the node is active.
    Exit,
    /// The instance waits as a standby and takes over only when an operator promotes it.
    Manual,
}

/// What the active node instance does after it has lost the lease. After a database outage, an
/// instance resumes in either case, unless another instance has taken the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WhenLost {
    /// The node process exits after it loses the lease.
    Exit,
    /// The instance becomes a standby after it loses the lease.
    Standby,
}

/// A configuration value that is not one of the allowed choices.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("must be one of {0}")]
pub struct InvalidChoiceError(pub(super) &'static str);

impl FromStr for WhenHeld {
    type Err = InvalidChoiceError;

    fn from_str(text: &str) -> Result<Self, InvalidChoiceError> {
        match text.to_ascii_uppercase().as_str() {
            "WAIT" => Ok(Self::Wait),
            "EXIT" => Ok(Self::Exit),
            "MANUAL" => Ok(Self::Manual),
            _ => Err(InvalidChoiceError("WAIT, EXIT, MANUAL")),
        }
    }
}

impl fmt::Display for WhenHeld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Wait => "WAIT",
            Self::Exit => "EXIT",
            Self::Manual => "MANUAL",
        })
    }
}

impl FromStr for WhenLost {
    type Err = InvalidChoiceError;

    fn from_str(text: &str) -> Result<Self, InvalidChoiceError> {
        match text.to_ascii_uppercase().as_str() {
            "EXIT" => Ok(Self::Exit),
            "STANDBY" => Ok(Self::Standby),
            _ => Err(InvalidChoiceError("EXIT, STANDBY")),
        }
    }
}

impl fmt::Display for WhenLost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Exit => "EXIT",
            Self::Standby => "STANDBY",
        })
    }
}

pub(super) fn decode(
    enterprise: &Section<'_>,
    options: &LoadOptions,
    base: &Path,
) -> Option<MutualExclusion> {
    let section = enterprise.section("mutualExclusionConfiguration");
    let exclusion = mutual_exclusion(section, options, base);

    for key in [
        "messagingServerConnectionConfiguration",
        "messagingServerBackupAddresses",
    ] {
        enterprise.note_unneeded(
            key,
            "messages are stored in the node's database, so there is no broker to connect to",
        );
    }
    for key in ["useMultiThreadedSMM", "tuning"] {
        enterprise.note_unneeded(key, "the node chooses its concurrency automatically");
    }
    for key in [
        "enableCacheTracing",
        "traceTargetDirectory",
        "attachmentClassLoaderCacheSize",
        "enableURLConnectionCache",
    ] {
        enterprise.note_unneeded(key, "Quorate has no such feature");
    }
    enterprise.note_unneeded(
        "healthCheck",
        "health checks are served at operations.address",
    );
    enterprise.note_unneeded(
        "metricsConfiguration",
        "metrics are histograms, so the monitoring system chooses the time window",
    );
    enterprise.note_unneeded(
        "systemFlowsStuckSkipThreshold",
        "startup does not wait for system flows",
    );
    enterprise.warn_ignored_if_true(
        "runSystemFlowsAtStartup",
        "system flows do not run before other flows, and the ledger is not recovered from \
         other nodes",
    );
    enterprise.warn_ignored(
        "ledgerRecoveryConfiguration",
        "ledger recovery is not supported",
    );
    exclusion
}

fn mutual_exclusion(
    section: Section<'_>,
    options: &LoadOptions,
    base: &Path,
) -> Option<MutualExclusion> {
    let enabled = section.boolean_or("on", false);
    let interval = |key, default| {
        let range = Duration::from_millis(10)..=Duration::from_secs(86_400);
        section.duration_or(key, "milliseconds", default, range)
    };
    let update_interval = interval("updateInterval", DEFAULT_UPDATE_INTERVAL);
    let wait_interval = interval("waitInterval", DEFAULT_WAIT_INTERVAL);
    if wait_interval <= update_interval {
        section.report_problem(
            "waitInterval",
            format!(
                "{wait_interval:?} must be greater than updateInterval, which is \
                 {update_interval:?}, or an instance would lose its lease between two \
                 renewals; Corda's documentation uses updateInterval = 20000 and waitInterval \
                 = 40000"
            ),
        );
    }
    let when_held = section.parsed_or("whenHeld", WhenHeld::Wait);
    let when_lost = section.parsed_or("whenLost", WhenLost::Exit);
    let configured = section.text("machineName");
    let configured = configured.or_else(|| options.machine_name.clone());
    let name = match configured.map_or_else(host_name, Ok) {
        Ok(name) => name,
        Err(error) => {
            let reason = format!(
                "is missing, and the host name cannot be used: {error}; set machineName explicitly"
            );
            section.report_problem("machineName", reason);
            return None;
        }
    };
    if name.trim().is_empty()
        || name.len() > MAX_MACHINE_NAME_BYTES
        || name.contains(char::is_control)
    {
        section.report_problem(
            "machineName",
            format!("must be a plain name of at most {MAX_MACHINE_NAME_BYTES} bytes"),
        );
    } else if !section.has("machineName") {
        section.record_setting("machineName", &name);
    }
    if enabled && !base.is_absolute() {
        section.report_warning(
            "on",
            "the base directory is part of this instance's identity; specify it as an \
             absolute path",
        );
    }
    Some(MutualExclusion {
        enabled,
        machine_name: name,
        update_interval,
        wait_interval,
        when_held,
        when_lost,
    })
}
