//! The flow that makes the owner of a fresh key known to another member.

use quorate_identity::PublicKey;
use quorate_ledger::fresh_key::KeyLink;
use quorate_ledger::{SignedTransaction, TransactionBuilder};

use crate::api::{Flow, Responder};
use crate::commit::StatesToRecord;
use crate::context::{Context, Session};
use crate::error::FlowError;
use crate::standard::ShareKey;
use crate::standard::accounts::newest_creation;
use crate::standard::finality::{PARTY_TIMEOUT, distribute_final, finalise, receive_finality_if};

impl Flow for ShareKey {
    const NAME: &'static str = "quorate.ShareKey";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        if !self.key.is_fresh() {
            return Err(FlowError::failed(format!("{} is not a fresh key", self.key)));
        }
        // Unlike a query, this also finds the link for a limited user.
        let stored = match ctx.key_link(&self.key).await? {
            Some(link) => ctx.transactions(vec![link.reference.tx]).await?.pop(),
            None => None,
        };
        let link = match stored {
            Some(link) if !ctx.is_stale(link.wire()).await? => link,
            Some(_) => match newest_creation(&ctx, KeyLink::query(&self.key)).await? {
                Some(link) => link,
                None => create_link(&ctx, self.key).await?,
            },
            None => create_link(&ctx, self.key).await?,
        };
        if self.with == ctx.me().name {
            return Ok(());
        }
        let session = ctx.session(&self.with).await?.with_timeout(PARTY_TIMEOUT);
        distribute_final(&ctx, &link, std::slice::from_ref(&session)).await?;
        // The peer's flow may have ended already.
        let _ = session.close().await;
        Ok(())
    }
}

async fn create_link(ctx: &Context, key: PublicKey) -> Result<SignedTransaction, FlowError> {
    let Some(owner) = ctx.owner_of(&key).await? else {
        return Err(FlowError::unknown(format_args!("the owner of {key}")));
    };
    if !ctx.is_host_of(&owner) {
        return Err(FlowError::failed(format!(
            "the host of {key} has replaced its signing key, and must share the key again"
        )));
    }
    let link = KeyLink { key, owner };
    let notary = ctx.default_notary().await?;
    // Without a submitter, it needs no notary, which would learn that the node has made a link.
    let builder = TransactionBuilder::new(notary.clone())
        .add_output(ctx.new_state(&link, &notary).await?)
        .add_command(link.command());
    let wire = ctx.build(builder).await?;
    let signatures = ctx.sign(&wire, link.command().signers).await?;
    finalise(ctx, &SignedTransaction::new(wire, signatures)?, &[]).await
}

/// The responder for [`ShareKey`].
pub(super) struct ReceiveKeyLink;

impl Responder for ReceiveKeyLink {
    const INITIATED_BY: &'static str = ShareKey::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        // The contract allows nothing else in the transaction.
        let check = |transaction: SignedTransaction| async move {
            match transaction.wire().outputs() {
                [output] if output.is::<KeyLink>() => Ok(()),
                _ => Err(FlowError::failed("the transaction does not create a key link")),
            }
        };
        receive_finality_if(&ctx, &session, StatesToRecord::AllVisible, check).await?;
        Ok(())
    }
}
