//! Lets the owners of a transaction's outputs recover it from a validating notary.

use std::collections::BTreeSet;

use quorate_identity::PublicKey;
use quorate_ledger::{TxId, WireTransaction};

use super::Context;
use crate::commit::{Audience, Direction, Distribution, StatesToRecord};

impl Context {
    /// Lets the nodes that may fetch `tx` fetch the transactions of its reference states too.
    pub(crate) fn record_proven_references(&self, tx: TxId) {
        self.state.lock().record_distribution(Distribution {
            tx,
            peer: Audience::Readers,
            direction: Direction::Received,
            visibility: StatesToRecord::None,
            client_tag: None,
        });
    }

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
                // `Sent` would also disclose referenced transactions that the submitter never had.
                direction: Direction::Received,
                visibility: StatesToRecord::OnlyRelevant,
                client_tag: None,
            });
        }
    }
}
