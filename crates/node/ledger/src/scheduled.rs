//! Scheduled states, which make their participants' nodes start a flow at a given time.
//!
//! The time and the flow reach the node as two columns of an ordinary [`MappedSchema`]. Start with
//! [`SchedulableState`].

use crate::{
    schema::{
        Column, ColumnKind, ColumnValue, MappedSchema, Mapper, SchemaChange, TableDescription,
    },
    state::{ContractState, TransactionState, check_type_name},
    time::Timestamp,
};

/// The integer column of an application's table that holds the due time, in microseconds.
pub const DUE_AT_COLUMN: &str = "quorate_due_at";
/// The text column of an application's table that holds the name of the flow to start.
pub const FLOW_COLUMN: &str = "quorate_flow";

/// A state that starts a flow when it is due, like Corda's `SchedulableState`. Register it with
/// `state_type!`, which adds [`MappedSchema::scheduled`].
///
/// The node of every participant starts the flow once per state, unless it has recorded the state
/// as consumed by then. If the flow fails, the node starts it again with backoff while the state is
/// unconsumed. To repeat an activity, replace the state with a later one.
pub trait SchedulableState: ContractState {
    /// The name of the flow, which must belong to the same application as the state. Its only
    /// argument is the field `state`, a [`StateRef`](crate::StateRef).
    const FLOW: &'static str;

    /// Returns the earliest time at which the flow starts, or `None` if this state starts none.
    fn due_at(&self) -> Option<Timestamp>;
}

/// The flow start that a state requests.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Schedule {
    /// The earliest time at which the flow starts.
    pub due_at: Timestamp,
    /// The name of the flow.
    pub flow: String,
}

impl Schedule {
    /// Reads the schedule in the `row` to which `state` was mapped. Returns `None` if the row has
    /// none, or if the flow, the state type and the contract do not belong to one application.
    pub fn from_row(
        table: &TableDescription,
        row: &[ColumnValue],
        state: &TransactionState,
    ) -> Option<Self> {
        let value = |name| row.get(table.columns.iter().position(|it| it.name == name)?);
        let (ColumnValue::BigInt(micros), ColumnValue::Text(flow)) =
            (value(DUE_AT_COLUMN)?, value(FLOW_COLUMN)?)
        else {
            return None;
        };
        check_type_name("flow", flow).ok()?;
        let app = &flow[..=flow.find('.')?];
        let is_own = state.state_type.starts_with(app) && state.contract.name.starts_with(app);
        is_own.then(|| Self { due_at: Timestamp::from_micros(*micros), flow: flow.clone() })
    }
}

impl MappedSchema {
    /// Creates the schema that schedules the flows of states of type `S`. `name` names the schema
    /// and its table, and starts with the application's name, as in `iou_scheduled`.
    pub fn scheduled<S: SchedulableState + 'static>(name: &'static str) -> Self {
        let columns = vec![
            Column::required(DUE_AT_COLUMN, ColumnKind::BigInt),
            Column::required(FLOW_COLUMN, ColumnKind::Text),
        ];
        let map = |state: &TransactionState| {
            let due_at = state.read::<S>().ok()?.due_at()?;
            Some(vec![due_at.as_micros().into(), S::FLOW.into()])
        };
        Self {
            name,
            table: name,
            versions: vec![SchemaChange::AddTable { columns }],
            state_types: vec![S::TYPE],
            map: Mapper::new(map),
        }
    }
}
