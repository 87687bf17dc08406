//! Standard building blocks for application flows: exchanging a transaction with its backchain,
//! collecting signatures, two-phase finality, notarisation and exchanging identities.
//!
//! These are functions and not [`Flow`]s. A flow calls one with its own sessions, and the responder
//! calls the counterpart.
//!
//! | initiator | responder |
//! |---|---|
//! | [`send_transaction`] | [`receive_transaction`] |
//! | [`send_states`] | [`receive_states`] |
//! | [`collect_signatures`] | [`sign_transaction`], [`sign_transaction_if`], [`sign_transaction_as`] |
//! | [`finalise`] | [`receive_finality`], [`receive_finality_if`] |
//! | [`notarise`] | the notary service |
//! | [`send_identities`] | [`receive_identities`] |
//!
//! [`StandardApp`] is installed on every node. It provides accounts, key links, notary changes, contract upgrades, the
//! system flows and the responder of a validating notary.
//!
//! A package can use the functions in the table, [`parties_of`], and the flows [`ChangeNotary`], [`ShareKey`] and
//! [`UpgradeContract`]. The other functions and flows exist only in a native build.

mod accounts;
mod backchain;
mod cancellation;
mod consent;
mod contract_upgrade;
mod delivery;
mod finality;
mod identities;
mod key_links;
mod notarise;
mod notary_change;
mod notary_check;
mod portable;
mod recovery;
mod self_check;
mod signatures;
mod signer;
mod states;

use std::sync::Arc;

use quorate_ledger::Contract;
use quorate_ledger::account::{Account, AccountContract};
use quorate_ledger::fresh_key::KeyLink;

use crate::api::Flow;
use crate::commit::Delivery;
use crate::error::FlowError;
use crate::recovered::{Consent, Recovered};
use crate::registry::{App, FlowRegistry};
use crate::settings::Settings;
use crate::state_types::StateType;

pub use accounts::{CreateAccount, ListAccounts, ShareAccount};
pub use backchain::{receive_transaction, send_transaction};
pub use finality::{finalise, receive_finality, receive_finality_if};
pub use identities::{receive_identities, send_identities};
pub use notarise::notarise;
pub use notary_check::{CheckNotary, NotaryCheckResult};
pub use portable::{
    ChangeNotary, ReceivedTransaction, ShareKey, UpgradeContract, UpgradeResult, parties_of,
};
pub use recovery::{FinalityOutcome, RecoverFinality, RecoveryResult};
pub use self_check::SelfCheck;
pub use signatures::collect_signatures;
pub use signer::{ResolvedTransaction, sign_transaction, sign_transaction_as, sign_transaction_if};
pub use states::{receive_states, send_states};

// Only the node uses these.
#[doc(hidden)]
pub use {
    backchain::{
        AncestorWalk, MAX_DEPENDENCIES, MAX_DEPENDENCY_BYTES, dependencies_of, is_entitled,
        topological_sort,
    },
    contract_upgrade::{CONTRACT_UPGRADE, UpgradeRequest},
    identities::{MAX_INTRODUCED, NODE_INFOS, NodeInfoRequest},
    notarise::copies::{COPYING, KEEP_COPY, late_copy},
    notarise::{KEY_SUCCESSIONS, MISSING_SIGNATURES, NOTARISE, VALIDATING_NOTARISE},
    signatures::sign_offer,
};

/// Returns true if `flow` names one of the node's system flows (health checks and finality
/// recovery). They have a separate limit on concurrent flows, so they run even under overload.
#[doc(hidden)]
pub fn is_system(flow: &str) -> bool {
    [SelfCheck::NAME, RecoverFinality::NAME, CheckNotary::NAME].contains(&flow)
}

/// The built-in application that is installed on every node.
pub struct StandardApp;

impl App for StandardApp {
    fn name(&self) -> &str {
        "quorate"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(notary_check::ProbeContract), Arc::new(AccountContract)]
    }

    fn states(&self) -> Vec<StateType> {
        vec![
            StateType::of::<Account>().with_table(Account::schema()),
            StateType::of::<KeyLink>().with_table(KeyLink::schema()),
        ]
    }

    /// Only its host can have signed the creation of an account or a key link.
    fn check_recovered(&self, recovered: Recovered<'_>) -> Result<Consent, FlowError> {
        match recovered.transaction.outputs() {
            [output] if output.is::<Account>() || output.is::<KeyLink>() => Ok(Consent::default()),
            _ => {
                Err(FlowError::failed("the transaction creates neither an account nor a key link"))
            }
        }
    }

    fn check_settings(&self, settings: &serde_json::Value) -> Result<(), serde_json::Error> {
        <Settings as serde::Deserialize>::deserialize(settings).map(drop)
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry
            .flow_with_schema::<ChangeNotary>()
            .flow_with_schema::<UpgradeContract>()
            .flow_with_schema::<SelfCheck>()
            .flow_with_schema::<RecoverFinality>()
            .flow_with_schema::<CheckNotary>()
            .flow_with_schema::<CreateAccount>()
            .flow_with_schema::<ShareAccount>()
            .flow_with_schema::<ListAccounts>()
            .flow_with_schema::<ShareKey>()
            .flow::<Delivery>()
            .responder::<key_links::ReceiveKeyLink>()
            .responder::<accounts::ReceiveAccount>()
            .responder::<self_check::Echo>()
            .responder::<notary_change::ChangeNotaryResponder>()
            .responder::<contract_upgrade::UpgradeContractResponder>()
            .responder::<notarise::copies::KeepCopy>()
            .responder::<notarise::ValidatingNotarise>();
    }
}
