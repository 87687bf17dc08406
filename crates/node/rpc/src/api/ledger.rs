//! The types for browsing the ledger: balances, transaction summaries and details.

use quorate_identity::PublicKey;
use quorate_ledger::{SignedTransaction, StateRef, Timestamp, TxId};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::State;

/// A quantity of a fungible asset.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Holding {
    /// The exact quantity in major units, such as `1250.00`.
    pub amount: String,
    /// The name of the unit, such as `USD`.
    pub unit: String,
    /// The key of the owner.
    pub owner: PublicKey,
    /// The key of the issuer, if the asset has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<PublicKey>,
}

/// The sum of an owner's unconsumed states of one type, unit and issuer, including soft-locked ones.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Balance {
    /// The name of the states' type.
    pub state_type: String,
    /// The sum of the states.
    pub total: Holding,
    /// The number of states.
    pub states: u64,
}

/// The fungible assets that a node or some accounts own.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Balances {
    /// The balances, sorted by unit.
    pub balances: Vec<Balance>,
    /// Whether a limit was reached, so that balances may be missing or too low.
    pub incomplete: bool,
}

/// A flow that an unconsumed state has scheduled and that has not started yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ScheduledFlow {
    /// The earliest time at which the flow starts.
    pub due_at: Timestamp,
    /// The name of the flow class.
    pub flow: String,
    /// The state. Consuming it cancels the start.
    pub state: StateRef,
}

/// Whether and how a node stores a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum TransactionStatus {
    /// The transaction is notarised or needs no notary.
    Final,
    /// The node does not yet know whether the notary has signed the transaction.
    InFlight,
    /// The transaction was pruned into an archive file.
    Archived,
    /// The node does not have the transaction.
    Missing,
}

/// A description of a transaction whose size does not depend on the transaction.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TransactionSummary {
    /// The id of the transaction.
    pub id: TxId,
    /// Whether and how the node stores the transaction.
    pub status: TransactionStatus,
    /// The time at which the node recorded the transaction, if it is stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recorded_at: Option<Timestamp>,
    /// Absent if the transaction is not stored, or if the call has reached its size limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outline: Option<TransactionOutline>,
}

/// The first components of a transaction.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TransactionOutline {
    /// The first 3 kinds of commands, such as `cash.Move`.
    pub commands: Vec<String>,
    /// The number of inputs.
    pub input_count: u32,
    /// The number of outputs.
    pub output_count: u32,
    /// The fungible states among the first 2 outputs.
    pub holdings: Vec<Holding>,
    /// The first 5 parents: the transactions that produced the inputs and reference states.
    pub parents: Vec<TxId>,
    /// The number of all parents.
    pub parent_count: u32,
}

/// A transaction with one page of its states.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TransactionDetails {
    /// Whether the transaction is final, in flight or archived.
    pub status: TransactionStatus,
    /// The time at which the node recorded the transaction. Absent if it is archived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recorded_at: Option<Timestamp>,
    /// The transaction with its signatures. Absent if it is archived.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signed: Option<SignedTransaction>,
    /// The page's inputs, reference states and outputs. A state is left out if its transaction is
    /// not stored, or if the call has reached its size limit.
    pub states: Vec<State>,
}

impl TransactionDetails {
    /// The number of inputs, of reference states and of outputs on one page.
    pub const PAGE_SIZE: u32 = 20;
}
