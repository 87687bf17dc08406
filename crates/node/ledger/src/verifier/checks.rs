//! The checks and their order. Start with [`verify`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_identity::{Party, PublicKey};

use super::attachments::Attachments;
use super::contracts::{ContractRun, InstalledContracts};
use super::interface::{Host, Request, Rules, Source, StoredStatus};
use super::key_successions::{check_signing_keys, check_stale_issuances};
use super::rejection::{InvalidTransaction, Rejection};
use crate::contract_policy::app_of;
use crate::ledger_transaction::{
    Attachment, ContractViolation, LedgerTransaction, VerificationError,
};
use crate::limits::MAX_LOAD_BYTES;
use crate::network::NetworkParameters;
use crate::reference::{AttachmentId, TxId};
use crate::signed_transaction::{SignaturePolicy, SignedTransaction};
use crate::transaction::WireTransaction;

const WITHHELD_REASON: &str = "the reason is withheld, because it could reveal an attachment or \
    another application's state; verify the transaction on the node that has built it";

/// Whether a transaction can be older than the current rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VerificationMode {
    /// One of this node's flows is creating the transaction.
    Created,
    /// A peer asks this node to sign, accept or notarise the transaction.
    Offered,
    /// The transaction is in a backchain, is final, or is being recovered.
    History,
}

impl Request<'_> {
    fn mode(&self) -> VerificationMode {
        match (self.signatures, self.source) {
            (SignaturePolicy::All, _) | (_, Source::Recovery) => VerificationMode::History,
            (_, Source::Peer) => VerificationMode::Offered,
            (_, Source::Local) => VerificationMode::Created,
        }
    }

    /// Returns the transactions to verify, in order, each with the rules that apply to it.
    fn items(&self) -> Vec<(&SignedTransaction, &SignaturePolicy, VerificationMode)> {
        let history = |dependency| (dependency, &SignaturePolicy::All, VerificationMode::History);
        let last = (self.transaction, self.signatures, self.mode());
        self.dependencies.iter().map(history).chain([last]).collect()
    }

    fn wires(&self) -> impl Iterator<Item = &Arc<WireTransaction>> {
        self.dependencies.iter().chain([self.transaction]).map(SignedTransaction::wire)
    }

    /// Returns the parents that must come from the store.
    fn stored_parents(&self) -> Vec<TxId> {
        let states = self.wires().flat_map(|wire| wire.inputs().iter().chain(wire.references()));
        let mut ids = BTreeSet::from_iter(states.map(|state| state.tx));
        for supplied in self.dependencies.iter().chain(self.verified) {
            ids.remove(&supplied.id());
        }
        Vec::from_iter(ids)
    }

    fn attachments(&self) -> Vec<AttachmentId> {
        let ids = self.wires().flat_map(|it| it.attachments()).copied();
        Vec::from_iter(BTreeSet::from_iter(ids))
    }
}

/// Resolves a transaction with its attachments and the `verified` transactions.
fn resolve(
    transaction: &SignedTransaction,
    verified: &BTreeMap<TxId, SignedTransaction>,
    attachments: BTreeMap<AttachmentId, Attachment>,
) -> Result<LedgerTransaction, Rejection> {
    let resolved = LedgerTransaction::resolve(
        Arc::clone(transaction.wire()),
        |state| {
            let producer = verified.get(&state.tx)?;
            producer.wire().outputs().get(state.index as usize).cloned()
        },
        |id| attachments.get(id).cloned(),
    );
    resolved.map_err(|error| Rejection::new(transaction.id(), error))
}

/// Verifies a transaction and the supplied part of its backchain.
///
/// It is cancellation-safe if the host's methods are.
///
/// # Errors
/// Returns the first [`Rejection`], or a failure of the host.
pub async fn verify<H: Host>(
    request: Request<'_>,
    rules: Rules<'_>,
    host: &H,
) -> Result<(), H::Error> {
    let tx = request.transaction.id();
    let mut attachments = Attachments::new(host.attachment_sizes(&request.attachments()).await?);
    if *request.signatures != SignaturePolicy::All
        && let Err(error) = check_current_parameters(request, &attachments, rules.parameters)
    {
        // A stored transaction predates a change of the parameters, and its flow must still be able
        // to complete it.
        if request.source == Source::Recovery || host.status(tx).await?.is_none() {
            return Err(error.into());
        }
    }
    let items = request.items();
    for &(transaction, policy, mode) in &items {
        let is_new = mode != VerificationMode::History;
        check_signing_keys(transaction, is_new, rules.key_successions, host)?;
        check_signatures(transaction, policy, rules.parameters)?;
        attachments.check_size(transaction.wire())?;
        check_final_history(transaction.wire(), rules.parameters, host).await?;
        check_succession(transaction.wire(), rules.parameters, host).await?;
        if !rules.parameters.former_notaries.is_empty() {
            check_parents_not_forged(transaction.wire(), host).await?;
        }
        host.yield_now().await;
    }

    let parent_sizes = host.transaction_sizes(&request.stored_parents()).await?;
    let bytes = parent_bytes(tx, &parent_sizes)? + attachments.load_size(request.wires());
    let _reservation = host.reserve(bytes).await;
    let parents = Vec::from_iter(parent_sizes.into_keys());
    let mut verified = host.transactions(&parents).await?;
    verified.extend(request.verified.iter().map(|it| (it.id(), it.clone())));

    for (transaction, _, mode) in items {
        let own = attachments.load(transaction.wire(), host).await?;
        let resolved = resolve(transaction, &verified, own)?;
        let is_new = mode != VerificationMode::History;
        check_stale_issuances(transaction, &verified, is_new, rules.key_successions, host).await?;
        if let Err(error) = check_policy(&resolved, is_new, rules, host) {
            // A transaction that this node signed before a retirement must be able to complete.
            if mode != VerificationMode::Offered
                || host.status(transaction.id()).await? != Some(StoredStatus::InFlight)
            {
                return Err(error.into());
            }
            check_policy(&resolved, false, rules, host)?;
        }
        run_contracts(transaction, resolved, request.source, rules.contracts, host).await?;
        verified.insert(transaction.id(), transaction.clone());
        host.yield_now().await;
    }
    Ok(())
}

/// Checks the request's transaction against the current size limit and notary list.
fn check_current_parameters(
    request: Request<'_>,
    attachments: &Attachments,
    parameters: &NetworkParameters,
) -> Result<(), Rejection> {
    let transaction = request.transaction;
    let size = transaction.encoded_len() as u64 + attachments.size_of(transaction.wire());
    let max = parameters.max_transaction_size;
    if size > max {
        return Err(Rejection::new(transaction.id(), InvalidTransaction::TooLarge { size, max }));
    }
    // A delivery of a final transaction can arrive after its notary has retired. The later checks
    // verify its signatures, and look it up in the final history if it needs notarisation.
    let is_late = || request.source != Source::Local && transaction.missing_signers().is_empty();
    check_notaries(transaction.wire(), |party| {
        parameters.is_notary(party) || (parameters.is_or_was_notary(party) && is_late())
    })
}

/// Checks the notaries and signatures of a transaction, which needs no other data.
fn check_signatures(
    transaction: &SignedTransaction,
    policy: &SignaturePolicy,
    parameters: &NetworkParameters,
) -> Result<(), Rejection> {
    let wire = transaction.wire();
    // Accept former notaries too, because the backchain may predate the current network parameters.
    check_notaries(wire, |party| parameters.is_or_was_notary(party))?;
    // Exempt the notary's key only if the transaction needs notarisation. Otherwise the notary is
    // never contacted, so any signature that it owes as an ordinary party must already be present.
    let notary = wire.notary().filter(|_| wire.needs_notary());
    let notary = notary.map(|notary| notary.owning_key.clone());
    let exempt: Vec<PublicKey> = match policy {
        SignaturePolicy::All => Vec::new(),
        SignaturePolicy::AllButNotary => notary.into_iter().collect(),
        SignaturePolicy::AllBut(keys) => keys.iter().cloned().chain(notary).collect(),
    };
    transaction.verify_signatures_except(&exempt).map_err(|error| Rejection::new(wire.id(), error))
}

/// Checks that a former notary committed a transaction before it retired. Its signature does not
/// prove that, because the key still exists.
async fn check_final_history<H: Host>(
    wire: &WireTransaction,
    parameters: &NetworkParameters,
    host: &H,
) -> Result<(), H::Error> {
    let notary = wire.notary().filter(|_| wire.needs_notary());
    let Some(former) = notary.and_then(|notary| parameters.former_notary(notary)) else {
        return Ok(());
    };
    if host.is_in_history(former, wire.id()).await? {
        return Ok(());
    }
    let reason = InvalidTransaction::NotInFinalHistory(Box::new(former.identity.clone()));
    Err(Rejection::new(wire.id(), reason).into())
}

/// Checks that a succession moves only unspent states, and that only its notary can move them.
async fn check_succession<H: Host>(
    wire: &WireTransaction,
    parameters: &NetworkParameters,
    host: &H,
) -> Result<(), H::Error> {
    let (Some(former), Some(notary)) = (wire.succession_source(), wire.notary()) else {
        return Ok(());
    };
    let Some(predecessors) = parameters.predecessors(&former, notary) else {
        let notary = Box::new(notary.clone());
        let reason = InvalidTransaction::NotSuccessor { notary, former: Box::new(former) };
        return Err(Rejection::new(wire.id(), reason).into());
    };
    for predecessor in predecessors {
        if let Some(state) = host.find_spent(predecessor, wire.inputs()).await? {
            let notary = Box::new(predecessor.identity.clone());
            let reason = InvalidTransaction::SpentInFinalHistory(state, notary);
            return Err(Rejection::new(wire.id(), reason).into());
        }
    }
    Ok(())
}

/// Checks the parents that the node may have stored while it still trusted a former notary's key.
async fn check_parents_not_forged<H: Host>(
    wire: &WireTransaction,
    host: &H,
) -> Result<(), H::Error> {
    let parents =
        BTreeSet::from_iter(wire.inputs().iter().chain(wire.references()).map(|it| it.tx));
    for parent in parents {
        if !host.is_forged(parent).await? {
            continue;
        }
        // The outcome of a transaction that this node has already accepted must follow its notary.
        if host.status(wire.id()).await? == Some(StoredStatus::InFlight) {
            break;
        }
        return Err(Rejection::new(wire.id(), InvalidTransaction::ForgedParent(parent)).into());
    }
    Ok(())
}

/// Checks that `is_trusted` accepts the transaction's notary and the notary of every output. A
/// party that is wrongly trusted as a notary could allow double spends.
fn check_notaries(
    transaction: &WireTransaction,
    is_trusted: impl Fn(&Party) -> bool,
) -> Result<(), Rejection> {
    let outputs = transaction.outputs().iter().map(|state| &state.notary);
    let mut notaries = transaction.notary().into_iter().chain(outputs);
    let Some(party) = notaries.find(|party| !is_trusted(party)) else {
        return Ok(());
    };
    let reason = InvalidTransaction::UntrustedNotary(Box::new(party.clone()));
    Err(Rejection::new(transaction.id(), reason))
}

/// Returns the size of the stored parents of `tx`. Fails if it exceeds their limit.
fn parent_bytes(tx: TxId, parents: &BTreeMap<TxId, u64>) -> Result<u64, Rejection> {
    let parent_bytes: u64 = parents.values().sum();
    if parent_bytes > MAX_LOAD_BYTES
        && let Some((&largest, _)) = parents.iter().max_by_key(|(_, size)| **size)
    {
        return Err(Rejection::new(tx, InvalidTransaction::ParentsTooLarge { largest }));
    }
    Ok(parent_bytes)
}

/// Checks the rules that depend on how this node got a contract, or on its retirement.
fn check_policy(
    tx: &LedgerTransaction,
    is_new: bool,
    rules: Rules<'_>,
    host: &impl Host,
) -> Result<(), Rejection> {
    for retirement in rules.retired.iter().chain(&rules.parameters.contracts.retired) {
        let checked = retirement.check(tx, is_new);
        checked.map_err(|error| Rejection::new(tx.id(), error))?;
    }
    // Vault queries and schemas select states by their type alone. Contracts cannot be relied on to
    // check this, because they usually skip the types that they do not know.
    for state in tx.outputs() {
        if app_of(&state.contract.name) != app_of(&state.state_type) {
            let reason = InvalidTransaction::ForeignType {
                contract: state.contract.name.clone(),
                state_type: state.state_type.clone(),
            };
            return Err(Rejection::new(tx.id(), reason));
        }
    }
    if is_new && tx.wire().is_contract_upgrade() {
        let mut signers = tx.commands().iter().flat_map(|command| &command.signers);
        let mut targets = tx.outputs().iter().map(|state| &state.contract);
        if let Some(target) = targets.find(|it| !rules.contracts.contains(it))
            && signers.any(|key| host.is_own_key(key.host()))
        {
            let reason = InvalidTransaction::UpgradeNotInstalled(target.clone());
            return Err(Rejection::new(tx.id(), reason));
        }
    }
    Ok(())
}

/// Selects the contracts of a transaction, and has the host run them.
async fn run_contracts<H: Host>(
    transaction: &SignedTransaction,
    resolved: LedgerTransaction,
    source: Source,
    installed: &InstalledContracts,
    host: &H,
) -> Result<(), H::Error> {
    let mut registry = Arc::clone(installed.registry());
    let mut has_modules = false;
    for contract in resolved.contracts_to_run() {
        has_modules |= !installed.is_built_in(contract);
        if !installed.contains(contract)
            && let Some(trusted) = host.trusted_contract(transaction, contract).await?
        {
            // A duplicate is not the contract that was requested, so the run reports that one as
            // not installed.
            let _duplicate = Arc::make_mut(&mut registry).register(trusted);
        }
    }
    let is_secret = source == Source::Peer && has_modules && has_foreign_data(&resolved);
    let verdict = host.run(ContractRun::new(resolved, registry, has_modules)).await?;
    let Err(mut rejection) = verdict.into_result() else { return Ok(()) };
    if let InvalidTransaction::Contract(VerificationError::ContractRejected { source, .. }) =
        &mut *rejection.reason
        && is_secret
    {
        *source = ContractViolation::new(WITHHELD_REASON);
    }
    Err(rejection.into())
}

/// Returns whether a contract sees an attachment or another application's state. A package could
/// return them in its error, and so pass them to its own flow on the peer.
fn has_foreign_data(tx: &LedgerTransaction) -> bool {
    let used = tx.inputs().iter().chain(tx.references()).map(|it| &it.state);
    let apps = BTreeSet::from_iter(used.chain(tx.outputs()).map(|it| app_of(&it.contract.name)));
    let wire = tx.wire();
    let uses_states = !wire.inputs().is_empty() || !wire.references().is_empty();
    (uses_states && apps.len() > 1) || !wire.attachments().is_empty()
}
