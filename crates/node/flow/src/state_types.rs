//! How an application registers its state types. See [`App::states`](crate::App::states).

use std::marker::PhantomData;

use quorate_ledger::schema::MappedSchema;
use quorate_ledger::{ContractState, LinearState, SchedulableState, TransactionState};

use crate::holding::Holding;

/// What the node needs to know about one state type: how to show it, and its tables. Create it with
/// [`state_type!`](crate::state_type).
pub struct StateType {
    pub(crate) schemas: Vec<MappedSchema>,
    pub(crate) read: fn(&TransactionState) -> Option<serde_json::Value>,
    pub(crate) read_holding: fn(&TransactionState) -> Option<Holding>,
}

impl StateType {
    /// Describes `S` without any table. Unlike [`state_type!`](crate::state_type), it works in generic
    /// code.
    pub fn of<S: ContractState>() -> Self {
        Self {
            schemas: Vec::new(),
            read: |state| {
                serde_json::to_value(state.is::<S>().then(|| state.read::<S>().ok())??).ok()
            },
            read_holding: |_| None,
        }
    }

    /// Adds a table by whose columns the states can be queried.
    #[must_use]
    pub fn with_table(mut self, schema: MappedSchema) -> Self {
        self.schemas.push(schema);
        self
    }

    /// Makes the node report the states as balances. `read` returns `None` for any other state.
    ///
    /// The node sums the amounts in a [`SelectionIndex`](quorate_ledger::schema::SelectionIndex) and
    /// reads only one state of each sum, so the index's pool and subpool columns must determine all
    /// fields of the holding except its quantity.
    #[must_use]
    pub fn with_holding(mut self, read: fn(&TransactionState) -> Option<Holding>) -> Self {
        self.read_holding = read;
        self
    }
}

/// Describes a state type for [`App::states`](crate::App::states), with the tables that its traits need.
///
/// `state_type!(Iou, "iou")` adds the table `iou_linear` if `Iou` is a [`LinearState`], and
/// `iou_scheduled` if it is a [`SchedulableState`]. The prefix must be the application's name, or start
/// with that and `_`. Each state type needs a prefix of its own, which must never change.
#[macro_export]
macro_rules! state_type {
    ($state:ty, $prefix:literal) => {{
        #[allow(unused_imports)]
        use $crate::state_tables::NoTable as _;
        let tables = $crate::state_tables::Tables::<$state>(::std::marker::PhantomData);
        [
            tables.linear(concat!($prefix, "_linear")),
            tables.scheduled(concat!($prefix, "_scheduled")),
        ]
        .into_iter()
        .flatten()
        .fold($crate::StateType::of::<$state>(), $crate::StateType::with_table)
    }};
}

/// Lets the macro find out which traits a type has. Rust prefers an inherent method, which exists only
/// if its bound holds, to a trait's method of the same name.
#[doc(hidden)]
pub mod state_tables {
    use super::{LinearState, MappedSchema, PhantomData, SchedulableState};

    pub struct Tables<S>(pub PhantomData<S>);

    impl<S: LinearState + 'static> Tables<S> {
        pub fn linear(&self, name: &'static str) -> Option<MappedSchema> {
            Some(MappedSchema::linear::<S>(name))
        }
    }

    impl<S: SchedulableState + 'static> Tables<S> {
        pub fn scheduled(&self, name: &'static str) -> Option<MappedSchema> {
            Some(MappedSchema::scheduled::<S>(name))
        }
    }

    pub trait NoTable {
        fn linear(&self, _: &'static str) -> Option<MappedSchema> {
            None
        }

        fn scheduled(&self, _: &'static str) -> Option<MappedSchema> {
            None
        }
    }

    impl<S> NoTable for Tables<S> {}
}
