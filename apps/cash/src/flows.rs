//! The flows that issue cash, pay it and remove it from circulation.
//!
//! The fields of each flow are its arguments, as typed in the shell: `flow start cash.Payment
//! amount: 100.50, currency: GBP, recipient: "O=PartyB, L=New York, C=US"`.

use quorate_flow::{Context, Flow, FlowError};
use quorate_identity::X500Name;
use quorate_ledger::{AccountName, StateRef, TxId};
use quorate_tokens::fungible::{self, Paid};
use quorate_tokens::{Decimal, FungibleKind as _, IssuanceReference};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::cash::Money;
use crate::currencies;
use crate::currency::{Amount, Currency};

type CashPayment = quorate_tokens::Payment<Money>;

/// Creates cash with this node as issuer, for itself or one of its accounts. The transaction has no inputs and is not
/// notarised, but it assigns a notary to the new state.
///
/// The name of the flow is `cash.Issue`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Issue {
    /// The amount of cash to issue, in major units such as pounds.
    pub amount: Decimal,
    /// The currency to issue.
    pub currency: Currency,
    /// The reference, in hexadecimal, by which the issuer tells issuances apart. Defaults to `01`.
    #[serde(default)]
    pub reference: IssuanceReference,
    /// The account of this node that receives the cash. Defaults to the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountName>,
    /// The legal name of the notary. Defaults to the network's oldest notary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notary: Option<X500Name>,
}

/// The result of the [`Issue`] flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssueResult {
    /// The ID of the issuance transaction.
    pub tx: TxId,
    /// The reference of the new cash state.
    pub state: StateRef,
    /// The amount of cash that the flow issued.
    pub amount: Amount,
}

impl Flow for Issue {
    const NAME: &'static str = "cash.Issue";
    type Output = IssueResult;

    async fn call(self, ctx: Context) -> Result<IssueResult, FlowError> {
        currencies::check_new(&ctx, self.currency).await?;
        let amount = self.amount.to_amount(self.currency)?;
        let owner = ctx.own_key(self.account.as_ref()).await?;
        let notary = self.notary.as_ref();
        let state = fungible::issue::<Money>(&ctx, amount, &owner, self.reference, notary).await?;
        Ok(IssueResult { tx: state.tx, state, amount })
    }
}

/// Pays a node or an account with the cash of this node or of one of its accounts, and keeps the
/// change.
///
/// If the backchain of some of that cash is too large to send, it pays with other cash. If the
/// recipient rejects the payment, it pays with the cash of other issuers.
///
/// The name of the flow is `cash.Payment`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Payment {
    /// The amount of cash to pay, in major units such as pounds.
    pub amount: Decimal,
    /// The currency of the payment.
    pub currency: Currency,
    /// The legal name of the recipient.
    pub recipient: X500Name,
    /// The account on the recipient's node that is paid. Defaults to that node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recipient_account: Option<AccountName>,
    /// The account of this node that pays. Defaults to the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountName>,
    /// Restricts the payment to cash with this notary. If omitted, the cash of one notary is used
    /// if it suffices. Otherwise cash is first moved to one notary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notary: Option<X500Name>,
    /// The legal names of the trusted issuers, whose cash alone is used. If omitted, cash from any
    /// issuer is used.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub issuers: Vec<X500Name>,
    /// The cash states that the payment must not use.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<StateRef>,
    /// Whether the recipient receives under a fresh key, so that later holders cannot identify it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub to_fresh_key: bool,
    /// Whether to pay with what the payer holds under fresh keys, instead of under its own key. Later
    /// holders then cannot identify the payer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_fresh_keys: bool,
}

/// The result of the [`Payment`] flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PaymentResult {
    /// The ID of the payment transaction.
    pub tx: TxId,
    /// The amount of cash paid to the recipient.
    pub amount: Amount,
    /// The legal name of the recipient.
    pub recipient: X500Name,
    /// The change returned to the payer, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<Amount>,
}

impl Flow for Payment {
    const NAME: &'static str = Money::NAMES.move_flow;
    type Output = PaymentResult;

    async fn call(self, ctx: Context) -> Result<PaymentResult, FlowError> {
        currencies::check_spendable(&ctx, self.currency).await?;
        let amount = self.amount.to_amount(self.currency)?;
        let mut payer = ctx.own_key(self.account.as_ref()).await?;
        if self.from_fresh_keys {
            payer = ctx.fresh_key(&payer).await?;
        }
        let payee = ctx.owner_key(&self.recipient, self.recipient_account.as_ref()).await?;
        let mut payment = CashPayment::new(amount, &payer, &payee)
            .excluding(&self.exclude)
            .to_fresh_keys(self.to_fresh_key)
            .under_notary(self.notary);
        for name in &self.issuers {
            payment = payment.issued_by(&ctx.party(name).await?);
        }
        let Paid { tx, change } = payment.pay(&ctx).await?;
        Ok(PaymentResult { tx, amount, recipient: self.recipient, change })
    }
}

/// Issues cash and pays it to another party. It normally leaves this node's existing cash
/// untouched.
///
/// The name of the flow is `cash.IssueAndPay`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct IssueAndPay {
    /// The amount of cash to issue and pay, in major units such as pounds.
    pub amount: Decimal,
    /// The currency to issue and pay.
    pub currency: Currency,
    /// The legal name of the recipient.
    pub recipient: X500Name,
    /// The account on the recipient's node that is paid. Defaults to that node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recipient_account: Option<AccountName>,
    /// The legal name of the notary. Defaults to the network's oldest notary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notary: Option<X500Name>,
}

/// The result of the [`IssueAndPay`] flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssueAndPayResult {
    /// The result of issuing the cash, the first step of `cash.IssueAndPay`.
    pub issued: IssueResult,
    /// The result of paying the cash, the second step of `cash.IssueAndPay`.
    pub paid: PaymentResult,
}

impl Flow for IssueAndPay {
    const NAME: &'static str = "cash.IssueAndPay";
    type Output = IssueAndPayResult;

    async fn call(self, ctx: Context) -> Result<IssueAndPayResult, FlowError> {
        let amount = self.amount.to_amount(self.currency)?;
        // Resolve the recipient first, so that no cash is issued if the name is mistyped.
        let payee = ctx.owner_key(&self.recipient, self.recipient_account.as_ref()).await?;
        let issue = Issue {
            amount: self.amount,
            currency: self.currency,
            reference: IssuanceReference::default(),
            account: None,
            notary: self.notary,
        };
        let issued = ctx.sub_flow(issue).await?;
        let name_issuance = |error: FlowError| match error {
            FlowError::InDoubt { .. } | FlowError::NeedsOperator(_) => error,
            _ => FlowError::internal(format!(
                "transaction {} has issued {amount}, which this node keeps for cash.Payment or \
                 cash.Exit, but the payment failed: {error}",
                issued.tx
            )),
        };
        let payment = CashPayment::new(amount, &ctx.me().owning_key, &payee);
        let Paid { tx, change } =
            payment.pay_issued(&ctx, issued.state).await.map_err(name_issuance)?;
        let paid = PaymentResult { tx, amount, recipient: self.recipient, change };
        Ok(IssueAndPayResult { issued, paid })
    }
}

/// Removes cash from circulation that this node has issued, and that it or one of its accounts owns.
///
/// The name of the flow is `cash.Exit`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Exit {
    /// The amount of cash to remove from circulation, in major units such as pounds.
    pub amount: Decimal,
    /// The currency of the cash to remove from circulation.
    pub currency: Currency,
    /// The account of this node that holds the cash. Defaults to the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountName>,
}

/// The result of the [`Exit`] flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitResult {
    /// The ID of the exit transaction.
    pub tx: TxId,
    /// The amount removed from circulation.
    pub amount: Amount,
    /// The change returned to this node, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<Amount>,
}

impl Flow for Exit {
    const NAME: &'static str = "cash.Exit";
    type Output = ExitResult;

    async fn call(self, ctx: Context) -> Result<ExitResult, FlowError> {
        currencies::check_spendable(&ctx, self.currency).await?;
        let amount = self.amount.to_amount(self.currency)?;
        let owner = ctx.own_key(self.account.as_ref()).await?;
        let Paid { tx, change } = fungible::redeem::<Money>(&ctx, amount, &owner).await?;
        Ok(ExitResult { tx, amount, change })
    }
}
