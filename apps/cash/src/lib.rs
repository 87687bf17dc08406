//! The example application: cash and IOUs on the ledger.
//!
//! It demonstrates every part of an application: a token ([`Cash`]), a state with a versioned
//! canonical encoding ([`Iou`]), contracts that verify transactions ([`CashContract`], [`IouContract`]),
//! flows that build, sign and finalise transactions with other parties ([`Payment`], [`Swap`], …),
//! tables for vault queries, and [`CashApp`], which a node installs. The user guide walks through
//! this application and explains how to write another.
//!
//! The crate contains only business rules. `quorate-tokens` provides the rules and the coin selection
//! of cash, and the node provides keys, the vault, networking and notarisation. Start reading at [`cash`], and continue with [`flows`].

#![warn(missing_docs)]

mod balance;
pub mod cash;
mod currencies;
mod currency;
pub mod flows;
pub mod iou;
pub mod iou_flows;
mod recovery;

use std::sync::Arc;

use quorate_flow::{App, Consent, FlowError, FlowRegistry, Recovered, StateType};
use quorate_ledger::Contract;
use quorate_tokens::fungible;
use serde::Deserialize;
use serde_json::Value;

pub use balance::{Balance, CurrencyBalance};
pub use cash::{Cash, CashContract, Money, Token};
pub use currency::{Amount, Currency, CurrencyError};
pub use flows::{
    Exit, ExitResult, Issue, IssueAndPay, IssueAndPayResult, IssueResult, Payment, PaymentResult,
};
pub use iou::{Iou, IouContract};
pub use iou_flows::{IssueIou, IssueIouResult, SettleIou, SettleIouResult, Swap, SwapResult};
pub use quorate_tokens::{AmountError, Decimal, IssuanceReference};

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

    fn states(&self) -> Vec<StateType> {
        vec![fungible::state_type::<Money>(), StateType::of::<Iou>().with_table(iou::schema())]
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
            .responder::<fungible::ReceiveMove<Money>>()
            .responder::<fungible::ReceiveUnderFreshKey<Money>>()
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
}
