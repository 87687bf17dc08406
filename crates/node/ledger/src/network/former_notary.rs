//! The notaries that have left a network, and the rules for changing the list of notaries.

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
}

/// The reason why the notaries of a network cannot be changed. Each variant holds a notary's name.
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
         notary, and check that the history is from this network"
    )]
    NotLeaving(Box<X500Name>),
    /// A notary has the key of a former notary.
    #[error("the key of the notary {0} is retired for ever; remove it, and create a new notary")]
    RetiredKey(Box<X500Name>),
}

impl NetworkParameters {
    /// Returns the former notary that matches `party` in both name and key.
    pub fn former_notary(&self, party: &Party) -> Option<&FormerNotary> {
        self.former_notaries.iter().find(|former| former.identity == *party)
    }

    /// Makes `notaries` the current notaries. A removed or former notary is dropped if its name is
    /// `distrusted`. Otherwise it gets the longest of its `histories`, because the workers of a
    /// cluster may have stopped at different blocks.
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
        let removed = self.notaries.iter().map(|notary| &notary.identity);
        let removed = removed.filter(|party| notaries.iter().all(|it| it.identity != **party));
        let mut former = Vec::new();
        for party in self.former_notaries.iter().map(|it| &it.identity).chain(removed) {
            if let Some(it) = notaries.iter().find(|it| it.identity.owning_key == party.owning_key)
            {
                return Err(NotaryListError::RetiredKey(name(&it.identity)));
            }
            if distrusted.contains(&party.name) {
                continue;
            }
            let given = histories.iter().filter(|index| index.notary == *party);
            let given = given.max_by_key(|index| index.transactions).map(Index::digest);
            let history = given.or_else(|| self.former_notary(party).map(|it| it.history));
            let history = history.ok_or_else(|| NotaryListError::NoHistory(name(party)))?;
            former.push(FormerNotary { identity: party.clone(), history });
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
        self.notaries = notaries;
        self.former_notaries = former;
        Ok(())
    }
}
