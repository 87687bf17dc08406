//! Selects the states of a fungible token (coins) from the vault and adds them to a transaction.
//!
//! All coins of a payment must have the same notary and contract code, but may have different
//! issuers. Selected states are soft-locked until the flow finishes, so that two local flows do not
//! spend the same state.

mod exact;
mod gathering;
mod merging;
mod versions;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::{Context, FlowError, LockTarget, Selection, SelectionRequest, Shortage};
use quorate_identity::{Party, PublicKey, SecureHash, X500Name};
use quorate_ledger::fresh_key::fresh_keys_of;
use quorate_ledger::vault::{Cmp, Criteria};
use quorate_ledger::{
    SignedTransaction, StateAndRef, StateRef, TransactionBuilder, TransactionState, TxId,
};

pub(super) use self::exact::Transfer;
use super::state::{AMOUNT, Fungible, FungibleKind, ISSUER_KEY, OWNER_KEY, Token, move_command};
use crate::amount::Amount;
use crate::kind::{no_notary_error, notaries};
use crate::unit::Unit;

/// Maximum number of states that one selection locks. A payment that needs more merges them first.
const MAX_COINS: u32 = 500;

/// The same limit for the coins of fresh keys, each of which needs its own signature.
const MAX_FRESH_COINS: u32 = 50;

/// A state with its reference and the code of its contract.
#[derive(Clone)]
struct Coin<K: FungibleKind> {
    reference: StateRef,
    held: Fungible<K>,
    code: SecureHash,
}

/// States of one owner that the current flow has soft-locked, or that a peer has sent for a payment.
pub(super) struct Coins<K: FungibleKind> {
    /// The key that gets the change. Unless it is a fresh key, it also owns all the states.
    owner: PublicKey,
    /// The notary of all the selected states.
    pub(super) notary: Party,
    /// The states, oldest first. A transaction consumes only those that it needs.
    states: Vec<Coin<K>>,
    /// The number of additional states into which the change is split, for waiting payments.
    extra_change: u32,
    /// Small unlocked states to merge after the payment.
    dust: Vec<StateRef>,
}

/// A transaction that spends coins, and the change that their owner keeps.
type WithChange<U> = (TransactionBuilder, Option<Amount<U>>);

/// The division of selected coins into a spent part and change, in minor units per kind of coin.
pub(super) struct Split<K: FungibleKind> {
    pub(super) inputs: Vec<StateRef>,
    spent: BTreeMap<Token<K>, i64>,
    remainder: BTreeMap<Token<K>, i64>,
    /// The total change that goes back to the payer, or `None` if the coins are spent exactly.
    change: Option<Amount<K::Unit>>,
}

/// The owner whose coins are selected, and optional restrictions.
#[derive(Clone, Copy)]
pub(super) struct CoinFilter<'a> {
    pub(super) owner: &'a PublicKey,
    /// If `owner` is a fresh key, the key for which it stands. The coins of all its fresh keys are selected.
    pub(super) fresh_owner: Option<&'a PublicKey>,
    /// Selects only coins issued by one of these parties. If empty, any issuer is accepted.
    pub(super) issuers: &'a [Party],
    /// Never selects coins issued by one of these parties.
    pub(super) rejected_issuers: &'a [Party],
    /// Never selects these states.
    pub(super) excluded: &'a [StateRef],
    /// Selects only coins with this notary.
    pub(super) notary: Option<&'a X500Name>,
    /// Whether other coins may be moved to `notary`. Without a `notary`, coins may always be moved.
    pub(super) may_change_notary: bool,
    /// Selects only coins whose contract has this code.
    pub(super) code: Option<SecureHash>,
}

impl<K: FungibleKind> Coins<K> {
    /// Soft-locks enough of the owner's coins to cover `amount`, under the first of the network's
    /// notaries that has enough, or else by moving coins to one notary. With `wait`, it waits if other
    /// flows have locked the coins, so the calling flow must not hold any yet.
    pub(super) async fn select(
        ctx: &Context,
        amount: Amount<K::Unit>,
        filter: CoinFilter<'_>,
        wait: bool,
    ) -> Result<Self, FlowError> {
        let mut coins = match Self::select_or_wait(ctx, amount, filter, wait).await {
            Ok(coins) => coins,
            Err(error) => return Err(Box::pin(Self::explain(ctx, error, amount, filter)).await),
        };
        coins.unify_codes(ctx, amount, filter).await?;
        Ok(coins)
    }

    /// Adds to a shortage that the owner has further coins in its other pool, which its balance includes.
    async fn explain(
        ctx: &Context,
        mut error: FlowError,
        amount: Amount<K::Unit>,
        filter: CoinFilter<'_>,
    ) -> FlowError {
        let (other_pool, hint) = match filter.fresh_owner {
            Some(owner) => (
                CoinFilter { owner, fresh_owner: None, ..filter },
                "; more is held under the owner's own key: first pay yourself with `toFreshKey: true`",
            ),
            None => (
                CoinFilter { fresh_owner: Some(filter.owner), ..filter },
                "; more is held under fresh keys: pay with `fromFreshKeys: true`, either the \
                 recipient or yourself",
            ),
        };
        if let FlowError::Coded { code, message, .. } = &mut error
            && code == NOT_ENOUGH_TOKENS
            && let Ok(notaries) = notaries(ctx, None).await
            && let Ok(sums) =
                gathering::balances_by_notary::<K>(ctx, amount, other_pool, &notaries).await
            && !sums.is_empty()
        {
            message.push_str(hint);
        }
        error
    }

    async fn select_or_wait(
        ctx: &Context,
        amount: Amount<K::Unit>,
        filter: CoinFilter<'_>,
        wait: bool,
    ) -> Result<Self, FlowError> {
        ctx.progress(&format!("Selecting {}.", K::NAMES.noun));
        let notaries = notaries(ctx, filter.notary).await?;
        let shortages = match Self::try_select(ctx, amount, filter, &notaries, wait).await? {
            Ok(coins) => return Ok(coins),
            Err(shortages) => shortages,
        };
        let mut by_notary = notaries.iter().zip(&shortages);
        if let Some((notary, _)) = by_notary.find(|(_, it)| it.available >= amount.quantity) {
            return Self::select_by_merging(ctx, amount, filter, notary).await;
        }
        Self::select_across_notaries(ctx, amount, filter, shortages, wait).await
    }

    /// Soft-locks at most [`MAX_COINS`] states under one of `notaries` that cover `amount`, or
    /// returns what the vault has under each of them. With `wait`, it waits for locked coins only if
    /// no notary has enough unlocked coins.
    async fn try_select(
        ctx: &Context,
        amount: Amount<K::Unit>,
        filter: CoinFilter<'_>,
        notaries: &[Party],
        wait: bool,
    ) -> Result<Result<Self, Vec<Shortage>>, FlowError> {
        let criteria = |notary| filter.criteria::<K>(amount.unit, std::slice::from_ref(notary));
        let request = SelectionRequest {
            alternatives: notaries.iter().map(criteria).collect(),
            schema: K::NAMES.schema.to_owned(),
            column: AMOUNT.to_owned(),
            at_least: amount.quantity,
            max_states: filter.max_coins(),
            wait,
        };
        let selected = match ctx.select_states(request).await? {
            Selection::Locked(selected) => selected,
            Selection::Insufficient(shortages) => return Ok(Err(shortages)),
        };
        let name = selected.states.first().map(|it| &it.state.notary.name);
        let notary = notaries.iter().find(|notary| Some(&notary.name) == name);
        let notary = notary.or(notaries.first()).ok_or_else(no_notary_error)?;
        Ok(Ok(Self {
            extra_change: selected.extra_change,
            // A merge would link fresh keys that no payment has needed together.
            dust: if filter.owner.is_fresh() { Vec::new() } else { selected.dust },
            ..Self::from_states(filter.owner, notary.clone(), selected.states)?
        }))
    }

    /// Returns the minor units by which the selected states fall short of `amount`. The result is
    /// zero or negative if they cover it.
    fn missing(&self, amount: Amount<K::Unit>) -> i64 {
        let quantities = self.states.iter().map(|coin| coin.held.amount.quantity);
        quantities.fold(amount.quantity, i64::saturating_sub)
    }

    /// Returns the fewest selected states that cover `amount`, oldest first.
    ///
    /// The change inherits the backchain of every input. An unneeded input with a backchain just
    /// below the transfer limit could therefore make any amount of change unspendable. With the
    /// fewest inputs, the change is smaller than each of them. This also keeps a state of the
    /// largest amount from overflowing the sum of the inputs.
    fn needed(&self, amount: Amount<K::Unit>) -> impl Iterator<Item = &Coin<K>> {
        let mut largest_first = Vec::from_iter(&self.states);
        largest_first.sort_by_key(|coin| Reverse(coin.held.amount.quantity));
        let mut needed = BTreeSet::new();
        let mut missing = amount.quantity;
        for coin in largest_first {
            if missing > 0 {
                needed.insert(coin.reference);
                missing -= coin.held.amount.quantity;
            }
        }
        let states = self.states.iter();
        states.filter(move |coin| needed.contains(&coin.reference))
    }

    /// Returns the input, and its issuer, that most likely made a recipient reject a payment of
    /// `amount` for `reason`. That is one whose issuer the reason names, or else the oldest.
    pub(super) fn suspect(
        &self,
        amount: Amount<K::Unit>,
        reason: &str,
    ) -> Option<(StateRef, Party)> {
        let mut inputs = self.needed(amount);
        let named = inputs.find(|coin| reason.contains(&coin.held.issuer.name.to_string()));
        let coin = named.or_else(|| self.needed(amount).next())?;
        Some((coin.reference, coin.held.issuer.clone()))
    }

    /// Removes the coins of `issuer` from the selection, and returns it.
    pub(super) fn take_issued_by(&mut self, issuer: &Party) -> Self {
        self.take_if(|coin| coin.held.issuer == *issuer)
    }

    fn take_if(&mut self, condition: impl FnMut(&mut Coin<K>) -> bool) -> Self {
        let states = self.states.extract_if(.., condition);
        Self {
            owner: self.owner.clone(),
            notary: self.notary.clone(),
            states: states.collect(),
            extra_change: 0,
            dust: std::mem::take(&mut self.dust),
        }
    }

    /// Soft-locks exactly the given states of `owner`, which share their notary. Returns `None` if there
    /// are none, or if another flow has locked or consumed any of them.
    pub(super) async fn lock_exact(
        ctx: &Context,
        owner: &PublicKey,
        states: Vec<StateRef>,
    ) -> Result<Option<Self>, FlowError> {
        let count = states.len() as u32;
        let target = LockTarget::References(states);
        match ctx.lock_states(Criteria::unconsumed(), target, count).await {
            Ok(states) => {
                let notary = states.first().map(|it| it.state.notary.clone());
                notary.map(|notary| Self::from_states(owner, notary, states)).transpose()
            }
            Err(FlowError::Insufficient { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns true if the transaction `parent` produced one of the selected states.
    pub(super) fn has_output_of(&self, parent: TxId) -> bool {
        self.states.iter().any(|coin| coin.reference.tx == parent)
    }

    /// Removes the outputs of `parent` from the selection, and makes coin selection avoid them.
    /// They stay locked, so this flow cannot select them again.
    pub(super) async fn set_aside(&mut self, ctx: &Context, parent: TxId) -> Result<(), FlowError> {
        let removed = self.states.extract_if(.., |coin| coin.reference.tx == parent);
        let removed: Vec<StateRef> = removed.map(|coin| coin.reference).collect();
        ctx.avoid_states(removed).await
    }

    /// Soft-locks more coins if the selected states do not cover `amount`. It does not wait for
    /// locked coins, because the flows that hold it may be waiting for this flow's coins.
    pub(super) async fn top_up(
        &mut self,
        ctx: &Context,
        amount: Amount<K::Unit>,
        filter: CoinFilter<'_>,
    ) -> Result<(), FlowError> {
        let missing = self.missing(amount);
        if missing <= 0 {
            return Ok(());
        }
        let notary = self.notary.name.clone();
        let filter = CoinFilter {
            notary: (!self.states.is_empty()).then_some(&notary).or(filter.notary),
            may_change_notary: filter.notary.is_none(),
            ..filter
        };
        let missing = Amount::new(missing, amount.unit);
        let more = Self::select_or_wait(ctx, missing, filter, false).await?;
        self.notary = more.notary;
        self.states.extend(more.states);
        self.unify_codes(ctx, amount, filter).await
    }

    pub(super) fn from_states(
        owner: &PublicKey,
        notary: Party,
        states: Vec<StateAndRef>,
    ) -> Result<Self, FlowError> {
        let decoded = states.into_iter().map(|state| {
            Ok(Coin {
                reference: state.reference,
                held: state.read()?,
                code: state.state.contract.code,
            })
        });
        let states = decoded.collect::<Result<_, FlowError>>()?;
        Ok(Self { owner: owner.clone(), notary, states, extra_change: 0, dust: Vec::new() })
    }

    /// Divides the value of the selected states into `amount`, which is spent, and the change.
    pub(super) fn split(&self, amount: Amount<K::Unit>) -> Result<Split<K>, FlowError> {
        let too_large = || {
            let noun = K::NAMES.noun;
            FlowError::failed(format!(
                "the total of the selected {noun} is larger than the ledger can represent"
            ))
        };
        let mut spent = BTreeMap::new();
        let mut remainder = BTreeMap::new();
        let mut shortfall = amount.quantity;
        let mut change = 0_i64;
        let mut inputs = Vec::new();
        for Coin { reference, held, .. } in self.needed(amount) {
            inputs.push(*reference);
            let part = held.amount.quantity.min(shortfall);
            let left = held.amount.quantity - part;
            shortfall -= part;
            change = change.checked_add(left).ok_or_else(too_large)?;
            for (sums, part) in [(&mut spent, part), (&mut remainder, left)] {
                if part > 0 {
                    let sum: &mut i64 = sums.entry(held.token()).or_default();
                    *sum = sum.checked_add(part).ok_or_else(too_large)?;
                }
            }
        }
        if shortfall > 0 {
            let shortage =
                Shortage { available: amount.quantity - shortfall, ..Shortage::default() };
            return Err(CoinFilter::owned_by(&self.owner).insufficient_error(
                K::NAMES.noun,
                amount,
                &shortage,
            ));
        }
        let change = (change > 0).then(|| Amount::new(change, amount.unit));
        Ok(Split { inputs, spent, remainder, change })
    }

    /// Adds a payment of `total` to a transaction, and also returns the change. The quantities of the
    /// `payees` must add up to `total`.
    pub(super) fn add_payment(
        &self,
        builder: TransactionBuilder,
        total: Amount<K::Unit>,
        payees: &[(PublicKey, i64)],
    ) -> Result<WithChange<K::Unit>, FlowError> {
        let mut split = self.split(total)?;
        let mut outputs = Vec::new();
        for (payee, mut due) in payees.iter().map(|(payee, due)| (payee, *due)) {
            for (token, left) in &mut split.spent {
                let part = due.min(*left);
                outputs.extend((part > 0).then(|| token.held_by(payee, part)));
                *left -= part;
                due -= part;
            }
        }
        for (token, change) in &split.remainder {
            let parts = divide_change(*change, total.quantity, self.extra_change);
            outputs.extend(parts.map(|part| token.held_by(&self.owner, part)));
        }
        let builder = self.add_states(builder, &split.inputs, outputs);
        Ok((builder.merge_command(self.move_command(&split.inputs)), split.change))
    }

    /// Adds a redemption of `amount` to a transaction, and also returns the change.
    pub(super) fn add_redemption(
        &self,
        builder: TransactionBuilder,
        amount: Amount<K::Unit>,
    ) -> Result<WithChange<K::Unit>, FlowError> {
        let split = self.split(amount)?;
        let mut builder = self.add_states(builder, &split.inputs, self.owned(&split.remainder));
        for (token, quantity) in &split.spent {
            builder =
                builder.add_command(token.redeem_command(*quantity, self.signers(&split.inputs)));
        }
        if split.remainder.keys().any(|token| !split.spent.contains_key(token)) {
            builder = builder.merge_command(self.move_command(&split.inputs));
        }
        Ok((builder, split.change))
    }

    /// Returns one state of the owner for each token in `sums`.
    fn owned(&self, sums: &BTreeMap<Token<K>, i64>) -> Vec<Fungible<K>> {
        sums.iter().map(|(token, quantity)| token.held_by(&self.owner, *quantity)).collect()
    }

    /// Adds `inputs`, and `outputs` under the coins' notary and contract code.
    fn add_states(
        &self,
        builder: TransactionBuilder,
        inputs: &[StateRef],
        outputs: Vec<Fungible<K>>,
    ) -> TransactionBuilder {
        let builder = inputs.iter().copied().fold(builder, TransactionBuilder::add_input);
        let Some(Coin { code, .. }) = self.states.first() else {
            return builder;
        };
        let outputs =
            outputs.iter().map(|it| TransactionState::new(it, *code, self.notary.clone()));
        outputs.fold(builder, TransactionBuilder::add_output)
    }

    /// Returns the keys of the coins among `inputs`, and the key of the change.
    fn signers(&self, inputs: &[StateRef]) -> BTreeSet<PublicKey> {
        let others = self.states.iter().filter(|coin| coin.held.owner != self.owner);
        let spent = others.filter(|coin| inputs.contains(&coin.reference));
        spent.map(|coin| &coin.held.owner).chain([&self.owner]).cloned().collect()
    }

    fn move_command(&self, inputs: &[StateRef]) -> quorate_ledger::Command {
        move_command::<K>(self.signers(inputs))
    }

    /// Builds a transaction that only moves these coins, and signs it with their keys.
    pub(super) async fn build_and_sign(
        &self,
        ctx: &Context,
        builder: TransactionBuilder,
    ) -> Result<SignedTransaction, FlowError> {
        ctx.progress("Signing the transaction.");
        let keys = builder.commands().iter().flat_map(|it| it.signers.clone()).collect();
        ctx.build_and_sign_as(builder, keys).await
    }
}

impl<'a> CoinFilter<'a> {
    pub(super) fn owned_by(owner: &'a PublicKey) -> Self {
        Self {
            owner,
            fresh_owner: None,
            issuers: &[],
            rejected_issuers: &[],
            excluded: &[],
            notary: None,
            may_change_notary: false,
            code: None,
        }
    }

    fn max_coins(&self) -> u32 {
        if self.owner.is_fresh() { MAX_FRESH_COINS } else { MAX_COINS }
    }

    /// Returns the criteria for the coins in `unit` under `notaries`.
    fn criteria<K: FungibleKind>(&self, unit: K::Unit, notaries: &[Party]) -> Criteria {
        let names = notaries.iter().map(|notary| notary.name.clone());
        let equals =
            |column, value: String| Criteria::column(K::NAMES.schema, column, Cmp::Equal, value);
        let owner = self.fresh_owner.map_or_else(|| self.owner.to_string(), fresh_keys_of);
        let mut criteria = Criteria::unconsumed()
            .and(equals(K::NAMES.unit_column, unit.to_string()))
            .and(equals(OWNER_KEY, owner))
            .and(Criteria::Notaries(names.collect()));
        let issued_by = |issuers: &[Party]| {
            let keys = issuers.iter().map(|issuer| issuer.owning_key.to_string());
            keys.map(|key| equals(ISSUER_KEY, key)).reduce(Criteria::or)
        };
        if let Some(trusted) = issued_by(self.issuers) {
            criteria = criteria.and(trusted);
        }
        if let Some(rejected) = issued_by(self.rejected_issuers) {
            criteria = criteria.and(Criteria::Not(Box::new(rejected)));
        }
        if let Some(code) = self.code {
            criteria = criteria.and(Criteria::ContractCodes(vec![code]));
        }
        if !self.excluded.is_empty() {
            let excluded = Criteria::Refs(self.excluded.to_vec());
            criteria = criteria.and(Criteria::Not(Box::new(excluded)));
        }
        criteria
    }

    /// Builds the error for a selection that cannot cover `amount`, because the unlocked coins is
    /// too little or is spread over too many states. The error is internal, so counterparties do
    /// not learn the vault's balance.
    fn insufficient_error(
        &self,
        noun: &str,
        amount: Amount<impl Unit>,
        shortage: &Shortage,
    ) -> FlowError {
        let issuers: Vec<String> = self.issuers.iter().map(Party::to_string).collect();
        let issuer = (!issuers.is_empty()).then(|| format!(" issued by {}", issuers.join(" or ")));
        let notary = self.notary.map(|notary| format!(" under notary {notary}"));
        let keys = if self.owner.is_fresh() { " under fresh keys" } else { "" };
        let qualifier = issuer.unwrap_or_default() + &notary.unwrap_or_default() + keys;
        let max_coins = self.max_coins();
        let available = Amount::new(shortage.available, amount.unit);
        let locks = describe_locks(noun, amount, shortage);
        let retired = match shortage.has_retired {
            true => format!(
                "; {noun} of a retired contract needs the flow quorate.UpgradeContract first"
            ),
            false => String::new(),
        };
        if available.quantity >= amount.quantity {
            return FlowError::internal(format!(
                "cannot select {amount} of {noun}{qualifier} from the vault: {available} is \
                 available, but it is spread over more than {max_coins} states; merge states \
                 first by paying smaller amounts to yourself"
            ));
        }
        let error = FlowError::internal(format!(
            "not enough {noun}{qualifier} in the vault: {amount} requested, {available} \
             available{locks}{retired}"
        ));
        let error = error.with_code(NOT_ENOUGH_TOKENS);
        match shortage.available.saturating_add(shortage.locked) >= amount.quantity {
            true => error.retryable(),
            false => error,
        }
    }
}

/// The code of the error for a payer that has too few tokens.
const NOT_ENOUGH_TOKENS: &str = "quorate.NotEnoughTokens";

/// Describes the coins that other flows have locked, as the end of an error message. Returns an
/// empty string if there is none.
fn describe_locks(noun: &str, amount: Amount<impl Unit>, shortage: &Shortage) -> String {
    if shortage.locked == 0 {
        return String::new();
    }
    let locked = Amount::new(shortage.locked, amount.unit);
    let holders = Vec::from_iter(shortage.holders.iter().map(ToString::to_string));
    let flows = if holders.len() == 1 { "flow" } else { "flows" };
    let mut text = format!(", {locked} locked by {flows} {}", holders.join(", "));
    if shortage.holder_count > holders.len() {
        text += &format!(" and {} more", shortage.holder_count - holders.len());
    }
    if shortage.available.saturating_add(shortage.locked) >= amount.quantity {
        text += &format!(
            "; try again later, or use `flow list` to find out why the {noun} is still locked"
        );
    }
    text
}

/// Divides `change` into at most `1 + extra` nearly equal parts. Each additional part must cover
/// another `payment` of the same size, or it would only fragment the vault.
fn divide_change(change: i64, payment: i64, extra: u32) -> impl Iterator<Item = i64> {
    let parts = (change / payment.max(1)).clamp(1, 1 + i64::from(extra));
    (0..parts).map(move |part| change / parts + i64::from(part < change % parts))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_is_divided_only_into_useful_parts() {
        let parts = |change, extra| Vec::from_iter(divide_change(change, 10, extra));
        assert_eq!(parts(101, 0), [101]);
        assert_eq!(parts(101, 2), [34, 34, 33]);
        assert_eq!(parts(25, 9), [13, 12]);
        assert_eq!(parts(3, 9), [3]);
    }

    #[test]
    fn insufficient_error_distinguishes_shortfall_from_fragmentation() {
        let amount = Amount::new(500, "GBP".parse::<crate::Symbol<2>>().unwrap());
        let owner = quorate_identity::KeyPair::ed25519_from_seed(&[1; 32]);
        for (available, expected) in [
            (499, "not enough cash in the vault: 5.00 GBP requested"),
            (500, "5.00 GBP of cash from the vault: 5.00 GBP is available"),
            (501, "5.00 GBP of cash from the vault: 5.01 GBP is available"),
        ] {
            let shortage = Shortage { available, ..Shortage::default() };
            let error = CoinFilter::owned_by(owner.public())
                .insufficient_error("cash", amount, &shortage)
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
