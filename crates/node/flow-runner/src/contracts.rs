//! Supplies the [verifier](quorate_ledger::verifier) with contract code, and runs that code.
//!
//! Code runs if it is built in, installed, or trusted for its application's name by `node.conf` or
//! the network parameters. `modules` keeps the trusted modules that are not installed, and
//! [`transfer`] exchanges them with peers. The parameters are read for every verification, so a
//! flag day takes effect at once.
//!
//! Flows and ledger recovery run contracts only through this module. It compiles and stores a
//! peer's module only if that module is trusted.

mod modules;
mod runner;
pub mod transfer;

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_flow::standard::UpgradeRequest;
use quorate_flow::{FlowError, HostError, SideEffect};
use quorate_identity::{PublicKey, SecureHash, X500Name};
use quorate_ledger::contract_policy::ContractPolicy;
use quorate_ledger::verifier::{ContractRun, InstalledContracts, Rules, Verdict};
use quorate_ledger::{Contract, ContractRef, ContractRegistry, SignedTransaction};
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::peer_queries::PeerClient;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{Store, Writer};
use serde_json::Value;
use tokio::sync::watch;

use self::modules::{FetchedModules, ModuleError, Trust};
use self::runner::ContractRunner;
use super::applications::Applications;

/// The contracts that this node verifies transactions with.
pub struct Contracts {
    installed: InstalledContracts,
    /// The operator's policy, including the codes of retired packages.
    policy: ContractPolicy,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// The operator's policy alone.
    configured: ContractPolicy,
    fetched: Arc<FetchedModules>,
    runner: Arc<ContractRunner>,
}

fn with_retirements(configured: &ContractPolicy, applications: &Applications) -> ContractPolicy {
    let mut policy = configured.clone();
    policy.retired.extend(applications.retirements.iter().cloned());
    policy
}

impl Contracts {
    pub fn new(
        applications: &Applications,
        configured: ContractPolicy,
        network: watch::Receiver<Arc<NetworkSnapshot>>,
        store: Store,
        writer: Writer,
        peers: PeerClient,
    ) -> Self {
        Self {
            installed: applications.installed_contracts(),
            policy: with_retirements(&configured, applications),
            configured,
            network,
            fetched: Arc::new(FetchedModules::new(store, writer, peers)),
            runner: Arc::new(ContractRunner::new()),
        }
    }

    /// Returns the contracts of other applications, with the same fetched modules and limits.
    pub(crate) fn with_applications(&self, applications: &Applications) -> Self {
        Self {
            installed: applications.installed_contracts(),
            policy: with_retirements(&self.configured, applications),
            configured: self.configured.clone(),
            network: self.network.clone(),
            fetched: Arc::clone(&self.fetched),
            runner: Arc::clone(&self.runner),
        }
    }

    /// Returns whether any contract module is installed or trusted.
    pub(crate) fn may_run_modules(&self) -> bool {
        let network = self.network.borrow();
        let policies = [&self.policy, &network.parameters().contracts];
        self.installed.has_modules() || policies.iter().any(|it| !it.trusted.is_empty())
    }

    /// Returns the codes that the operator or the network has retired.
    pub(crate) fn retired_codes(&self) -> Vec<SecureHash> {
        let network = self.network.borrow();
        let retired = self.policy.retired.iter().chain(&network.parameters().contracts.retired);
        retired.map(|it| it.code).collect()
    }

    /// Returns the handler of the side effect that converts states for an upgrade.
    pub(crate) fn upgrade_effect(&self) -> Arc<dyn SideEffect> {
        Arc::new(UpgradeEffect {
            installed: Arc::clone(self.installed.registry()),
            runner: Arc::clone(&self.runner),
        })
    }

    /// Returns the contracts of a transaction's outputs that are not installed. The contract of an
    /// input was needed earlier, for the transaction that produced it.
    pub(crate) fn not_installed<'a>(&self, tx: &'a SignedTransaction) -> BTreeSet<&'a ContractRef> {
        let contracts = tx.wire().outputs().iter().map(|state| &state.contract);
        contracts.filter(|it| !self.installed.contains(it)).collect()
    }

    /// Fetches from `peer` the trusted modules that a transaction needs and this node lacks, and
    /// stores them. Cancellation-safe.
    pub async fn fetch_missing(
        &self,
        transaction: &SignedTransaction,
        peer: &X500Name,
    ) -> Result<(), HostError> {
        for contract in self.not_installed(transaction) {
            let Some(trust) = self.trust(contract) else {
                // Verification reports the contract.
                continue;
            };
            let fetched = Box::pin(self.fetched.fetch(&trust, peer)).await;
            fetched.map_err(|error| module_error(transaction, contract, &error))?;
        }
        Ok(())
    }

    /// Returns the rules by which this node verifies transactions in `network`.
    pub fn rules<'a>(&'a self, network: &'a NetworkSnapshot) -> Rules<'a> {
        Rules {
            parameters: network.parameters(),
            key_successions: network.key_successions(),
            retired: &self.policy.retired,
            contracts: &self.installed,
        }
    }

    /// Returns whether `key` belongs to an identity in this node's own node info.
    pub fn is_own_key(&self, key: &PublicKey) -> bool {
        self.network.borrow().own().parties().any(|party| party.owning_key == *key)
    }

    /// Returns a contract of `transaction` from a fetched module, if that module is trusted.
    pub async fn trusted(
        &self,
        transaction: &SignedTransaction,
        contract: &ContractRef,
    ) -> Result<Option<Arc<dyn Contract>>, HostError> {
        let Some(trust) = self.trust(contract) else {
            return Ok(None);
        };
        let fetched = Box::pin(self.fetched.get(&trust)).await;
        fetched.map_err(|error| module_error(transaction, contract, &error))
    }

    /// Runs the contracts of a transaction. It is cancellation-safe, but a contract that has
    /// started runs to its end.
    pub async fn run(&self, run: ContractRun) -> Result<Verdict, HostError> {
        let ran = match run.has_modules() {
            true => self.runner.run_blocking(move || run.run()).await?,
            false => self.runner.run_built_in(move || run.run()).await?,
        };
        ran.map_err(|failure| HostError::Transient(failure.reason_text()))
    }

    fn trust<'a>(&self, contract: &'a ContractRef) -> Option<Trust<'a>> {
        let network = self.network.borrow();
        Trust::find(contract, [&self.policy, &network.parameters().contracts])
    }
}

fn module_error(tx: &SignedTransaction, contract: &ContractRef, error: &ModuleError) -> HostError {
    let ContractRef { name, code } = contract;
    let cause = error_chain(error);
    let reason =
        format!("contract {name} with code hash {code} is not installed on this node, and {cause}");
    match error.is_transient() {
        true => HostError::Transient(reason),
        false => FlowError::Verification { tx: tx.id(), reason }.into(),
    }
}

struct UpgradeEffect {
    installed: Arc<ContractRegistry>,
    runner: Arc<ContractRunner>,
}

impl SideEffect for UpgradeEffect {
    fn perform(&self, _: String, arguments: Value) -> BoxFuture<'static, Result<Value, HostError>> {
        let installed = Arc::clone(&self.installed);
        let runner = Arc::clone(&self.runner);
        Box::pin(async move {
            let request: UpgradeRequest = serde_json::from_value(arguments).map_err(|error| {
                FlowError::internal(format!("invalid upgrade request: {error}"))
            })?;
            runner.run_blocking(move || request.perform(&installed)).await?
        })
    }
}
