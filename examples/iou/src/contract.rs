//! The IOU state, and the rules for changing it.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, PublicKey};
use quorate_ledger::LinearChange::{Created, Ended, Updated};
use quorate_ledger::{
    Contract, ContractState, ContractViolation, LedgerTransaction, LinearState, SchedulableState,
    Timestamp, UniqueId,
};
use serde::{Deserialize, Serialize};

/// The command that creates an IOU.
pub const ISSUE: &str = "iou.Issue";
/// The command that changes the lender.
pub const TRANSFER: &str = "iou.Transfer";
/// The command that reduces or ends the debt.
pub const SETTLE: &str = "iou.Settle";
/// The command that records a missed due date.
pub const MARK_OVERDUE: &str = "iou.MarkOverdue";

/// How long the lender waits after the due date, in case the notary's clock is behind its own.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(5);

/// A debt of one party to another.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct Iou {
    /// Identifies the debt across all its states.
    pub id: UniqueId,
    /// The party that must pay.
    pub borrower: Party,
    /// The party that receives the payment.
    pub lender: Party,
    /// The outstanding amount, in pence.
    pub amount: u64,
    /// The time by which the borrower must pay.
    pub due: Timestamp,
    /// Whether the notary has confirmed that the debt still existed at the due date.
    pub overdue: bool,
}

impl ContractState for Iou {
    const TYPE: &'static str = "iou.Iou.State";
    const CONTRACT: &'static str = "iou.Iou";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.borrower.owning_key.clone(), self.lender.owning_key.clone()]
    }
}

impl LinearState for Iou {
    fn linear_id(&self) -> UniqueId {
        self.id
    }
}

impl SchedulableState for Iou {
    const FLOW: &'static str = "iou.MarkOverdue";

    fn due_at(&self) -> Option<Timestamp> {
        (!self.overdue).then(|| self.due + CLOCK_TOLERANCE)
    }
}

/// Accepts transactions that apply one command to one IOU, and contain nothing else.
pub struct IouContract;

impl Contract for IouContract {
    fn name(&self) -> &str {
        Iou::CONTRACT
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        let require = ContractViolation::require;
        let inputs = tx.inputs().iter().map(|input| &input.state);
        let only_ious = inputs.chain(tx.outputs()).all(|state| state.is::<Iou>());
        require(only_ious, "all states must be IOUs")?;
        for iou in tx.outputs_of::<Iou>()? {
            require(iou.amount > 0, "the amount must be positive")?;
            let differ = iou.borrower.owning_key != iou.lender.owning_key;
            require(differ, "the borrower and the lender must differ")?;
        }

        let changes = tx.linear_changes::<Iou>()?;
        let ([command], [change]) = (tx.commands(), &changes[..]) else {
            return Err(ContractViolation::new("expected one command and one IOU"));
        };
        let signs = |party: &Party| command.signers.contains(&party.owning_key);
        let (Created(iou) | Updated { before: iou, .. } | Ended(iou)) = change;
        require(signs(&iou.lender), "the lender must sign")?;

        let mut expected = iou.clone();
        match (command.kind.as_str(), change) {
            (ISSUE, Created(_)) => {
                require(!iou.overdue, "a new IOU must not be overdue")?;
                require(signs(&iou.borrower), "the borrower must sign")
            }
            (TRANSFER, Updated { after, .. }) => {
                expected.lender = after.lender.clone();
                require(*after == expected, "only the lender may change")
            }
            (SETTLE, Updated { after, .. }) => {
                require(after.amount < iou.amount, "the amount must decrease")?;
                expected.amount = after.amount;
                require(*after == expected, "only the amount may change")
            }
            (SETTLE, Ended(_)) => Ok(()),
            (MARK_OVERDUE, Updated { after, .. }) => {
                let start = tx.time_window().and_then(|window| window.from());
                let is_due = start.is_some_and(|start| start >= iou.due);
                require(is_due, "the time window must not start before the due date")?;
                expected.overdue = true;
                require(*after == expected, "only the overdue flag may change")
            }
            _ => Err(ContractViolation::new("the command does not fit the states")),
        }
    }
}
