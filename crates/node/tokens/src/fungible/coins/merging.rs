//! Merges many small coins into few.
//!
//! An output inherits the backchain of every input, and any member can send this node a small coin
//! with a huge backchain. Coins are therefore merged in transactions of their own, one per issuer,
//! and never into the change of a payment.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::standard::finalise;
use quorate_flow::{Context, FlowError};
use quorate_identity::Party;
use quorate_ledger::{StateRef, TransactionBuilder};

use super::{Coin, CoinFilter, Coins};
use crate::amount::Amount;
use crate::fungible::state::{FungibleKind, Token};

/// Maximum number of times that one payment selects and merges as many states as it may. It bounds the
/// flow's journal.
const MAX_MERGE_ROUNDS: usize = 20;

impl<K: FungibleKind> Coins<K> {
    /// Selects `amount` from unlocked coins that are spread over too many states for one selection, by
    /// merging the largest states until few enough cover it.
    pub(super) async fn select_by_merging(
        ctx: &Context,
        amount: Amount<K::Unit>,
        filter: CoinFilter<'_>,
        notary: &Party,
    ) -> Result<Self, FlowError> {
        let noun = K::NAMES.noun;
        let max_coins = filter.max_coins();
        let notaries = std::slice::from_ref(notary);
        let mut coins = Self::from_states(filter.owner, notary.clone(), Vec::new())?;
        for _ in 0..MAX_MERGE_ROUNDS {
            let missing = Amount::new(coins.missing(amount), amount.unit);
            let mut shortage = match Self::try_select(ctx, missing, filter, notaries, false).await?
            {
                Ok(rest) => {
                    coins.states.extend(rest.states);
                    return Ok(coins);
                }
                Err(mut shortages) => shortages.pop().unwrap_or_default(),
            };
            if shortage.available < missing.quantity {
                // Another flow has taken some of the coins.
                let held = amount.quantity - missing.quantity;
                shortage.available += held;
                return Err(filter.insufficient_error(noun, amount, &shortage));
            }
            let part = Amount::new(shortage.selectable, amount.unit);
            if let Ok(largest) = Self::try_select(ctx, part, filter, notaries, false).await? {
                coins.states.extend(largest.merge(ctx).await?.states);
            }
            if coins.states.len() >= max_coins as usize {
                return Err(FlowError::internal(format!(
                    "cannot select {amount} of {noun}: the vault has enough, but it is spread over \
                     more than {max_coins} states of different issuers or issuance references, \
                     which cannot be merged; pay it in smaller parts"
                )));
            }
        }
        Err(FlowError::internal(format!(
            "cannot select {amount} of {noun}: the vault has enough, but it is still spread over \
             more than {max_coins} states after {MAX_MERGE_ROUNDS} rounds of merging; repeat the \
             payment to merge more"
        )))
    }

    /// Merges the small states that the selection has reported, if any. A failure leaves them as
    /// they are and does not fail the flow.
    pub(in crate::fungible) async fn merge_dust(&self, ctx: &Context) {
        if self.dust.is_empty() {
            return;
        }
        let Ok(Some(dust)) = Self::lock_exact(ctx, &self.owner, self.dust.clone()).await else {
            return;
        };
        // The payment is final, so its result must reach the client in any case.
        let _ = dust.merge(ctx).await;
    }

    /// Replaces the states of each issuer and contract code with one locked state per kind of coin,
    /// unless that would not halve their number.
    pub(super) async fn merge(mut self, ctx: &Context) -> Result<Self, FlowError> {
        let group = |coin: &Coin<K>| (coin.held.issuer.clone(), coin.code);
        for key in BTreeSet::from_iter(self.states.iter().map(group)) {
            let mut coins = self.take_if(|coin| group(coin) == key);
            if let Some(sums) = coins.sums()
                && sums.len() * 2 <= coins.states.len()
            {
                let merged = coins.move_into(ctx, &sums).await;
                if let Err(FlowError::BackchainTooLarge { parent, .. }) = &merged {
                    // Otherwise every later merge would fail on the same states.
                    let states = coins.states.iter().map(|coin| coin.reference);
                    let culprits: Vec<StateRef> = states.filter(|it| it.tx == *parent).collect();
                    ctx.avoid_states(culprits).await?;
                }
                coins.states = merged?;
            }
            self.states.extend(coins.states);
        }
        Ok(self)
    }

    /// Returns the total of each kind of coin, or `None` if one overflows.
    fn sums(&self) -> Option<BTreeMap<Token<K>, i64>> {
        let mut sums: BTreeMap<Token<K>, i64> = BTreeMap::new();
        for Coin { held, .. } in &self.states {
            let sum = sums.entry(held.token()).or_default();
            *sum = sum.checked_add(held.amount.quantity)?;
        }
        Some(sums)
    }

    /// Moves all states into new states of their owner with the given sums, and locks those. Returns
    /// none if another flow has locked one of them first.
    async fn move_into(
        &self,
        ctx: &Context,
        sums: &BTreeMap<Token<K>, i64>,
    ) -> Result<Vec<Coin<K>>, FlowError> {
        ctx.progress(&format!("Merging small {} states.", K::NAMES.noun));
        let inputs = Vec::from_iter(self.states.iter().map(|coin| coin.reference));
        let builder =
            TransactionBuilder::new(self.notary.clone()).add_command(self.move_command(&inputs));
        let builder = self.add_states(builder, &inputs, self.owned(sums));
        let signed = self.build_and_sign(ctx, builder).await?;
        finalise(ctx, &signed, &[]).await?;
        let outputs = signed.wire().outputs_with_refs().into_iter();
        let merged = outputs.map(|state| state.reference).collect();
        let merged = Self::lock_exact(ctx, &self.owner, merged).await?;
        Ok(merged.map(|coins| coins.states).unwrap_or_default())
    }
}
