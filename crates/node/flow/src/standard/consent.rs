//! Decides whether a peer may give this node a state, or change a state's notary or contract.
//!
//! These checks apply in addition to those of an application. Decision 0047 explains them. Start
//! with [`check_offer`].

use std::collections::{BTreeMap, BTreeSet};

use quorate_identity::{Party, PublicKey};
use quorate_ledger::contract_policy::PLATFORM_APP;
use quorate_ledger::limits::MAX_CRITERION_VALUES;
use quorate_ledger::vault::{Aggregate, AggregateQuery, Criteria, StateStatus};
use quorate_ledger::{SignedTransaction, StateRef, TransactionState, TxId, WireTransaction};

use crate::context::Context;
use crate::error::FlowError;
use crate::settings::Settings;

/// Checks a verified transaction that a peer asks this node to sign or accept. Call it before
/// recording anything.
pub(super) async fn check_offer(
    ctx: &Context,
    transaction: &SignedTransaction,
) -> Result<(), FlowError> {
    let wire = transaction.wire();
    let me = ctx.me();
    if !wire.needs_notary() {
        check_issuance(ctx, transaction).await?;
    }
    // Refusing a final transaction would only hide its states from their host.
    if !transaction.missing_signers().is_empty() {
        check_accounts_exist(ctx, wire).await?;
    }
    let accepted = ctx.settings::<Settings>(PLATFORM_APP).await?.accepted_notaries;
    let is_replacement = wire.is_notary_change() || wire.is_contract_upgrade();
    if accepted.is_none() && !is_replacement {
        return Ok(());
    }
    // The node has consented already, and the settings or the vault may have changed since. Its
    // signature alone does not show that, because notaries and oracles sign tear-offs.
    if signs_as_party(ctx, wire) && is_in_flight(ctx, wire.id()).await? {
        return Ok(());
    }
    let keys = own_keys(ctx).await?;
    let is_own = |state: &TransactionState| {
        state.participants.iter().any(|it| keys.contains(it.host()) || ctx.has_fresh_key(it))
    };
    let own_outputs = wire.outputs().iter().filter(|state| is_own(state));
    for notary in BTreeSet::from_iter(own_outputs.map(|state| &state.notary)) {
        let is_accepted = match &accepted {
            Some(accepted) => accepted.contains(&notary.name),
            None => !wire.is_notary_change(),
        };
        if !is_accepted && !continues_own_states(ctx, transaction, &keys).await? {
            return Err(FlowError::failed(format!(
                "'{}' does not accept the notary '{}' for its states; its operator can add the \
                 notary to apps.{PLATFORM_APP}.acceptedNotaries",
                me.name, notary.name
            )));
        }
        if let Some(old) = wire.notary().filter(|_| wire.is_notary_change()) {
            check_no_downgrade(ctx, old, notary).await?;
        }
    }
    if is_replacement {
        // Each output has the participants of the input at its position.
        let own = wire.inputs().iter().zip(wire.outputs()).filter(|(_, output)| is_own(output));
        let inputs = Vec::from_iter(own.map(|(input, _)| *input));
        // A forgery may have consumed a state that its retired notary has not recorded as spent.
        let status = match wire.succession_source() {
            Some(_) => StateStatus::All,
            None => StateStatus::Unconsumed,
        };
        check_accepted_before(ctx, inputs, status).await?;
    }
    Ok(())
}

/// Checks a transaction that needs no notary. Nothing shows when it was signed, and this node may not know
/// yet that its signer's key is stolen.
async fn check_issuance(ctx: &Context, transaction: &SignedTransaction) -> Result<(), FlowError> {
    let wire = transaction.wire();
    if ctx.is_stale(wire).await? {
        return Err(FlowError::failed(format!(
            "transaction {} needs no notary, and is signed by a key that has since been replaced; its \
             signer must issue the states again",
            wire.id()
        )));
    }
    let keys = own_keys(ctx).await?;
    let mut participants = wire.outputs().iter().flat_map(|output| &output.participants);
    let is_own = participants.any(|it| keys.contains(it.host()));
    if is_own && !keys.iter().any(|key| transaction.is_signed_by_host(key)) {
        return Err(FlowError::failed(format!(
            "'{}' accepts another party's issuance only with a notary's signature; build it with \
             `Context::build_and_sign`, or name its submitter",
            ctx.me().name
        )));
    }
    Ok(())
}

/// Returns whether a transaction is final, and gives this node no more states of any contract than
/// it consumes from the vault. Refusing it would only leave the vault out of date.
async fn continues_own_states(
    ctx: &Context,
    transaction: &SignedTransaction,
    keys: &BTreeSet<PublicKey>,
) -> Result<bool, FlowError> {
    let wire = transaction.wire();
    if wire.is_notary_change() || transaction.verify_required_signatures().is_err() {
        return Ok(false);
    }
    let mut by_contract: BTreeMap<String, Vec<StateRef>> = BTreeMap::new();
    for output in wire.outputs_with_refs() {
        if keys.iter().any(|it| output.state.has_host(it)) {
            by_contract.entry(output.state.contract.name).or_default().push(output.reference);
        }
    }
    let own = Criteria::Hosts(keys.iter().cloned().collect());
    for (contract, outputs) in by_contract {
        let similar = Criteria::And(vec![own.clone(), Criteria::Contracts(vec![contract])]);
        if count_in_vault(ctx, wire.inputs(), similar).await? < outputs.len() {
            // An earlier delivery of this transaction may have consumed the inputs.
            let any = Criteria::Status(StateStatus::All);
            return Ok(count_in_vault(ctx, &outputs, any).await? > 0);
        }
    }
    Ok(true)
}

/// Returns whether one of this node's keys must sign other than as the notary.
pub(super) fn signs_as_party(ctx: &Context, wire: &WireTransaction) -> bool {
    wire.party_signers().any(|key| ctx.is_host_of(key))
}

/// Fails if an output belongs to an account that this node has not created, because no flow could
/// name it. A key that signs is exempt, so that it can always keep its change.
pub(super) async fn check_accounts_exist(
    ctx: &Context,
    wire: &WireTransaction,
) -> Result<(), FlowError> {
    let participants = wire.outputs().iter().flat_map(|output| &output.participants);
    let own = participants.filter(|key| key.account().is_some() && ctx.is_host_of(key));
    let mut keys = BTreeSet::from_iter(own);
    for signer in wire.commands().iter().flat_map(|command| &command.signers) {
        keys.remove(signer);
    }
    for key in keys {
        if ctx.account_of_key(key).await?.is_none() {
            let me = ctx.me();
            return Err(FlowError::failed(format!("'{me}' has no account with the key {key}")));
        }
    }
    Ok(())
}

/// Returns the keys whose states enter this node's vault. The peer chooses whether the flow runs as
/// the node or as one of its services.
async fn own_keys(ctx: &Context) -> Result<BTreeSet<PublicKey>, FlowError> {
    let me = ctx.me();
    let mut names = ctx.services().await?;
    if names.contains(&me.name) {
        names.extend(ctx.nodes_of(&me.name).await?);
    }
    let mut keys = BTreeSet::from([me.owning_key]);
    for name in names {
        keys.insert(ctx.party(&name).await?.owning_key);
    }
    Ok(keys)
}

async fn check_no_downgrade(ctx: &Context, old: &Party, new: &Party) -> Result<(), FlowError> {
    let notaries = ctx.notaries().await?;
    let validates =
        |party: &Party| notaries.iter().any(|known| known.identity == *party && known.validating);
    if validates(old) && !validates(new) {
        return Err(FlowError::failed(format!(
            "a shared state cannot move from the validating notary '{}' to '{}', where one party \
             could destroy it; choose another validating notary",
            old.name, new.name
        )));
    }
    Ok(())
}

/// Checks that an application of this node has accepted each of `states`, and that they have `status`.
async fn check_accepted_before(
    ctx: &Context,
    mut states: Vec<StateRef>,
    status: StateStatus,
) -> Result<(), FlowError> {
    states.sort();
    let by_producer = Vec::from_iter(states.chunk_by(|one, other| one.tx == other.tx));
    for outputs in by_producer {
        let producer = outputs[0].tx;
        // The peer may have learnt first that the producer is final. It can become final here at any
        // time, so the vault must be read second.
        if !is_in_flight(ctx, producer).await? && !are_in_vault(ctx, outputs, status).await? {
            return Err(FlowError::failed(format!(
                "an output of transaction {producer} is not an unconsumed state in the vault of \
                 '{}'; share the state through its application first",
                ctx.me().name
            )));
        }
    }
    Ok(())
}

async fn is_in_flight(ctx: &Context, tx: TxId) -> Result<bool, FlowError> {
    let now = ctx.now().await?;
    Ok(!ctx.in_flight_transactions(Some(tx), now).await?.is_empty())
}

async fn are_in_vault(
    ctx: &Context,
    states: &[StateRef],
    status: StateStatus,
) -> Result<bool, FlowError> {
    Ok(count_in_vault(ctx, states, Criteria::Status(status)).await? == states.len())
}

/// Counts the states instead of loading them, which would copy them into the flow's journal.
async fn count_in_vault(
    ctx: &Context,
    states: &[StateRef],
    filter: Criteria,
) -> Result<usize, FlowError> {
    let mut total = 0;
    for states in states.chunks(MAX_CRITERION_VALUES) {
        let query = AggregateQuery {
            criteria: Criteria::And(vec![Criteria::Refs(states.to_vec()), filter.clone()]),
            group_by: Vec::new(),
            aggregates: vec![Aggregate::Count],
            after: None,
        };
        let groups = ctx.aggregate(query).await?;
        let count = groups.first().and_then(|group| group.values.first()?.as_integer());
        total += count.and_then(|it| usize::try_from(it).ok()).unwrap_or(0);
    }
    Ok(total)
}
