//! Moves tokens to a fresh key: the recipient's node creates the key, and signs for what it receives.

use std::time::Duration;

use quorate_flow::standard::{ResolvedTransaction, receive_finality, sign_transaction_as};
use quorate_flow::{Context, FlowError, Session, StatesToRecord};
use quorate_identity::PublicKey;

use crate::kind::Names;

/// How long each side waits for a message of the other. The sender holds soft locks meanwhile.
const TIMEOUT: Duration = Duration::from_secs(3600);

/// Asks the host of `owner` for a fresh key. Collect its signature and finalise in the returned session.
pub(crate) async fn request(
    ctx: &Context,
    names: Names,
    owner: &PublicKey,
) -> Result<(Session, PublicKey), FlowError> {
    let host = ctx.host_of_key(owner).await?;
    // This node may be the host too. A limited user's flow cannot create another account's key.
    let session = ctx.session_for(&host.name, names.fresh_move_flow).await?.with_timeout(TIMEOUT);
    let key: PublicKey = session.send_and_receive(owner).await?;
    match key.is_fresh() {
        true => Ok((session, key)),
        false => Err(session.malformed("a fresh key", "it is another kind of key")),
    }
}

/// The counterpart of [`request`]. Signs the sender's transaction if `check` accepts it, and records it.
pub(crate) async fn receive<C, F>(
    ctx: &Context,
    session: &Session,
    check: C,
) -> Result<(), FlowError>
where
    C: FnOnce(ResolvedTransaction) -> F + Send,
    F: Future<Output = Result<(), FlowError>> + Send,
{
    let owner: PublicKey = session.receive().await?;
    let key = ctx.fresh_key(&owner).await?;
    session.send(&key).await?;
    let check = |transaction: ResolvedTransaction| async move {
        // The sender could otherwise have it notarised, and leave this node without a complete copy.
        let is_signed = |key| transaction.is_signed_by(key);
        if !transaction.wire().commands().iter().all(|it| it.signers.iter().all(is_signed)) {
            return Err(FlowError::failed("the sender has not signed the transaction"));
        }
        check(transaction).await
    };
    let signed = sign_transaction_as(ctx, &session.with_timeout(TIMEOUT), vec![key], check).await?;
    receive_finality(ctx, session, Some(signed.id()), StatesToRecord::OnlyRelevant).await?;
    Ok(())
}
