//! Tokens: assets that an issuer creates, owners move, and the issuer redeems.
//!
//! An application declares a *kind* of token, and gets its state, contract, table and flows under the
//! application's own [names](Names). The built-in cash is one such kind.
//!
//! | Module | For |
//! |---|---|
//! | [`fungible`] | Quantities of a unit, such as cash, shares or bonds |
//! | [`non_fungible`] | Single things, such as a house |
//! | [`evolvable`] | The terms of a unit, which its issuer can change without touching the tokens |
//!
//! An owner is a key: the identity key of a node, or the key of one of its accounts. See
//! [`Context::owner_key`](quorate_flow::Context::owner_key). A [fresh key](quorate_flow::Context::fresh_key) hides its owner
//! from later holders.
//!
//! ```
//! use std::sync::Arc;
//!
//! use quorate_flow::prelude::*;
//! use quorate_tokens::{FungibleKind, Names, Symbol, fungible, names};
//!
//! #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
//! struct Shares;
//!
//! impl FungibleKind for Shares {
//!     const NAMES: Names = names!("stock", "Share", "stock_shares");
//!     type Unit = Symbol;
//! }
//!
//! struct Application;
//!
//! impl App for Application {
//!     fn name(&self) -> &str {
//!         "stock"
//!     }
//!
//!     fn version(&self) -> u32 {
//!         1
//!     }
//!
//!     fn contracts(&self) -> Vec<Arc<dyn Contract>> {
//!         vec![fungible::contract::<Shares>()]
//!     }
//!
//!     fn states(&self) -> Vec<StateType> {
//!         vec![fungible::state_type::<Shares>()]
//!     }
//!
//!     fn register_flows(&self, registry: &mut FlowRegistry) {
//!         // stock.Share.Issue, stock.Share.Move, stock.Share.Redeem and stock.Share.Balance
//!         fungible::register_flows::<Shares>(registry);
//!     }
//! }
//! ```

#![warn(missing_docs)]

mod accepted;
mod amount;
pub mod evolvable;
mod fresh_key;
pub mod fungible;
mod kind;
pub mod non_fungible;
mod unit;

pub use accepted::AcceptedStates;
pub use amount::{Amount, AmountError, Decimal};
pub use evolvable::{EvolvableKind, TokenType};
pub use fungible::{Fungible, FungibleKind, IssuanceReference, Payment, Token};
pub use kind::{Kind, Names, Value};
pub use non_fungible::{NonFungible, NonFungibleKind};
pub use unit::{Symbol, SymbolError, Unit};
