//! The check of what a peer's transaction gives to this node.

use std::collections::BTreeSet;

use quorate_flow::standard::ResolvedTransaction;
use quorate_flow::{Context, FlowError};
use quorate_identity::Party;
use quorate_ledger::{ContractState, StateError, TransactionState, WireTransaction};

use crate::{Fungible, FungibleKind, NonFungible, NonFungibleKind};

/// The types of state that a responder lets a peer give to this node or its accounts.
///
/// [`Self::check`] refuses any other type, so a kind of token that you forget to list cannot bypass the
/// node's list of accepted issuers.
///
/// ```
/// # use quorate_flow::prelude::*;
/// # use quorate_tokens::{AcceptedStates, FungibleKind, NonFungibleKind};
/// # async fn example<Money: FungibleKind, Painting: NonFungibleKind, Auction: ContractState>(
/// #     ctx: Context,
/// #     tx: SignedTransaction,
/// # ) -> Result<(), FlowError> {
/// let accepted = AcceptedStates::new().fungible::<Money>().non_fungible::<Painting>();
/// accepted.state::<Auction>().check(&ctx, tx.wire()).await
/// # }
/// ```
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct AcceptedStates(Vec<AcceptedType>);

/// The application of a token, and its issuer.
type Issuer = (&'static str, Party);

#[derive(Debug, Clone)]
struct AcceptedType {
    matches: fn(&TransactionState) -> bool,
    issuer: fn(&TransactionState) -> Result<Option<Issuer>, StateError>,
}

impl AcceptedStates {
    /// Accepts no state.
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Also accepts fungible tokens of kind `K`, if the node accepts their issuer.
    pub fn fungible<K: FungibleKind>(mut self) -> Self {
        self.0.push(AcceptedType {
            matches: TransactionState::is::<Fungible<K>>,
            issuer: |state| Ok(Some((K::NAMES.app, state.read::<Fungible<K>>()?.issuer))),
        });
        self
    }

    /// Also accepts non-fungible tokens of kind `K`, if the node accepts their issuer.
    pub fn non_fungible<K: NonFungibleKind>(mut self) -> Self {
        self.0.push(AcceptedType {
            matches: TransactionState::is::<NonFungible<K>>,
            issuer: |state| Ok(Some((K::NAMES.app, state.read::<NonFungible<K>>()?.issuer))),
        });
        self
    }

    /// Also accepts any state of type `S`. Do not use it for a token, because it checks no issuer.
    pub fn state<S: ContractState>(mut self) -> Self {
        self.0.push(AcceptedType { matches: TransactionState::is::<S>, issuer: |_| Ok(None) });
        self
    }

    /// Checks the outputs of `transaction` that have a participant which this node
    /// [hosts](Context::is_host_of).
    ///
    /// # Errors
    /// Fails if one has another type, or if [`Context::check_issuer`] refuses the issuer of a token.
    pub async fn check(
        &self,
        ctx: &Context,
        transaction: &WireTransaction,
    ) -> Result<(), FlowError> {
        let mut issuers = BTreeSet::new();
        for output in transaction.outputs().iter().filter(|it| is_hosted(ctx, it)) {
            issuers.extend((self.find(output)?.issuer)(output)?);
        }
        for (app, issuer) in issuers {
            ctx.check_issuer(app, &issuer).await?;
        }
        Ok(())
    }

    /// Like [`Self::check`], and also refuses a transaction that consumes a hosted state of another type.
    /// Use it before signing. The contract of that state could count a payment to this node a second time.
    pub async fn check_to_sign(
        &self,
        ctx: &Context,
        transaction: &ResolvedTransaction,
    ) -> Result<(), FlowError> {
        for input in transaction.inputs().iter().filter(|it| is_hosted(ctx, &it.state)) {
            self.find(&input.state)?;
        }
        self.check(ctx, transaction.wire()).await
    }

    fn find(&self, state: &TransactionState) -> Result<&AcceptedType, FlowError> {
        self.0.iter().find(|it| (it.matches)(state)).ok_or_else(|| {
            FlowError::failed(format!("this flow accepts no state of type {}", state.state_type))
        })
    }
}

fn is_hosted(ctx: &Context, state: &TransactionState) -> bool {
    state.participants.iter().any(|key| ctx.is_host_of(key))
}
