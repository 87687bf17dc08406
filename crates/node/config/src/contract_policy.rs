//! Decodes lists of trusted and retired contracts, from `node.conf` or for the network parameters.

use std::path::Path;

use quorate_ledger::contract_policy::{ContractPolicy, Retirement, TrustedCode};
use quorate_runtime::config::{ConfigError, OnUnknownKeys, Report, Section};
use quorate_runtime::hocon;
use quorate_runtime::tasks::error_chain;

/// Reads a HOCON file with the keys `trusted` and `retired`, as in the `cordapps` section.
///
/// # Errors
/// Returns all problems of the file, including unknown keys.
pub fn read_contract_policy(path: &Path) -> Result<ContractPolicy, ConfigError> {
    let report = Report::new(OnUnknownKeys::Fail);
    let tree = hocon::parse_file(path, &Default::default());
    let section = Section::root(tree.as_ref().ok(), &report);
    if let Err(error) = &tree {
        section.report_problem("--contracts", error_chain(error));
    }
    let policy = decode(&section);
    section.finish();
    report.finish()?;
    Ok(policy)
}

pub(crate) fn decode(section: &Section<'_>) -> ContractPolicy {
    let mut policy = ContractPolicy::default();
    let trusted = section.section("trusted");
    for (app, _) in trusted.unknown_members() {
        let entry = trusted.section(app);
        let code = TrustedCode {
            codes: entry.parsed_list("codes").into_iter().collect(),
            signers: entry.parsed_list("signers").into_iter().collect(),
        };
        policy.trusted.insert(app.clone(), code);
    }
    for entry in section.sections("retired") {
        let code = entry.required("code", "use the code hash that `quorate app inspect` prints");
        let upgrade_deadline = entry.parsed("upgradeDeadline");
        let refuse_history = entry.boolean_or("refuseHistory", false);
        policy.retired.extend(code.map(|code| Retirement {
            code,
            upgrade_deadline,
            refuse_history,
        }));
    }
    if let Err(error) = policy.validate() {
        section.report_problem("trusted", error.to_string());
    }
    policy
}
