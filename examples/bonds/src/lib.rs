use std::{sync::Arc, time::Duration};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_cash::{Currency, Money};
use quorate_flow::prelude::*;
use quorate_tokens::{
    AcceptedStates, Amount, FungibleKind, Names, Payment, Symbol, fungible, names,
};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bond;
impl FungibleKind for Bond {
    const NAMES: Names = names!("bonds", "Bond", "bonds");
    type Unit = Symbol;
}

#[derive(Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
pub struct Offer {
    pub seller: PublicKey,
    pub buyer: PublicKey,
    pub bonds: Amount<Symbol>,
    pub price: Amount<Currency>,
    pub issuer: Party,
}
impl ContractState for Offer {
    const TYPE: &str = "bonds.Offer.State";
    const CONTRACT: &str = "bonds.Offer";
    fn participants(&self) -> Vec<PublicKey> {
        vec![self.seller.clone(), self.buyer.clone()]
    }
}

fn verify(tx: &LedgerTransaction) -> Result<(), ContractViolation> {
    match (&tx.inputs_of::<Offer>()?[..], &tx.outputs_of::<Offer>()?[..]) {
        ([], [offer]) => tx.require_signer("bonds.Offer", &offer.seller),
        ([offer], []) => {
            fungible::require_received::<Bond>(tx, &offer.buyer, offer.bonds, &offer.issuer)?;
            fungible::require_received::<Money>(tx, &offer.seller, offer.price, &offer.issuer)
        }
        _ => Err(ContractViolation::new("a transaction must make or accept one offer")),
    }
}

#[derive(Serialize, Deserialize)]
struct Sell {
    account: AccountName,
    buyer: (X500Name, AccountName),
    bonds: Amount<Symbol>,
    price: Amount<Currency>,
    issuer: X500Name,
}
impl Flow for Sell {
    const NAME: &str = "bonds.Sell";
    type Output = StateRef;
    async fn call(self, ctx: Context) -> Result<StateRef, FlowError> {
        let seller = ctx.own_key(Some(&self.account)).await?;
        let buyer = ctx.owner_key(&self.buyer.0, Some(&self.buyer.1)).await?;
        let issuer = ctx.party(&self.issuer).await?;
        let offer = Offer { seller, buyer, bonds: self.bonds, price: self.price, issuer };
        let notary = ctx.default_notary().await?;
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(ctx.new_state(&offer, &notary).await?)
            .add_command(Command::new("bonds.Offer", [offer.seller.clone()]));
        let signed = ctx.build_and_sign_as(builder, vec![offer.seller]).await?;
        let made = finalise(&ctx, &signed, &[ctx.session(&self.buyer.0).await?]).await?;
        Ok(StateRef::new(made.id(), 0))
    }
}
impl Responder for Sell {
    const INITIATED_BY: &str = Self::NAME;
    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let check = async |tx: SignedTransaction| accepted().check(&ctx, tx.wire()).await;
        receive_finality_if(&ctx, &session, StatesToRecord::AllVisible, check).await.map(drop)
    }
}

fn accepted() -> AcceptedStates {
    AcceptedStates::new().fungible::<Bond>().fungible::<Money>().state::<Offer>()
}

#[derive(Serialize, Deserialize)]
struct Buy {
    account: AccountName,
    offer: StateRef,
    regulator: X500Name,
}
impl Flow for Buy {
    const NAME: &str = "bonds.Buy";
    type Output = TxId;
    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let buyer = ctx.own_key(Some(&self.account)).await?;
        let (state, offer) = ctx.state_of::<Offer>(self.offer).await?;
        FlowError::require(offer.buyer == buyer, "the offer is for another account")?;
        let session = ctx.session(&ctx.host_of_key(&offer.seller).await?.name).await?;
        session.send(&self.offer).await?;
        let builder = TransactionBuilder::new(state.state.notary.clone()).add_input(&state);
        let bonds = Payment::<Bond>::new(offer.bonds, &offer.seller, &buyer);
        let builder = bonds.issued_by(&offer.issuer).receive(&ctx, &session, builder).await?;
        let cash = Payment::<Money>::new(offer.price, &buyer, &offer.seller);
        let builder = cash.issued_by(&offer.issuer).add_to(&ctx, builder).await?;
        let signed = ctx.build_and_sign_as(builder, vec![buyer]).await?;
        let signed = collect_signatures(&ctx, &signed, std::slice::from_ref(&session)).await?;
        let regulator = ctx.session_for(&self.regulator, Sell::NAME).await?.informed();
        Ok(finalise(&ctx, &signed, &[session, regulator]).await?.id())
    }
}
impl Responder for Buy {
    const INITIATED_BY: &str = Self::NAME;
    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let session = session.with_timeout(Duration::from_secs(300));
        let (state, offer) = ctx.lock_state_of::<Offer>(session.receive().await?).await?;
        let bank = ctx.host_of_key(&offer.buyer).await?.name;
        FlowError::require(bank == *session.counterparty(), "the offer is for another bank")?;
        let bonds = Payment::<Bond>::new(offer.bonds, &offer.seller, &offer.buyer);
        let sent = bonds.issued_by(&offer.issuer).send(&ctx, &session, &state.state.notary).await?;
        let check = async |tx: ResolvedTransaction| {
            tx.require_input(state.reference)?;
            sent.check(&tx, &[])?;
            accepted().check_to_sign(&ctx, &tx).await
        };
        let id = sign_transaction_as(&ctx, &session, vec![offer.seller], check).await?.id();
        receive_finality(&ctx, &session, Some(id), StatesToRecord::OnlyRelevant).await.map(drop)
    }
}

pub struct Bonds;
impl App for Bonds {
    fn name(&self) -> &str {
        "bonds"
    }
    fn version(&self) -> u32 {
        1
    }
    fn dependencies(&self) -> Vec<Dependency> {
        vec![Dependency::new("cash", 1)]
    }
    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![fungible::contract::<Bond>(), contract_of::<Offer>(verify)]
    }
    fn states(&self) -> Vec<StateType> {
        vec![fungible::state_type::<Bond>(), state_type!(Offer, "bonds_offers")]
    }
    fn register_flows(&self, registry: &mut FlowRegistry) {
        fungible::register_flows::<Bond>(registry);
        registry.flow::<Sell>().responder::<Sell>().flow::<Buy>().responder::<Buy>();
    }
}
quorate_flow::export_app!(Bonds);
