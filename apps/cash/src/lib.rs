//! The example application: cash and IOUs on the ledger.
//!
//! It demonstrates every part of an application: states with versioned canonical encodings
//! ([`Cash`], [`Iou`]), contracts that verify transactions ([`CashContract`], [`IouContract`]),
//! flows that build, sign and finalise transactions with other parties ([`Payment`], [`Swap`], …),
//! tables for vault queries, and [`CashApp`], which a node installs. The user guide walks through
//! this application and explains how to write another.
//!
//! The crate contains only business rules. The node provides keys, the vault, networking and
//! notarisation. Start reading at the command table in [`cash`], and continue with [`flows`].

#![warn(missing_docs)]

mod amount;
mod balance;
pub mod cash;
mod coins;
mod currencies;
pub mod flows;
pub mod iou;
pub mod iou_flows;
mod recovery;

use std::sync::Arc;

use quorate_flow::{App, Consent, FlowError, FlowRegistry, Holding, Recovered};
use quorate_ledger::schema::MappedSchema;
use quorate_ledger::{Contract, TransactionState};
use serde::Deserialize;
use serde_json::Value;

pub use amount::{Amount, AmountError, Currency, Decimal};
pub use balance::{Balance, CurrencyBalance};
pub use cash::{Cash, CashContract, IssuanceReference, Token};
pub use flows::{
    Exit, ExitResult, Issue, IssueAndPay, IssueAndPayResult, IssueResult, Payment, PaymentResult,
};
pub use iou::{Iou, IouContract};
pub use iou_flows::{IssueIou, IssueIouResult, SettleIou, SettleIouResult, Swap, SwapResult};

/// The name of the application, which is also its key in the `apps` section of `node.conf`.
const APP_NAME: &str = "cash";

/// The cash and IOU application, for installation on a node.
#[derive(Debug, Clone, Copy, Default)]
pub struct CashApp;

quorate_flow::export_app!(CashApp);

impl App for CashApp {
    fn name(&self) -> &str {
        APP_NAME
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(CashContract), Arc::new(IouContract)]
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        vec![cash::schema(), iou::schema()]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry
            .flow_with_schema::<Issue>()
            .flow_with_schema::<Payment>()
            .flow_with_schema::<IssueAndPay>()
            .flow_with_schema::<Exit>()
            .flow_with_schema::<Balance>()
            .flow_with_schema::<IssueIou>()
            .flow_with_schema::<SettleIou>()
            .flow_with_schema::<Swap>()
            .responder::<flows::ReceivePayment>()
            .responder::<iou_flows::IssueIouResponder>()
            .responder::<iou_flows::ReceiveSettlement>()
            .responder::<iou_flows::ReceiveTransfer>()
            .responder::<iou_flows::SwapResponder>();
    }

    fn check_recovered(&self, recovered: Recovered<'_>) -> Result<Consent, FlowError> {
        recovery::check(recovered)
    }

    fn check_settings(&self, settings: &Value) -> Result<(), serde_json::Error> {
        currencies::Settings::deserialize(settings).map(drop)
    }

    fn read_holding(&self, state: &TransactionState) -> Option<Holding> {
        let cash: Cash = state.read().ok()?;
        Some(Holding {
            quantity: cash.amount.quantity,
            decimals: cash.amount.currency.digits().try_into().ok()?,
            unit: cash.amount.currency.to_string(),
            owner: cash.owner.owning_key,
            issuer: Some(cash.issuer.owning_key),
        })
    }

    fn read_state(&self, state: &TransactionState) -> Option<Value> {
        if state.is::<Cash>() {
            serde_json::to_value(state.read::<Cash>().ok()?).ok()
        } else {
            serde_json::to_value(state.read::<Iou>().ok()?).ok()
        }
    }
}
