//! The contracts of installed applications.

use std::collections::BTreeMap;
use std::error::Error;

use quorate_flow::App;
use quorate_identity::SecureHash;
use quorate_ledger::network::{KeySuccessions, NetworkParameters};
use quorate_ledger::verifier::{InstalledContracts, Rules};

#[derive(Clone, Default)]
pub(crate) struct Contracts {
    /// All versions.
    pub(crate) installed: InstalledContracts,
    /// The code for new states, by contract name.
    pub(crate) latest: BTreeMap<String, SecureHash>,
}

impl Contracts {
    pub(crate) fn install(&mut self, app: &dyn App) {
        let contracts = app.contracts();
        self.latest.extend(contracts.iter().map(|it| (it.name().to_owned(), it.code())));
        self.installed.add_app(contracts, app.package().is_some());
    }

    /// Returns the rules of a node with these contracts, whose operator has retired none.
    pub(crate) fn rules<'a>(
        &'a self,
        parameters: &'a NetworkParameters,
        key_successions: &'a KeySuccessions,
    ) -> Rules<'a> {
        Rules { parameters, key_successions, retired: &[], contracts: &self.installed }
    }
}

/// Formats an error and its sources.
pub(crate) fn error_chain(error: &dyn Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {}", error_chain(source)),
        None => error.to_string(),
    }
}
