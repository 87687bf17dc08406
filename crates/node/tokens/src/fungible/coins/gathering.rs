//! Gathers coins that are split between notaries under one of them.
//!
//! One request locks the coins under all notaries, so two payments cannot each lock a part and then
//! both fail. Each move is a complete notary change. If the flow ends after one, the node still
//! owns all its coins.
//!
//! Coins never move from a validating notary to a non-validating one, where any member that knows a
//! coin can destroy it. Otherwise a peer could cause such a move with a gift or with an IOU.

use std::collections::BTreeMap;

use quorate_flow::standard::ChangeNotary;
use quorate_flow::{Context, FlowError, Holding, Selection, SelectionRequest, Shortage};
use quorate_identity::{Party, PublicKey, X500Name};
use quorate_ledger::vault::{Aggregate, AggregateQuery, AggregateValue, Field};
use quorate_ledger::{StateAndRef, StateRef};

use super::{Coin, CoinFilter, Coins};
use crate::amount::Amount;
use crate::fungible::state::{AMOUNT, FungibleKind};
use crate::kind::{no_notary_error, notaries};
use crate::unit::Unit as _;

/// Maximum number of times that one payment selects and moves coins. It does so again only if
/// another flow has locked the moved coins first, or one selection cannot hold enough coins.
const MAX_GATHER_ROUNDS: usize = 8;

impl<K: FungibleKind> Coins<K> {
    /// Selects `amount` after each notary that `filter` allows has reported a shortage. Moves coins
    /// between notaries if `filter` permits it. Otherwise the error lists the coins under each.
    pub(super) async fn select_across_notaries(
        ctx: &Context,
        amount: Amount<K::Unit>,
        filter: CoinFilter<'_>,
        shortages: Vec<Shortage>,
        wait: bool,
    ) -> Result<Self, FlowError> {
        let noun = K::NAMES.noun;
        let total = |shortage: &Shortage| shortage.available.saturating_add(shortage.locked);
        let combined = combine(&shortages);
        let mut shortage = shortages.into_iter().max_by_key(total).unwrap_or_default();
        let notaries = notaries(ctx, None).await?;
        if notaries.len() < 2 {
            return Err(filter.insufficient_error(noun, amount, &shortage));
        }
        let balances = balances_by_notary::<K>(ctx, amount, filter, &notaries).await?;
        let sum: i128 = balances.values().sum();
        if sum <= i128::from(total(&shortage)) {
            // No other notary has any coins.
            return Err(filter.insufficient_error(noun, amount, &shortage));
        }
        let mut explained = filter;
        let mut remedy = String::new();
        if sum < i128::from(amount.quantity) {
            shortage = combined;
        } else if filter.notary.is_some() && !filter.may_change_notary {
            remedy = format!(
                "; omit `notary`, or first move the {noun} with the flow quorate.ChangeNotary"
            );
        } else {
            // If one notary has enough, the selection has already waited for its locked coins.
            let wait = wait && total(&shortage) < amount.quantity;
            shortage = match Self::gather(ctx, amount, filter, &notaries, wait).await? {
                Ok(coins) => return Ok(coins),
                Err(shortage) => shortage,
            };
            explained.notary = None;
            remedy = format!(
                "; the flow quorate.ChangeNotary moves {noun} to one notary, and only that flow \
                      moves it from a validating notary to a non-validating one"
            );
        }
        let unit = amount.unit;
        let describe = |(notary, sum): (&String, &i128)| {
            format!("{} {unit} under '{notary}'", Holding::format_quantity(*sum, unit.decimals()))
        };
        let balances = Vec::from_iter(balances.iter().map(describe)).join(" and ");
        let mut error = explained.insufficient_error(noun, amount, &shortage);
        if let FlowError::Internal(message) | FlowError::Coded { message, .. } = &mut error {
            message.push_str(&format!("; the vault has {balances}{remedy}"));
        }
        Err(error)
    }

    /// Locks `amount` under any of `notaries`, and moves it to the notary of `filter`, or else to
    /// the one that has the most of it, preferring validating notaries. Otherwise returns the
    /// shortage under all notaries from which coins may move.
    async fn gather(
        ctx: &Context,
        amount: Amount<K::Unit>,
        filter: CoinFilter<'_>,
        notaries: &[Party],
        wait: bool,
    ) -> Result<Result<Self, Shortage>, FlowError> {
        let named = notaries.iter().find(|it| Some(&it.name) == filter.notary);
        let notary = named.or(notaries.first()).ok_or_else(no_notary_error)?;
        let mut coins = Self::from_states(filter.owner, notary.clone(), Vec::new())?;
        let known = ctx.notaries().await?;
        let validates =
            |party: &Party| known.iter().any(|it| it.identity == *party && it.validating);
        for _ in 0..MAX_GATHER_ROUNDS {
            let has_target = named.is_some() || !coins.states.is_empty();
            let mut sources = notaries.to_vec();
            if has_target && !validates(&coins.notary) {
                sources.retain(|source| !validates(source));
            }
            let missing = Amount::new(coins.missing(amount), amount.unit);
            let request = SelectionRequest {
                alternatives: vec![filter.criteria::<K>(amount.unit, &sources)],
                schema: K::NAMES.schema.to_owned(),
                column: AMOUNT.to_owned(),
                at_least: missing.quantity,
                max_states: filter.max_coins().saturating_sub(coins.states.len() as u32).max(1),
                // A later round waits although it holds coins, or it would fail while the change of
                // the moved coins are on its way. Such flows hold less than they need, so they block
                // each other only if the vault cannot pay all of them. The timeout ends that.
                wait,
            };
            let mut selection = ctx.select_states(request.clone()).await?;
            let mut must_merge = false;
            if let Selection::Insufficient(shortages) = &selection
                && let Some(it) = shortages.last().filter(|it| it.available >= missing.quantity)
            {
                // The coins are too many. Merging the largest makes room for the others.
                let largest = SelectionRequest { at_least: it.selectable, wait: false, ..request };
                selection = ctx.select_states(largest).await?;
                must_merge = true;
            }
            let selected = match selection {
                Selection::Locked(selected) => selected.states,
                Selection::Insufficient(mut shortages) => {
                    let mut shortage = shortages.pop().unwrap_or_default();
                    let held = amount.quantity - missing.quantity;
                    shortage.available = shortage.available.saturating_add(held);
                    return Ok(Err(shortage));
                }
            };
            let parts = coins.needed_by_notary(selected, missing)?;
            if !has_target {
                let rank = |notary: &&Party| {
                    let states = parts.get(&notary.name).into_iter().flatten();
                    let sum: i128 = states.map(|coin| i128::from(coin.held.amount.quantity)).sum();
                    (sum > 0 && validates(notary), sum)
                };
                // The last maximum wins, so a tie goes to the oldest notary.
                let best = notaries.iter().rev().max_by_key(rank);
                coins.notary = best.unwrap_or(notary).clone();
            }
            for (from, mut states) in parts {
                if from != coins.notary.name {
                    states = change_notary(ctx, filter.owner, &states, &coins.notary).await?;
                }
                coins.states.extend(states);
            }
            if must_merge {
                coins = Box::pin(coins.merge(ctx)).await?;
            }
            if coins.missing(amount) <= 0 {
                return Ok(Ok(coins));
            }
        }
        let noun = K::NAMES.noun;
        Err(FlowError::internal(format!(
            "cannot gather {amount} of {noun} under notary {}, because it is in too many states, \
             or other flows keep spending what was moved there; repeat the payment",
            coins.notary
        )))
    }

    /// Groups the fewest of the `selected` states that cover `amount` by their notary.
    fn needed_by_notary(
        &self,
        selected: Vec<StateAndRef>,
        amount: Amount<K::Unit>,
    ) -> Result<BTreeMap<X500Name, Vec<Coin<K>>>, FlowError> {
        let notaries = selected.iter();
        let notaries = notaries.map(|it| (it.reference, it.state.notary.name.clone()));
        let notaries: BTreeMap<StateRef, X500Name> = notaries.collect();
        let mut parts: BTreeMap<X500Name, Vec<_>> = BTreeMap::new();
        let selected = Self::from_states(&self.owner, self.notary.clone(), selected)?;
        for state in selected.needed(amount) {
            let notary = notaries[&state.reference].clone();
            parts.entry(notary).or_default().push(state.clone());
        }
        Ok(parts)
    }
}

/// Adds up the shortages under several notaries. A flow that holds coins under more than one may be
/// counted twice if it is not named.
fn combine(shortages: &[Shortage]) -> Shortage {
    let mut sum = Shortage::default();
    for shortage in shortages {
        sum.available = sum.available.saturating_add(shortage.available);
        sum.locked = sum.locked.saturating_add(shortage.locked);
        sum.has_retired |= shortage.has_retired;
        sum.holder_count += shortage.holder_count;
        for holder in &shortage.holders {
            if sum.holders.contains(holder) {
                sum.holder_count = sum.holder_count.saturating_sub(1);
            } else {
                sum.holders.push(*holder);
            }
        }
    }
    sum
}

/// Moves locked states to `notary`, and locks the new states. Returns none if another flow has
/// locked one of them first.
async fn change_notary<K: FungibleKind>(
    ctx: &Context,
    owner: &PublicKey,
    states: &[Coin<K>],
    notary: &Party,
) -> Result<Vec<Coin<K>>, FlowError> {
    ctx.progress(&format!("Moving {} to another notary.", K::NAMES.noun));
    let change = ChangeNotary {
        states: states.iter().map(|coin| coin.reference).collect(),
        notary: notary.name.clone(),
    };
    let tx = ctx.sub_flow(change).await?;
    let moved = (0..states.len() as u32).map(|index| StateRef::new(tx, index));
    let moved = Coins::lock_exact(ctx, owner, moved.collect()).await?;
    Ok(moved.map(|coins| coins.states).unwrap_or_default())
}

/// Returns the minor units of matching coins, locked or not, under each of `notaries` that has some.
pub(super) async fn balances_by_notary<K: FungibleKind>(
    ctx: &Context,
    amount: Amount<K::Unit>,
    filter: CoinFilter<'_>,
    notaries: &[Party],
) -> Result<BTreeMap<String, i128>, FlowError> {
    let query = AggregateQuery {
        criteria: filter.criteria::<K>(amount.unit, notaries),
        group_by: vec![Field::Notary],
        aggregates: vec![Aggregate::Sum(Field::column(K::NAMES.schema, AMOUNT))],
        after: None,
    };
    let mut balances = BTreeMap::new();
    for group in ctx.aggregate(query).await? {
        if let ([AggregateValue::Text(notary)], [AggregateValue::Integer(sum)]) =
            (&group.key[..], &group.values[..])
        {
            balances.insert(notary.clone(), *sum);
        }
    }
    Ok(balances)
}
