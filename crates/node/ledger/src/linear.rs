//! Linear states: facts such as an agreement, whose successive states share one ID.
//!
//! The ID is part of the application's state data, and the vault finds it through an ordinary
//! [`MappedSchema`]. Start with [`LinearState`].

use std::collections::BTreeMap;

use quorate_identity::PublicKey;

use crate::{
    ledger_transaction::{ContractViolation, LedgerTransaction},
    reference::UniqueId,
    schema::{Column, ColumnKind, MappedSchema, Mapper, SchemaChange},
    state::{ContractState, TransactionState},
};

/// The text column of an application's table that holds a linear ID, in UUID form.
pub const LINEAR_ID_COLUMN: &str = "quorate_linear_id";
/// The text column of an application's table that holds an external ID.
pub const EXTERNAL_ID_COLUMN: &str = "quorate_external_id";
/// Maximum length of an external ID, in bytes.
pub const MAX_EXTERNAL_ID_BYTES: usize = 255;

/// A state that keeps its ID when a transaction replaces it, like Corda's `LinearState`.
///
/// Register it with `state_type!`, which adds [`MappedSchema::linear`] for queries by ID, and call
/// [`LedgerTransaction::linear_changes`] in the contract.
///
/// The ledger does not make IDs unique. A contract sees only one transaction, so any party that
/// knows an ID can issue another state with it.
pub trait LinearState: ContractState {
    /// Returns the ID that this state shares with its predecessors and successors.
    fn linear_id(&self) -> UniqueId;

    /// Returns the state's key in another system, such as an invoice number. It has at most
    /// [`MAX_EXTERNAL_ID_BYTES`] bytes and no control characters, and need not be unique.
    fn external_id(&self) -> Option<&str> {
        None
    }

    /// Returns the party that must sign the first state with this ID, and that no successor may change.
    /// [`LedgerTransaction::linear_changes`] enforces both. A [`LinearPointer`](crate::LinearPointer)
    /// points only to a state that has a creator.
    fn creator(&self) -> Option<Creator<'_>> {
        None
    }
}

/// The party that has created a linear state. See [`LinearState::creator`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Creator<'a> {
    /// The party's key.
    pub key: &'a PublicKey,
    /// The kind of the command that it signs to create the state. Its signature for another command,
    /// such as a payment, does not count.
    pub command: &'static str,
}

/// What a transaction does to the state with one linear ID.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LinearChange<S> {
    /// The ID occurs only in this output.
    Created(S),
    /// An output replaces an input.
    Updated {
        /// The input.
        before: S,
        /// The output.
        after: S,
    },
    /// The ID occurs only in this input.
    Ended(S),
}

impl LedgerTransaction {
    /// Pairs the inputs and outputs of type `S` by linear ID. The changes with an input come first.
    ///
    /// # Errors
    /// Returns an error if a state cannot be decoded, if two inputs or two outputs have the same
    /// linear ID, if an external ID is invalid or changes, or if a creator has not signed or changes.
    pub fn linear_changes<S: LinearState>(
        &self,
    ) -> Result<Vec<LinearChange<S>>, ContractViolation> {
        let mut outputs = by_id(self.outputs_of::<S>()?, "outputs")?;
        let mut changes = Vec::new();
        for (id, before) in by_id(self.inputs_of::<S>()?, "inputs")? {
            changes.push(match outputs.remove(&id) {
                None => LinearChange::Ended(before),
                Some(after) => {
                    let is_kept = before.external_id() == after.external_id();
                    ContractViolation::require(is_kept, "an external id must not change")?;
                    ContractViolation::require(
                        before.creator() == after.creator(),
                        "the creator of a linear state must not change",
                    )?;
                    LinearChange::Updated { before, after }
                }
            });
        }
        for created in outputs.into_values() {
            if !created.external_id().is_none_or(is_external_id) {
                return Err(ContractViolation::new(format!(
                    "an external id must have at most {MAX_EXTERNAL_ID_BYTES} bytes and no control \
                     characters"
                )));
            }
            if let Some(Creator { key, command }) = created.creator() {
                self.require_signer(command, key)?;
            }
            changes.push(LinearChange::Created(created));
        }
        Ok(changes)
    }
}

fn by_id<S: LinearState>(
    states: Vec<S>,
    role: &str,
) -> Result<BTreeMap<UniqueId, S>, ContractViolation> {
    let mut indexed = BTreeMap::new();
    for state in states {
        let id = state.linear_id();
        if indexed.insert(id, state).is_some() {
            let rule = format!("two {role} must not share the linear id {id}");
            return Err(ContractViolation::new(rule));
        }
    }
    Ok(indexed)
}

/// Returns whether `text` is a valid external ID. The vault indexes only those.
pub fn is_external_id(text: &str) -> bool {
    text.len() <= MAX_EXTERNAL_ID_BYTES && !text.chars().any(char::is_control)
}

impl MappedSchema {
    /// Creates the schema that indexes states of type `S` by linear ID and by external ID. `name`
    /// names the schema and its table, and starts with the application's name, as in `iou_linear`.
    pub fn linear<S: LinearState + 'static>(name: &'static str) -> Self {
        let columns = vec![
            Column::required(LINEAR_ID_COLUMN, ColumnKind::Text),
            Column::nullable(EXTERNAL_ID_COLUMN, ColumnKind::Text),
        ];
        let index = |name, column| SchemaChange::AddIndex { name, columns: vec![column] };
        let map = |state: &TransactionState| {
            let state = state.read::<S>().ok()?;
            // An invalid external ID must not hide the state from a query by linear ID.
            let external = state.external_id().filter(|id| is_external_id(id));
            Some(vec![state.linear_id().to_string().into(), external.into()])
        };
        Self {
            name,
            table: name,
            versions: vec![
                SchemaChange::AddTable { columns },
                index("by_id", LINEAR_ID_COLUMN),
                index("by_external_id", EXTERNAL_ID_COLUMN),
            ],
            state_types: vec![S::TYPE],
            map: Mapper::new(map),
        }
    }
}
