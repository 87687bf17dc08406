//! A test application from another vendor than cash: deeds that are sold for cash atomically.

use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_cash::{Cash, cash};
use quorate_flow::standard::{
    collect_signatures, finalise, receive_finality, receive_transaction, send_transaction,
    sign_transaction,
};
use quorate_flow::{
    App, Context, Flow, FlowError, FlowRegistry, LockTarget, Responder, Session, SignaturePolicy,
    StateType, StatesToRecord, state_type,
};
use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::vault::Criteria;
use quorate_ledger::{
    Command, Contract, ContractState, ContractViolation, LedgerTransaction, SignedTransaction,
    StateAndRef, TransactionBuilder, TransactionState, UpgradedState,
};
use serde::{Deserialize, Serialize};

const COMMAND: &str = "deeds.Sign";

#[derive(BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
struct Deed {
    issuer: PublicKey,
    owner: PublicKey,
    upgrades: u32,
}

impl ContractState for Deed {
    const TYPE: &'static str = "deeds.Deed.State";
    const CONTRACT: &'static str = "deeds.Deed";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.owner.clone()]
    }
}

struct DeedContract;

impl Contract for DeedContract {
    fn name(&self) -> &str {
        Deed::CONTRACT
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        let inputs = tx.inputs_of::<Deed>()?;
        let outputs = tx.outputs_of::<Deed>()?;
        let signer = match (&inputs[..], &outputs[..]) {
            ([], [new]) => &new.issuer,
            ([old], [new]) if old.issuer == new.issuer => &old.owner,
            _ => return Err(ContractViolation::new("one deed is issued or moved")),
        };
        ContractViolation::require(tx.signers_of(COMMAND).contains(signer), "the owner signs")
    }

    fn upgrade(&self, state: &TransactionState) -> Result<UpgradedState, ContractViolation> {
        let mut deed: Deed = state.read()?;
        deed.upgrades += 1;
        Ok(UpgradedState::new(&deed).signed_by(deed.issuer))
    }
}

fn failed(error: impl ToString) -> FlowError {
    FlowError::failed(error.to_string())
}

async fn sign(ctx: &Context, builder: TransactionBuilder) -> Result<SignedTransaction, FlowError> {
    let builder = builder.submitter(ctx.me().owning_key);
    let wire = ctx.build(builder).await?;
    let signatures = ctx.sign(&wire, vec![ctx.me().owning_key]).await?;
    SignedTransaction::new(wire, signatures).map_err(failed)
}

/// Issues a deed, and sells it for one coin of at least `price` minor units.
#[derive(Serialize, Deserialize)]
struct Sell {
    buyer: X500Name,
    price: i64,
}

impl Flow for Sell {
    const NAME: &'static str = "deeds.Sell";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let me = ctx.me().owning_key;
        let notary = ctx.notaries().await?.remove(0).identity;
        let code = ctx.contract(Deed::CONTRACT).await?.code;
        let deed = Deed { issuer: me.clone(), owner: me.clone(), upgrades: 0 };
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(TransactionState::new(&deed, code, notary))
            .add_command(Command::new(COMMAND, [me.clone()]));
        let issued = finalise(&ctx, &sign(&ctx, builder).await?, &[]).await?;
        let session = ctx.session(&self.buyer).await?;
        send_transaction(&ctx, &session, &issued).await?;
        let signed = sign_transaction(&ctx, &session, |swap| {
            match &swap.wire().outputs_of::<Cash>().map_err(failed)?[..] {
                [coin] if coin.owner == me && coin.amount.quantity >= self.price => Ok(()),
                _ => Err(failed("the swap does not pay the price")),
            }
        });
        let id = signed.await?.id();
        receive_finality(&ctx, &session, Some(id), StatesToRecord::OnlyRelevant).await?;
        Ok(())
    }
}

struct Buy;

impl Responder for Buy {
    const INITIATED_BY: &'static str = Sell::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let me = ctx.me().owning_key;
        let seller = ctx.party(session.counterparty()).await?;
        let issued = receive_transaction(&ctx, &session, SignaturePolicy::All).await?.transaction;
        let old_deed = issued.wire().outputs_with_refs().remove(0);
        ctx.record(vec![issued], StatesToRecord::None, quorate_flow::Finality::Final).await?;
        let coins = ctx.lock_states(Criteria::of_type(Cash::TYPE), LockTarget::Count(1), 1);
        let old_coin = coins.await?.remove(0);
        let deed = Deed { owner: me.clone(), ..old_deed.read().map_err(failed)? };
        let coin = Cash { owner: seller.owning_key.clone(), ..old_coin.read().map_err(failed)? };
        let builder = TransactionBuilder::new(old_deed.state.notary.clone())
            .add_command(Command::new(COMMAND, [seller.owning_key]))
            .add_command(cash::move_command([me]));
        let builder = replace(replace(builder, old_deed, &deed), old_coin, &coin);
        let sessions = [session];
        let swap = collect_signatures(&ctx, &sign(&ctx, builder).await?, &sessions).await?;
        finalise(&ctx, &swap, &sessions).await.map(drop)
    }
}

fn replace(
    builder: TransactionBuilder,
    old: StateAndRef,
    new: &impl ContractState,
) -> TransactionBuilder {
    let output = TransactionState::new(new, old.state.contract.code, old.state.notary);
    builder.add_input(old.reference).add_output(output)
}

/// The application `deeds`.
pub struct DeedsApp;

impl App for DeedsApp {
    fn name(&self) -> &str {
        "deeds"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(DeedContract)]
    }

    fn states(&self) -> Vec<StateType> {
        vec![state_type!(Deed, "deeds")]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<Sell>().responder::<Buy>();
    }
}

quorate_flow::export_app!(DeedsApp);
