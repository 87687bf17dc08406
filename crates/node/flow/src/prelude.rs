//! The names that nearly every application uses.
//!
//! ```
//! use quorate_flow::prelude::*;
//!
//! /// Consumes a state of this node, and informs another party.
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Cancel {
//!     order: StateRef,
//!     supplier: X500Name,
//! }
//!
//! impl Flow for Cancel {
//!     const NAME: &'static str = "orders.Cancel";
//!     type Output = TxId;
//!
//!     async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
//!         let order = ctx.states(vec![self.order]).await?.remove(0);
//!         let builder = TransactionBuilder::new(order.state.notary.clone())
//!             .add_input(&order)
//!             .add_command(Command::new("orders.Cancel", [ctx.me().owning_key]));
//!         let signed = ctx.build_and_sign(builder).await?;
//!         let supplier = ctx.session(&self.supplier).await?.informed();
//!         Ok(finalise(&ctx, &signed, &[supplier]).await?.id())
//!     }
//! }
//! ```

pub use quorate_identity::{Party, PublicKey, X500Name};
pub use quorate_ledger::schema::{Column, ColumnKind, MappedSchema, Mapper, SchemaChange};
pub use quorate_ledger::vault::{Cmp, Criteria};
pub use quorate_ledger::{
    Account, AccountName, Command, Contract, ContractState, ContractViolation, Creator,
    LedgerTransaction, LinearChange, LinearPointer, LinearState, SchedulableState,
    SignedTransaction, StateAndRef, StateRef, TimeWindow, Timestamp, TransactionBuilder,
    TransactionState, TxId, UniqueId, contract_of,
};

pub use crate::standard::{
    ResolvedTransaction, ShareKey, collect_signatures, finalise, receive_finality,
    receive_finality_if, receive_states, send_states, sign_transaction, sign_transaction_as,
    sign_transaction_if,
};
pub use crate::{
    App, Context, Dependency, Flow, FlowError, FlowRegistry, LockTarget, LogLevel, Responder,
    Session, StateType, StatesToRecord, state_type,
};
