//! The `cordapps` section, which controls the loading of application packages.

use std::time::Duration;

use quorate_ledger::contract_policy::ContractPolicy;
use quorate_runtime::config::Section;

/// The settings for application packages.
#[derive(Debug, Clone)]
pub struct CordappsConfiguration {
    /// The applications in the binary whose names a package may take over.
    pub replace_built_in: Vec<String>,
    /// How often an active instance polls the `cordapps` directory.
    pub poll_interval: Duration,
    /// The contract code that the operator trusts without installing it, or has retired.
    pub contracts: ContractPolicy,
}

pub(crate) fn decode(root: &Section<'_>) -> CordappsConfiguration {
    let section = root.section("cordapps");
    CordappsConfiguration {
        contracts: super::contract_policy::decode(&section),
        replace_built_in: section.texts("replaceBuiltIn"),
        poll_interval: section.duration_or(
            "pollInterval",
            "milliseconds",
            Duration::from_secs(1),
            Duration::from_millis(50)..=Duration::from_secs(3600),
        ),
    }
}
