//! Lets the owners of a transaction's outputs recover it from a validating notary.

use std::collections::BTreeSet;

use quorate_identity::X500Name;
use quorate_ledger::WireTransaction;

use super::Context;
use crate::commit::{Direction, Distribution, StatesToRecord};

impl Context {
    /// Writes a distribution record for each other node that owns an output, except `submitter`.
    /// The lookups are not journalled, because a transaction can have more participants than a
    /// journal has entries.
    pub(crate) fn record_owners(&self, transaction: &WireTransaction, submitter: &X500Name) {
        let me = self.me().name;
        let keys: BTreeSet<_> =
            transaction.outputs().iter().flat_map(|output| &output.participants).collect();
        let mut state = self.state.lock();
        let network = state.network();
        let owners = network.parties.values().filter(|party| keys.contains(&party.owning_key));
        let nodes: BTreeSet<_> = owners.flat_map(|party| network.nodes_of(&party.name)).collect();
        for peer in nodes.into_iter().filter(|node| *node != me && node != submitter) {
            state.record_distribution(Distribution {
                tx: transaction.id(),
                peer,
                // `Sent` would also disclose referenced transactions that the submitter never had.
                direction: Direction::Received,
                visibility: StatesToRecord::OnlyRelevant,
                client_tag: None,
            });
        }
    }
}
