//! The notaries that have left a network, and the rules for changing the list of notaries.

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, SecureHash, X500Name};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{NetworkParameters, NotaryInfo};
use crate::notary_history::Index;

/// A retired notary, whose signature is valid only for the transactions in its final history.
#[derive(
    Clone,
    PartialEq,
    Eq,
    Debug,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct FormerNotary {
    /// The notary's name and key.
    pub identity: Party,
    /// The digest of its final history.
    pub history: SecureHash,
    /// The number of transactions in that history, including cancellations.
    pub transactions: u64,
    /// True if it was a validating notary, whose successor must be one too.
    pub validating: bool,
    /// The only notary to which its unspent states can move. It is absent until the network has a
    /// suitable notary, and never changes afterwards.
    pub successor: Option<Party>,
}

impl FormerNotary {
    /// Describes a notary that retires with `history`, and has no successor yet.
    pub fn new(history: &Index, validating: bool) -> Self {
        Self {
            identity: history.notary.clone(),
            history: history.digest(),
            transactions: history.transactions,
            validating,
            successor: None,
        }
    }

    /// Chooses the oldest notary of the same kind, or else the oldest validating one. Under a
    /// non-validating successor, any member could destroy the states of a validating notary.
    fn choose_successor(&mut self, notaries: &[NotaryInfo]) {
        let oldest = |validating| notaries.iter().find(|it| it.validating == validating);
        if self.successor.is_none() {
            let chosen = oldest(self.validating).or_else(|| oldest(true));
            self.successor = chosen.map(|it| it.identity.clone());
        }
    }
}

impl fmt::Display for FormerNotary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, final history {}, ", self.identity, self.history)?;
        match &self.successor {
            Some(successor) => write!(f, "successor {successor}"),
            None if self.validating => {
                f.write_str("NO SUCCESSOR until a validating notary is added")
            }
            None => f.write_str("NO SUCCESSOR until a notary is added"),
        }
    }
}

/// The reason why the notaries of a network cannot be changed. Each variant holds a legal name.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotaryListError {
    /// A notary would leave without a final history.
    #[error(
        "the notary {0} would leave the network without a final history, so its key could still \
         create transactions; keep the notary, or run `quorate notary retire` on it and pass the \
         result with --notary-history"
    )]
    NoHistory(Box<X500Name>),
    /// A history does not belong to a notary that leaves or has left.
    #[error(
        "the history of {0} is not that of a notary that leaves this network; also remove that \
         notary with all its workers, and check that the history is from this network"
    )]
    NotLeaving(Box<X500Name>),
    /// A worker of a cluster has not stopped for ever, so the histories may lack its transactions.
    #[error(
        "the worker {0} has no history, so it could still sign transactions that become invalid; \
         run `quorate notary retire` on it, and pass that history too. If it is lost, remove it \
         from the network first, and export from the other workers again"
    )]
    WorkerNotRetired(Box<X500Name>),
    /// A history would replace a longer one.
    #[error(
        "the history of {0} is shorter than the one in the network parameters, so it would \
         invalidate final transactions; leave it out. If the one in the parameters is forged, also \
         pass --distrust-notary with that name"
    )]
    ShorterHistory(Box<X500Name>),
    /// A notary that is no cluster has several histories, so a copy of it has exported one.
    #[error(
        "{0} has several different histories, but is no cluster; confirm the digest with its \
         operator, and pass only that history"
    )]
    ConflictingHistories(Box<X500Name>),
    /// A notary has the key of a former notary.
    #[error("the key of the notary {0} is retired for ever; remove it, and create a new notary")]
    RetiredKey(Box<X500Name>),
}

impl NetworkParameters {
    /// Returns the former notary that matches `party` in both name and key.
    pub fn former_notary(&self, party: &Party) -> Option<&FormerNotary> {
        self.former_notaries.iter().find(|former| former.identity == *party)
    }

    /// Returns the former notary `party`, followed by each successor that has retired too. A state
    /// under `party` is unspent only if none of their histories lists it.
    pub fn retired_chain<'a>(
        &'a self,
        party: &Party,
    ) -> impl Iterator<Item = &'a FormerNotary> + use<'a> {
        let next = |former: &&FormerNotary| self.former_notary(former.successor.as_ref()?);
        // The limit ends a cycle in malformed parameters.
        std::iter::successors(self.former_notary(party), next).take(self.former_notaries.len())
    }

    /// Returns the part of the [chain](Self::retired_chain) of `party` that precedes `successor`,
    /// or `None` if the states of `party` have never been able to move to `successor`.
    pub fn predecessors(&self, party: &Party, successor: &Party) -> Option<Vec<&FormerNotary>> {
        let last =
            self.retired_chain(party).position(|it| it.successor.as_ref() == Some(successor))?;
        Some(self.retired_chain(party).take(last + 1).collect())
    }

    /// Returns the current notary to which the states of the former notary `party` can move.
    pub fn current_successor(&self, party: &Party) -> Option<&Party> {
        self.retired_chain(party).last()?.successor.as_ref().filter(|it| self.is_notary(it))
    }

    /// Makes `notaries` the current notaries. A removed or former notary gets the longest of its
    /// `histories`, because the workers of a cluster may have stopped at different blocks. It also
    /// gets a successor, if it has none.
    ///
    /// A `distrusted` name is dropped. If one of the `histories` has that name, only the earlier
    /// history is dropped, so that a shorter one can replace it.
    ///
    /// # Errors
    /// Returns a [`NotaryListError`], and then changes nothing.
    pub fn replace_notaries(
        &mut self,
        mut notaries: Vec<NotaryInfo>,
        histories: &[Index],
        distrusted: &[X500Name],
    ) -> Result<(), NotaryListError> {
        let name = |party: &Party| Box::new(party.name.clone());
        let removed = self.notaries.iter();
        let removed = removed.filter(|old| notaries.iter().all(|it| it.identity != old.identity));
        let removed = removed.map(|it| (&it.identity, it.validating));
        let retired = self.former_notaries.iter().map(|it| (&it.identity, it.validating));
        let mut former = Vec::new();
        for (party, validating) in retired.chain(removed) {
            if let Some(it) = notaries.iter().find(|it| it.identity.owning_key == party.owning_key)
            {
                return Err(NotaryListError::RetiredKey(name(&it.identity)));
            }
            let is_distrusted = distrusted.contains(&party.name);
            if is_distrusted && histories.iter().all(|index| index.notary.name != party.name) {
                continue;
            }
            let given = Vec::from_iter(histories.iter().filter(|index| index.notary == *party));
            if given.iter().any(|index| index.cluster.is_none())
                && given.iter().any(|index| index.digest() != given[0].digest())
            {
                return Err(NotaryListError::ConflictingHistories(name(party)));
            }
            let longest = given.iter().max_by_key(|index| index.transactions);
            former.push(match (self.former_notary(party), longest) {
                (None, None) => return Err(NotaryListError::NoHistory(name(party))),
                (None, Some(index)) => {
                    check_all_workers_retired(&given)?;
                    FormerNotary::new(index, validating)
                }
                (Some(earlier), None) => earlier.clone(),
                (Some(earlier), Some(index))
                    if index.transactions < earlier.transactions && !is_distrusted =>
                {
                    return Err(NotaryListError::ShorterHistory(name(party)));
                }
                (Some(earlier), Some(index)) => {
                    if is_distrusted {
                        check_all_workers_retired(&given)?;
                    }
                    let successor = earlier.successor.clone();
                    FormerNotary { successor, ..FormerNotary::new(index, validating) }
                }
            });
        }
        for index in histories {
            if former.iter().all(|it| it.identity != index.notary) {
                return Err(NotaryListError::NotLeaving(name(&index.notary)));
            }
        }
        // Applications use the first notary by default, so new notaries go after the existing ones.
        notaries.sort_by_key(|notary| {
            let mut existing = self.notaries.iter();
            let position = existing.position(|known| known.identity.name == notary.identity.name);
            position.unwrap_or(usize::MAX)
        });
        for notary in &mut former {
            notary.choose_successor(&notaries);
        }
        self.notaries = notaries;
        self.former_notaries = former;
        Ok(())
    }
}

fn check_all_workers_retired(histories: &[&Index]) -> Result<(), NotaryListError> {
    let exporters = Vec::from_iter(histories.iter().filter_map(|index| index.cluster.as_ref()));
    let mut workers = exporters.iter().flat_map(|exporter| &exporter.workers);
    match workers.find(|worker| exporters.iter().all(|it| it.worker != **worker)) {
        Some(worker) => Err(NotaryListError::WorkerNotRetired(Box::new(worker.clone()))),
        None => Ok(()),
    }
}
