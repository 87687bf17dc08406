//! Checks and informs the parties that a state names.

use quorate_identity::Party;

use crate::{Context, FlowError, Session};

impl Context {
    /// Fails unless the network map lists each party with the same key. Call it in a responder for the
    /// parties that a peer's state names. A contract cannot see the map, so the peer could pair any name
    /// with its own key.
    ///
    /// # Errors
    /// Also fails if the map does not list a name.
    pub async fn check_parties(&self, parties: &[Party]) -> Result<(), FlowError> {
        for party in parties {
            if self.party(&party.name).await? != *party {
                return Err(FlowError::failed(format!(
                    "the transaction has a false key for {party}"
                )));
            }
        }
        Ok(())
    }

    /// Returns `sessions`, followed by an [informed](Session::informed) session for each of `parties`
    /// that is not this node and has no session yet. Pass the result to
    /// [`finalise`](crate::standard::finalise).
    ///
    /// Those parties run the responder for the flow named `flow`, which must begin with
    /// [`receive_finality`](crate::standard::receive_finality) or
    /// [`receive_finality_if`](crate::standard::receive_finality_if).
    ///
    /// ```
    /// # use quorate_flow::prelude::*;
    /// # async fn example(ctx: Context, bid: SignedTransaction, bidders: Vec<Party>) -> Result<(), FlowError> {
    /// let sessions = ctx.inform(&bidders, "auction.Open", Vec::new()).await?;
    /// finalise(&ctx, &bid, &sessions).await?;
    /// # Ok(()) }
    /// ```
    pub async fn inform(
        &self,
        parties: &[Party],
        flow: &str,
        mut sessions: Vec<Session>,
    ) -> Result<Vec<Session>, FlowError> {
        for Party { name, .. } in parties {
            if *name != self.me().name && sessions.iter().all(|it| it.counterparty() != name) {
                sessions.push(self.session_for(name, flow).await?.informed());
            }
        }
        Ok(sessions)
    }
}
