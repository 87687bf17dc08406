//! Selects cash states (coins) from the vault and adds them to a transaction.
//!
//! All coins of a payment must have the same notary and contract code, but may have different
//! issuers. Selected states are soft-locked until the flow finishes, so that two local flows do not
//! spend the same state.

mod gathering;
mod merging;
mod versions;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::{Context, FlowError, LockTarget, Selection, SelectionRequest, Shortage};
use quorate_identity::{Party, SecureHash, X500Name};
use quorate_ledger::vault::{Cmp, Criteria};
use quorate_ledger::{
    ContractState, SignedTransaction, StateAndRef, StateRef, TransactionBuilder, TransactionState,
    TxId,
};

use crate::amount::Amount;
use crate::cash::{self, Cash, Token};

/// Maximum number of states that one selection locks. A payment that needs more merges them first.
const MAX_COINS: u32 = 500;

/// A cash state with its reference and the code of its contract.
#[derive(Clone)]
struct Coin {
    reference: StateRef,
    cash: Cash,
    code: SecureHash,
}

/// Cash states owned by this node that the current flow has soft-locked.
pub(crate) struct Coins {
    /// The notary of all the selected states.
    pub(crate) notary: Party,
    /// The states, oldest first. A transaction consumes only those that it needs.
    states: Vec<Coin>,
    /// The number of additional states into which the change is split, for waiting payments.
    extra_change: u32,
    /// Small unlocked states to merge after the payment.
    dust: Vec<StateRef>,
}

/// The division of selected cash into a spent part and change, in minor units per kind of cash.
pub(crate) struct Split {
    inputs: Vec<StateRef>,
    pub(crate) spent: BTreeMap<Token, i64>,
    pub(crate) remainder: BTreeMap<Token, i64>,
    /// The total change that goes back to the payer, or `None` if the coins are spent exactly.
    pub(crate) change: Option<Amount>,
}

/// Optional restrictions on coin selection.
#[derive(Clone, Copy, Default)]
pub(crate) struct CoinFilter<'a> {
    /// Selects only cash issued by one of these parties. If empty, any issuer is accepted.
    pub(crate) issuers: &'a [Party],
    /// Never selects cash issued by one of these parties.
    pub(crate) rejected_issuers: &'a [Party],
    /// Never selects these states.
    pub(crate) excluded: &'a [StateRef],
    /// Selects only cash with this notary.
    pub(crate) notary: Option<&'a X500Name>,
    /// Whether other cash may be moved to `notary`. Without a `notary`, cash may always be moved.
    pub(crate) may_change_notary: bool,
    /// Selects only cash whose contract has this code.
    pub(crate) code: Option<SecureHash>,
}

impl Coins {
    /// Soft-locks enough of this node's cash to cover `amount`, under the first of the network's
    /// notaries that has enough, or else by moving cash to one notary. Waits if other flows have
    /// locked the cash, so the calling flow must not hold any cash yet.
    pub(crate) async fn select(
        ctx: &Context,
        amount: Amount,
        filter: CoinFilter<'_>,
    ) -> Result<Self, FlowError> {
        let mut coins = Self::select_or_wait(ctx, amount, filter, true).await?;
        coins.unify_codes(ctx, amount, filter).await?;
        Ok(coins)
    }

    async fn select_or_wait(
        ctx: &Context,
        amount: Amount,
        filter: CoinFilter<'_>,
        wait: bool,
    ) -> Result<Self, FlowError> {
        ctx.progress("Selecting cash.");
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
    /// returns what the vault has under each of them. With `wait`, it waits for locked cash only if
    /// no notary has enough unlocked cash.
    async fn try_select(
        ctx: &Context,
        amount: Amount,
        filter: CoinFilter<'_>,
        notaries: &[Party],
        wait: bool,
    ) -> Result<Result<Self, Vec<Shortage>>, FlowError> {
        let me = ctx.me();
        let criteria = |notary| filter.criteria(&me, amount, std::slice::from_ref(notary));
        let request = SelectionRequest {
            alternatives: notaries.iter().map(criteria).collect(),
            schema: cash::SCHEMA.to_owned(),
            column: cash::AMOUNT.to_owned(),
            at_least: amount.quantity,
            max_states: MAX_COINS,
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
            dust: selected.dust,
            ..Self::from_states(notary.clone(), selected.states)?
        }))
    }

    /// Returns the minor units by which the selected states fall short of `amount`. The result is
    /// zero or negative if they cover it.
    fn missing(&self, amount: Amount) -> i64 {
        let quantities = self.states.iter().map(|coin| coin.cash.amount.quantity);
        quantities.fold(amount.quantity, i64::saturating_sub)
    }

    /// Returns the fewest selected states that cover `amount`, oldest first.
    ///
    /// The change inherits the backchain of every input. An unneeded input with a backchain just
    /// below the transfer limit could therefore make any amount of change unspendable. With the
    /// fewest inputs, the change is smaller than each of them. This also keeps a state of the
    /// largest amount from overflowing the sum of the inputs.
    fn needed(&self, amount: Amount) -> impl Iterator<Item = &Coin> {
        let mut largest_first = Vec::from_iter(&self.states);
        largest_first.sort_by_key(|coin| Reverse(coin.cash.amount.quantity));
        let mut needed = BTreeSet::new();
        let mut missing = amount.quantity;
        for coin in largest_first {
            if missing > 0 {
                needed.insert(coin.reference);
                missing -= coin.cash.amount.quantity;
            }
        }
        let states = self.states.iter();
        states.filter(move |coin| needed.contains(&coin.reference))
    }

    /// Returns the input, and its issuer, that most likely made a recipient reject a payment of
    /// `amount` for `reason`. That is one whose issuer the reason names, or else the oldest.
    pub(crate) fn suspect(&self, amount: Amount, reason: &str) -> Option<(StateRef, Party)> {
        let mut inputs = self.needed(amount);
        let named = inputs.find(|coin| reason.contains(&coin.cash.issuer.name.to_string()));
        let coin = named.or_else(|| self.needed(amount).next())?;
        Some((coin.reference, coin.cash.issuer.clone()))
    }

    /// Removes the cash of `issuer` from the selection, and returns it.
    pub(crate) fn take_issued_by(&mut self, issuer: &Party) -> Self {
        self.take_if(|coin| coin.cash.issuer == *issuer)
    }

    fn take_if(&mut self, condition: impl FnMut(&mut Coin) -> bool) -> Self {
        let states = self.states.extract_if(.., condition);
        Self {
            notary: self.notary.clone(),
            states: states.collect(),
            extra_change: 0,
            dust: std::mem::take(&mut self.dust),
        }
    }

    /// Soft-locks exactly the given states. Returns `None` if another flow has locked or consumed
    /// any of them.
    pub(crate) async fn lock_exact(
        ctx: &Context,
        notary: &Party,
        states: Vec<StateRef>,
    ) -> Result<Option<Self>, FlowError> {
        let count = states.len() as u32;
        let target = LockTarget::References(states);
        match ctx.lock_states(Criteria::unconsumed(), target, count).await {
            Ok(states) => Self::from_states(notary.clone(), states).map(Some),
            Err(FlowError::Insufficient { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns true if the transaction `parent` produced one of the selected states.
    pub(crate) fn has_output_of(&self, parent: TxId) -> bool {
        self.states.iter().any(|coin| coin.reference.tx == parent)
    }

    /// Removes the outputs of `parent` from the selection, and makes coin selection avoid them.
    /// They stay locked, so this flow cannot select them again.
    pub(crate) async fn set_aside(&mut self, ctx: &Context, parent: TxId) -> Result<(), FlowError> {
        let removed = self.states.extract_if(.., |coin| coin.reference.tx == parent);
        let removed: Vec<StateRef> = removed.map(|coin| coin.reference).collect();
        ctx.avoid_states(removed).await
    }

    /// Soft-locks more cash if the selected states do not cover `amount`. It does not wait for
    /// locked cash, because the flows that hold it may be waiting for this flow's cash.
    pub(crate) async fn top_up(
        &mut self,
        ctx: &Context,
        amount: Amount,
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
        let missing = Amount::new(missing, amount.currency);
        let more = Self::select_or_wait(ctx, missing, filter, false).await?;
        self.notary = more.notary;
        self.states.extend(more.states);
        self.unify_codes(ctx, amount, filter).await
    }

    fn from_states(notary: Party, states: Vec<StateAndRef>) -> Result<Self, FlowError> {
        let decoded = states.into_iter().map(|state| {
            Ok(Coin {
                reference: state.reference,
                cash: state.read().map_err(failed)?,
                code: state.state.contract.code,
            })
        });
        let states = decoded.collect::<Result<_, FlowError>>()?;
        Ok(Self { notary, states, extra_change: 0, dust: Vec::new() })
    }

    /// Divides the value of the selected cash states into `amount`, which is spent, and the change.
    pub(crate) fn split(&self, amount: Amount) -> Result<Split, FlowError> {
        let too_large =
            || failed("the total of the selected cash is larger than the ledger can represent");
        let mut spent = BTreeMap::new();
        let mut remainder = BTreeMap::new();
        let mut shortfall = amount.quantity;
        let mut change = 0_i64;
        let mut inputs = Vec::new();
        for Coin { reference, cash, .. } in self.needed(amount) {
            inputs.push(*reference);
            let part = cash.amount.quantity.min(shortfall);
            let left = cash.amount.quantity - part;
            shortfall -= part;
            change = change.checked_add(left).ok_or_else(too_large)?;
            for (sums, part) in [(&mut spent, part), (&mut remainder, left)] {
                if part > 0 {
                    let sum: &mut i64 = sums.entry(cash.token()).or_default();
                    *sum = sum.checked_add(part).ok_or_else(too_large)?;
                }
            }
        }
        if shortfall > 0 {
            let shortage =
                Shortage { available: amount.quantity - shortfall, ..Shortage::default() };
            return Err(CoinFilter::default().insufficient_error(amount, &shortage));
        }
        let change = (change > 0).then(|| Amount::new(change, amount.currency));
        Ok(Split { inputs, spent, remainder, change })
    }

    /// Adds a payment of `amount` to `payee` to a transaction, and also returns the change that
    /// this node keeps.
    pub(crate) async fn add_payment(
        &self,
        ctx: &Context,
        builder: TransactionBuilder,
        amount: Amount,
        payee: &Party,
    ) -> Result<(TransactionBuilder, Option<Amount>), FlowError> {
        let me = ctx.me();
        let split = self.split(amount)?;
        let code = self.output_code(ctx).await?;
        let mut builder = split.add_inputs(builder);
        builder = add_outputs(builder, &split.spent, payee, code, &self.notary);
        for (token, change) in &split.remainder {
            for part in divide_change(*change, amount.quantity, self.extra_change) {
                let cash = token.held_by(&me, part);
                builder =
                    builder.add_output(TransactionState::new(&cash, code, self.notary.clone()));
            }
        }
        builder = builder.add_command(cash::move_command([me.owning_key]));
        Ok((builder, split.change))
    }
}

impl Split {
    /// Adds the divided cash states to a transaction as inputs.
    pub(crate) fn add_inputs(&self, builder: TransactionBuilder) -> TransactionBuilder {
        let references = self.inputs.iter().copied();
        references.fold(builder, TransactionBuilder::add_input)
    }
}

impl CoinFilter<'_> {
    /// Returns the criteria for the cash of `owner` under `notaries` in the currency of `amount`.
    fn criteria(&self, owner: &Party, amount: Amount, notaries: &[Party]) -> Criteria {
        let names = notaries.iter().map(|notary| notary.name.clone());
        let equals =
            |column, value: String| Criteria::column(cash::SCHEMA, column, Cmp::Equal, value);
        let mut criteria = Criteria::unconsumed()
            .and(equals(cash::CURRENCY, amount.currency.to_string()))
            .and(equals(cash::OWNER_KEY, owner.owning_key.to_string()))
            .and(Criteria::Notaries(names.collect()));
        let issued_by = |issuers: &[Party]| {
            let keys = issuers.iter().map(|issuer| issuer.owning_key.to_string());
            keys.map(|key| equals(cash::ISSUER_KEY, key)).reduce(Criteria::or)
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

    /// Builds the error for a selection that cannot cover `amount`, because the unlocked cash is
    /// too little or is spread over too many states. The error is internal, so counterparties do
    /// not learn the vault's balance.
    fn insufficient_error(&self, amount: Amount, shortage: &Shortage) -> FlowError {
        let issuers: Vec<String> = self.issuers.iter().map(Party::to_string).collect();
        let issuer = (!issuers.is_empty()).then(|| format!(" issued by {}", issuers.join(" or ")));
        let notary = self.notary.map(|notary| format!(" under notary {notary}"));
        let qualifier = issuer.unwrap_or_default() + &notary.unwrap_or_default();
        let available = Amount::new(shortage.available, amount.currency);
        let locks = describe_locks(amount, shortage);
        let retired = match shortage.has_retired {
            true => "; cash of a retired contract needs the flow quorate.UpgradeContract first",
            false => "",
        };
        FlowError::internal(if available.quantity < amount.quantity {
            format!(
                "not enough cash{qualifier} in the vault: {amount} requested, {available} \
                 available{locks}{retired}"
            )
        } else {
            format!(
                "cannot select {amount} of cash{qualifier} from the vault: {available} is \
                 available, but it is spread over more than {MAX_COINS} states; merge states \
                 first by paying smaller amounts to yourself"
            )
        })
    }
}

/// Describes the cash that other flows have locked, as the end of an error message. Returns an
/// empty string if there is none.
fn describe_locks(amount: Amount, shortage: &Shortage) -> String {
    if shortage.locked == 0 {
        return String::new();
    }
    let locked = Amount::new(shortage.locked, amount.currency);
    let holders = Vec::from_iter(shortage.holders.iter().map(ToString::to_string));
    let noun = if holders.len() == 1 { "flow" } else { "flows" };
    let mut text = format!(", {locked} locked by {noun} {}", holders.join(", "));
    if shortage.holder_count > holders.len() {
        text += &format!(" and {} more", shortage.holder_count - holders.len());
    }
    if shortage.available.saturating_add(shortage.locked) >= amount.quantity {
        text += "; try again later, or use `flow list` to find out why the cash is still locked";
    }
    text
}

/// Divides `change` into at most `1 + extra` nearly equal parts. Each additional part must cover
/// another `payment` of the same size, or it would only fragment the vault.
fn divide_change(change: i64, payment: i64, extra: u32) -> impl Iterator<Item = i64> {
    let parts = (change / payment.max(1)).clamp(1, 1 + i64::from(extra));
    (0..parts).map(move |part| change / parts + i64::from(part < change % parts))
}

/// Adds one output owned by `owner` for each kind of cash (currency and issuance) in `sums`.
pub(crate) fn add_outputs(
    builder: TransactionBuilder,
    sums: &BTreeMap<Token, i64>,
    owner: &Party,
    code: SecureHash,
    notary: &Party,
) -> TransactionBuilder {
    sums.iter().fold(builder, |builder, (token, quantity)| {
        let cash = token.held_by(owner, *quantity);
        builder.add_output(TransactionState::new(&cash, code, notary.clone()))
    })
}

/// Returns the network's notaries, restricted to the one called `name` if a name is given. Returns
/// an error if there is none.
async fn notaries(ctx: &Context, name: Option<&X500Name>) -> Result<Vec<Party>, FlowError> {
    let notaries = ctx.notaries().await?.into_iter();
    let notaries: Vec<Party> = notaries
        .map(|notary| notary.identity)
        .filter(|notary| name.is_none_or(|name| notary.name == *name))
        .collect();
    if notaries.is_empty() {
        return Err(match name {
            Some(name) => FlowError::unknown(format_args!("notary '{name}'")),
            None => no_notary_error(),
        });
    }
    Ok(notaries)
}

/// Returns the notary for new states: the one called `name`, or by default the network's first
/// notary.
pub(crate) async fn notary(ctx: &Context, name: Option<&X500Name>) -> Result<Party, FlowError> {
    let first = notaries(ctx, name).await?.into_iter().next();
    first.ok_or_else(no_notary_error)
}

fn no_notary_error() -> FlowError {
    failed("this network has no notary")
}

/// Returns the code hash of the installed contract of the state type `S`.
pub(crate) async fn contract_code<S: ContractState>(
    ctx: &Context,
) -> Result<SecureHash, FlowError> {
    Ok(ctx.contract(S::CONTRACT).await?.code)
}

/// Builds a transaction with the current network parameters and a salt from the flow's entropy, and
/// signs it with this node's identity key, which is also its submitter.
pub(crate) async fn build_and_sign(
    ctx: &Context,
    builder: TransactionBuilder,
) -> Result<SignedTransaction, FlowError> {
    ctx.progress("Building the transaction.");
    let builder = match ctx.network_parameters().await? {
        Some(hash) => builder.parameters(hash),
        None => builder,
    };
    let builder = builder.submitter(ctx.me().owning_key);
    let wire = builder.build(ctx.entropy().await?).map_err(failed)?;
    ctx.progress("Signing the transaction.");
    let signatures = ctx.sign(&wire, vec![ctx.me().owning_key]).await?;
    SignedTransaction::new(wire, signatures).map_err(failed)
}

/// Converts an error into an application error, whose text is sent to counterparties.
pub(crate) fn failed(error: impl ToString) -> FlowError {
    FlowError::failed(error.to_string())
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
        let amount = Amount::new(500, "GBP".parse().unwrap());
        for (available, expected) in [
            (499, "not enough cash in the vault: 5.00 GBP requested"),
            (500, "5.00 GBP of cash from the vault: 5.00 GBP is available"),
            (501, "5.00 GBP of cash from the vault: 5.01 GBP is available"),
        ] {
            let shortage = Shortage { available, ..Shortage::default() };
            let error = CoinFilter::default().insufficient_error(amount, &shortage).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
