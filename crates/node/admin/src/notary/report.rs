//! The result of a notary recovery. The part for each member is also the stored progress.

use std::collections::BTreeMap;
use std::fmt;

use quorate_identity::X500Name;
use quorate_ledger::TxId;
use quorate_node_network::notary_evidence::Cursor;
use quorate_storage::{DoubleSpend, Error, Store};
use serde::{Deserialize, Serialize};

use super::Acceptance;

/// The setting that is present from the start of a recovery until the notary resumes.
pub(super) const STARTED_SETTING: &str = "notaryRecovery";

/// The prefix of the settings that hold the progress with each member.
const MEMBER_PREFIX: &str = "notaryRecovery/";

/// The maximum number of double spends in a report, and of contradicted cancellations.
const MAX_LISTED: u32 = 1_000;

pub(super) fn member_setting(name: &X500Name) -> String {
    format!("{MEMBER_PREFIX}{name}")
}

/// What one member has returned to a notary.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MemberReport {
    /// The member's legal name.
    pub name: X500Name,
    /// The number of signed transactions that the member returned.
    pub transactions: u64,
    /// How many of them the database lacked when they arrived.
    pub missing: u64,
    /// How many of them spend a state for which the database named another consumer.
    pub contradicting: u64,
    /// The number of transactions that the member returned as cancelled, without proof.
    pub cancellations: u64,
    /// How many of these cancellations the database lacked when they arrived.
    pub missing_cancellations: u64,
    /// How many of them name a transaction that the database had committed when they arrived.
    pub contradicted_cancellations: u64,
    /// Why the last query failed, if it did.
    pub failure: Option<String>,
    /// The start of the next page, or `None` after the last.
    pub(super) next: Option<Cursor>,
}

impl MemberReport {
    pub(super) fn new(name: X500Name) -> Self {
        Self {
            name,
            transactions: 0,
            missing: 0,
            contradicting: 0,
            cancellations: 0,
            missing_cancellations: 0,
            contradicted_cancellations: 0,
            failure: None,
            next: Some(0),
        }
    }

    /// Returns whether the member has returned its last page.
    pub fn is_complete(&self) -> bool {
        self.next.is_none()
    }

    pub(super) fn restart(&mut self) {
        self.transactions = 0;
        self.cancellations = 0;
        self.contradicted_cancellations = 0;
        self.next = Some(0);
    }

    /// Returns the setting that stores this progress.
    pub(super) fn setting(&self) -> (String, Option<String>) {
        (member_setting(&self.name), serde_json::to_string(self).ok())
    }

    /// Returns all stored progress. Unreadable progress is left out, so the member is asked again.
    pub(super) async fn stored(store: &Store) -> Result<BTreeMap<X500Name, Self>, Error> {
        let stored = store.settings(MEMBER_PREFIX).await?;
        let members = stored.iter().filter_map(|json| serde_json::from_str::<Self>(json).ok());
        Ok(members.map(|member| (member.name.clone(), member)).collect())
    }

    /// Returns the progress with each of `names`.
    pub(super) async fn load(store: &Store, names: Vec<X500Name>) -> Result<Vec<Self>, Error> {
        let mut stored = Self::stored(store).await?;
        let progress = |name| stored.remove(&name).unwrap_or_else(|| Self::new(name));
        Ok(names.into_iter().map(progress).collect())
    }
}

impl fmt::Display for MemberReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: {} transactions, of which the database lacked {} and contradicted {}",
            self.name, self.transactions, self.missing, self.contradicting
        )?;
        if self.cancellations > 0 {
            write!(
                f,
                "; {} cancellations, of which it lacked {} and contradicted {}",
                self.cancellations, self.missing_cancellations, self.contradicted_cancellations
            )?;
        }
        match &self.failure {
            _ if self.is_complete() => Ok(()),
            Some(failure) => write!(f, "; DID NOT RESPOND: {failure}"),
            None => {
                write!(
                    f,
                    "; INCOMPLETE: the run was interrupted, or reached --member-timeout or a limit"
                )
            }
        }
    }
}

/// The result of a notary recovery. Its [`fmt::Display`] output is a summary for the operator.
#[derive(Debug, Clone)]
pub struct RecoveryReport {
    /// The members that may hold the notary's signatures, sorted by name.
    pub members: Vec<MemberReport>,
    /// Descriptions of the members that were not asked, because they are not in the network map.
    pub unasked: Vec<String>,
    /// The number of decisions that signed transactions overrode, in this or an earlier recovery.
    pub overridden: u64,
    /// The first 1,000 states of which the notary has signed two spends, as found by this or an
    /// earlier recovery.
    pub double_spends: Vec<DoubleSpend>,
    /// The first 1,000 committed transactions that a member has returned as cancelled, in this or
    /// an earlier recovery. They are no objection, because any member can make that claim.
    pub contradicted_cancellations: Vec<TxId>,
}

impl RecoveryReport {
    pub(super) async fn new(
        store: &Store,
        mut members: Vec<MemberReport>,
        unasked: Vec<String>,
    ) -> Result<Self, Error> {
        members.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(Self {
            members,
            unasked,
            overridden: store.overridden_decisions().await?,
            double_spends: store.double_spends(MAX_LISTED).await?,
            contradicted_cancellations: store.contradicted_cancellations(MAX_LISTED).await?,
        })
    }

    /// Describes each flaw of the recovery that `accepted` does not cover, with its remedy.
    pub fn objections(&self, accepted: &Acceptance) -> Vec<String> {
        let mut objections = Vec::new();
        let incomplete = self.members.iter().filter(|member| !member.is_complete());
        let incomplete = incomplete.count();
        if incomplete > 0 && !accepted.missing_members {
            objections.push(format!(
                "{incomplete} member(s) have not returned all their transactions (run `quorate \
                 notary recover` again, or resume with --accept-missing-members)"
            ));
        }
        if !self.unasked.is_empty() && !accepted.missing_members {
            objections.push(
                "members outside the network map were not asked (run `quorate notary recover` \
                 again with a current map that lists them, or resume with \
                 --accept-missing-members)"
                    .to_owned(),
            );
        }
        if !self.double_spends.is_empty() && !accepted.double_spends {
            objections.push(
                "the notary has signed two spends of a state (inform the parties, then resume \
                 with --accept-double-spends)"
                    .to_owned(),
            );
        }
        objections
    }
}

impl fmt::Display for RecoveryReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for member in &self.members {
            writeln!(f, "{member}")?;
        }
        for members in &self.unasked {
            writeln!(f, "NOT ASKED: {members}")?;
        }
        for spend in &self.double_spends {
            let state = spend.state;
            let [first, second] = spend.transactions;
            writeln!(f, "DOUBLE SPEND: {state} by {first} and by {second}")?;
        }
        for tx in &self.contradicted_cancellations {
            writeln!(f, "CANCELLED BUT COMMITTED: {tx}")?;
        }
        let overridden = self.overridden;
        write!(f, "Decisions overridden by signed transactions: {overridden}")
    }
}
