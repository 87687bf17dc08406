//! Lets the owners of a transaction's outputs recover it from a validating notary.

use std::collections::BTreeSet;

use quorate_identity::PublicKey;
use quorate_ledger::WireTransaction;

use super::Context;
use crate::commit::{Audience, Direction, Distribution, StatesToRecord};

impl Context {
    /// Writes a distribution record for the host of each key that owns an output, except `submitter`.
    pub(crate) fn record_owners(
        &self,
        transaction: &WireTransaction,
        submitter: Option<&PublicKey>,
    ) {
        let participants = transaction.outputs().iter().flat_map(|output| &output.participants);
        // Nobody can claim a fresh key's record. Its host has signed, and so deposited, the transaction.
        let keys = participants.filter(|key| !key.is_fresh()).map(PublicKey::host);
        let keys = BTreeSet::from_iter(keys);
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
