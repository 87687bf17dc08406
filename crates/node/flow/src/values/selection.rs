//! The request and the result of [`Context::select_states`](crate::Context::select_states).

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_ledger::vault::Criteria;
use quorate_ledger::{StateAndRef, StateRef};
use serde::{Deserialize, Serialize};

use super::borsh_base64;
use crate::ids::FlowId;

/// A request to soft-lock fungible states, such as coins, that together cover an amount.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SelectionRequest {
    /// The criteria, in order of preference. All selected states match the same one of them.
    pub alternatives: Vec<Criteria>,
    /// The name of the application schema whose table has the column to sum.
    pub schema: String,
    /// The name of the `BigInt` column to sum.
    pub column: String,
    /// The minimum sum of the column over the selected states.
    pub at_least: i64,
    /// The maximum number of states to select. The node selects at most 20,000.
    pub max_states: u32,
    /// Whether to wait, up to the node's `softLockTimeout`, if the amount exists but other flows
    /// have locked it.
    ///
    /// Pass false if this flow holds locks that other flows may wait for. Two such flows could
    /// otherwise block each other until the timeout.
    pub wait: bool,
}

/// The result of a [`SelectionRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
pub enum Selection {
    /// The amount is covered.
    Locked(Selected),
    /// Nothing was locked. Holds one entry for each of the request's alternatives, in their order.
    /// The entries reveal the vault's balance, so do not send them to a counterparty.
    Insufficient(Vec<Shortage>),
}

/// The states that a selection has soft-locked, with advice on splitting and merging states.
#[derive(
    Debug, Clone, Default, PartialEq, Serialize, Deserialize, BorshSerialize, BorshDeserialize,
)]
pub struct Selected {
    /// The locked states, oldest first.
    #[serde(with = "borsh_base64")]
    pub states: Vec<StateAndRef>,
    /// The number of additional states into which the flow should split its change, because other
    /// flows are waiting for states. Zero without contention.
    pub extra_change: u32,
    /// Small states that the flow should merge. They match the same criteria and are not locked.
    /// Together they are worth at most a tenth of the requested amount. Usually empty.
    pub dust: Vec<StateRef>,
}

/// The unconsumed states that matched one alternative of a failed selection. Amounts are in the
/// unit of the summed column, and saturate at `i64::MAX`.
#[derive(
    Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, BorshSerialize, BorshDeserialize,
)]
pub struct Shortage {
    /// The sum of all unlocked states.
    pub available: i64,
    /// The largest amount that one request can select: the sum of the `max_states` largest unlocked
    /// states that are not [avoided](crate::Context::avoid_states).
    pub selectable: i64,
    /// The sum of the states that other flows have locked.
    pub locked: i64,
    /// Some of the flows that hold those locks, in descending order of their locked amounts.
    pub holders: Vec<FlowId>,
    /// The number of flows that hold those locks, including any that `holders` omits.
    pub holder_count: usize,
    /// Whether further states match but have a retired contract. They are never selected, and the
    /// sums omit them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_retired: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::{HostRequest, Reply, Request};

    #[test]
    fn fingerprint_and_replies_are_stable() {
        let request = Request::Host(HostRequest::Select(SelectionRequest {
            alternatives: vec![Criteria::All],
            schema: "cash".into(),
            column: "amount".into(),
            at_least: 7,
            max_states: 5,
            wait: true,
        }));
        assert_eq!(format!("{:016x}", request.tag()), "9514e912d0534910");
        let encode = |selection| serde_json::to_string(&Reply::Selection(selection)).unwrap();
        assert_eq!(
            encode(Selection::Locked(Selected::default())),
            r#"{"Selection":{"Locked":{"states":"AAAAAA==","extra_change":0,"dust":[]}}}"#
        );
        assert_eq!(
            encode(Selection::Insufficient(vec![Shortage::default()])),
            concat!(
                r#"{"Selection":{"Insufficient":[{"available":0,"selectable":0,"locked":0,"#,
                r#""holders":[],"holder_count":0}]}}"#
            )
        );
    }
}
