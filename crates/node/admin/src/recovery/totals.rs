//! Describes states for the operator, by type and amount.

use std::collections::BTreeMap;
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
        let (kind, quantity) = classify(node, state);
        self.add_kind(Kind { is_observed, ..kind }, 1, quantity);
    }

    /// Adds what a transaction has created.
    pub(super) fn add_creation(&mut self, creation: Creation) {
        for (kind, (count, quantity)) in creation.kinds {
            if kind.asset.is_none() || quantity > 0 {
                self.add_kind(kind, count, quantity);
            }
        }
    }

    fn add_kind(&mut self, kind: Kind, count: u64, quantity: i128) {
        let index = match self.kinds.binary_search_by(|(other, _)| other.cmp(&kind)) {
            Ok(index) => index,
            Err(_) if self.kinds.len() >= MAX_KINDS => {
                self.others += count;
                return;
            }
            Err(index) => {
                self.kinds.insert(index, (kind, (0, 0)));
                index
            }
        };
        let total = &mut self.kinds[index].1;
        total.0 += count;
        total.1 += quantity;
    }
}

/// What one transaction has created: the amount by which its outputs of each asset exceed its inputs,
/// and all its states that are not fungible. The commands do not matter, because only the contract
/// knows which of them issue.
#[derive(Default)]
pub(super) struct Creation {
    kinds: BTreeMap<Kind, (u64, i128)>,
    /// Whether an input was not found, and so was not subtracted.
    pub(super) lacks_inputs: bool,
}

impl Creation {
    pub(super) fn of(
        node: &OfflineNode,
        inputs: impl Iterator<Item = Option<TransactionState>>,
        outputs: &[TransactionState],
    ) -> Self {
        let inputs = Vec::from_iter(inputs.map(|state| Some(classify(node, &state?))));
        let lacks_inputs = inputs.contains(&None);
        let outputs = outputs.iter().map(|state| classify(node, state));
        Self { lacks_inputs, ..Self::net(inputs.into_iter().flatten(), outputs) }
    }

    fn net(
        inputs: impl IntoIterator<Item = (Kind, i128)>,
        outputs: impl IntoIterator<Item = (Kind, i128)>,
    ) -> Self {
        let mut creation = Self::default();
        for (kind, quantity) in outputs {
            let total = creation.kinds.entry(kind).or_default();
            total.0 += 1;
            total.1 += quantity;
        }
        for (kind, quantity) in inputs {
            creation.kinds.entry(kind).and_modify(|total| total.1 -= quantity);
        }
        creation
    }
}

/// Returns the kind of a state, and its quantity or 0.
fn classify(node: &OfflineNode, state: &TransactionState) -> (Kind, i128) {
    let holding = node.prepared.applications().read_holding(state);
    let kind = Kind {
        is_observed: false,
        state_type: state.state_type.clone(),
        asset: holding.as_ref().map(|it| (describe_unit(node, it), it.decimals)),
    };
    (kind, holding.map_or(0, |it| i128::from(it.quantity)))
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

#[cfg(test)]
mod tests {
    use super::*;

    fn state(unit: Option<&str>, quantity: i128) -> (Kind, i128) {
        let asset = unit.map(|unit| (unit.to_owned(), 0));
        (Kind { is_observed: false, state_type: "T".to_owned(), asset }, quantity)
    }

    #[test]
    fn creation_is_the_surplus_of_each_asset_and_every_other_output() {
        let inputs = [state(Some("GBP"), 10), state(Some("USD"), 10), state(None, 0)];
        let outputs = [
            state(Some("GBP"), 4),
            state(Some("GBP"), 6),
            state(Some("USD"), 17),
            state(Some("EUR"), 3),
            state(None, 0),
        ];
        let mut totals = StateTotals::default();
        totals.add_creation(Creation::net(inputs, outputs));
        // A redemption does not hide an issuance in another transaction.
        totals.add_creation(Creation::net([state(Some("USD"), 9)], [state(Some("USD"), 1)]));
        let expected =
            ["1 state(s) of type T", "1 state(s) of type T: 3 EUR", "1 state(s) of type T: 7 USD"];
        assert_eq!(totals.lines(), expected);
    }
}
