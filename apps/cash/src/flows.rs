//! The flows that issue cash, pay it and remove it from circulation.
//!
//! The fields of each flow are its arguments, as typed in the shell: `flow start cash.Payment
//! amount: 100.50, currency: GBP, recipient: "O=PartyB, L=New York, C=US"`.

use std::collections::BTreeSet;

use quorate_flow::standard::{finalise, receive_finality_if};
use quorate_flow::{Context, Flow, FlowError, Responder, Session, StatesToRecord};
use quorate_identity::{Party, X500Name};
use quorate_ledger::{
    ContractState, SignedTransaction, StateRef, TransactionBuilder, TransactionState, TxId,
    WireTransaction,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::amount::{Amount, Currency, Decimal};
use crate::cash::{self, Cash, IssuanceReference, Token};
use crate::coins::{self, CoinFilter, Coins, failed};
use crate::currencies;

/// Maximum number of selections of cash that one payment tries to send.
const MAX_PAYMENT_ATTEMPTS: usize = 3;

/// Creates cash with this node as issuer and owner. The transaction has no inputs and is not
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
        let amount = self.amount.to_amount(self.currency).map_err(failed)?;
        let me = ctx.me();
        let notary = coins::notary(&ctx, self.notary.as_ref()).await?;
        let token =
            Token { currency: amount.currency, issuer: me.clone(), reference: self.reference };
        let code = coins::contract_code::<Cash>(&ctx).await?;
        let cash = token.held_by(&me, amount.quantity);
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(TransactionState::new(&cash, code, notary))
            .add_command(cash::issue_command(&token));
        let signed = coins::build_and_sign(&ctx, builder).await?;
        let tx = finalise(&ctx, &signed, &[]).await?.id();
        let state = StateRef::new(tx, 0);
        Ok(IssueResult { tx, state, amount })
    }
}

/// Pays another party with this node's cash and keeps the change. If the backchain of some of that
/// cash is too large to send, it pays with other cash. If the recipient rejects the payment, it
/// pays with the cash of other issuers.
///
/// The name of the flow is `cash.Payment`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Payment {
    /// The amount of cash to pay, in major units such as pounds.
    pub amount: Decimal,
    /// The currency of the payment.
    pub currency: Currency,
    /// The legal name of the recipient.
    pub recipient: X500Name,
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
    const NAME: &'static str = "cash.Payment";
    type Output = PaymentResult;

    async fn call(self, ctx: Context) -> Result<PaymentResult, FlowError> {
        currencies::check_spendable(&ctx, self.currency).await?;
        let amount = self.amount.to_amount(self.currency).map_err(failed)?;
        let recipient = ctx.party(&self.recipient).await?;
        let mut issuers = Vec::new();
        for name in &self.issuers {
            issuers.push(ctx.party(name).await?);
        }
        let filter = CoinFilter {
            notary: self.notary.as_ref(),
            issuers: &issuers,
            excluded: &self.exclude,
            ..CoinFilter::default()
        };
        let mut coins = Coins::select(&ctx, amount, filter).await?;
        let mut rejected_issuers = Vec::new();
        for _ in 1..MAX_PAYMENT_ATTEMPTS {
            let error = match pay(&ctx, amount, &recipient, &coins).await {
                Ok(paid) => return Ok(paid),
                Err(error) => error,
            };
            let rejected = match &error {
                FlowError::BackchainTooLarge { parent, .. } if coins.has_output_of(*parent) => {
                    coins.set_aside(&ctx, *parent).await?;
                    None
                }
                FlowError::Counterparty { peer, message, .. } if *peer == recipient.name => {
                    let Some((state, issuer)) = coins.suspect(amount, message) else {
                        return Err(error);
                    };
                    let rejected = coins.take_issued_by(&issuer);
                    rejected_issuers.push(issuer);
                    Some((rejected, state.tx))
                }
                _ => return Err(error),
            };
            let filter = CoinFilter { rejected_issuers: &rejected_issuers, ..filter };
            match coins.top_up(&ctx, amount, filter).await {
                Err(FlowError::Internal(_)) if rejected.is_some() => return Err(error),
                Err(FlowError::Internal(shortfall)) => {
                    return Err(FlowError::internal(format!(
                        "{error}; if the backchain has too many transactions or bytes, both nodes \
                         can also raise `backchain.maxTransactions` or `backchain.maxBytes`. \
                         Without those outputs: {shortfall}"
                    )));
                }
                result => result?,
            }
            // Rejected cash is avoided only if there is other cash.
            if let Some((mut rejected, parent)) = rejected {
                rejected.set_aside(&ctx, parent).await?;
            }
        }
        pay(&ctx, amount, &recipient, &coins).await
    }
}

/// Pays `recipient` with the selected coins. The recipient runs [`ReceivePayment`], whichever flow
/// calls this function.
async fn pay(
    ctx: &Context,
    amount: Amount,
    recipient: &Party,
    coins: &Coins,
) -> Result<PaymentResult, FlowError> {
    let builder = TransactionBuilder::new(coins.notary.clone());
    let (builder, change) = coins.add_payment(ctx, builder, amount, recipient).await?;
    let signed = coins::build_and_sign(ctx, builder).await?;
    let mut sessions = Vec::new();
    if *recipient != ctx.me() {
        sessions.push(ctx.session_for(&recipient.name, Payment::NAME).await?);
    }
    let tx = finalise(ctx, &signed, &sessions).await?.id();
    coins.merge_dust(ctx).await;
    Ok(PaymentResult { tx, amount, recipient: recipient.name.clone(), change })
}

/// The responder that the recipient runs for [`Payment`] and [`IssueAndPay`].
pub struct ReceivePayment;

impl Responder for ReceivePayment {
    const INITIATED_BY: &'static str = Payment::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let check = |transaction: SignedTransaction| {
            let ctx = ctx.clone();
            async move { check_payment(&ctx, transaction.wire()).await }
        };
        receive_finality_if(&ctx, &session, StatesToRecord::OnlyRelevant, check).await?;
        Ok(())
    }
}

/// Checks that a verified transaction is an acceptable payment, and names the issuers of this node's
/// cash with their genuine keys.
async fn check_payment(ctx: &Context, wire: &WireTransaction) -> Result<(), FlowError> {
    check_is_payment(wire, &ctx.me())?;
    check_received_cash(ctx, wire).await.map(drop)
}

/// Checks that a transaction only moves cash, and pays `me` in a single currency.
pub(crate) fn check_is_payment(wire: &WireTransaction, me: &Party) -> Result<(), FlowError> {
    check_output_contracts(wire, &[Cash::CONTRACT])?;
    let mut commands = wire.commands().iter();
    if commands.any(|command| command.kind != cash::MOVE) {
        return Err(failed("a payment must have no command other than cash.Move"));
    }
    let incoming = received_cash(wire, me)?;
    let currencies: BTreeSet<Currency> = incoming.iter().map(|cash| cash.amount.currency).collect();
    match currencies.len() {
        0 => Err(failed(format!("the transaction does not pay {me}"))),
        1 => Ok(()),
        _ => Err(failed("a payment must be in one currency")),
    }
}

/// Returns the cash outputs that a transaction assigns to `me`.
pub(crate) fn received_cash(wire: &WireTransaction, me: &Party) -> Result<Vec<Cash>, FlowError> {
    let mut cash = wire.outputs_of::<Cash>().map_err(failed)?;
    // Match by key, as the vault does, because the owner's name could be forged.
    cash.retain(|cash| cash.owner.owning_key == me.owning_key);
    Ok(cash)
}

/// Returns the cash outputs that a transaction assigns to this node, after checking each issuer's
/// name and key against the network map.
pub(crate) async fn check_received_cash(
    ctx: &Context,
    wire: &WireTransaction,
) -> Result<Vec<Cash>, FlowError> {
    let cash = received_cash(wire, &ctx.me())?;
    let issuers: BTreeSet<&Party> = cash.iter().map(|cash| &cash.issuer).collect();
    for issuer in issuers {
        check_identity(ctx, issuer).await?;
    }
    Ok(cash)
}

/// Checks that a party's key is the one that the network map lists for its name. Contracts check
/// only keys, so an attacker could otherwise pair a bank's name with the attacker's own key.
pub(crate) async fn check_identity(ctx: &Context, party: &Party) -> Result<(), FlowError> {
    match ctx.party(&party.name).await {
        Ok(known) if known == *party => Ok(()),
        Ok(_) => Err(failed(format!(
            "the key given for {party} does not match the key of {party} in the network map"
        ))),
        // Disclose that the party is unknown, so that the counterparty can send its node info.
        Err(unknown @ FlowError::Unknown { .. }) => Err(failed(unknown)),
        Err(other) => Err(other),
    }
}

/// Rejects a transaction that has an output whose contract is not in `contracts`.
pub(crate) fn check_output_contracts(
    wire: &WireTransaction,
    contracts: &[&str],
) -> Result<(), FlowError> {
    let mut outputs = wire.outputs().iter();
    match outputs.find(|output| !contracts.contains(&output.contract.name.as_str())) {
        None => Ok(()),
        Some(output) => Err(failed(format!(
            "the transaction also produces a state of contract {}",
            output.contract.name
        ))),
    }
}

/// Issues cash and pays it to another party. It normally leaves this node's existing cash
/// untouched.
///
/// The name of the flow is `cash.IssueAndPay`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IssueAndPay {
    /// The amount of cash to issue and pay, in major units such as pounds.
    pub amount: Decimal,
    /// The currency to issue and pay.
    pub currency: Currency,
    /// The legal name of the recipient.
    pub recipient: X500Name,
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
        let amount = self.amount.to_amount(self.currency).map_err(failed)?;
        // Resolve the recipient first, so that no cash is issued if the name is mistyped.
        let recipient = ctx.party(&self.recipient).await?;
        let notary = coins::notary(&ctx, self.notary.as_ref()).await?;
        let issue = Issue {
            amount: self.amount,
            currency: self.currency,
            reference: IssuanceReference::default(),
            notary: Some(notary.name.clone()),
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
        // The new state is locked before it is committed, so no other flow can select it. The lock
        // fails only if an operator has completed the issuance first.
        let coins = Coins::lock_exact(&ctx, &notary, vec![issued.state]).await;
        let coins = coins
            .map_err(name_issuance)?
            .ok_or_else(|| name_issuance(failed("cannot lock the issued state")))?;
        let paid = pay(&ctx, amount, &recipient, &coins).await.map_err(name_issuance)?;
        Ok(IssueAndPayResult { issued, paid })
    }
}

/// Removes cash that this node both issued and owns from circulation.
///
/// The name of the flow is `cash.Exit`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Exit {
    /// The amount of cash to remove from circulation, in major units such as pounds.
    pub amount: Decimal,
    /// The currency of the cash to remove from circulation.
    pub currency: Currency,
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
        let amount = self.amount.to_amount(self.currency).map_err(failed)?;
        let me = ctx.me();
        let filter = CoinFilter { issuers: std::slice::from_ref(&me), ..CoinFilter::default() };
        let coins = Coins::select(&ctx, amount, filter).await?;
        let split = coins.split(amount)?;
        let code = coins.output_code(&ctx).await?;
        let notary = &coins.notary;
        let mut builder = split.add_inputs(TransactionBuilder::new(notary.clone()));
        builder = coins::add_outputs(builder, &split.remainder, &me, code, notary);
        for (token, quantity) in &split.spent {
            let exit = cash::exit_command(token, *quantity, [me.owning_key.clone()]);
            builder = builder.add_command(exit);
        }
        let mut kept = split.remainder.keys();
        if kept.any(|token| !split.spent.contains_key(token)) {
            builder = builder.add_command(cash::move_command([me.owning_key.clone()]));
        }
        let signed = coins::build_and_sign(&ctx, builder).await?;
        let tx = finalise(&ctx, &signed, &[]).await?.id();
        let change = split.change;
        Ok(ExitResult { tx, amount, change })
    }
}
