//! The flows of a fungible token, and the functions behind them.

use std::marker::PhantomData;

use quorate_flow::standard::{ResolvedTransaction, finalise, receive_finality_if};
use quorate_flow::{Context, Flow, FlowError, FlowRegistry, Responder, Session, StatesToRecord};
use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::{
    AccountName, SignedTransaction, StateRef, TransactionBuilder, TxId, WireTransaction,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::balance::{UnitBalance, balances};
use super::coins::{CoinFilter, Coins};
use super::payment::{Paid, Payment, check_is_payment, check_issuers};
use super::state::{FungibleKind, IssuanceReference, Token};
use crate::amount::{Amount, Decimal};
use crate::fresh_key;

/// Registers [`Issue`], [`Move`] with its responders, [`Redeem`] and [`Balance`].
pub fn register_flows<K: FungibleKind>(registry: &mut FlowRegistry) {
    registry
        .flow_with_schema::<Issue<K>>()
        .flow_with_schema::<Move<K>>()
        .responder::<ReceiveMove<K>>()
        .responder::<ReceiveUnderFreshKey<K>>()
        .flow_with_schema::<Redeem<K>>()
        .flow_with_schema::<Balance<K>>();
}

/// Issues `amount` to `owner`, which is this node or one of its accounts, and returns the new state.
/// The transaction needs no notary's signature, but puts the state under `notary`, or the oldest.
pub async fn issue<K: FungibleKind>(
    ctx: &Context,
    amount: Amount<K::Unit>,
    owner: &PublicKey,
    reference: IssuanceReference,
    notary: Option<&X500Name>,
) -> Result<StateRef, FlowError> {
    let notary = ctx.notary(notary).await?;
    let token = Token::<K> { unit: amount.unit, issuer: ctx.me(), reference };
    let state = ctx.new_state(&token.held_by(owner, amount.quantity), &notary).await?;
    let builder =
        TransactionBuilder::new(notary).add_output(state).add_command(token.issue_command());
    let signed = ctx.build_and_sign(builder).await?;
    Ok(StateRef::new(finalise(ctx, &signed, &[]).await?.id(), 0))
}

/// Removes from circulation `amount` of the tokens that this node has issued and that `owner` holds,
/// which is this node or one of its accounts.
pub async fn redeem<K: FungibleKind>(
    ctx: &Context,
    amount: Amount<K::Unit>,
    owner: &PublicKey,
) -> Result<Paid<K::Unit>, FlowError> {
    let issuers = [ctx.me()];
    let filter = CoinFilter { issuers: &issuers, ..CoinFilter::owned_by(owner) };
    let coins = Coins::<K>::select(ctx, amount, filter, true).await?;
    let builder = TransactionBuilder::new(coins.notary.clone());
    let (builder, change) = coins.add_redemption(builder, amount)?;
    let mut keys = vec![ctx.me().owning_key, owner.clone()];
    keys.dedup();
    let signed = ctx.build_and_sign_as(builder, keys).await?;
    Ok(Paid { tx: finalise(ctx, &signed, &[]).await?.id(), change })
}

/// A flow that creates tokens with this node as their issuer. It returns the new state's reference.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(bound = "", deny_unknown_fields)]
#[schemars(bound = "", rename = "Issue")]
pub struct Issue<K: FungibleKind> {
    /// The amount, in major units.
    pub amount: Decimal,
    /// The unit.
    pub unit: K::Unit,
    /// The account of this node that receives the tokens. Defaults to the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountName>,
    /// The legal name of the notary. Defaults to the network's oldest notary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notary: Option<X500Name>,
}

impl<K: FungibleKind> Flow for Issue<K> {
    const NAME: &'static str = K::NAMES.issue;
    type Output = StateRef;

    async fn call(self, ctx: Context) -> Result<StateRef, FlowError> {
        let amount = self.amount.to_amount(self.unit)?;
        let owner = ctx.own_key(self.account.as_ref()).await?;
        issue::<K>(&ctx, amount, &owner, IssuanceReference::default(), self.notary.as_ref()).await
    }
}

/// A flow that pays tokens to a node or an account, and keeps the change.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(bound = "", rename_all = "camelCase", deny_unknown_fields)]
#[schemars(bound = "", rename = "Move")]
pub struct Move<K: FungibleKind> {
    /// The amount, in major units.
    pub amount: Decimal,
    /// The unit.
    pub unit: K::Unit,
    /// The account of this node that pays. Defaults to the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountName>,
    /// The legal name of the recipient's node.
    pub recipient: X500Name,
    /// The account on that node that is paid. Defaults to the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recipient_account: Option<AccountName>,
    /// The legal names of the issuers whose tokens alone are used. Defaults to all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub issuers: Vec<X500Name>,
    /// Whether the recipient receives under a fresh key, so that later holders cannot identify it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub to_fresh_key: bool,
    /// Whether to pay with what the payer holds under fresh keys, instead of under its own key. Later
    /// holders then cannot identify the payer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_fresh_keys: bool,
}

/// The result of [`Move`] and [`Redeem`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spent {
    /// The ID of the transaction.
    pub tx: TxId,
}

impl<K: FungibleKind> Flow for Move<K> {
    const NAME: &'static str = K::NAMES.move_flow;
    type Output = Spent;

    async fn call(self, ctx: Context) -> Result<Spent, FlowError> {
        let mut payer = ctx.own_key(self.account.as_ref()).await?;
        if self.from_fresh_keys {
            payer = ctx.fresh_key(&payer).await?;
        }
        let payee = ctx.owner_key(&self.recipient, self.recipient_account.as_ref()).await?;
        let mut payment = Payment::<K>::new(self.amount.to_amount(self.unit)?, &payer, &payee)
            .to_fresh_keys(self.to_fresh_key);
        for name in &self.issuers {
            payment = payment.issued_by(&ctx.party(name).await?);
        }
        Ok(Spent { tx: payment.pay(&ctx).await?.tx })
    }
}

/// The responder for [`Move`] and [`Payment::pay`]. It accepts a payment in one unit from an accepted
/// issuer.
pub struct ReceiveMove<K>(PhantomData<K>);

impl<K: FungibleKind> Responder for ReceiveMove<K> {
    const INITIATED_BY: &'static str = K::NAMES.move_flow;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let ctx = &ctx;
        let check = |transaction: SignedTransaction| async move {
            check_received::<K>(ctx, transaction.wire()).await
        };
        receive_finality_if(ctx, &session, StatesToRecord::OnlyRelevant, check).await?;
        Ok(())
    }
}

/// Like [`ReceiveMove`], for a payment [to a fresh key](Payment::to_fresh_keys).
pub struct ReceiveUnderFreshKey<K>(PhantomData<K>);

impl<K: FungibleKind> Responder for ReceiveUnderFreshKey<K> {
    const INITIATED_BY: &'static str = K::NAMES.fresh_move_flow;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let ctx = &ctx;
        let check = |transaction: ResolvedTransaction| async move {
            check_received::<K>(ctx, transaction.wire()).await
        };
        fresh_key::receive(ctx, &session, check).await
    }
}

async fn check_received<K: FungibleKind>(
    ctx: &Context,
    transaction: &WireTransaction,
) -> Result<(), FlowError> {
    check_is_payment::<K>(transaction, &ctx.me(), |key| ctx.is_host_of(key))?;
    check_issuers::<K>(ctx, transaction).await.map(drop)
}

/// A flow that removes tokens from circulation that this node has issued. Another member first pays
/// them back to this node.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(bound = "", deny_unknown_fields)]
#[schemars(bound = "", rename = "Redeem")]
pub struct Redeem<K: FungibleKind> {
    /// The amount, in major units.
    pub amount: Decimal,
    /// The unit.
    pub unit: K::Unit,
    /// The account of this node that holds the tokens. Defaults to the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountName>,
}

impl<K: FungibleKind> Flow for Redeem<K> {
    const NAME: &'static str = K::NAMES.redeem;
    type Output = Spent;

    async fn call(self, ctx: Context) -> Result<Spent, FlowError> {
        let owner = ctx.own_key(self.account.as_ref()).await?;
        let amount = self.amount.to_amount(self.unit)?;
        Ok(Spent { tx: redeem::<K>(&ctx, amount, &owner).await?.tx })
    }
}

/// A flow that returns the [`balances`] of this node or of one of its accounts.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(bound = "", deny_unknown_fields)]
#[schemars(bound = "", rename = "Balance")]
pub struct Balance<K: FungibleKind> {
    /// Restricts the result to this unit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unit: Option<K::Unit>,
    /// The account. Defaults to the node itself, without its accounts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountName>,
}

impl<K: FungibleKind> Flow for Balance<K> {
    const NAME: &'static str = K::NAMES.balance_flow;
    type Output = Vec<UnitBalance>;

    async fn call(self, ctx: Context) -> Result<Self::Output, FlowError> {
        balances::<K>(&ctx, &ctx.own_key(self.account.as_ref()).await?, self.unit).await
    }
}
