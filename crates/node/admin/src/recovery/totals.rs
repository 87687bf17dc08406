//! Describes states for the operator, by type and amount.

use std::collections::BTreeMap;
use std::fmt;

use quorate_flow::Holding;
use quorate_ledger::{TransactionState, WireTransaction};
use quorate_node::restore::RecoveryError;
use quorate_node::{OfflineNode, restore};
use quorate_storage::Tally;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The maximum length of a text that another member can influence, in characters.
const MAX_TEXT_CHARS: usize = 1_000;

/// The number and the amount of states, for each type, unit and issuer.
///
/// A thief or another member can invent any number of kinds, and a limit would let them hide the one
/// that matters. So the sums are in a temporary file. `Display` shows only the first few.
#[derive(Debug, Default)]
pub struct StateTotals {
    /// The keys are kinds in JSON.
    tally: Tally,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Kind {
    is_observed: bool,
    state_type: String,
    /// For a fungible state, its unit with the issuer, and the number of decimal places.
    asset: Option<(String, u8)>,
}

impl Kind {
    fn describe(&self, count: u64, quantity: i128) -> String {
        let observed = if self.is_observed { " observed" } else { "" };
        let mut line = format!("{count}{observed} state(s) of type {}", self.state_type);
        if let Some((unit, decimals)) = &self.asset {
            line += &format!(": {} {unit}", Holding::format_quantity(quantity, *decimals));
        }
        printable(&line)
    }
}

impl StateTotals {
    /// Returns whether there are no states.
    pub fn is_empty(&self) -> bool {
        self.tally.is_empty()
    }

    /// Describes every kind, such as `2 state(s) of type cash.Cash.State: 10.00 GBP issued by …`.
    /// An item is an error if the temporary file cannot be read.
    pub fn lines(&self) -> impl Iterator<Item = std::io::Result<String>> {
        self.tally.iter().map(|entry| {
            let (key, count, quantity) = entry?;
            Ok(serde_json::from_str::<Kind>(&key)?.describe(count, quantity))
        })
    }

    pub(super) fn add(
        &mut self,
        node: &OfflineNode,
        state: &TransactionState,
    ) -> Result<(), RecoveryError> {
        let is_observed = !restore::relevance(node).is_relevant(&state.participants);
        let (kind, quantity) = classify(node, state);
        self.add_kind(&Kind { is_observed, ..kind }, 1, quantity)
    }

    /// Like [`Self::add`], but does not mark other parties' states as observed.
    pub(super) fn add_as_own(
        &mut self,
        node: &OfflineNode,
        state: &TransactionState,
    ) -> Result<(), RecoveryError> {
        let (kind, quantity) = classify(node, state);
        self.add_kind(&kind, 1, quantity)
    }

    pub(super) fn add_sums(&mut self, sums: &Sums) -> Result<(), RecoveryError> {
        sums.0.iter().try_for_each(|(kind, total)| self.add_kind(kind, total.0, total.1))
    }

    fn add_kind(&mut self, kind: &Kind, count: u64, quantity: i128) -> Result<(), RecoveryError> {
        let key = serde_json::to_string(kind).expect("a kind serialises to JSON");
        self.tally.add(&key, count, quantity).map_err(RecoveryError::TemporaryDirectory)
    }
}

impl fmt::Display for StateTotals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines = self.lines().map(|line| line.unwrap_or_else(|error| format!("({error})")));
        let text = summarise(lines);
        f.write_str(&text)?;
        if text.ends_with('…') {
            f.write_str(" (SHORTENED: `quorate node recover --dry-run` lists every kind)")?;
        }
        Ok(())
    }
}

/// The count and the quantity of each kind, for transactions that are in memory anyway.
#[derive(Default)]
pub(super) struct Sums(BTreeMap<Kind, (u64, i128)>);

impl Sums {
    /// Adds what one transaction has created: the amount by which its outputs of each asset exceed its
    /// inputs, and all its states that are not fungible. The commands do not matter, because only the
    /// contract knows which of them issue.
    pub(super) fn add_creation(
        &mut self,
        node: &OfflineNode,
        inputs: impl Iterator<Item = TransactionState>,
        outputs: &[TransactionState],
    ) {
        let inputs = inputs.map(|state| classify(node, &state));
        self.add_surplus(inputs, outputs.iter().map(|state| classify(node, state)));
    }

    fn add_surplus(
        &mut self,
        inputs: impl IntoIterator<Item = (Kind, i128)>,
        outputs: impl IntoIterator<Item = (Kind, i128)>,
    ) {
        let mut net = Self::from_iter(outputs).0;
        for (kind, quantity) in inputs {
            net.entry(kind).and_modify(|total| total.1 -= quantity);
        }
        for (kind, (count, quantity)) in net {
            if kind.asset.is_none() || quantity > 0 {
                self.add(kind, count, quantity);
            }
        }
    }

    fn add(&mut self, kind: Kind, count: u64, quantity: i128) {
        let total = self.0.entry(kind).or_default();
        total.0 += count;
        total.1 += quantity;
    }
}

// JSON allows only strings as the keys of a map.
impl Serialize for Sums {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(&self.0)
    }
}

impl<'de> Deserialize<'de> for Sums {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self(Vec::deserialize(deserializer)?.into_iter().collect()))
    }
}

impl FromIterator<(Kind, i128)> for Sums {
    fn from_iter<I: IntoIterator<Item = (Kind, i128)>>(states: I) -> Self {
        let mut sums = Self::default();
        for (kind, quantity) in states {
            sums.add(kind, 1, quantity);
        }
        sums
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
    let sums = Sums::from_iter(own_outputs(node, wire).into_iter().map(|it| classify(node, it)));
    let lines = sums.0.iter().map(|(kind, total)| kind.describe(total.0, total.1));
    match sums.0.is_empty() {
        true => printable(reason),
        false => format!("{} ({})", summarise(lines), printable(reason)),
    }
}

/// Joins as many lines as fit in a short text, which ends with `…` if there are more.
fn summarise(lines: impl Iterator<Item = String>) -> String {
    let mut text = String::new();
    for line in lines {
        text += if text.is_empty() { "" } else { " and " };
        text += &line;
        if text.chars().count() > MAX_TEXT_CHARS {
            break;
        }
    }
    printable(&text)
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
        let mut sums = Sums::default();
        sums.add_surplus(inputs, outputs);
        // A redemption does not hide an issuance in another transaction.
        sums.add_surplus([state(Some("USD"), 9)], [state(Some("USD"), 1)]);
        let mut totals = StateTotals::default();
        let stored = serde_json::to_string(&sums).unwrap();
        totals.add_sums(&serde_json::from_str(&stored).unwrap()).unwrap();
        let expected =
            ["1 state(s) of type T: 3 EUR", "1 state(s) of type T: 7 USD", "1 state(s) of type T"];
        assert_eq!(Vec::from_iter(totals.lines().map(Result::unwrap)), expected);
    }
}
