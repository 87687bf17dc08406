//! Repeats, for a ledger recovery, the checks of the two responders that accept without signing.

use quorate_flow::{Consent, FlowError, Recovered};
use quorate_ledger::ContractState;

use crate::cash::Cash;
use crate::coins::failed;
use crate::flows::{check_is_payment, check_output_contracts, received_cash};
use crate::iou::Iou;

/// Accepts this node's own issuance, a payment to it, or the sale of an IOU that it owes.
pub(crate) fn check(recovered: Recovered<'_>) -> Result<Consent, FlowError> {
    let Recovered { transaction, me, .. } = recovered;
    let cash = received_cash(transaction, me)?;
    let is_issuer = !cash.is_empty() && cash.iter().all(|it| it.issuer == *me);
    match transaction.outputs_of::<Iou>().map_err(failed)?.as_slice() {
        // The contract ensures that the issuer has signed the command that issues the cash.
        [] if is_issuer && transaction.inputs().is_empty() => {
            check_output_contracts(transaction, &[Cash::CONTRACT])?;
        }
        [] => check_is_payment(transaction, me)?,
        // The contract ensures that the borrower has signed the issuance of the IOU.
        [iou] if iou.borrower == *me => {
            check_output_contracts(transaction, &[Iou::CONTRACT, Cash::CONTRACT])?;
        }
        _ => return Err(failed("a sale must produce only one IOU, with this node as borrower")),
    }
    Ok(Consent { known_parties: cash.into_iter().map(|cash| cash.issuer).collect() })
}
