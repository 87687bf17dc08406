//! The flows that issue an IOU, settle it and swap it for cash.
//!
//! In these flows, two parties sign the same transaction. The initiator proposes terms, which come
//! from the flow's arguments. The responder first decides on the terms, and then checks that the
//! transaction matches them before it signs.

use std::time::Duration;

use quorate_flow::standard::{
    ResolvedTransaction, collect_signatures, finalise, receive_finality, receive_finality_if,
    receive_transaction, send_transaction, sign_transaction, sign_transaction_if,
};
use quorate_flow::{
    Context, Finality, Flow, FlowError, LockTarget, Responder, Session, SignaturePolicy,
    StatesToRecord,
};
use quorate_identity::{Party, X500Name};
use quorate_ledger::vault::{Cmp, Criteria};
use quorate_ledger::{
    ContractState, SignedTransaction, StateAndRef, StateRef, TransactionBuilder, TxId, UniqueId,
    WireTransaction,
};
use quorate_tokens::fungible::check_issuers;
use quorate_tokens::{Decimal, Payment};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::APP_NAME;
use crate::cash::{Cash, Money};
use crate::currencies;
use crate::currency::{Amount, Currency};
use crate::iou::{self, Iou, IouData};

/// Creates an IOU with this node as the borrower. The lender also signs.
///
/// The name of the flow is `cash.IssueIOU`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IssueIou {
    /// The amount that the borrower owes, in major units such as pounds.
    pub amount: Decimal,
    /// The currency of the debt.
    pub currency: Currency,
    /// The legal name of the lender.
    pub lender: X500Name,
    /// The legal name of the issuer whose cash must be used to settle the IOU. Defaults to the
    /// lender, which refuses the borrower as the issuer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<X500Name>,
    /// The legal name of the notary. Defaults to the network's oldest notary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notary: Option<X500Name>,
}

/// The result of the [`IssueIou`] flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssueIouResult {
    /// The ID of the issuance transaction.
    pub tx: TxId,
    /// The linear ID of the new IOU.
    pub iou: UniqueId,
    /// The amount that the borrower owes under the new IOU.
    pub amount: Amount,
}

impl Flow for IssueIou {
    const NAME: &'static str = "cash.IssueIOU";
    type Output = IssueIouResult;

    async fn call(self, ctx: Context) -> Result<IssueIouResult, FlowError> {
        currencies::check_new(&ctx, self.currency).await?;
        let amount = self.amount.to_amount(self.currency)?;
        let me = ctx.me();
        let lender = resolve_counterparty(&ctx, &self.lender).await?;
        let issuer = match &self.issuer {
            Some(name) => ctx.party(name).await?,
            None => lender.clone(),
        };
        let notary = ctx.notary(self.notary.as_ref()).await?;
        let iou = Iou {
            id: ctx.unique_id().await?,
            lender: lender.clone(),
            borrower: me,
            amount,
            paid: Amount::new(0, amount.unit),
            issuer,
        };
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(ctx.new_state(&iou, &notary).await?)
            .add_command(iou::issue_command(&iou));
        let signed = ctx.build_and_sign(builder).await?;
        let sessions = [ctx.session(&lender.name).await?];
        sessions[0].send(&iou).await?;
        let signed = collect_signatures(&ctx, &signed, &sessions).await?;
        let tx = finalise(&ctx, &signed, &sessions).await?.id();
        let iou = iou.id;
        Ok(IssueIouResult { tx, iou, amount })
    }
}

/// The responder that the lender runs for [`IssueIou`].
pub struct IssueIouResponder;

impl Responder for IssueIouResponder {
    const INITIATED_BY: &'static str = IssueIou::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let me = ctx.me();
        let iou: Iou = session.receive().await?;
        if iou.lender != me || iou.borrower != ctx.party(session.counterparty()).await? {
            return Err(FlowError::failed(
                "the proposed IOU must have the initiator as borrower and this node as lender",
            ));
        }
        currencies::check_new(&ctx, iou.amount.unit).await?;
        ctx.check_issuer(APP_NAME, &iou.issuer).await?;
        if iou.issuer.owning_key == iou.borrower.owning_key {
            return Err(FlowError::failed(
                "the borrower cannot be the issuer of an IOU, because it could settle the debt \
                 with cash that it creates; name the lender or a third party as the issuer",
            ));
        }
        let check = |transaction: &ResolvedTransaction| {
            let wire = transaction.wire();
            check_output_contracts(wire, &[Iou::CONTRACT])?;
            check_only_signed_command(wire, &me, iou::ISSUE, iou.id)?;
            check_only_output(&wire.outputs_of::<Iou>()?, &iou)
        };
        let signed = sign_transaction(&ctx, &session, check).await?;
        let id = Some(signed.id());
        receive_finality(&ctx, &session, id, StatesToRecord::OnlyRelevant).await?;
        Ok(())
    }
}

/// The borrower repays an IOU in part or in full.
///
/// The name of the flow is `cash.SettleIOU`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SettleIou {
    /// The linear ID of the IOU to settle.
    pub iou: UniqueId,
    /// The amount to repay, in major units such as pounds. Defaults to all that is still owed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub amount: Option<Decimal>,
}

/// The result of the [`SettleIou`] flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettleIouResult {
    /// The ID of the settlement transaction.
    pub tx: TxId,
    /// The linear ID of the IOU.
    pub iou: UniqueId,
    /// The amount paid in this settlement.
    pub amount: Amount,
    /// The amount that the borrower still owes on the IOU after the settlement.
    pub outstanding: Amount,
}

impl Flow for SettleIou {
    const NAME: &'static str = "cash.SettleIOU";
    type Output = SettleIouResult;

    async fn call(self, ctx: Context) -> Result<SettleIouResult, FlowError> {
        let (input, iou) = lock_iou(&ctx, self.iou, iou::BORROWER_KEY).await?;
        let before = iou.outstanding()?;
        let amount = match &self.amount {
            Some(decimal) => decimal.to_amount(before.unit)?,
            None => before,
        };
        let outstanding = before.checked_sub(amount)?;
        if outstanding.quantity < 0 {
            return Err(FlowError::failed(format!(
                "{amount} is more than the {before} outstanding on IOU {}",
                iou.id
            )));
        }
        let lender = resolve_counterparty(&ctx, &iou.lender.name).await?;
        let mut builder = TransactionBuilder::new(input.state.notary.clone())
            .add_input(&input)
            .add_command(iou::settle_command(&iou));
        if outstanding.quantity > 0 {
            let paid = iou.paid.checked_add(amount)?;
            let rest = Iou { paid, ..iou.clone() };
            builder = builder.add_output(input.successor(&rest));
        }
        let signed = sign_with_payment(&ctx, builder, &iou, amount, &lender).await?;
        let sessions = [ctx.session(&lender.name).await?];
        sessions[0].send(&self.iou).await?;
        let signed = collect_signatures(&ctx, &signed, &sessions).await?;
        let tx = finalise(&ctx, &signed, &sessions).await?.id();
        Ok(SettleIouResult { tx, iou: iou.id, amount, outstanding })
    }
}

/// The responder that the lender runs for [`SettleIou`].
pub struct ReceiveSettlement;

impl Responder for ReceiveSettlement {
    const INITIATED_BY: &'static str = SettleIou::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let id: UniqueId = session.receive().await?;
        let check = |transaction: ResolvedTransaction| {
            let ctx = ctx.clone();
            async move { check_settlement(&ctx, transaction.wire(), id).await }
        };
        let signed = sign_transaction_if(&ctx, &session, check).await?;
        let id = Some(signed.id());
        receive_finality(&ctx, &session, id, StatesToRecord::OnlyRelevant).await?;
        Ok(())
    }
}

/// Checks that a transaction settles the IOU `id` and commits this node to nothing else. The
/// contract has already verified that the lender receives the settled amount in cash from the
/// agreed issuer.
async fn check_settlement(
    ctx: &Context,
    wire: &WireTransaction,
    id: UniqueId,
) -> Result<(), FlowError> {
    check_output_contracts(wire, &[Iou::CONTRACT, Cash::CONTRACT])?;
    check_only_signed_command(wire, &ctx.me(), iou::SETTLE, id)?;
    let ious = wire.outputs_of::<Iou>()?;
    if ious.iter().any(|iou| iou.id != id) {
        return Err(FlowError::failed(format!("the transaction produces an IOU other than {id}")));
    }
    check_issuers::<Money>(ctx, wire).await?;
    Ok(())
}

/// Buys an IOU from its lender for cash in one atomic transaction.
///
/// The name of the flow is `cash.Swap`.
///
/// The seller's node automatically accepts any price of at least the outstanding amount, paid in
/// cash from the IOU's issuer, because settlement would yield no more than that. The borrower
/// receives the final transaction.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Swap {
    /// The linear ID of the IOU to buy.
    pub iou: UniqueId,
    /// The price that this node offers for the IOU, in major units such as pounds.
    pub amount: Decimal,
    /// The currency of the price offered for the IOU.
    pub currency: Currency,
    /// The legal name of the current lender, which sells the IOU.
    pub seller: X500Name,
}

/// The result of the [`Swap`] flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwapResult {
    /// The ID of the swap transaction.
    pub tx: TxId,
    /// The linear ID of the IOU, whose lender is now this node.
    pub iou: UniqueId,
    /// The price paid for the IOU.
    pub price: Amount,
}

/// The first message of the [`Swap`] flow.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum SwapMessage {
    /// Asks the lender to sell the IOU at the given price.
    Buy { iou: UniqueId, price: Amount },
}

impl Flow for Swap {
    const NAME: &'static str = "cash.Swap";
    type Output = SwapResult;

    async fn call(self, ctx: Context) -> Result<SwapResult, FlowError> {
        currencies::check_spendable(&ctx, self.currency).await?;
        let price = self.amount.to_amount(self.currency)?;
        // A limited RPC user must not negotiate in the node's name.
        ctx.own_key(None).await?;
        let me = ctx.me();
        let seller = resolve_counterparty(&ctx, &self.seller).await?;
        let to_seller = ctx.session(&seller.name).await?;
        ctx.progress("Proposing the swap.");
        let iou = self.iou;
        to_seller.send(&SwapMessage::Buy { iou, price }).await?;
        let (input, iou) = receive_iou(&ctx, &to_seller, &seller, iou).await?;
        if iou.amount.unit != price.unit {
            return Err(FlowError::failed(format!(
                "IOU {} is not denominated in {}",
                iou.id, price.unit
            )));
        }
        // Check these parties first, because only this check reports an unknown party to the
        // seller.
        check_identity(&ctx, &iou.borrower).await?;
        ctx.check_issuer(APP_NAME, &iou.issuer).await?;
        let borrower = resolve_counterparty(&ctx, &iou.borrower.name).await?;
        let bought = iou.with_lender(&me);
        let builder = TransactionBuilder::new(input.state.notary.clone())
            .add_input(&input)
            .add_output(input.successor(&bought))
            .add_command(iou::transfer_command(&iou));
        let signed = sign_with_payment(&ctx, builder, &iou, price, &seller).await?;
        let mut sessions = vec![to_seller];
        let signed = collect_signatures(&ctx, &signed, &sessions).await?;
        sessions
            .push(ctx.session_for(&borrower.name, ReceiveTransfer::INITIATED_BY).await?.informed());
        let tx = finalise(&ctx, &signed, &sessions).await?.id();
        Ok(SwapResult { tx, iou: iou.id, price })
    }
}

/// Receives the current state of the IOU from the seller, along with the transaction and backchain
/// that prove it.
async fn receive_iou(
    ctx: &Context,
    session: &Session,
    seller: &Party,
    id: UniqueId,
) -> Result<(StateAndRef, Iou), FlowError> {
    let reference: StateRef = session.receive().await?;
    let received = receive_transaction(ctx, session, SignaturePolicy::All).await?;
    let transaction = received.transaction;
    let output = transaction.wire().output(reference.index);
    let Some(state) = output.filter(|state| state.reference == reference) else {
        let problem = "the transaction does not produce the referenced state";
        return Err(session.malformed("the IOU", problem));
    };
    let iou: Iou = state.read().map_err(|error| session.malformed("the IOU", error))?;
    if iou.id != id || iou.lender != *seller {
        return Err(session.malformed("the IOU", "the state has a different id or lender"));
    }
    // The swap transaction consumes an output of this transaction.
    ctx.record(vec![transaction], StatesToRecord::None, Finality::Final).await?;
    Ok((state, iou))
}

/// The responder that the seller runs for [`Swap`].
pub struct SwapResponder;

impl Responder for SwapResponder {
    const INITIATED_BY: &'static str = Swap::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let SwapMessage::Buy { iou, price } = session.receive().await?;
        sell(&ctx, &session, iou, price).await
    }
}

/// How long a seller waits for each message from the buyer. The IOU is soft-locked meanwhile.
const BUYER_TIMEOUT: Duration = Duration::from_secs(300);

async fn sell(
    ctx: &Context,
    session: &Session,
    id: UniqueId,
    price: Amount,
) -> Result<(), FlowError> {
    let session = &session.with_timeout(BUYER_TIMEOUT);
    let buyer = ctx.party(session.counterparty()).await?;
    let (input, iou) = lock_iou(ctx, id, iou::LENDER_KEY).await?;
    let min_price = iou.outstanding()?;
    if price.unit != min_price.unit || price.quantity < min_price.quantity {
        return Err(FlowError::failed(format!(
            "the price of IOU {id} must be at least {min_price} in cash issued by {}, but \
             the offer is {price}",
            iou.issuer
        )));
    }
    session.send(&input.reference).await?;
    let tx = input.reference.tx;
    let transactions = ctx.transactions(vec![tx]).await?;
    let [transaction] = transactions.as_slice() else {
        return Err(FlowError::unknown(format_args!("transaction {tx}")));
    };
    send_transaction(ctx, session, transaction).await?;
    let input = input.reference;
    let sold = iou.with_lender(&buyer);
    let check = |transaction: ResolvedTransaction| {
        let ctx = ctx.clone();
        async move { check_sale(&ctx, transaction.wire(), input, &sold, price).await }
    };
    let signed = sign_transaction_if(ctx, session, check).await?;
    let id = Some(signed.id());
    receive_finality(ctx, session, id, StatesToRecord::OnlyRelevant).await?;
    Ok(())
}

/// Checks that a transaction consumes the IOU state `input`, produces `sold`, and pays this node
/// exactly `price`.
async fn check_sale(
    ctx: &Context,
    wire: &WireTransaction,
    input: StateRef,
    sold: &Iou,
    price: Amount,
) -> Result<(), FlowError> {
    check_output_contracts(wire, &[Iou::CONTRACT, Cash::CONTRACT])?;
    // The seller signs no cash.Move, so the transaction cannot spend the seller's cash.
    check_only_signed_command(wire, &ctx.me(), iou::TRANSFER, sold.id)?;
    if !wire.inputs().contains(&input) {
        return Err(FlowError::failed(
            "the transaction does not consume the IOU that is being sold",
        ));
    }
    check_only_output(&wire.outputs_of::<Iou>()?, sold)?;
    let mut paid = Amount::new(0, price.unit);
    for cash in check_issuers::<Money>(ctx, wire).await? {
        if cash.issuer == sold.issuer && cash.owner == ctx.me().owning_key {
            paid = paid.checked_add(cash.amount)?;
        }
    }
    if paid == price {
        return Ok(());
    }
    Err(FlowError::failed(format!(
        "the transaction pays {paid} in cash issued by {}, but the price is {price}",
        sold.issuer
    )))
}

/// Receives and records, on the borrower's node, the transaction that transfers the IOU to a new
/// lender.
pub struct ReceiveTransfer;

impl Responder for ReceiveTransfer {
    const INITIATED_BY: &'static str = "cash.TransferNotice";

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let check = |transaction: SignedTransaction| {
            let ctx = ctx.clone();
            async move { check_transfer(&ctx, transaction.wire()).await }
        };
        receive_finality_if(&ctx, &session, StatesToRecord::OnlyRelevant, check).await?;
        Ok(())
    }
}

/// Checks that a transaction produces one IOU, which has this node as borrower.
async fn check_transfer(ctx: &Context, wire: &WireTransaction) -> Result<(), FlowError> {
    check_output_contracts(wire, &[Iou::CONTRACT, Cash::CONTRACT])?;
    check_issuers::<Money>(ctx, wire).await?;
    let me = ctx.me();
    let ious = wire.outputs_of::<Iou>()?;
    match ious.as_slice() {
        [iou] if iou.borrower == me => Ok(()),
        _ => Err(FlowError::failed(
            "the transaction must produce only one IOU, with this node as borrower",
        )),
    }
}

/// Soft-locks the unconsumed state of the IOU `id` that has this node's key in `role_column`, which
/// is the lender or borrower column.
async fn lock_iou(
    ctx: &Context,
    id: UniqueId,
    role_column: &str,
) -> Result<(StateAndRef, Iou), FlowError> {
    let equals = |column, value| Criteria::column(iou::SCHEMA, column, Cmp::Equal, value);
    let criteria = Criteria::unconsumed()
        .and(equals(iou::ID, id.to_string()))
        .and(equals(role_column, ctx.me().owning_key.to_string()));
    let states = match ctx.lock_states(criteria, LockTarget::Count(1), 1).await {
        Err(FlowError::Insufficient { .. }) => Vec::new(),
        other => other?,
    };
    let state = states.into_iter().next().ok_or_else(|| {
        FlowError::failed(format!(
            "IOU {id} is not available: it is not in this node's vault with the required \
             role, is already settled, or is being used by another flow"
        ))
    })?;
    let iou = state.read()?;
    Ok((state, iou))
}

/// Adds a payment of `amount` to `lender` in cash from the IOU's issuer, and builds and signs
/// the transaction.
async fn sign_with_payment(
    ctx: &Context,
    builder: TransactionBuilder,
    iou: &Iou,
    amount: Amount,
    lender: &Party,
) -> Result<SignedTransaction, FlowError> {
    let payment = Payment::<Money>::new(amount, &ctx.me().owning_key, &lender.owning_key);
    ctx.build_and_sign(payment.issued_by(&iou.issuer).add_to(ctx, builder).await?).await
}

/// Looks up a party by legal name. Returns an error if the party is this node.
async fn resolve_counterparty(ctx: &Context, name: &X500Name) -> Result<Party, FlowError> {
    let party = ctx.party(name).await?;
    if party == ctx.me() {
        return Err(FlowError::failed(format!(
            "{name} is this node; the counterparty must be another party"
        )));
    }
    Ok(party)
}

/// Checks that the only command that requires the signature of `me` is a command of the given
/// `kind` for the IOU `id`.
fn check_only_signed_command(
    wire: &WireTransaction,
    me: &Party,
    kind: &str,
    id: UniqueId,
) -> Result<(), FlowError> {
    let to_sign = wire.commands().iter();
    let to_sign: Vec<_> =
        to_sign.filter(|command| command.signers.contains(&me.owning_key)).collect();
    let is_expected = match to_sign.as_slice() {
        [command] if command.kind == kind => command.read::<IouData>()? == IouData::V1 { id },
        _ => false,
    };
    if is_expected {
        return Ok(());
    }
    Err(FlowError::failed(format!(
        "the only command that this node is asked to sign must be the {kind} of IOU {id}"
    )))
}

/// Checks that `expected` is the only IOU that a transaction produces.
fn check_only_output(produced: &[Iou], expected: &Iou) -> Result<(), FlowError> {
    match produced {
        [iou] if iou == expected => Ok(()),
        _ => Err(FlowError::failed(format!(
            "the transaction does not produce IOU {} as agreed",
            expected.id
        ))),
    }
}

/// Checks that a party's key is the one that the network map lists for its name. Contracts check
/// only keys, so an attacker could otherwise pair a bank's name with the attacker's own key.
async fn check_identity(ctx: &Context, party: &Party) -> Result<(), FlowError> {
    match ctx.party(&party.name).await {
        Ok(known) if known == *party => Ok(()),
        Ok(_) => Err(FlowError::failed(format!(
            "the key given for {party} does not match the key of {party} in the network map"
        ))),
        // Disclose that the party is unknown, so that the counterparty can send its node info.
        Err(unknown @ FlowError::Unknown { .. }) => Err(FlowError::failed(unknown.to_string())),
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
        Some(output) => Err(FlowError::failed(format!(
            "the transaction also produces a state of contract {}",
            output.contract.name
        ))),
    }
}
