//! Prepares parties, states and transaction summaries for display. Counterparties choose their
//! content, so every text and list has a limit.

use std::collections::BTreeMap;

use quorate_identity::{Party, PublicKey, X500Name};
use quorate_ledger::{StateRef, Timestamp, TxId};
use quorate_rpc::api::{TransactionDetails, TransactionStatus};
use quorate_rpc::{api, methods};
use serde::Deserialize;
use serde_json::Value;

use crate::format;
use crate::node::Session;

/// Maximum number of a state's fields that are shown.
const MAX_FIELDS: usize = 24;
/// Maximum lengths of a field's name and value, in characters.
const MAX_NAME_CHARS: usize = 40;
const MAX_VALUE_CHARS: usize = 300;
/// Maximum number of names in a list of signers or participants.
const MAX_LISTED_NAMES: usize = 8;
/// The number of characters that are shown of a key without a name.
const KEY_CHARS: usize = 20;

/// The names of the keys in the network map.
#[derive(Default)]
pub(super) struct Names {
    parties: BTreeMap<PublicKey, X500Name>,
    /// The number of parties that have each organisation name.
    organisations: BTreeMap<String, usize>,
}

impl Names {
    /// Reads the network map. If the user may not, keys are shown instead of names.
    pub(super) async fn load(session: &Session) -> Self {
        let nodes = session.call(methods::NetworkMapSnapshot {}).await;
        let identities = nodes.into_iter().flatten().flat_map(|it| it.legal_identities);
        Self::new(identities.map(|identity| identity.party))
    }

    fn new(parties: impl IntoIterator<Item = Party>) -> Self {
        let mut names = Self::default();
        for Party { name, owning_key } in parties {
            let organisation = name.organisation().to_owned();
            if names.parties.insert(owning_key, name).is_none() {
                *names.organisations.entry(organisation).or_default() += 1;
            }
        }
        names
    }

    pub(super) fn parties(&self) -> impl Iterator<Item = (&PublicKey, &X500Name)> {
        self.parties.iter()
    }

    pub(super) fn key_of(&self, name: &X500Name) -> Option<&PublicKey> {
        self.parties().find(|(_, known)| *known == name).map(|(key, _)| key)
    }

    /// Returns the organisation that owns `key`, or its legal name if that would be ambiguous. An
    /// account is shown with its host.
    pub(super) fn of(&self, key: &PublicKey) -> String {
        if let Some(id) = key.account() {
            return format!("account {} at {}", format::short_id(id), self.of(key.host()));
        }
        if key.is_fresh() {
            return format!("fresh key {}", format::short_id(key.hash()));
        }
        match self.parties.get(key) {
            Some(name) if self.organisations[name.organisation()] > 1 => name.to_string(),
            Some(name) => name.organisation().to_owned(),
            None => format::truncate(key, KEY_CHARS),
        }
    }

    /// A transaction can pair any name with any key, so a name needs the network map's confirmation.
    pub(super) fn of_party(&self, party: &Party) -> String {
        match self.parties.get(&party.owning_key) == Some(&party.name) {
            true => self.of(&party.owning_key),
            false => format!("{} (unverified name)", party.name),
        }
    }

    pub(super) fn list(&self, keys: &[PublicKey]) -> String {
        let mut names = Vec::from_iter(keys.iter().take(MAX_LISTED_NAMES).map(|key| self.of(key)));
        if keys.len() > names.len() {
            names.push(format!("{} more", keys.len() - names.len()));
        }
        names.join(", ")
    }

    /// Returns the names and values of a state's fields.
    pub(super) fn fields(&self, state: &api::State) -> Vec<(String, String)> {
        match &state.content {
            Some(content) => self.content_fields(content),
            None => {
                let size = format::count(state.data.len(), "byte");
                vec![("data".into(), format!("{size} that no installed application can decode"))]
            }
        }
    }

    fn content_fields(&self, content: &Value) -> Vec<(String, String)> {
        let Value::Object(members) = content else {
            return vec![("value".into(), self.value(content))];
        };
        let field = |(name, value)| (format::truncate(name, MAX_NAME_CHARS), self.value(value));
        let mut fields = Vec::from_iter(members.iter().take(MAX_FIELDS).map(field));
        if members.len() > MAX_FIELDS {
            let omitted = format::count(members.len() - MAX_FIELDS, "field");
            fields.push(("not shown".into(), omitted));
        }
        fields
    }

    fn value(&self, value: &Value) -> String {
        if let Some(text) = value.as_str() {
            let key = text.parse::<PublicKey>().ok();
            if let Some(key) =
                key.filter(|key| key.is_fresh() || self.parties.contains_key(key.host()))
            {
                return self.of(&key);
            }
            let text = format::truncate(text, MAX_VALUE_CHARS);
            return if is_amount(&text) { format::number(text) } else { text };
        }
        match Party::deserialize(value) {
            Ok(party) => self.of_party(&party),
            Err(_) => format::truncate(value, MAX_VALUE_CHARS),
        }
    }
}

/// Recognises a number that is followed by a currency code, such as `1250.00 USD`.
fn is_amount(text: &str) -> bool {
    text.split_once(' ').is_some_and(|(number, code)| {
        number.parse::<f64>().is_ok()
            && code.len() == 3
            && code.bytes().all(|byte| byte.is_ascii_uppercase())
    })
}

/// Returns the URL of a state, on the page of the transaction that produced it.
pub(super) fn state_url(StateRef { tx, index }: &StateRef) -> String {
    match index - index % TransactionDetails::PAGE_SIZE {
        0 => format!("transaction?id={tx}#output-{index}"),
        offset => format!("transaction?id={tx}&offset={offset}#output-{index}"),
    }
}

/// The text and the CSS tone of a transaction's status.
pub(super) struct Badge {
    pub(super) label: &'static str,
    pub(super) tone: &'static str,
}

impl From<TransactionStatus> for Badge {
    fn from(status: TransactionStatus) -> Self {
        let (label, tone) = match status {
            TransactionStatus::Final => ("Final", "ok"),
            TransactionStatus::InFlight => ("In flight", "warn"),
            TransactionStatus::Archived => ("Archived", "neutral"),
            TransactionStatus::Missing => ("Not stored", "bad"),
        };
        Self { label, tone }
    }
}

/// A transaction in a table or graph.
pub(super) struct Summary {
    pub(super) id: TxId,
    pub(super) status: Badge,
    pub(super) recorded_at: Option<Timestamp>,
    pub(super) commands: String,
    /// Descriptions of the outputs, such as `1,250.00 USD to PartyB` and `3 more`.
    pub(super) outputs: Vec<String>,
}

impl Summary {
    pub(super) fn new(summary: &api::TransactionSummary, names: &Names) -> Self {
        let mut outputs = Vec::new();
        if let Some(outline) = &summary.outline {
            for api::Holding { amount, unit, owner, .. } in &outline.holdings {
                outputs.push(format!("{} {unit} to {}", format::number(amount), names.of(owner)));
            }
            match (outline.output_count as usize).saturating_sub(outputs.len()) {
                all if outputs.is_empty() => outputs.push(format::count(all, "output")),
                0 => {}
                rest => outputs.push(format!("{} more", format::number(rest))),
            }
        }
        Self {
            id: summary.id,
            status: summary.status.into(),
            recorded_at: summary.recorded_at,
            commands: match (&summary.outline, summary.recorded_at) {
                (Some(outline), _) => outline.commands.join(", "),
                (None, Some(_)) => "Not loaded (size limit)".into(),
                (None, None) => "Not in the database".into(),
            },
            outputs,
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_identity::KeyPair;
    use serde_json::json;

    use super::*;

    fn party(organisation: &str, city: &str, seed: u8) -> Party {
        let key = KeyPair::ed25519_from_seed(&[seed; 32]).public().clone();
        Party::new(X500Name::new(organisation, city, "JP").unwrap(), key)
    }

    #[test]
    fn a_party_cannot_pose_as_another() {
        let bank = party("Bank", "Osaka", 1);
        let mint = party("Mint", "Osaka", 2);
        let names = Names::new([bank.clone(), mint.clone(), party("Mint", "Kyoto", 3)]);
        let shown = [bank, mint, party("Bank", "Osaka", 3)].map(|it| names.value(&json!(it)));
        let forged = "O=Bank, L=Osaka, C=JP (unverified name)";
        assert_eq!(shown, ["Bank", "O=Mint, L=Osaka, C=JP", forged]);
    }

    #[test]
    fn large_content_is_cut_off() {
        let long = "x".repeat(2_000);
        let content = (0..100).map(|number| (format!("{number}{long}"), json!([[long]])));
        let fields = Names::default().content_fields(&content.collect());
        assert_eq!(fields.last().unwrap().1, "76 fields");
        assert!(format!("{fields:?}").len() < 10_000);
    }
}
