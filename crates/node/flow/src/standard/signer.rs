//! The signer's side of collecting signatures. WebAssembly applications compile it too.

use std::future::ready;
use std::ops::Deref;

use quorate_identity::PublicKey;
use quorate_ledger::{
    ContractState, SignedTransaction, StateAndRef, StateError, StateRef, values_of,
};

use super::sign_offer;
use crate::context::{Context, Session};
use crate::error::FlowError;

/// A verified transaction with its input and reference states. It dereferences to the
/// [`SignedTransaction`], which lacks this node's signature and may lack others.
#[derive(Debug, Clone)]
pub struct ResolvedTransaction {
    signed: SignedTransaction,
    /// The inputs, followed by the reference states.
    states: Vec<StateAndRef>,
}

impl ResolvedTransaction {
    async fn load(ctx: &Context, signed: SignedTransaction) -> Result<Self, FlowError> {
        let refs = [signed.wire().inputs(), signed.wire().references()].concat();
        let states = if refs.is_empty() { Vec::new() } else { ctx.states(refs).await? };
        Ok(Self { signed, states })
    }

    /// Returns the states that the transaction consumes, in its order.
    pub fn inputs(&self) -> &[StateAndRef] {
        &self.states[..self.wire().inputs().len()]
    }

    /// Returns the states that the transaction reads without consuming them, in its order.
    pub fn references(&self) -> &[StateAndRef] {
        &self.states[self.wire().inputs().len()..]
    }

    /// Fails unless the transaction consumes `state`, so that the state's contract has verified it.
    pub fn require_input(&self, state: StateRef) -> Result<(), FlowError> {
        match self.wire().inputs().contains(&state) {
            true => Ok(()),
            false => Err(FlowError::failed(format!("the transaction does not consume {state}"))),
        }
    }

    /// Decodes the inputs of type `S`, and skips the others.
    ///
    /// # Errors
    /// Returns an error if a state of that type cannot be decoded.
    pub fn inputs_of<S: ContractState>(&self) -> Result<Vec<S>, StateError> {
        values_of(self.inputs().iter().map(|it| &it.state))
    }

    /// Like [`Self::inputs_of`], for the reference states.
    pub fn references_of<S: ContractState>(&self) -> Result<Vec<S>, StateError> {
        values_of(self.references().iter().map(|it| &it.state))
    }

    /// Like [`Self::inputs_of`], for the outputs.
    pub fn outputs_of<S: ContractState>(&self) -> Result<Vec<S>, StateError> {
        self.wire().outputs_of()
    }
}

impl Deref for ResolvedTransaction {
    type Target = SignedTransaction;

    fn deref(&self) -> &SignedTransaction {
        &self.signed
    }
}

/// The counterpart of [`collect_signatures`](super::collect_signatures). Receives and verifies a
/// transaction, and signs it with this node's identity key if `check` accepts it.
///
/// Returns the signed transaction, which is not yet final: pass its ID to
/// [`receive_finality`](super::receive_finality). It is recorded as in flight, so that the node finds
/// out if the initiator has it notarised and disappears. If this node is the notary, it adds no
/// signature at this stage.
///
/// ```
/// # use quorate_flow::prelude::*;
/// # async fn example(ctx: Context, session: Session, offer: StateRef) -> Result<(), FlowError> {
/// let signed = sign_transaction(&ctx, &session, |tx| tx.require_input(offer)).await?;
/// receive_finality(&ctx, &session, Some(signed.id()), StatesToRecord::OnlyRelevant).await?;
/// # Ok(()) }
/// ```
///
/// # Errors
/// Fails if the transaction is invalid, if `check` fails, or if the inputs and reference states
/// exceed a limit of [`Context::states`].
pub async fn sign_transaction(
    ctx: &Context,
    session: &Session,
    check: impl FnOnce(&ResolvedTransaction) -> Result<(), FlowError> + Send,
) -> Result<SignedTransaction, FlowError> {
    sign_transaction_if(ctx, session, |transaction| ready(check(&transaction))).await
}

/// Like [`sign_transaction`], but with an async `check` that can perform flow operations.
pub async fn sign_transaction_if<C, F>(
    ctx: &Context,
    session: &Session,
    check: C,
) -> Result<SignedTransaction, FlowError>
where
    C: FnOnce(ResolvedTransaction) -> F + Send,
    F: Future<Output = Result<(), FlowError>> + Send,
{
    sign_transaction_as(ctx, session, vec![ctx.me().owning_key], check).await
}

/// Like [`sign_transaction_if`], but signs with exactly these keys of this node, its accounts or its fresh
/// keys. The transaction must require all of them. A signature covers every command that lists its key.
///
/// The session identifies only the peer's node, and not the customer for whom that acts.
pub async fn sign_transaction_as<C, F>(
    ctx: &Context,
    session: &Session,
    keys: Vec<PublicKey>,
    check: C,
) -> Result<SignedTransaction, FlowError>
where
    C: FnOnce(ResolvedTransaction) -> F + Send,
    F: Future<Output = Result<(), FlowError>> + Send,
{
    let resolve =
        |signed| async move { check(ResolvedTransaction::load(ctx, signed).await?).await };
    sign_offer(ctx, session, keys, resolve).await
}
