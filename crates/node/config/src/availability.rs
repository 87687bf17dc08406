//! Decodes the settings that determine how several instances share one node: `highAvailability`,
//! and Corda's mutual exclusion section in `enterpriseConfiguration`, which means hot-cold.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use quorate_ledger::network::NetworkHostAndPort;
use quorate_runtime::config::Section;
use quorate_runtime::host::host_name;
use quorate_storage::lease::Policy;

use super::LoadOptions;

/// The default interval between lease renewals, as in Corda's hot-cold deployment documentation.
pub const DEFAULT_UPDATE_INTERVAL: Duration = Duration::from_secs(20);
/// The default time after the last lease renewal before another instance may take over, as in
/// Corda's hot-cold deployment documentation.
pub const DEFAULT_WAIT_INTERVAL: Duration = Duration::from_secs(40);

/// The default intervals in hot-warm and hot-hot. The wait leaves 1.5 s of a 4 s failover for
/// revoking the lease, restoring flows and reconnecting.
const FAST_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
const FAST_WAIT_INTERVAL: Duration = Duration::from_millis(2_500);

/// The least time that hot-warm and hot-hot must leave for a renewal. With less, an instance would
/// step down whenever a renewal is due.
const MIN_RENEWAL_TIME: Duration = Duration::from_millis(100);

const DEFAULT_FAILBACK_DELAY: Duration = Duration::from_secs(30);
const MAX_INTERVAL: Duration = Duration::from_secs(86_400);

/// The maximum length of `machineName`, in bytes.
const MAX_MACHINE_NAME_BYTES: usize = 255;

/// How the instances of a node share its work. A node with a single instance counts as hot-cold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// One instance is active until it stops or fails, with Corda's timings.
    HotCold,
    /// One instance is active. A standby takes over within seconds, and one can be preferred.
    HotWarm,
    /// All instances are active, and each owns a share of the partitions.
    HotHot,
}

impl Mode {
    /// Returns the value of `highAvailability.mode` that selects this mode.
    pub fn name(self) -> &'static str {
        match self {
            Self::HotCold => "hot-cold",
            Self::HotWarm => "hot-warm",
            Self::HotHot => "hot-hot",
        }
    }
}

impl FromStr for Mode {
    type Err = InvalidChoiceError;

    fn from_str(text: &str) -> Result<Self, InvalidChoiceError> {
        match text.to_ascii_lowercase().as_str() {
            "hot-cold" => Ok(Self::HotCold),
            "hot-warm" => Ok(Self::HotWarm),
            "hot-hot" => Ok(Self::HotHot),
            _ => Err(InvalidChoiceError("hot-cold, hot-warm, hot-hot")),
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The settings from `highAvailability` and `enterpriseConfiguration.mutualExclusionConfiguration`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MutualExclusion {
    /// Whether several instances may run this node. Always `true` in hot-warm and hot-hot.
    ///
    /// If disabled, there is still only one writer, but a second instance takes the lease from the
    /// first instead of waiting.
    pub enabled: bool,
    /// How the instances share the work.
    pub mode: Mode,
    /// The name of this host. Together with the base directory, it identifies the instance.
    pub machine_name: String,
    /// How often the active node instance renews the database lease that keeps it active.
    pub update_interval: Duration,
    /// How long after the last lease renewal another instance may take over. Always greater than
    /// `update_interval`.
    pub wait_interval: Duration,
    /// How long the preferred instance must have been a healthy standby before the active instance
    /// hands over to it.
    pub failback_delay: Duration,
    /// The address on which a hot-hot instance listens for the messages that other instances forward.
    /// The default is a free port on the host on which it listens for peers.
    pub forwarding_address: Option<NetworkHostAndPort>,
    /// What a node instance does when another instance holds the lease and is therefore active.
    pub when_held: WhenHeld,
    /// What a node instance does after it has lost the lease that made it the active instance.
    pub when_lost: WhenLost,
}

impl MutualExclusion {
    /// Returns the policy with which an instance acquires the node's lease.
    pub fn lease_policy(&self) -> Policy {
        let update_interval = self.update_interval;
        let wait_interval = self.wait_interval;
        match self.mode {
            _ if !self.enabled => Policy::Always,
            Mode::HotCold | Mode::HotWarm => Policy::Exclusive { update_interval, wait_interval },
            Mode::HotHot => Policy::Shared { update_interval, wait_interval },
        }
    }

    /// Returns whether the process exits after another instance has taken its lease. Without mutual
    /// exclusion it must, or the two would keep taking the lease from each other.
    pub fn exits_when_lost(&self) -> bool {
        !self.enabled || self.when_lost == WhenLost::Exit
    }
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
pub struct InvalidChoiceError(pub(crate) &'static str);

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

pub(crate) fn decode(
    root: &Section<'_>,
    enterprise: &Section<'_>,
    options: &LoadOptions,
    base: &Path,
) -> Option<MutualExclusion> {
    let section = enterprise.section("mutualExclusionConfiguration");
    let exclusion = mutual_exclusion(root.section("highAvailability"), section, options, base);

    enterprise.note_unneeded(
        "messagingServerConnectionConfiguration",
        "the node reconnects to an external broker indefinitely",
    );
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
    enterprise.note_unneeded("healthCheck", "health checks are served at operations.address");
    enterprise.note_unneeded(
        "metricsConfiguration",
        "metrics are histograms, so the monitoring system chooses the time window",
    );
    enterprise
        .note_unneeded("systemFlowsStuckSkipThreshold", "startup does not wait for system flows");
    enterprise.warn_ignored_if_true(
        "runSystemFlowsAtStartup",
        "system flows do not run before other flows; recover the ledger with `quorate node recover`",
    );
    enterprise.warn_ignored(
        "ledgerRecoveryConfiguration",
        "ledger recovery needs no configuration; start it with `quorate node recover`",
    );
    exclusion
}

/// Decodes `highAvailability` (`own`) and Corda's `mutualExclusionConfiguration` (`corda`).
fn mutual_exclusion(
    own: Section<'_>,
    corda: Section<'_>,
    options: &LoadOptions,
    base: &Path,
) -> Option<MutualExclusion> {
    let is_on = corda.boolean_or("on", false);
    let mode = match own.is_present() {
        true => own.required("mode", "set it to hot-cold, hot-warm or hot-hot"),
        false => None,
    };
    let enabled = is_on || mode.is_some();
    let mode = mode.unwrap_or(Mode::HotCold);
    let (default_update, default_wait) = match mode {
        Mode::HotCold => (DEFAULT_UPDATE_INTERVAL, DEFAULT_WAIT_INTERVAL),
        Mode::HotWarm | Mode::HotHot => (FAST_UPDATE_INTERVAL, FAST_WAIT_INTERVAL),
    };
    let section_of = |key| {
        if own.has(key) && corda.has(key) {
            let other = corda.full_key(key);
            own.report_problem(key, format!("is also set as {other}; keep one of the two"));
        }
        if own.is_present() && !corda.has(key) { &own } else { &corda }
    };
    let interval = |section: &Section<'_>, key, default| {
        let range = Duration::from_millis(10)..=MAX_INTERVAL;
        section.duration_or(key, "milliseconds", default, range)
    };
    let section = section_of("updateInterval");
    let update_interval = interval(section, "updateInterval", default_update);
    let section = section_of("waitInterval");
    let wait_interval = interval(section, "waitInterval", default_wait);
    if mode != Mode::HotCold && wait_interval < update_interval + MIN_RENEWAL_TIME {
        section.report_problem(
            "waitInterval",
            format!(
                "{wait_interval:?} must exceed updateInterval, which is {update_interval:?}, by at \
                 least {MIN_RENEWAL_TIME:?}, or an instance has no time to renew its lease; the \
                 defaults in {mode} are updateInterval = {} and waitInterval = {}",
                default_update.as_millis(),
                default_wait.as_millis()
            ),
        );
    } else if wait_interval <= update_interval {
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
    let failback_delay = if mode == Mode::HotWarm {
        let range = Duration::ZERO..=MAX_INTERVAL;
        own.duration_or("failbackDelay", "milliseconds", DEFAULT_FAILBACK_DELAY, range)
    } else {
        own.warn_ignored("failbackDelay", "only hot-warm has a preferred instance");
        DEFAULT_FAILBACK_DELAY
    };
    let forwarding_address = if mode == Mode::HotHot {
        own.parsed("forwardingAddress")
    } else {
        own.warn_ignored("forwardingAddress", "only hot-hot instances forward messages");
        None
    };
    let (when_held, when_lost) = if mode == Mode::HotCold {
        let when_held = corda.parsed_or("whenHeld", WhenHeld::Wait);
        (when_held, corda.parsed_or("whenLost", WhenLost::Exit))
    } else {
        let reason = format!("applies to hot-cold, but highAvailability.mode is {mode}; remove it");
        if is_on {
            corda.report_problem("on", &reason);
        }
        corda.reject_if_set("whenHeld", &reason);
        corda.reject_if_set("whenLost", &reason);
        (WhenHeld::Wait, WhenLost::Standby)
    };
    let section = section_of("machineName");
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
        let (section, key) = if is_on { (&corda, "on") } else { (&own, "mode") };
        section.report_warning(
            key,
            "the base directory is part of this instance's identity; specify it as an \
             absolute path",
        );
    }
    Some(MutualExclusion {
        enabled,
        mode,
        machine_name: name,
        update_interval,
        wait_interval,
        failback_delay,
        forwarding_address,
        when_held,
        when_lost,
    })
}
