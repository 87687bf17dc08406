//! A malicious application that attempts a double spend. A test uses it to show that the
//! notary prevents double spending even if a node is dishonest.

use std::sync::Arc;

use quorate_cash::{Cash, cash};
use quorate_flow::standard::notarise;
use quorate_flow::{App, Context, Flow, FlowError, FlowRegistry};
use quorate_ledger::{
    Contract, ContractState, SignedTransaction, TransactionBuilder, TransactionState, TxId,
};
use serde::{Deserialize, Serialize};

/// The application that provides the [`SpendAgain`] flow.
pub(crate) struct Thief;

impl App for Thief {
    fn name(&self) -> &str {
        "thief"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry.flow::<SpendAgain>();
    }
}

/// A flow that spends the inputs of an earlier transaction again and pays them to the calling node.
/// It bypasses the vault, which has marked those states as consumed.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SpendAgain {
    /// The transaction whose inputs are spent again.
    tx: TxId,
}

impl Flow for SpendAgain {
    const NAME: &'static str = "thief.SpendAgain";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let failed = |error: &dyn std::fmt::Display| FlowError::failed(error.to_string());
        let transactions = ctx.transactions(vec![self.tx]).await?;
        let inputs = transactions.iter().flat_map(|tx| tx.wire().inputs()).copied();
        let spent = ctx.states(inputs.collect()).await?;
        let Some(first) = spent.first() else {
            return Err(FlowError::failed("the transaction has no inputs"));
        };
        let me = ctx.me();
        let notary = first.state.notary.clone();
        let code = ctx.contract(Cash::CONTRACT).await?.code;
        let mut builder = TransactionBuilder::new(notary.clone());
        for state in &spent {
            let cash: Cash = state.read().map_err(|error| failed(&error))?;
            let output = cash.token().held_by(&me, cash.amount.quantity);
            builder = builder.add_input(state).add_output(TransactionState::new(
                &output,
                code,
                notary.clone(),
            ));
        }
        builder = builder.add_command(cash::move_command([me.owning_key.clone()]));
        let wire = ctx.build(builder).await?;
        let signatures = ctx.sign(&wire, vec![me.owning_key]).await?;
        let signed = SignedTransaction::new(wire, signatures).map_err(|error| failed(&error))?;
        notarise(&ctx, &signed).await?;
        Ok(signed.id())
    }
}
