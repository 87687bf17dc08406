//! The flows that clients start, and the responders that run on the other party's node.
//!
//! After a crash, a flow runs again from the start and receives the stored result of each `await`.
//! It must therefore get time, randomness and all other input from its `Context` and sessions.

use std::time::Duration;

use quorate_flow::prelude::*;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::contract::{KEEP, MAKE, Promise};

const WEEK: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// Makes a promise that is due in a week.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Make {
    /// The party that receives the promise.
    pub receiver: X500Name,
    /// What you will do.
    pub text: String,
}

/// The result of [`Make`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Made {
    /// The ID to pass to [`Keep`].
    pub id: UniqueId,
    /// The notarised transaction.
    pub tx: TxId,
    /// A confirmation for the user.
    pub message: String,
}

impl Flow for Make {
    const NAME: &'static str = "starter.Make";
    type Output = Made;

    async fn call(self, ctx: Context) -> Result<Made, FlowError> {
        let promise = Promise {
            id: ctx.unique_id().await?,
            maker: ctx.me(),
            receiver: ctx.party(&self.receiver).await?,
            text: self.text,
            due: ctx.now().await? + WEEK,
        };
        let notary = ctx.default_notary().await?;
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(ctx.new_state(&promise, &notary).await?)
            .add_command(Command::new(MAKE, promise.participants()))
            .time_window(TimeWindow::until_time(promise.due));
        let signed = ctx.build_and_sign(builder).await?;

        let sessions = [ctx.session(&self.receiver).await?];
        let signed = collect_signatures(&ctx, &signed, &sessions).await?;
        let notarised = finalise(&ctx, &signed, &sessions).await?;
        ctx.log(LogLevel::Info, format!("made the promise {}", promise.id));
        Ok(Made { id: promise.id, tx: notarised.id(), message: "Promise recorded".to_owned() })
    }
}

/// The receiver's side of [`Make`].
pub struct MakeResponder;

impl Responder for MakeResponder {
    const INITIATED_BY: &'static str = Make::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let ctx = &ctx;
        let maker = ctx.party(session.counterparty()).await?;
        // The contract has accepted the transaction. This check decides whether this party signs it.
        let check = |tx: ResolvedTransaction| async move {
            match tx.outputs_of::<Promise>().as_deref() {
                Ok([promise]) if promise.maker == maker && promise.receiver == ctx.me() => {}
                _ => return Err(FlowError::failed("expected a promise to this party")),
            }
            ctx.check_linear_ids::<Promise>(&tx).await
        };
        let id = sign_transaction_if(ctx, &session, check).await?.id();
        receive_finality(ctx, &session, Some(id), StatesToRecord::OnlyRelevant).await?;
        Ok(())
    }
}

/// Confirms that a promise to this party was kept.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Keep {
    /// The ID of the promise.
    pub id: UniqueId,
}

impl Flow for Keep {
    const NAME: &'static str = "starter.Keep";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let (input, promise) = ctx.linear_state::<Promise>(self.id).await?;
        if promise.receiver != ctx.me() {
            return Err(FlowError::failed("only the receiver can confirm a promise"));
        }
        let builder = TransactionBuilder::new(input.state.notary.clone())
            .add_input(&input)
            .add_command(Command::new(KEEP, [promise.receiver.owning_key]));
        let signed = ctx.build_and_sign(builder).await?;
        // The maker does not sign, so it must not be able to block the transaction.
        let sessions = [ctx.session(&promise.maker.name).await?.informed()];
        Ok(finalise(&ctx, &signed, &sessions).await?.id())
    }
}

/// The maker's side of [`Keep`].
pub struct KeepResponder;

impl Responder for KeepResponder {
    const INITIATED_BY: &'static str = Keep::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        // Without this check, a peer could use the session to add states to this party's vault.
        let check = |tx: SignedTransaction| async move {
            match tx.wire().outputs() {
                [] => Ok(()),
                _ => Err(FlowError::failed("expected a transaction without outputs")),
            }
        };
        receive_finality_if(&ctx, &session, StatesToRecord::OnlyRelevant, check).await?;
        Ok(())
    }
}
