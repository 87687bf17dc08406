//! A node's part in backchain transfers, in memory.

use std::collections::BTreeMap;

use quorate_flow::standard::AncestorWalk;
use quorate_flow::{
    AncestorQuery, FlowId, Reply, StagedWrites, StagingUsage, StepCommit, TransferId,
    TransferStatus,
};
use quorate_identity::X500Name;
use quorate_ledger::{SignedTransaction, TxId};

struct Transfer {
    flow: FlowId,
    peer: X500Name,
    status: TransferStatus,
    bytes: u64,
    /// The position among all transfers, by their first write.
    number: u64,
    entries: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// The staging area, which deletes the data of a finished transfer at once.
#[derive(Default)]
pub(crate) struct StagingArea {
    transfers: BTreeMap<TransferId, Transfer>,
    /// The number of transfers that have staged anything.
    pub(crate) started: u64,
}

impl StagingArea {
    pub(crate) fn apply(&mut self, step: &StepCommit) {
        if let Some(staged) = &step.staged {
            self.write(step.flow, staged);
        }
        self.transfers.retain(|_, transfer| {
            let has_ended = step.outcome.is_some() && transfer.flow == step.flow;
            !has_ended && transfer.status != TransferStatus::Finished
        });
    }

    fn write(&mut self, flow: FlowId, staged: &StagedWrites) {
        let transfer = self.transfers.entry(staged.transfer).or_insert_with(|| {
            self.started += 1;
            Transfer {
                flow,
                peer: staged.peer.clone(),
                status: staged.status,
                bytes: 0,
                number: self.started,
                entries: BTreeMap::new(),
            }
        });
        assert_eq!(transfer.flow, flow, "two flows share a transfer id");
        transfer.status = staged.status;
        transfer.bytes += staged.size();
        transfer.entries.extend(staged.entries.iter().cloned());
    }

    pub(crate) fn read(&self, transfer: TransferId, keys: &[Vec<u8>]) -> Reply {
        let entries = &self.transfers[&transfer].entries;
        let found = keys.iter().filter_map(|key| entries.get_key_value(key));
        Reply::Staged(found.map(|(k, v)| (k.clone(), v.clone())).collect())
    }

    pub(crate) fn usage(&self, peer: &X500Name, own: Option<TransferId>) -> Reply {
        let own = own.map_or(0, |id| self.transfers[&id].number);
        let mut usage = StagingUsage::default();
        for transfer in self.transfers.values().filter(|it| it.peer == *peer) {
            let is_receiving = transfer.status == TransferStatus::Receiving;
            usage.ahead += u64::from(is_receiving && transfer.number < own);
            usage.bytes += transfer.bytes;
        }
        Reply::StagingUsage(usage)
    }
}

/// Answers `query` from the final transactions that `stored` returns.
pub(crate) fn ancestors(
    query: &AncestorQuery,
    stored: impl Fn(&TxId) -> Option<SignedTransaction>,
) -> Reply {
    let mut walk = AncestorWalk::new(query);
    while let Some(ids) = walk.next_ids() {
        for id in ids {
            let own = query.recorded.iter().find(|it| it.id() == id).cloned();
            if let Some(transaction) = own.or_else(|| stored(&id))
                && !walk.add(transaction)
            {
                break;
            }
        }
    }
    Reply::Transactions(walk.finish())
}
