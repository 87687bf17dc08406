//! Delivers a final transaction to an informed party, or to another worker of this node's notary.
//! The node repeats the flow until it succeeds.

use std::time::Duration;

use crate::api::Flow;
use crate::commit::Delivery;
use crate::context::Context;
use crate::error::FlowError;
use crate::standard::finality::distribute_final;
use crate::standard::notarise::copies::{KEEP_COPY, deliver_late_copy};

/// How long an attempt waits for each message. An absent party must not keep the node from
/// draining, but the party sends nothing while it verifies a long backchain.
const RECIPIENT_TIMEOUT: Duration = Duration::from_secs(300);

const MAX_RETRY_DELAY: Duration = Duration::from_secs(6 * 3600);

impl Delivery {
    /// Returns the delay before the next attempt, after `failures` attempts have failed.
    pub fn retry_delay(failures: u32) -> Duration {
        Duration::from_secs(2_u64.saturating_pow(failures)).min(MAX_RETRY_DELAY)
    }
}

impl Flow for Delivery {
    const NAME: &'static str = "quorate.Deliver";
    const STARTABLE_BY_RPC: bool = false;
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let Some(transaction) = ctx.transactions(vec![self.tx]).await?.pop() else {
            return Err(FlowError::unknown(format_args!("final transaction {}", self.tx)));
        };
        let recipient = ctx.party_of_key(&self.recipient).await?;
        if self.flow == KEEP_COPY && ctx.services().await?.contains(&recipient.name) {
            return deliver_late_copy(&ctx, &recipient, &transaction, RECIPIENT_TIMEOUT).await;
        }
        let session = ctx.session_for(&recipient.name, &self.flow).await?;
        distribute_final(&ctx, &transaction, &[session.with_timeout(RECIPIENT_TIMEOUT)]).await
    }
}
