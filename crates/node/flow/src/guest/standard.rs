//! The standard flows in WebAssembly. The node runs them natively, so an application gets their
//! fixes without being rebuilt.

#![allow(missing_docs, reason = "the native module documents the same items")]

#[path = "../standard/portable.rs"]
mod portable;
#[path = "../standard/signer.rs"]
mod signer;
#[path = "../standard/states.rs"]
mod states;

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::{SignedTransaction, TransactionSignature, TxId};

use crate::abi::{Call, Json, Resume};
use crate::api::Flow;
use crate::context::{Context, Session, call, call_json, exchange};
use crate::error::FlowError;
use crate::values::{SignaturePolicy, StatesToRecord};

pub use portable::*;
pub use signer::*;
pub use states::*;

pub async fn send_transaction(
    _: &Context,
    session: &Session,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    call(Call::SendTransaction(session.handle, transaction.clone())).await
}

pub async fn receive_transaction(
    _: &Context,
    session: &Session,
    signatures: SignaturePolicy,
) -> Result<ReceivedTransaction, FlowError> {
    let transaction = call(Call::ReceiveTransaction(session.handle, signatures)).await?;
    Ok(ReceivedTransaction { transaction })
}

pub async fn collect_signatures(
    _: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<SignedTransaction, FlowError> {
    let sessions = sessions.iter().map(|it| it.handle).collect();
    let request = Call::CollectSignatures(transaction.clone(), sessions);
    replace_signatures(transaction, request).await
}

async fn sign_offer<C, F>(
    ctx: &Context,
    session: &Session,
    keys: Vec<PublicKey>,
    check: C,
) -> Result<SignedTransaction, FlowError>
where
    C: FnOnce(SignedTransaction) -> F + Send,
    F: Future<Output = Result<(), FlowError>> + Send,
{
    ctx.find_fresh_keys(&keys).await?;
    call_with_check(Call::SignTransaction(session.handle, keys), check).await
}

pub async fn finalise(
    _: &Context,
    transaction: &SignedTransaction,
    sessions: &[Session],
) -> Result<SignedTransaction, FlowError> {
    let sessions = sessions.iter().map(|it| it.handle).collect();
    replace_signatures(transaction, Call::Finalise(transaction.clone(), sessions)).await
}

pub async fn receive_finality(
    _: &Context,
    session: &Session,
    expected: Option<TxId>,
    states: StatesToRecord,
) -> Result<SignedTransaction, FlowError> {
    call(Call::ReceiveFinality(session.handle, expected, states)).await
}

pub async fn receive_finality_if<C, F>(
    _: &Context,
    session: &Session,
    states: StatesToRecord,
    check: C,
) -> Result<SignedTransaction, FlowError>
where
    C: FnOnce(SignedTransaction) -> F + Send,
    F: Future<Output = Result<(), FlowError>> + Send,
{
    call_with_check(Call::ReceiveFinalityIf(session.handle, states), check).await
}

pub async fn notarise(
    _: &Context,
    transaction: &SignedTransaction,
) -> Result<Vec<TransactionSignature>, FlowError> {
    call(Call::Notarise(transaction.clone())).await
}

pub async fn send_identities(
    _: &Context,
    session: &Session,
    keys: impl IntoIterator<Item = PublicKey>,
) -> Result<BTreeSet<X500Name>, FlowError> {
    call(Call::SendIdentities(session.handle, Vec::from_iter(keys))).await
}

pub async fn receive_identities(
    _: &Context,
    session: &Session,
) -> Result<BTreeSet<X500Name>, FlowError> {
    call(Call::ReceiveIdentities(session.handle)).await
}

impl Flow for ChangeNotary {
    const NAME: &'static str = "quorate.ChangeNotary";
    type Output = TxId;

    async fn call(self, _: Context) -> Result<TxId, FlowError> {
        run_natively(self).await
    }
}

impl Flow for UpgradeContract {
    const NAME: &'static str = "quorate.UpgradeContract";
    type Output = UpgradeResult;

    async fn call(self, _: Context) -> Result<UpgradeResult, FlowError> {
        run_natively(self).await
    }
}

impl Flow for ShareKey {
    const NAME: &'static str = "quorate.ShareKey";
    type Output = ();

    async fn call(self, _: Context) -> Result<(), FlowError> {
        run_natively(self).await
    }
}

async fn run_natively<F: Flow>(flow: F) -> Result<F::Output, FlowError> {
    let arguments = serde_json::to_value(flow).expect("plain data always serialises to JSON");
    call_json(Call::StandardFlow(F::NAME.to_owned(), Json(arguments))).await
}

/// Returns `transaction` with the signatures that `request` returns.
async fn replace_signatures(
    transaction: &SignedTransaction,
    request: Call,
) -> Result<SignedTransaction, FlowError> {
    let signatures: Vec<TransactionSignature> = call(request).await?;
    let signed = SignedTransaction::new(Arc::clone(transaction.wire()), signatures);
    Ok(signed.expect("the node took the signatures from a well-formed transaction"))
}

async fn call_with_check<F: Future<Output = Result<(), FlowError>>>(
    request: Call,
    check: impl FnOnce(SignedTransaction) -> F,
) -> Result<SignedTransaction, FlowError> {
    let transaction = match exchange(request).await {
        Resume::Check(transaction) => transaction,
        Resume::Failed(Json(error)) => return Err(error),
        Resume::Value(_) => unreachable!("the call cannot succeed without its check"),
    };
    let verdict = check(transaction.clone()).await;
    replace_signatures(&transaction, Call::Checked(verdict.map_err(Json))).await
}
