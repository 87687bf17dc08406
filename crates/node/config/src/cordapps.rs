//! The `cordapps` section, which controls the loading of application packages.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_flow::Grants;
use quorate_identity::SecureHash;
use quorate_ledger::contract_policy::{ContractPolicy, PLATFORM_APP, is_valid_app_name};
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
    /// The fingerprints of the keys that may sign the packages of each application.
    pub signers: BTreeMap<String, BTreeSet<SecureHash>>,
    /// What the packages of each application may do beyond using its own states.
    pub grants: BTreeMap<String, Grants>,
}

pub(crate) fn decode(root: &Section<'_>) -> CordappsConfiguration {
    let section = root.section("cordapps");
    CordappsConfiguration {
        contracts: super::contract_policy::decode(&section),
        signers: by_app(&section.section("signers"), |signers, app| {
            signers.parsed_list(app).into_iter().collect()
        }),
        grants: by_app(&section.section("grants"), |all, app| grants(&all.section(app))),
        replace_built_in: section.texts("replaceBuiltIn"),
        poll_interval: section.duration_or(
            "pollInterval",
            "milliseconds",
            Duration::from_secs(1),
            Duration::from_millis(50)..=Duration::from_secs(3600),
        ),
    }
}

/// Decodes a section whose keys are the names of packaged applications.
fn by_app<T>(section: &Section<'_>, decode: fn(&Section<'_>, &str) -> T) -> BTreeMap<String, T> {
    let mut decoded = BTreeMap::new();
    for (app, _) in section.unknown_members() {
        if !is_valid_app_name(app) {
            let reason =
                "no package can have this name; use the one that `quorate app inspect` shows";
            section.report_problem(app, reason);
        }
        decoded.insert(app.clone(), decode(section, app));
    }
    decoded
}

fn grants(section: &Section<'_>) -> Grants {
    let apps = |key| {
        let names = BTreeSet::from_iter(section.texts(key));
        for name in &names {
            // A Boolean is an easy mistake next to `signTearOffs`.
            if ["", "true", "false", PLATFORM_APP].contains(&name.as_str())
                || name.contains(['.', '*'])
            {
                let reason = format!("'{name}' cannot be granted; list applications, as in [cash]");
                section.report_problem(key, reason);
            }
        }
        names
    };
    Grants {
        read: apps("read"),
        sign: apps("sign"),
        sign_tear_offs: section.boolean_or("signTearOffs", false),
        attachments: section.boolean_or("attachments", false),
        fresh_keys: section.boolean_or("freshKeys", false),
    }
}
