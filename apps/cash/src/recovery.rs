//! Repeats, for a ledger recovery, the checks of the two responders that accept without signing.

use quorate_flow::{Consent, FlowError, Recovered};
use quorate_ledger::ContractState;
use quorate_tokens::fungible;

use crate::cash::{Cash, Money};
use crate::iou::Iou;
use crate::iou_flows::check_output_contracts;

/// Accepts this node's own issuance, a payment to it, or the sale of an IOU that it owes.
pub(crate) fn check(recovered: Recovered<'_>) -> Result<Consent, FlowError> {
    let Recovered { transaction, me, .. } = recovered;
    match transaction.outputs_of::<Iou>()?.as_slice() {
        [] => fungible::check_recovered::<Money>(recovered),
        // The contract ensures that the borrower has signed the issuance of the IOU.
        [iou] if iou.borrower == *me => {
            check_output_contracts(transaction, &[Iou::CONTRACT, Cash::CONTRACT])?;
            let cash = transaction.outputs_of::<Cash>()?.into_iter();
            let received = cash.filter(|it| recovered.is_own(&it.owner));
            Ok(Consent { issuers: received.map(|it| it.issuer).collect(), ..Consent::default() })
        }
        _ => Err(FlowError::failed("a sale must produce only one IOU, with this node as borrower")),
    }
}
