//! Decides which contract code may run and which is retired, and verifies transactions with it.
//!
//! Code runs if it is built in, installed, or trusted for its application's name by `node.conf` or
//! the network parameters. [`modules`] keeps the trusted modules that are not installed, and
//! [`transfer`] exchanges them with peers. The parameters are read for every transaction, so a flag
//! day takes effect at once.

mod modules;
pub(crate) mod transfer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_flow::standard::UpgradeRequest;
use quorate_flow::{FlowError, HostError, SideEffect};
use quorate_identity::{SecureHash, X500Name};
use quorate_ledger::contract_policy::{ContractPolicy, PLATFORM_APP, Retirement, app_of};
use quorate_ledger::{ContractRef, ContractRegistry, LedgerTransaction, SignedTransaction};
use quorate_runtime::tasks::error_chain;
use quorate_storage::{Store, Writer};
use serde_json::Value;
use tokio::sync::watch;

use self::modules::{FetchedModules, ModuleError, Trust};
use super::applications::Applications;
use super::verification::{
    ContractRunner, InvalidTransaction, ResolvedReferences, resolve, run_contracts,
};
use crate::network::map::NetworkSnapshot;
use crate::network::peer_queries::PeerClient;

/// Whether a transaction can be older than the current rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VerificationMode {
    /// One of this node's flows is creating the transaction.
    Created,
    /// A peer asks this node to sign, accept or notarise the transaction.
    Offered,
    /// The transaction is in a backchain, is final, or is being recovered.
    History,
}

/// The contracts that this node verifies transactions with.
pub(crate) struct Contracts {
    installed: Arc<ContractRegistry>,
    /// The installed codes that are modules. The others are built in.
    packaged: BTreeSet<SecureHash>,
    /// The names of the contracts of each built-in or installed application, by application name.
    contracts_by_app: BTreeMap<String, BTreeSet<String>>,
    /// The operator's policy, including the codes of retired packages.
    policy: ContractPolicy,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    store: Store,
    fetched: FetchedModules,
    runner: Arc<ContractRunner>,
}

impl Contracts {
    pub(crate) fn new(
        applications: &Applications,
        mut policy: ContractPolicy,
        network: watch::Receiver<Arc<NetworkSnapshot>>,
        store: Store,
        writer: Writer,
        peers: PeerClient,
    ) -> Self {
        let retired = applications.retired_codes.iter().copied();
        policy.retired.extend(retired.map(Retirement::new));
        let packages = applications.packages();
        Self {
            contracts_by_app: applications.contracts_by_app(),
            installed: Arc::clone(&applications.contracts),
            packaged: packages.filter_map(|it| it.contract_code()).collect(),
            policy,
            network,
            fetched: FetchedModules::new(store.clone(), writer, peers),
            store,
            runner: Arc::new(ContractRunner::new()),
        }
    }

    /// Returns whether any contract module is installed or trusted.
    pub(crate) fn may_run_modules(&self) -> bool {
        let network = self.network.borrow();
        let policies = [&self.policy, &network.parameters().contracts];
        !self.packaged.is_empty() || policies.iter().any(|it| !it.trusted.is_empty())
    }

    /// Returns the codes that the operator or the network has retired.
    pub(crate) fn retired_codes(&self) -> Vec<SecureHash> {
        let network = self.network.borrow();
        self.retirements(&network).map(|it| it.code).collect()
    }

    /// Returns the handler of the side effect that converts states for an upgrade.
    pub(crate) fn upgrade_effect(&self) -> Arc<dyn SideEffect> {
        Arc::new(UpgradeEffect {
            installed: Arc::clone(&self.installed),
            runner: Arc::clone(&self.runner),
        })
    }

    /// Returns the contracts of a transaction's outputs that are not installed. The contract of an
    /// input was needed earlier, for the transaction that produced it.
    pub(crate) fn not_installed<'a>(&self, tx: &'a SignedTransaction) -> BTreeSet<&'a ContractRef> {
        let contracts = tx.wire().outputs().iter().map(|state| &state.contract);
        contracts.filter(|it| self.installed.get(it).is_none()).collect()
    }

    /// Fetches from `peer` the trusted modules that a transaction needs and this node lacks, and
    /// stores them. Cancellation-safe.
    pub(crate) async fn fetch_missing(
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

    /// Verifies a transaction against the platform rules, the retirements and its contracts. It is
    /// cancellation-safe, but a contract that has started runs to its end.
    pub(crate) async fn verify(
        &self,
        transaction: &SignedTransaction,
        resolved: &ResolvedReferences,
        mode: VerificationMode,
    ) -> Result<(), HostError> {
        let invalid = |error: InvalidTransaction| error.into_flow_error(transaction.id());
        let ledger = resolve(transaction, resolved).map_err(|error| invalid(error.into()))?;
        let is_new = mode != VerificationMode::History;
        if let Err(error) = self.check_policy(&ledger, is_new) {
            // A transaction that this node signed before a retirement must be able to complete.
            if mode != VerificationMode::Offered || !self.is_in_flight(transaction).await? {
                return Err(invalid(error).into());
            }
            self.check_policy(&ledger, false).map_err(invalid)?;
        }
        let mut registry = Arc::clone(&self.installed);
        let mut modules = BTreeSet::new();
        for contract in ledger.contracts_to_run() {
            if !self.is_built_in(contract) {
                modules.insert(contract.code);
            }
            if registry.get(contract).is_none()
                && let Some(trust) = self.trust(contract)
                && let Some(fetched) = Box::pin(self.fetched.get(&trust))
                    .await
                    .map_err(|error| module_error(transaction, contract, &error))?
            {
                let added = Arc::make_mut(&mut registry).register(fetched);
                added.expect("the registry does not have the contract");
            }
        }
        let has_modules = !modules.is_empty();
        let may_mix = move |contract: &ContractRef| !is_new && !modules.contains(&contract.code);
        let verify = move || run_contracts(&ledger, &registry, may_mix);
        let verified = match has_modules {
            true => self.runner.run_blocking(verify).await?,
            false => self.runner.run_built_in(verify).await?,
        };
        Ok(verified.map_err(invalid)?)
    }

    /// Checks the rules that depend on how this node got a contract, or on its retirement.
    fn check_policy(&self, tx: &LedgerTransaction, is_new: bool) -> Result<(), InvalidTransaction> {
        let network = Arc::clone(&self.network.borrow());
        let is_platform = |contract: &ContractRef| app_of(&contract.name) == PLATFORM_APP;
        // Finality recovery must still be able to ask a notary about retired states.
        let is_probe =
            tx.inputs().is_empty() && tx.outputs().iter().all(|it| is_platform(&it.contract));
        for retirement in self.retirements(&network) {
            retirement.check(tx, is_new && !is_probe)?;
        }
        // Vault queries and schemas select states by their type alone.
        for state in tx.outputs() {
            let contract = &state.contract;
            if !self.may_create(contract, &state.state_type) {
                let (contract, state_type) = (contract.name.clone(), state.state_type.clone());
                return Err(InvalidTransaction::ForeignType { contract, state_type });
            }
        }
        if is_new && tx.wire().is_contract_upgrade() {
            let (signers, mut own) = (&tx.commands()[0].signers, network.own().parties());
            let mut targets = tx.outputs().iter().map(|state| &state.contract);
            if own.any(|party| signers.contains(&party.owning_key))
                && let Some(target) = targets.find(|it| self.installed.get(it).is_none())
            {
                return Err(InvalidTransaction::UpgradeNotInstalled(target.clone()));
            }
        }
        Ok(())
    }

    /// Returns whether `contract` may have an output of `state_type`. Contracts cannot be relied on
    /// to check this, because they usually skip the types that they do not know.
    fn may_create(&self, contract: &ContractRef, state_type: &str) -> bool {
        let (app, owner) = (app_of(&contract.name), app_of(state_type));
        if app == owner {
            return true;
        }
        // The names of an embedded application need no prefix, but must not use that of another.
        let is_embedded = self.is_built_in(contract) && app != PLATFORM_APP;
        let owners_contracts = self.contracts_by_app.get(owner);
        is_embedded && owners_contracts.is_none_or(|names| names.contains(&contract.name))
    }

    fn is_built_in(&self, contract: &ContractRef) -> bool {
        self.installed.get(contract).is_some() && !self.packaged.contains(&contract.code)
    }

    fn retirements<'a>(
        &'a self,
        network: &'a NetworkSnapshot,
    ) -> impl Iterator<Item = &'a Retirement> {
        self.policy.retired.iter().chain(&network.parameters().contracts.retired)
    }

    fn trust<'a>(&self, contract: &'a ContractRef) -> Option<Trust<'a>> {
        let network = self.network.borrow();
        Trust::find(contract, [&self.policy, &network.parameters().contracts])
    }

    async fn is_in_flight(&self, transaction: &SignedTransaction) -> Result<bool, HostError> {
        let stored = self.store.transactions(&[transaction.id()]).await;
        let stored = stored.map_err(|error| HostError::Transient(error_chain(&error)))?;
        Ok(stored.values().any(|stored| !stored.is_final))
    }
}

fn module_error(tx: &SignedTransaction, contract: &ContractRef, error: &ModuleError) -> HostError {
    let (ContractRef { name, code }, cause) = (contract, error_chain(error));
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
        let (installed, runner) = (Arc::clone(&self.installed), Arc::clone(&self.runner));
        Box::pin(async move {
            let request: UpgradeRequest = serde_json::from_value(arguments).map_err(|error| {
                FlowError::internal(format!("invalid upgrade request: {error}"))
            })?;
            Ok(runner.run_blocking(move || request.perform(&installed)).await??)
        })
    }
}
