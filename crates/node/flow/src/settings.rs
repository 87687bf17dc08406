//! The section `apps.quorate` of `node.conf`, which says what the node accepts from its peers.

use std::collections::{BTreeMap, BTreeSet};

use quorate_identity::{Party, X500Name};
use quorate_ledger::contract_policy::PLATFORM_APP;
use serde::Deserialize;

use crate::error::FlowError;

/// The section `apps.quorate` of `node.conf`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Settings {
    /// The notaries under which peers may put this node's states. Without the list, a new state may
    /// have any notary, and no peer can change it.
    pub accepted_notaries: Option<BTreeSet<X500Name>>,
    /// The issuers whose tokens the node accepts, by the name of the tokens' application.
    #[serde(default)]
    accepted_issuers: BTreeMap<String, BTreeSet<X500Name>>,
}

impl Settings {
    /// Reads the section from the settings of all applications.
    pub fn read(all: &BTreeMap<String, serde_json::Value>) -> Result<Self, FlowError> {
        let settings = all.get(PLATFORM_APP).map_or(Ok(Self::default()), Self::deserialize);
        settings.map_err(|error| {
            FlowError::internal(format!("apps.{PLATFORM_APP} is invalid: {error}"))
        })
    }

    /// Fails unless the node `me` accepts the tokens of `app` from `issuer`, whose key the caller has
    /// compared with the network map.
    pub fn check_issuer(
        &self,
        me: &Party,
        dev_mode: bool,
        app: &str,
        issuer: &Party,
    ) -> Result<(), FlowError> {
        let listed = self.accepted_issuers.get(app);
        if issuer == me || listed.map_or(dev_mode, |it| it.contains(&issuer.name)) {
            return Ok(());
        }
        let refusal = FlowError::failed(format!(
            "'{me}' does not accept tokens issued by '{issuer}'; its operator can add the issuer to \
             apps.{PLATFORM_APP}.acceptedIssuers.{app}"
        ));
        Err(refusal.with_code("quorate.IssuerNotAccepted"))
    }
}
