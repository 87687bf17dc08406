//! The application of a member that follows the protocols selectively. At each step, it chooses at
//! random whether to continue, reject, stall, lie, submit or replay.

pub(crate) mod keys;
pub(crate) mod thief;

use std::sync::Arc;
use std::time::Duration;

use quorate_flow::standard::{
    finalise, notarise, receive_finality_if, send_transaction, sign_transaction_as,
};
use quorate_flow::{
    App, Context, Finality, Flow, FlowError, FlowRegistry, Responder, Session, SideEffect,
    StatesToRecord,
};
use quorate_ledger::schema::MappedSchema;
use quorate_ledger::{Contract, SignedTransaction, canonical};
use serde::{Deserialize, Serialize};

use crate::app::{
    Issue, KEEP, Pay, Proposal, Relay, SimulatedApp, Submitter, Swap, offer_coins, owner_of,
    signers_of,
};

async fn choose(ctx: &Context, options: u8) -> Result<u8, FlowError> {
    Ok(ctx.entropy().await?[0] % options)
}

/// Keeps a transaction outside the node, for an attack after all flows have ended.
async fn keep(ctx: &Context, transaction: &SignedTransaction) -> Result<(), FlowError> {
    ctx.side_effect(KEEP, transaction).await.map(|_: u64| ())
}

/// Waits for no time, for long enough to race an operator, or beyond every timeout.
async fn stall(ctx: &Context) -> Result<(), FlowError> {
    let millis = [0, 0, 30, 1_000, 3_600_000][usize::from(choose(ctx, 5).await?)];
    ctx.sleep(Duration::from_millis(millis)).await
}

/// Has a transaction notarised, and informs no other party.
async fn submit(ctx: &Context, transaction: &SignedTransaction) -> Result<(), FlowError> {
    // Without all signatures, only a non-validating notary would sign. It cannot protect anyone.
    if transaction.missing_signers().len() == 1
        && let Ok(signatures) = notarise(ctx, transaction).await
    {
        keep(ctx, &transaction.with_signatures(signatures).unwrap()).await?;
    }
    Ok(())
}

/// Offers a transaction to the peer of `session` again, in a new flow.
async fn replay(
    ctx: &Context,
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    let responder = [Pay::NAME, Relay::INITIATED_BY][usize::from(choose(ctx, 2).await?)];
    let session = ctx.session_for(session.counterparty(), responder).await?;
    send_transaction(ctx, &session, transaction).await?;
    if responder == Relay::INITIATED_BY {
        receive_finality_if(ctx, &session, StatesToRecord::OnlyRelevant, |_| async { Ok(()) })
            .await?;
    }
    session.close().await
}

/// Decides on a transaction as its payee, co-signer or observer.
async fn respond(
    ctx: &Context,
    session: &Session,
    transaction: SignedTransaction,
) -> Result<(), FlowError> {
    keep(ctx, &transaction).await?;
    stall(ctx).await?;
    match choose(ctx, 7).await? {
        0 | 1 => return Ok(()),
        2 => {}
        3 => submit(ctx, &transaction).await?,
        4 => return submit(ctx, &transaction).await,
        choice => {
            session.close().await?;
            stall(ctx).await?;
            match choice {
                5 => submit(ctx, &transaction).await?,
                _ => replay(ctx, session, &transaction).await?,
            }
        }
    }
    Err(FlowError::failed("rejected"))
}

/// Runs the submitter's side of finality, or a part of it.
async fn initiate(ctx: &Context, (transaction, sessions): Proposal) -> Result<(), FlowError> {
    keep(ctx, &transaction).await?;
    if choose(ctx, 5).await? == 0 {
        return finalise(ctx, &transaction, &sessions).await.map(drop);
    }
    for session in &sessions {
        if choose(ctx, 4).await? > 0 {
            send_transaction(ctx, session, &transaction).await?;
        }
    }
    if choose(ctx, 2).await? == 0 {
        let signed = transaction.with_signatures(notarise(ctx, &transaction).await?).unwrap();
        ctx.record(vec![signed], StatesToRecord::OnlyRelevant, Finality::Final).await?;
    }
    stall(ctx).await?;
    for session in &sessions {
        let abort = Vec::new();
        let wrong_signatures = canonical::encode(transaction.signatures());
        let _ = match choose(ctx, 5).await? {
            0 => session.send_bytes(abort).await,
            1 => session.send_bytes(wrong_signatures).await,
            2 => session.send_bytes(vec![7]).await,
            3 => replay(ctx, session, &transaction).await,
            _ => session.close().await,
        };
    }
    stall(ctx).await?;
    submit(ctx, &transaction).await
}

#[derive(Serialize, Deserialize)]
struct HostilePay(Pay);

impl Flow for HostilePay {
    const NAME: &'static str = Pay::NAME;
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        initiate(&ctx, self.0.propose(&ctx).await?).await
    }
}

impl Responder for HostilePay {
    const INITIATED_BY: &'static str = Pay::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let check = |transaction| respond(&ctx, &session, transaction);
        receive_finality_if(&ctx, &session, StatesToRecord::OnlyRelevant, check).await.map(drop)
    }
}

#[derive(Serialize, Deserialize)]
struct HostileSwap(Swap);

impl Flow for HostileSwap {
    const NAME: &'static str = Swap::NAME;
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let submitter = [Submitter::Initiator, Submitter::Any][usize::from(choose(&ctx, 2).await?)];
        initiate(&ctx, self.0.propose(&ctx, submitter).await?).await
    }
}

impl Responder for HostileSwap {
    const INITIATED_BY: &'static str = Swap::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let (owner, coins) = offer_coins(&ctx, &session).await?;
        let keys = signers_of(&owner, &coins);
        let check = |transaction| respond(&ctx, &session, transaction);
        sign_transaction_as(&ctx, &session, keys, |it| check(SignedTransaction::clone(&it)))
            .await?;
        receive_finality_if(&ctx, &session, StatesToRecord::OnlyRelevant, check).await.map(drop)
    }
}

/// Submits a transaction long after its flows have ended.
#[derive(Serialize, Deserialize)]
pub(crate) struct Submit {
    pub(crate) transaction: SignedTransaction,
}

impl Flow for Submit {
    const NAME: &'static str = "sim.Submit";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let mut transaction = self.transaction;
        let mut own = Vec::from_iter(transaction.missing_signers());
        own.retain(|key| ctx.is_host_of(&owner_of(key)));
        if !own.is_empty() {
            let signatures = ctx.sign(transaction.wire(), own).await?;
            transaction = transaction.with_signatures(signatures).unwrap();
        }
        submit(&ctx, &transaction).await
    }
}

pub(crate) struct HostileApp(pub(crate) SimulatedApp);

impl App for HostileApp {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn version(&self) -> u32 {
        self.0.version()
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        self.0.contracts()
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        self.0.schemas()
    }

    fn side_effects(&self) -> Vec<(&'static str, Arc<dyn SideEffect>)> {
        self.0.side_effects()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry
            .flow::<Issue>()
            .flow::<Submit>()
            .flow::<keys::Attack>()
            .flow::<thief::Theft>()
            .flow::<HostilePay>()
            .responder::<HostilePay>()
            .flow::<HostileSwap>()
            .responder::<HostileSwap>();
    }
}
