//! Repeats, for a ledger recovery, the checks of the two responders that accept without signing.

use quorate_flow::{Consent, FlowError, Recovered};
use quorate_ledger::ContractState;

use crate::cash::Cash;
use crate::coins::failed;
use crate::flows::{check_is_payment, check_output_contracts, received_cash};
use crate::iou::Iou;

/// Accepts a payment to this node, or the sale of an IOU that it owes.
pub(crate) fn check(recovered: Recovered<'_>) -> Result<Consent, FlowError> {
    let Recovered { transaction, me, .. } = recovered;
    match transaction.outputs_of::<Iou>().map_err(failed)?.as_slice() {
        [] => check_is_payment(transaction, me)?,
        // The contract ensures that the borrower has signed the issuance of the IOU.
        [iou] if iou.borrower == *me => {
            check_output_contracts(transaction, &[Iou::CONTRACT, Cash::CONTRACT])?;
        }
        _ => return Err(failed("a sale must produce only one IOU, with this node as borrower")),
    }
    let cash = received_cash(transaction, me)?;
    Ok(Consent { known_parties: cash.into_iter().map(|cash| cash.issuer).collect() })
}
