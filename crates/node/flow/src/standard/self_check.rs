//! A health check for the flow machine. The flow exchanges a message with its own node, which
//! exercises checkpoints, queues and the database.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::{Flow, Responder};
use crate::context::{Context, Session};
use crate::error::FlowError;

/// A flow that sends a message to its own node and waits for the echo.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SelfCheck {}

impl Flow for SelfCheck {
    const NAME: &'static str = "quorate.SelfCheck";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        let nonce = ctx.entropy().await?.to_vec();
        let session = ctx.session(&ctx.me().name).await?;
        session.send_bytes(nonce.clone()).await?;
        if session.receive_bytes().await? == nonce {
            Ok(())
        } else {
            Err(session.malformed("an echo of the sent message", "received different content"))
        }
    }
}

/// The responder for [`SelfCheck`]. It echoes messages from its own node only.
pub(super) struct Echo;

impl Responder for Echo {
    const INITIATED_BY: &'static str = SelfCheck::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        if *session.counterparty() != ctx.me().name {
            return Err(FlowError::failed("a self-check can only be started by the node itself"));
        }
        let nonce = session.receive_bytes().await?;
        session.send_bytes(nonce).await
    }
}
