//! Does a notary answer? A request for a signature that consumes nothing.

use std::time::Duration;

use quorate_identity::X500Name;
use quorate_ledger::{NotarisationRequest, TimeWindow, TransactionBuilder};
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::error::FlowError;
use crate::registry::Flow;
use crate::standard::notarise::{is_validating, read_answer, request};
use crate::standard::recovery::probe;

/// How far the notary's clock may be from ours.
const TOLERANCE: Duration = Duration::from_secs(3600);

/// How long it may take unless the caller says otherwise.
const PATIENCE: Duration = Duration::from_secs(300);

/// Has a notary sign a transaction without meaning, and says how long that took.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CheckNotary {
    /// The notary's legal name.
    pub notary: X500Name,
    /// The one of its nodes that is to answer; any, if left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<X500Name>,
    /// How long to wait for the answer; 300 if left out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u64>,
}

/// What [`CheckNotary`] returns when the notary has signed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotaryChecked {
    /// How long that took.
    pub milliseconds: u64,
}

impl Flow for CheckNotary {
    const NAME: &'static str = "quorate.CheckNotary";
    type Output = NotaryChecked;

    async fn call(self, ctx: Context) -> Result<NotaryChecked, FlowError> {
        let notary = ctx.party(&self.notary).await?;
        let validating = is_validating(&ctx, &notary).await?;
        let node = self.node.unwrap_or_else(|| notary.name.clone());
        let nodes = ctx.nodes_of(&notary.name).await?;
        if node != notary.name && !nodes.contains(&node) {
            let what = format_args!("node '{node}' of notary '{}'", notary.name);
            return Err(FlowError::unknown(what));
        }
        let began = ctx.now().await?;
        let window = TimeWindow::around(began, TOLERANCE);
        let question = TransactionBuilder::new(notary.clone()).time_window(window);
        let question = probe(&ctx, question, &notary).await?;
        let signature = NotarisationRequest::of(question.wire());
        let signature = ctx.sign_notarisation(signature).await?;
        let session = request(&ctx, &question, &signature, &node, validating).await?;
        let within = self.timeout_seconds.map_or(PATIENCE, Duration::from_secs);
        if validating {
            // It says first that it needs no history.
            session.receive_bytes_within(Some(within)).await?;
        }
        let answer = session.receive_bytes_within(Some(within)).await?;
        let took = ctx.now().await?.since(began);
        match read_answer(&session, &answer, &question, &notary)? {
            Ok(_) => Ok(NotaryChecked {
                milliseconds: u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
            }),
            Err(error) => Err(FlowError::Notary {
                tx: question.id(),
                error,
            }),
        }
    }
}
