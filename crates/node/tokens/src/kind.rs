//! What all kinds of token have in common.

use std::fmt::Debug;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::{Context, FlowError};
use quorate_identity::{Party, PublicKey, X500Name};
use quorate_ledger::{Command, ContractViolation, LedgerTransaction, WireTransaction};
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A type without fields that stands for one kind of token. Derive these traits for it.
pub trait Kind: Debug + Copy + Ord + Send + Sync + 'static {}

impl<T: Debug + Copy + Ord + Send + Sync + 'static> Kind for T {}

/// An application's data in a token. Derive these traits for it. Its Borsh encoding is signed.
pub trait Value:
    Debug
    + Clone
    + Eq
    + BorshSerialize
    + BorshDeserialize
    + Serialize
    + DeserializeOwned
    + JsonSchema
    + Send
    + Sync
    + 'static
{
}

impl<T> Value for T where
    T: Debug
        + Clone
        + Eq
        + BorshSerialize
        + BorshDeserialize
        + Serialize
        + DeserializeOwned
        + JsonSchema
        + Send
        + Sync
        + 'static
{
}

/// The names of everything that belongs to one kind of token. Create them with [`names!`](crate::names).
#[derive(Debug, Clone, Copy)]
pub struct Names {
    /// The application. `apps.quorate.acceptedIssuers` lists the issuers under this name.
    pub app: &'static str,
    /// What error messages call the tokens.
    pub noun: &'static str,
    /// The contract.
    pub contract: &'static str,
    /// The state type.
    pub state_type: &'static str,
    /// The command and the flow that issue tokens, or define a token type.
    pub issue: &'static str,
    /// The command that moves tokens. The three commands must differ only after their last dot.
    pub move_command: &'static str,
    /// The flow that moves tokens.
    pub move_flow: &'static str,
    /// The name of the responder that receives tokens under a fresh key.
    pub fresh_move_flow: &'static str,
    /// The command and the flow that redeem tokens.
    pub redeem: &'static str,
    /// The flow that returns balances.
    pub balance_flow: &'static str,
    /// The flow that returns the terms of a token type.
    pub terms_flow: &'static str,
    /// The name by which vault queries refer to the table.
    pub schema: &'static str,
    /// The table.
    pub table: &'static str,
    /// The table's column for the unit.
    pub unit_column: &'static str,
}

/// Creates the [`Names`] of a kind of token from those of its application, the kind and its schema.
///
/// `names!("stock", "Share", "stock_shares")` gives the contract `stock.Share`, the state type
/// `stock.Share.State`, and commands and flows such as `stock.Share.Issue`, `.Move` and `.Redeem`.
#[macro_export]
macro_rules! names {
    ($app:literal, $kind:literal, $schema:literal) => {
        $crate::Names {
            app: $app,
            noun: $kind,
            contract: concat!($app, ".", $kind),
            state_type: concat!($app, ".", $kind, ".State"),
            issue: concat!($app, ".", $kind, ".Issue"),
            move_command: concat!($app, ".", $kind, ".Move"),
            move_flow: concat!($app, ".", $kind, ".Move"),
            fresh_move_flow: concat!($app, ".", $kind, ".MoveToFreshKey"),
            redeem: concat!($app, ".", $kind, ".Redeem"),
            balance_flow: concat!($app, ".", $kind, ".Balance"),
            terms_flow: concat!($app, ".", $kind, ".Terms"),
            schema: $schema,
            table: $schema,
            unit_column: "unit",
        }
    };
}

impl Names {
    /// Returns the commands that differ from [`Self::issue`] at most after the last dot.
    pub(crate) fn commands<'a>(
        &self,
        tx: &'a LedgerTransaction,
    ) -> impl Iterator<Item = &'a Command> + use<'a> {
        fn prefix(kind: &str) -> Option<&str> {
            Some(kind.rsplit_once('.')?.0)
        }
        let own = prefix(self.issue);
        tx.commands().iter().filter(move |command| prefix(&command.kind) == own)
    }

    pub(crate) fn unknown_command(&self, kind: &str) -> ContractViolation {
        ContractViolation::new(format!("{kind} is not a command of the {} contract", self.noun))
    }

    /// Fails if one of the `payers` would sign a command other than the move and `others`.
    pub(crate) fn check_signed_commands(
        &self,
        wire: &WireTransaction,
        payers: &[PublicKey],
        others: &[&str],
    ) -> Result<(), FlowError> {
        let is_signed = |it: &&Command| it.signers.iter().any(|key| payers.contains(key));
        let is_expected = |kind: &str| kind == self.move_command || others.contains(&kind);
        match wire.commands().iter().filter(is_signed).find(|it| !is_expected(&it.kind)) {
            Some(Command { kind, .. }) => {
                Err(FlowError::failed(format!("the payer has not agreed to sign {kind}")))
            }
            None => Ok(()),
        }
    }

    /// Fails unless a transaction has only this contract's outputs, and only moves tokens.
    pub(crate) fn check_only_moves(&self, wire: &WireTransaction) -> Result<(), FlowError> {
        if let Some(output) = wire.outputs().iter().find(|it| it.contract.name != self.contract) {
            return Err(FlowError::failed(format!(
                "the transaction also produces a state of contract {}",
                output.contract.name
            )));
        }
        if wire.commands().iter().any(|command| command.kind != self.move_command) {
            let kind = self.move_command;
            return Err(FlowError::failed(format!(
                "a payment must have no command other than {kind}"
            )));
        }
        Ok(())
    }
}

/// Returns the network's notaries, oldest first, or only the one called `name`. Fails if there is none.
pub(crate) async fn notaries(
    ctx: &Context,
    name: Option<&X500Name>,
) -> Result<Vec<Party>, FlowError> {
    let mut notaries = Vec::from_iter(ctx.notaries().await?.into_iter().map(|it| it.identity));
    notaries.retain(|notary| name.is_none_or(|name| notary.name == *name));
    match name {
        _ if !notaries.is_empty() => Ok(notaries),
        Some(name) => Err(FlowError::unknown(format_args!("notary '{name}'"))),
        None => Err(no_notary_error()),
    }
}

pub(crate) fn no_notary_error() -> FlowError {
    FlowError::failed("this network has no notary")
}
