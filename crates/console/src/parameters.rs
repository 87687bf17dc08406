//! Describes network parameters, for the consoles of nodes and of the network services.

use quorate_identity::Party;
use quorate_ledger::network::NetworkParameters;

use crate::format;

/// One difference between the current and the proposed parameters.
pub(crate) struct Change {
    pub(crate) name: String,
    pub(crate) current: String,
    pub(crate) proposed: String,
}

/// Returns the name and value of each parameter, apart from the notaries.
pub(crate) fn settings(parameters: &NetworkParameters) -> Vec<(String, String)> {
    // No `..`, so that a new parameter cannot be missing from the differences.
    let NetworkParameters {
        minimum_platform_version,
        max_message_size,
        max_transaction_size,
        epoch,
        event_horizon_days,
        modified_time: _,
        notaries: _,
        former_notaries: _,
        contracts,
    } = parameters;
    let settings = [
        ("Epoch", epoch.to_string()),
        ("Minimum platform version", minimum_platform_version.to_string()),
        ("Maximum message size", exact_size(*max_message_size)),
        ("Maximum transaction size", exact_size(*max_transaction_size)),
        ("Event horizon", format::count(event_horizon_days, "day")),
    ];
    let settings = settings.map(|(name, value)| (name.to_owned(), value));
    let contracts = contracts.describe().into_iter();
    let contracts = contracts.map(|entry| (entry, "yes".to_owned()));
    settings.into_iter().chain(contracts).collect()
}

/// Different sizes never give the same text, because a change of a parameter is found by its text.
fn exact_size(bytes: u64) -> String {
    let unit = 1 << (bytes.max(1).ilog2() / 10 * 10);
    match bytes.is_multiple_of(unit) {
        true => format::bytes(bytes),
        false => format!("{} ({})", format::bytes(bytes), format::count(bytes, "byte")),
    }
}

/// Returns each current and former notary with its status.
pub(crate) fn notaries(parameters: &NetworkParameters) -> Vec<(&Party, String)> {
    let current = parameters.notaries.iter().enumerate().map(|(index, notary)| {
        let kind = if notary.validating { "validating" } else { "non-validating" };
        let default = if index == 0 { ", default" } else { "" };
        (&notary.identity, format!("{kind}{default}"))
    });
    let former = parameters.former_notaries.iter().map(|former| {
        let status = match &former.successor {
            Some(successor) => format!("former notary, succeeded by {}", successor.name),
            None => "former notary without a successor".to_owned(),
        };
        (&former.identity, status)
    });
    current.chain(former).collect()
}

pub(crate) fn changes(current: &NetworkParameters, proposed: &NetworkParameters) -> Vec<Change> {
    let [current, proposed] = [current, proposed].map(|parameters| {
        let mut rows = settings(parameters);
        for (party, status) in notaries(parameters) {
            let key = party.owning_key.to_string_short();
            rows.push((format!("Notary {} (key {key})", party.name), status));
        }
        rows
    });
    let value = |rows: &[(String, String)], name: &str| {
        let row = rows.iter().find(|row| row.0 == name);
        row.map_or("not trusted".to_owned(), |row| row.1.clone())
    };
    let added = proposed.iter().filter(|new| current.iter().all(|old| old.0 != new.0));
    let rows = current.iter().chain(added).map(|(name, _)| Change {
        name: name.clone(),
        current: value(&current, name),
        proposed: value(&proposed, name),
    });
    rows.filter(|row| row.current != row.proposed).collect()
}
