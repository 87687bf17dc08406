//! What recoveries have reported, until the operator acknowledges it.
//!
//! The commit that lifts the quarantine stores a warning. Every instance polls it and shows it in
//! its health reports. It fails no check, because the node works and a restart would not help.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_identity::{SecureHash, X500Name};
use quorate_ledger::{Timestamp, TxId};
use quorate_node_flow_runner::deposits::parcel::RepairMark;
use quorate_runtime::Tasks;
use quorate_storage::{Error, Store, UnitOfWork};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::api::restored_ids::UNREAD_SETTING;
use crate::lifecycle::control::RECOVERY_WARNING;
use crate::lifecycle::prepared::PreparedNode;
use crate::lifecycle::warnings::{Warning, Warnings};

/// The warning has its own setting, so that polling does not read the lists.
const WARNING_SETTING: &str = "recoveryWarning";
const FINDINGS_SETTING: &str = "recoveryFindings";

/// The maximum number of held transactions that are remembered, and of declined ones.
const MAX_TRANSACTIONS: usize = 10_000;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// The stored results of earlier recoveries.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Findings {
    /// The summary of the last recovery, unless the operator has acknowledged it.
    #[serde(skip)]
    pub warning: Option<String>,
    /// The last recovery has reported the states that were lost up to this vault position.
    pub reported_position: u64,
    /// The operator has acknowledged the states that were lost up to this vault position.
    pub acknowledged_position: u64,
    /// The transactions that the last recovery has held for the operator.
    pub held: Vec<TxId>,
    /// The held transactions that the operator has acknowledged without accepting, newest first.
    pub declined: Vec<TxId>,
    /// A recovery lacked the deposits before this time, which a later run can no longer detect.
    pub expired_before: Option<Timestamp>,
    /// The workers whose lost deposits were not repaired in time. A later repair would hide that.
    pub unrepaired: BTreeSet<X500Name>,
    /// The workers' databases when `unrepaired` last grew. Only a later change is a new finding.
    pub reported_marks: Vec<RepairMark>,
    /// Since when some deposits have been unread. The node refuses unknown client ids meanwhile.
    #[serde(skip)]
    pub unread_since: Option<Timestamp>,
    /// The forgeries that the last recovery has reported.
    pub reported_forgeries: Option<ForgeryExtent>,
    /// The forgeries that the operator has acknowledged.
    pub acknowledged_forgeries: Option<ForgeryExtent>,
    /// The hash of the node's signing key during the last recovery.
    pub reported_key: Option<SecureHash>,
    /// The operator has acknowledged a recovery under this key, so later ones do not ask for the
    /// archives that may hold states of a found key store.
    pub acknowledged_key: Option<SecureHash>,
}

/// How much of the vault forgeries have affected.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ForgeryExtent {
    /// The hash of the former notaries, whose histories decide what is a forgery.
    pub histories: SecureHash,
    /// The number of states that forgeries have produced or consumed.
    pub states: u64,
}

impl Findings {
    /// The setting with the totals of states that recoveries have reported. A recovery adds a
    /// [part](quorate_storage::setting_part) with each batch, and the acknowledgement deletes them all.
    pub const TOTALS_SETTING: &str = "recoveryTotals";

    /// Reads the findings. Unreadable lists count as empty, so that everything is reported again.
    pub async fn load(store: &Store) -> Result<Self, Error> {
        let stored = store.setting(FINDINGS_SETTING).await?;
        let stored = stored.and_then(|text| serde_json::from_str(&text).ok());
        let warning = store.setting(WARNING_SETTING).await?;
        let unread = store.setting(UNREAD_SETTING).await?;
        let unread_since = unread.map(|text| Timestamp::from_micros(text.parse().unwrap_or(0)));
        Ok(Self { warning, unread_since, ..stored.unwrap_or_default() })
    }

    /// Returns the unit that stores the findings.
    pub fn into_unit(self) -> UnitOfWork {
        let mut unit = UnitOfWork::new();
        unit.settings.extend(self.into_settings().map(|(name, value)| (name.to_owned(), value)));
        unit
    }

    /// Acknowledges the stored findings, and returns the warning that this has cleared.
    pub(crate) async fn acknowledge(store: &Store) -> Result<Option<String>, Error> {
        let mut findings = Self::load(store).await?;
        let warning = findings.warning.take();
        findings.expired_before = None;
        findings.unrepaired.clear();
        findings.unread_since = None;
        findings.acknowledged_forgeries = findings.reported_forgeries;
        findings.acknowledged_key = findings.reported_key;
        findings.acknowledged_position = findings.reported_position;
        findings.declined = [std::mem::take(&mut findings.held), findings.declined].concat();
        let mut settings = Vec::from(findings.into_settings());
        settings.push((Self::TOTALS_SETTING, None));
        store.acknowledge(&settings).await?;
        Ok(warning)
    }

    fn into_settings(mut self) -> [(&'static str, Option<String>); 3] {
        self.held.truncate(MAX_TRANSACTIONS);
        self.declined.truncate(MAX_TRANSACTIONS);
        let text = serde_json::to_string(&self).expect("numbers and ids serialise to JSON");
        let unread = self.unread_since.map(|since| since.as_micros().to_string());
        [(FINDINGS_SETTING, Some(text)), (WARNING_SETTING, self.warning), (UNREAD_SETTING, unread)]
    }
}

/// Spawns the task that publishes the stored warning, in every role.
pub(crate) fn monitor(prepared: &PreparedNode, warnings: &Warnings, tasks: &Tasks) {
    let gauge = prepared.metrics.gauge(
        "quorate_recovery_unacknowledged",
        "1 if the operator has yet to acknowledge the result of a ledger recovery.",
    );
    let store = prepared.store.clone();
    let warnings = warnings.clone();
    let poll = async move {
        loop {
            // The last value stays during a database outage, which other checks report.
            if let Ok(Ok(warning)) = timeout(POLL_TIMEOUT, store.setting(WARNING_SETTING)).await {
                gauge.set(warning.is_some().into());
                warnings.set(RECOVERY_WARNING, warning.as_deref().map(describe));
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("recovery warning", async move {
        let _: Option<()> = shutdown.run(poll).await;
    });
}

fn describe(summary: &str) -> Warning {
    let message = "A recovery is unacknowledged, and the vault may lack states.";
    Warning {
        message: message.to_owned(),
        remedy: "Compare the vault with your own records, and then run `quorate node \
                 acknowledge recovery`.",
        problem: Some(message),
        // The summary has amounts, and the overview needs no permission to read the vault.
        private_details: Some(format!("Its result: {summary}.")),
    }
}
