//! Describes states for the operator, by type and amount.

use std::fmt;

use quorate_flow::Holding;
use quorate_ledger::{TransactionState, WireTransaction};
use quorate_node::{OfflineNode, restore};
use serde::{Deserialize, Serialize};

/// The maximum number of kinds that are summed. States of further kinds are only counted.
const MAX_KINDS: usize = 1_000;

/// The maximum length of a text that another member can influence, in characters.
const MAX_TEXT_CHARS: usize = 1_000;

/// The number and the amount of states, for each type, unit and issuer.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct StateTotals {
    /// Sorted by kind.
    kinds: Vec<(Kind, (u64, i128))>,
    others: u64,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Kind {
    is_observed: bool,
    state_type: String,
    /// For a fungible state, its unit with the issuer, and the number of decimal places.
    asset: Option<(String, u8)>,
}

impl StateTotals {
    /// Returns whether there are no states.
    pub fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }

    /// Describes each kind, such as `2 state(s) of type cash.Cash.State: 10.00 GBP issued by …`.
    pub fn lines(&self) -> Vec<String> {
        let describe = |(kind, (count, quantity)): &(Kind, (u64, i128))| {
            let observed = if kind.is_observed { " observed" } else { "" };
            let mut line = format!("{count}{observed} state(s) of type {}", kind.state_type);
            if let Some((unit, decimals)) = &kind.asset {
                line += &format!(": {} {unit}", Holding::format_quantity(*quantity, *decimals));
            }
            printable(&line)
        };
        let others = (self.others > 0).then(|| format!("{} state(s) of other kinds", self.others));
        self.kinds.iter().map(describe).chain(others).collect()
    }

    pub(super) fn add(&mut self, node: &OfflineNode, state: &TransactionState) {
        let is_observed = !restore::relevance(node).is_relevant(&state.participants);
        self.add_as(node, state, is_observed);
    }

    /// Like [`Self::add`], but does not mark other parties' states as observed.
    pub(super) fn add_as_own(&mut self, node: &OfflineNode, state: &TransactionState) {
        self.add_as(node, state, false);
    }

    fn add_as(&mut self, node: &OfflineNode, state: &TransactionState, is_observed: bool) {
        let holding = node.prepared.applications().read_holding(state);
        let kind = Kind {
            is_observed,
            state_type: state.state_type.clone(),
            asset: holding.as_ref().map(|it| (describe_unit(node, it), it.decimals)),
        };
        let index = match self.kinds.binary_search_by(|(other, _)| other.cmp(&kind)) {
            Ok(index) => index,
            Err(_) if self.kinds.len() >= MAX_KINDS => {
                self.others += 1;
                return;
            }
            Err(index) => {
                self.kinds.insert(index, (kind, (0, 0)));
                index
            }
        };
        let (count, quantity) = &mut self.kinds[index].1;
        *count += 1;
        *quantity += holding.map_or(0, |it| i128::from(it.quantity));
    }
}

impl fmt::Display for StateTotals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&printable(&self.lines().join(" and ")))
    }
}

/// Names the issuer by its key, because the name in a state may be forged.
fn describe_unit(node: &OfflineNode, holding: &Holding) -> String {
    let unit = &holding.unit;
    let Some(key) = &holding.issuer else {
        return unit.clone();
    };
    match node.prepared.network.borrow().parties().find(|it| it.owning_key == *key) {
        Some(issuer) => format!("{unit} issued by {}", issuer.name),
        None => format!("{unit} issued by the unknown key {key}"),
    }
}

/// Returns the outputs of a transaction in which this node participates.
pub(super) fn own_outputs<'a>(
    node: &OfflineNode,
    wire: &'a WireTransaction,
) -> Vec<&'a TransactionState> {
    let relevance = restore::relevance(node);
    wire.outputs().iter().filter(|it| relevance.is_relevant(&it.participants)).collect()
}

/// Describes what a transaction would give this node, followed by the `reason` why it does not.
pub(super) fn describe_refusal(node: &OfflineNode, wire: &WireTransaction, reason: &str) -> String {
    let mut totals = StateTotals::default();
    for state in own_outputs(node, wire) {
        totals.add(node, state);
    }
    match totals.is_empty() {
        true => printable(reason),
        false => format!("{totals} ({})", printable(reason)),
    }
}

fn printable(text: &str) -> String {
    let mut short = String::from_iter(text.chars().take(MAX_TEXT_CHARS));
    if short.len() < text.len() {
        short.push('…');
    }
    short.replace(char::is_control, " ")
}
