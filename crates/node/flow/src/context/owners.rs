//! Lets the owners of a transaction's outputs recover it from a validating notary.

use std::collections::BTreeSet;

use quorate_identity::PublicKey;
use quorate_ledger::WireTransaction;

use super::Context;
use crate::commit::{Audience, Direction, Distribution, StatesToRecord};

impl Context {
    /// Writes a distribution record for each key that owns an output, except `submitter`.
    pub(crate) fn record_owners(
        &self,
        transaction: &WireTransaction,
        submitter: Option<&PublicKey>,
    ) {
        let keys: BTreeSet<_> =
            transaction.outputs().iter().flat_map(|output| &output.participants).collect();
        let mut state = self.state.lock();
        for key in keys.into_iter().filter(|key| Some(*key) != submitter) {
            state.record_distribution(Distribution {
                tx: transaction.id(),
                peer: Audience::Owner(key.clone()),
                direction: Direction::Received,
                visibility: StatesToRecord::OnlyRelevant,
                client_tag: None,
            });
        }
    }
}
