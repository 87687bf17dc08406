//! The interface between the flow machine and the sandbox that runs a flow as WebAssembly.

use std::collections::BTreeSet;
use std::future;
use std::sync::Arc;
use std::task::Poll;

use quorate_ledger::{SignedTransaction, StateRef, TxId};

use super::{Context, Offer, Screen, Session, unexpected_reply};
use crate::error::FlowError;
use crate::journal::{Inquirer, Reply, Request};
use crate::network::Grants;

/// Lets a [`FlowPackage`](crate::FlowPackage) report and limit the resources of one flow.
/// Applications do not use it.
pub struct Supervisor<'a>(pub &'a Context);

impl Supervisor<'_> {
    /// Reports that the flow has used `fuel` more and now holds `memory_bytes`. Lets other flows run
    /// if it has used `time_slice` fuel since it last waited. The journal is not affected.
    pub async fn charge(&self, fuel: u64, time_slice: u64, memory_bytes: usize) {
        {
            let mut state = self.0.state.lock();
            let guest = state.guest();
            guest.memory_bytes = memory_bytes;
            guest.fuel = guest.fuel.saturating_add(fuel);
            guest.is_preempted = guest.fuel >= time_slice;
        }
        future::poll_fn(|_| match self.0.state.lock().guest().is_preempted {
            true => Poll::Pending,
            false => Poll::Ready(()),
        })
        .await;
    }

    /// Returns the number of operations so far. A replay returns the same number at the same point.
    pub fn operations(&self) -> u32 {
        self.0.state.lock().operations()
    }

    /// Notes that the sandbox is about to end the flow with an error. If one of its transactions is
    /// final or in doubt, its result is then an [`UnknownOutcome`](crate::UnknownOutcome).
    pub fn abort(&self) {
        self.0.state.lock().guest().is_aborted = true;
    }

    /// Returns what the operator currently grants to `app`. The journal stores the result, so a
    /// change applies to the flow's later operations, and does not make its replay diverge.
    pub async fn grants(&self, app: &str) -> Result<Grants, FlowError> {
        let reply = self.0.operation(Request::Grants(app.to_owned())).await?;
        let json = expect_reply!(reply, Reply::Json, "grants")?;
        serde_json::from_str(&json)
            .map_err(|error| FlowError::NeedsOperator(format!("cannot decode the grants: {error}")))
    }

    /// Returns the applications of stored states. Fails if a state is unknown.
    pub async fn apps_of(&self, states: &[StateRef]) -> Result<BTreeSet<String>, FlowError> {
        self.0.apps_of(states, future::ready(Ok(Vec::new()))).await
    }

    /// Returns those of `ids` that the node lacks, or has only as the history of its fresh keys.
    pub async fn missing_or_hidden(&self, ids: Vec<TxId>) -> Result<Vec<TxId>, FlowError> {
        self.0.missing_for(Inquirer::Package, ids).await
    }

    /// Returns a copy of `session` in which the standard flows reject any transaction that `screen`
    /// refuses. It runs before any contract, which could reveal a state in its error.
    pub fn screened<F>(
        &self,
        session: Session,
        screen: impl Fn(Context, Offer) -> F + Send + Sync + 'static,
    ) -> Session
    where
        F: Future<Output = Result<(), FlowError>> + Send + 'static,
    {
        let ctx = self.0.clone();
        let screen: Screen = Arc::new(move |offer| Box::pin(screen(ctx.clone(), offer)));
        Session { screen: Some(screen), ..session }
    }

    /// Like [`Context::side_effect`], with JSON text. Parsed arguments would hold far more memory
    /// than the flow is charged for while it waits.
    pub async fn side_effect(&self, name: &str, arguments: String) -> Result<String, FlowError> {
        self.0.side_effect_json(name, arguments).await
    }

    /// Like [`Context::transactions`], but stops loading at `max_bytes`.
    pub async fn transactions_within(
        &self,
        ids: Vec<TxId>,
        max_bytes: usize,
    ) -> Result<Vec<SignedTransaction>, FlowError> {
        self.0.transactions_within(ids, max_bytes).await
    }
}
