//! The RPC queries for browsing the ledger. Counterparties choose the size and shape of
//! transactions, so each query limits both the items that it returns and the bytes that it loads.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::{AccountScope, Holding};
use quorate_identity::PublicKey;
use quorate_ledger::{StateRef, Timestamp, TxId, WireTransaction};
use quorate_node_api::store_error;
use quorate_rpc::api::{TransactionStatus, TransactionSummary};
use quorate_rpc::{RpcError, RpcResult, api};
use quorate_storage::TransactionEntry;

use super::Queries;
use super::state_reader::StateReader;

/// A query loads no further transaction once it has loaded this many bytes.
const LOAD_BUDGET_BYTES: u64 = 2 * 1024 * 1024;
/// Maximum number of pools of a selection index that the balances cover.
const MAX_POOLS: u32 = 1_000;
/// Maximum length of a unit's name, in characters.
const MAX_UNIT_CHARS: usize = 64;

// The documentation of the RPC methods and their types states the following limits.
const MAX_ACCOUNTS: usize = 50;
const MAX_IN_FLIGHT: u32 = 5;
const MAX_RECENT: u32 = 15;
const MAX_BACKCHAIN_TRANSACTIONS: usize = 30;
const MAX_BACKCHAIN_GENERATIONS: usize = 8;
const MAX_OUTLINE_COMMANDS: usize = 3;
const MAX_OUTLINE_OUTPUTS: usize = 2;
const MAX_OUTLINE_PARENTS: usize = 5;

pub(super) async fn balances(
    node: &Queries,
    accounts: Vec<PublicKey>,
    scope: Option<AccountScope>,
) -> RpcResult<api::Balances> {
    if accounts.len() > MAX_ACCOUNTS || accounts.iter().any(|key| key.account().is_none()) {
        let message = format!("accounts must be a list of at most {MAX_ACCOUNTS} account keys");
        let remedy = "take the keys from the flow quorate.ListAccounts, or pass none for the node";
        return Err(RpcError::invalid(message).with_remedy(remedy));
    }
    let mut owners = BTreeSet::from_iter(accounts);
    if let Some(scope) = scope {
        let is_named = |key: &&PublicKey| owners.is_empty() || owners.contains(key);
        owners = scope.keys().iter().filter(is_named).cloned().collect();
    } else if owners.is_empty() {
        let network = node.network.borrow();
        owners.extend(network.own().identities.iter().map(|it| it.party().owning_key.clone()));
    }
    // An issuer that sends one owner many units must not hide the balances of another.
    let limit = MAX_POOLS / owners.len().max(1) as u32;
    let mut pools = Vec::new();
    let mut incomplete = false;
    for owner in &owners {
        let found = node.store.pool_totals(owner, limit + 1).await.map_err(store_error)?;
        incomplete |= found.len() > limit as usize || found.iter().any(|it| it.sample.is_none());
        pools.extend(found);
    }
    let pools = node.with_apps(|node| {
        let read = |state: &_| node.applications().read_holding(state);
        Vec::from_iter(pools.into_iter().map(|it| (it.sample.as_ref().and_then(read), it)))
    });
    // An asset has one pool for each notary.
    let mut sums = BTreeMap::new();
    for (mut holding, pool) in pools.await? {
        if let Some(Holding { owner, .. }) = &mut holding
            && let Some(named) = node.fresh_keys.owner_of(owner)
        {
            *owner = named;
        }
        if let Some(state) = pool.sample
            && let Some(holding) = holding.filter(|it| owners.contains(&it.owner))
        {
            let Holding { unit, decimals, issuer, owner, .. } = holding.clone();
            let key = (unit, state.state_type, issuer, owner, decimals);
            let (_, quantity, states) = sums.entry(key).or_insert((holding, 0_i128, 0_u64));
            *quantity += pool.quantity;
            *states += pool.states;
        }
    }
    let mut balances = Vec::new();
    for ((_, state_type, ..), (holding, quantity, states)) in sums {
        let total = to_api_holding(quantity, holding);
        balances.push(api::Balance { state_type, total, states });
    }
    Ok(api::Balances { balances, incomplete })
}

pub(super) async fn details(
    node: &Queries,
    id: TxId,
    offset: u32,
) -> RpcResult<api::TransactionDetails> {
    let mut loader = Loader::new(node);
    let entry = loader.load(&[id]).await?.remove(&id);
    let status = loader.status(id, entry.as_ref()).await?;
    if status == TransactionStatus::Missing {
        let message = format!("transaction {id} is not in this node's database");
        return Err(RpcError::not_found(message));
    }
    let recorded_at = entry.as_ref().map(|entry| entry.recorded_at);
    let signed = entry.and_then(|entry| entry.transaction);
    let mut states = Vec::new();
    if let Some(wire) = signed.as_ref().map(|signed| signed.wire()) {
        let page = offset..offset.saturating_add(api::TransactionDetails::PAGE_SIZE);
        let mut used: Vec<StateRef> = Vec::new();
        for list in [wire.inputs(), wire.references()] {
            used.extend(page.clone().map_while(|index| list.get(index as usize)));
        }
        let parents = distinct(used.iter().map(|state| state.tx));
        let parents = loader.load(&parents).await?;
        states.extend(used.iter().filter_map(|state| {
            let parent = parents.get(&state.tx)?.transaction.as_ref()?;
            parent.wire().output(state.index)
        }));
        states.extend(page.map_while(|index| wire.output(index)));
    }
    let read = |node: &Queries| {
        let applications = node.applications();
        let reader = StateReader::new(&applications);
        states.into_iter().map(|it| reader.to_api_state(it)).collect()
    };
    Ok(api::TransactionDetails { status, recorded_at, signed, states: node.with_apps(read).await? })
}

pub(super) async fn backchain(node: &Queries, id: TxId) -> RpcResult<Vec<TransactionSummary>> {
    let mut loader = Loader::new(node);
    let mut found = Vec::new();
    let mut seen = BTreeSet::from([id]);
    let mut generation = vec![id];
    for _ in 0..MAX_BACKCHAIN_GENERATIONS {
        let summaries = loader.summarise(&generation).await?;
        let outlines = summaries.iter().flat_map(|summary| &summary.outline);
        generation = outlines.flat_map(|it| &it.parents).copied().collect();
        generation.retain(|id| seen.len() < MAX_BACKCHAIN_TRANSACTIONS && seen.insert(*id));
        found.extend(summaries);
    }
    Ok(found)
}

pub(super) async fn recent(node: &Queries) -> RpcResult<Vec<TransactionSummary>> {
    let any_time = Timestamp::from_micros(i64::MAX);
    let in_flight = node.store.transactions_in_flight(any_time, None, MAX_IN_FLIGHT);
    let in_flight = in_flight.await.map_err(store_error)?;
    let recorded = node.store.recent_transactions(MAX_RECENT).await;
    let recorded = recorded.map_err(store_error)?;
    let ids = distinct(in_flight.iter().map(|it| it.tx).chain(recorded));
    let mut summaries = Loader::new(node).summarise(&ids).await?;
    summaries.retain(|summary| summary.status != TransactionStatus::Missing);
    Ok(summaries)
}

/// Loads the transactions of one query within [`LOAD_BUDGET_BYTES`].
struct Loader<'a> {
    node: &'a Queries,
    budget_bytes: u64,
}

impl<'a> Loader<'a> {
    fn new(node: &'a Queries) -> Self {
        Self { node, budget_bytes: LOAD_BUDGET_BYTES }
    }

    async fn load(&mut self, ids: &[TxId]) -> RpcResult<BTreeMap<TxId, TransactionEntry>> {
        if ids.is_empty() {
            return Ok(BTreeMap::new());
        }
        let store = &self.node.store;
        let entries = store.transactions_within(ids, &mut self.budget_bytes);
        entries.await.map_err(store_error)
    }

    async fn status(
        &self,
        id: TxId,
        entry: Option<&TransactionEntry>,
    ) -> RpcResult<TransactionStatus> {
        Ok(match entry {
            Some(entry) if entry.is_final => TransactionStatus::Final,
            Some(_) => TransactionStatus::InFlight,
            None => match self.node.store.archive_of(&id).await.map_err(store_error)? {
                Some(_) => TransactionStatus::Archived,
                None => TransactionStatus::Missing,
            },
        })
    }

    async fn summarise(&mut self, ids: &[TxId]) -> RpcResult<Vec<TransactionSummary>> {
        let entries = self.load(ids).await?;
        let mut summaries = Vec::new();
        for id in ids {
            let entry = entries.get(id);
            let signed = entry.and_then(|entry| entry.transaction.clone());
            let read = |node: &Queries| signed.map(|signed| outline(node, signed.wire()));
            summaries.push(TransactionSummary {
                id: *id,
                status: self.status(*id, entry).await?,
                recorded_at: entry.map(|entry| entry.recorded_at),
                outline: self.node.with_apps(read).await?,
            });
        }
        Ok(summaries)
    }
}

fn outline(node: &Queries, wire: &WireTransaction) -> api::TransactionOutline {
    let used = wire.inputs().iter().chain(wire.references());
    let parents = distinct(used.map(|state| state.tx));
    let kinds = distinct(wire.commands().iter().map(|command| &command.kind)).into_iter();
    let outputs = wire.outputs().iter().take(MAX_OUTLINE_OUTPUTS);
    let holdings = outputs.filter_map(|state| node.applications().read_holding(state));
    let holdings = holdings.map(|it| to_api_holding(it.quantity.into(), it));
    api::TransactionOutline {
        commands: kinds.take(MAX_OUTLINE_COMMANDS).cloned().collect(),
        input_count: wire.inputs().len() as u32,
        output_count: wire.outputs().len() as u32,
        holdings: holdings.collect(),
        parent_count: parents.len() as u32,
        parents: parents.into_iter().take(MAX_OUTLINE_PARENTS).collect(),
    }
}

/// Removes repeated items and keeps the order.
fn distinct<T: Ord + Copy>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut seen = BTreeSet::new();
    items.filter(|item| seen.insert(*item)).collect()
}

/// Describes `quantity` minor units of the asset of `holding`.
fn to_api_holding(quantity: i128, holding: Holding) -> api::Holding {
    api::Holding {
        amount: Holding::format_quantity(quantity, holding.decimals),
        unit: holding.unit.chars().take(MAX_UNIT_CHARS).collect(),
        owner: holding.owner,
        issuer: holding.issuer,
    }
}
