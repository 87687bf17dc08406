//! The flows. The borrower issues an IOU, and the lender makes all later changes.

use std::marker::PhantomData;

use quorate_flow::prelude::*;
use quorate_flow::{Consent, Recovered};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::contract::{ISSUE, Iou, MARK_OVERDUE, SETTLE, TRANSFER};

/// Records a debt of this node, and returns the ID of the new IOU.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Issue {
    /// The party to which this node owes the amount.
    pub lender: X500Name,
    /// The debt, in pence.
    pub amount: u64,
    /// The time by which this node must pay.
    pub due: Timestamp,
}

impl Flow for Issue {
    const NAME: &'static str = "iou.Issue";
    type Output = UniqueId;

    async fn call(self, ctx: Context) -> Result<UniqueId, FlowError> {
        let iou = Iou {
            id: ctx.unique_id().await?,
            borrower: ctx.me(),
            lender: ctx.party(&self.lender).await?,
            amount: self.amount,
            due: self.due,
            overdue: false,
        };
        let notary = ctx.default_notary().await?;
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(ctx.new_state(&iou, &notary).await?)
            .add_command(Command::new(ISSUE, iou.participants()));
        let proposal = ctx.build_and_sign(builder).await?;
        let sessions = [ctx.session(&self.lender).await?];
        let signed = collect_signatures(&ctx, &proposal, &sessions).await?;
        finalise(&ctx, &signed, &sessions).await?;
        Ok(iou.id)
    }
}

/// The lender's side of [`Issue`].
pub(crate) struct AcceptIssue;

impl Responder for AcceptIssue {
    const INITIATED_BY: &'static str = Issue::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let signed = sign_transaction_if(&ctx, &session, |tx| check_issue(&ctx, tx)).await?;
        let agreed = Some(signed.id());
        receive_finality(&ctx, &session, agreed, StatesToRecord::OnlyRelevant).await?;
        Ok(())
    }
}

/// A valid transaction could also make this node a borrower, or settle a debt to it.
async fn check_issue(ctx: &Context, tx: ResolvedTransaction) -> Result<(), FlowError> {
    match (tx.inputs(), &tx.outputs_of::<Iou>()?[..]) {
        ([], [iou]) if iou.lender == ctx.me() => check_outputs(ctx, &tx).await,
        _ => Err(failed("expected a new IOU with this node as the lender")),
    }
}

/// Passes a debt that is owed to this node on to another lender.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Transfer {
    /// The ID of the IOU.
    pub id: UniqueId,
    /// The new lender.
    pub lender: X500Name,
}

impl Flow for Transfer {
    const NAME: &'static str = "iou.Transfer";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let (input, mut iou) = ctx.linear_state::<Iou>(self.id).await?;
        iou.lender = ctx.party(&self.lender).await?;
        let builder = replace(&ctx, &input, &iou, TRANSFER);
        publish::<Self>(&ctx, builder, iou).await
    }
}

/// Confirms that this node, the lender, has received a payment outside the ledger.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Settle {
    /// The ID of the IOU.
    pub id: UniqueId,
    /// The payment, in pence. The IOU ends when nothing is outstanding.
    pub amount: u64,
}

impl Flow for Settle {
    const NAME: &'static str = "iou.Settle";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let (input, mut iou) = ctx.linear_state::<Iou>(self.id).await?;
        if self.amount > iou.amount {
            return Err(failed(format!("only {} pence are outstanding", iou.amount)));
        }
        iou.amount -= self.amount;
        let builder = match iou.amount {
            0 => consume(&ctx, &input, SETTLE),
            _ => replace(&ctx, &input, &iou, SETTLE),
        };
        publish::<Self>(&ctx, builder, iou).await
    }
}

/// Marks an IOU as overdue. The nodes of both participants start it after the due date.
#[derive(Serialize, Deserialize)]
pub(crate) struct MarkOverdue {
    state: StateRef,
}

impl Flow for MarkOverdue {
    const NAME: &'static str = Iou::FLOW;
    const STARTABLE_BY_RPC: bool = false;
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let input = ctx.states(vec![self.state]).await?.remove(0);
        let mut iou: Iou = input.read()?;
        if iou.lender == ctx.me() {
            iou.overdue = true;
            let window = TimeWindow::from_time(iou.due);
            let builder = replace(&ctx, &input, &iou, MARK_OVERDUE).time_window(window);
            publish::<Self>(&ctx, builder, iou).await?;
        }
        Ok(())
    }
}

/// Records the transaction of the lender's flow `F`, without signing it.
pub(crate) struct RecordUpdate<F>(PhantomData<F>);

impl<F: Flow> Responder for RecordUpdate<F> {
    const INITIATED_BY: &'static str = F::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let ctx = &ctx;
        let check = |tx| async move { check_outputs(ctx, &tx).await };
        receive_finality_if(ctx, &session, StatesToRecord::OnlyRelevant, check).await?;
        Ok(())
    }
}

/// Checks what a contract cannot, because it sees neither the network map nor the vault.
async fn check_outputs(ctx: &Context, tx: &SignedTransaction) -> Result<(), FlowError> {
    for output in tx.wire().outputs() {
        let iou: Iou = output.read().map_err(failed)?;
        ctx.check_parties(&[iou.borrower, iou.lender]).await?;
    }
    ctx.check_linear_ids::<Iou>(tx).await
}

/// Repeats the key check of [`check_outputs`] in a ledger recovery, which runs no responder.
pub(crate) fn check_recovered(recovered: Recovered<'_>) -> Result<Consent, FlowError> {
    let ious = recovered.transaction.outputs_of::<Iou>().map_err(failed)?;
    // Two other members could copy the ID of one of this node's IOUs, and transfer the copy to it.
    // Only the vault would show that. A borrower has chosen the ID itself.
    if ious.iter().any(|iou| iou.borrower != *recovered.me) {
        return Err(failed("check that the ID and the parties of the transferred IOU are genuine"));
    }
    Ok(Consent {
        known_parties: ious.into_iter().map(|iou| iou.lender).collect(),
        ..Consent::default()
    })
}

fn consume(ctx: &Context, input: &StateAndRef, command: &str) -> TransactionBuilder {
    TransactionBuilder::new(input.state.notary.clone())
        .add_input(input)
        .add_command(Command::new(command, [ctx.me().owning_key]))
}

fn replace(ctx: &Context, input: &StateAndRef, iou: &Iou, command: &str) -> TransactionBuilder {
    consume(ctx, input, command).add_output(input.successor(iou))
}

/// Signs the transaction of the lender's flow `F`, and finalises it with the other parties of `iou`.
async fn publish<F: Flow>(
    ctx: &Context,
    builder: TransactionBuilder,
    iou: Iou,
) -> Result<TxId, FlowError> {
    let signed = ctx.build_and_sign(builder).await?;
    let mut sessions = Vec::new();
    if iou.lender != ctx.me() {
        sessions.push(ctx.session(&iou.lender.name).await?);
    }
    // The borrower does not sign, and must not be able to block an update by staying offline.
    let sessions = ctx.inform(&[iou.borrower], F::NAME, sessions).await?;
    Ok(finalise(ctx, &signed, &sessions).await?.id())
}

fn failed(reason: impl ToString) -> FlowError {
    FlowError::failed(reason.to_string())
}
