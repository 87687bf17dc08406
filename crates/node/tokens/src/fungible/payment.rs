//! Payments: alone, in a transaction that this node builds, or in one that a peer builds.

use std::collections::BTreeSet;

use quorate_flow::standard::{
    ResolvedTransaction, collect_signatures, finalise, receive_states, send_states,
};
use quorate_flow::{Consent, Context, FlowError, Recovered, Session};
use quorate_identity::{Party, PublicKey, X500Name};
use quorate_ledger::{ContractState as _, StateRef, TransactionBuilder, TxId, WireTransaction};

use super::coins::{CoinFilter, Coins, Transfer};
use super::state::{Fungible, FungibleKind, Token};
use crate::amount::Amount;
use crate::fresh_key;
use crate::kind::no_notary_error;

/// Maximum number of selections of tokens that one payment tries to send.
const MAX_PAYMENT_ATTEMPTS: usize = 3;

/// Describes a payment from one owner to one or more others.
///
/// | Who builds the transaction | The payer's node calls | The other node calls |
/// |---|---|---|
/// | The payer's node, for the payment alone | [`pay`](Self::pay) | [`ReceiveMove`](super::ReceiveMove) |
/// | The payer's node | [`add_to`](Self::add_to) | [`check_issuers`] |
/// | The other node | [`send`](Self::send), then [`SentPayment::check`] | [`receive`](Self::receive) |
///
/// Selected tokens stay soft-locked until the flow ends. If they are under several notaries, in too
/// many states or under several versions of the contract, the flow first moves, merges or upgrades them.
/// For an application's transaction, it also first splits off the exact amount, so that the change cannot
/// inherit a peer's backchain. Those transactions stay final if the flow fails.
///
/// If the payer is a [fresh key](Context::fresh_key), the payment spends the tokens of all fresh keys of that
/// key's owner, and no others. The key gets the change, and is the only one that an application signs with.
///
/// If the payer has too little, the error has the code `quorate.NotEnoughTokens`. It is retryable if
/// other flows have locked the rest. Counterparties receive neither its text nor its code.
///
/// ```
/// # use quorate_flow::prelude::*;
/// # use quorate_tokens::{Amount, FungibleKind, Payment};
/// # async fn example<Money: FungibleKind>(
/// #     ctx: Context, builder: TransactionBuilder, price: Amount<Money::Unit>, bank: Party, seller: Party,
/// # ) -> Result<(), FlowError> {
/// let payment = Payment::<Money>::new(price, &ctx.me().owning_key, &seller.owning_key);
/// let builder = payment.issued_by(&bank).add_to(&ctx, builder).await?;
/// let signed = ctx.build_and_sign(builder).await?;
/// finalise(&ctx, &signed, &[ctx.session(&seller.name).await?]).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Payment<K: FungibleKind> {
    unit: K::Unit,
    payer: PublicKey,
    payees: Vec<(PublicKey, i64)>,
    issuers: Vec<Party>,
    excluded: Vec<StateRef>,
    notary: Option<X500Name>,
    is_to_fresh_keys: bool,
}

/// The tokens that [`Payment::send`] has sent to a peer.
#[derive(Debug, Clone)]
#[must_use = "check the peer's transaction before you sign it"]
pub struct SentPayment<K: FungibleKind> {
    payers: Vec<PublicKey>,
    transfers: Vec<Transfer<K>>,
}

/// The result of [`Payment::pay`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Paid<U> {
    /// The ID of the transaction.
    pub tx: TxId,
    /// The change that the payer has received, if any.
    pub change: Option<Amount<U>>,
}

/// # Describe a payment
impl<K: FungibleKind> Payment<K> {
    /// Describes a payment of `amount` with the tokens of any issuer.
    pub fn new(amount: Amount<K::Unit>, payer: &PublicKey, payee: &PublicKey) -> Self {
        Self {
            unit: amount.unit,
            payer: payer.clone(),
            payees: vec![(payee.clone(), amount.quantity)],
            issuers: Vec::new(),
            excluded: Vec::new(),
            notary: None,
            is_to_fresh_keys: false,
        }
    }

    /// Also pays `quantity` minor units to `payee`.
    #[must_use]
    pub fn and(mut self, quantity: i64, payee: &PublicKey) -> Self {
        self.payees.push((payee.clone(), quantity));
        self
    }

    /// Uses only the tokens of `issuer`, and of the issuers of earlier calls.
    #[must_use]
    pub fn issued_by(mut self, issuer: &Party) -> Self {
        self.issuers.push(issuer.clone());
        self
    }

    /// Never uses these states.
    #[must_use]
    pub fn excluding(mut self, states: &[StateRef]) -> Self {
        self.excluded.extend(states);
        self
    }

    /// Makes [`Self::pay`] use only the tokens that are under this notary.
    #[must_use]
    pub fn under_notary(mut self, notary: Option<X500Name>) -> Self {
        self.notary = notary;
        self
    }

    /// Makes [`Self::pay`] ask each payee's node for a fresh key, and pay that. The node runs
    /// [`ReceiveUnderFreshKey`](super::ReceiveUnderFreshKey).
    #[must_use]
    pub fn to_fresh_keys(mut self, is_enabled: bool) -> Self {
        self.is_to_fresh_keys = is_enabled;
        self
    }

    fn total(&self) -> Result<Amount<K::Unit>, FlowError> {
        let mut total = Amount::new(0, self.unit);
        for (_, quantity) in &self.payees {
            let amount = Amount::new(*quantity, self.unit);
            if *quantity <= 0 {
                return Err(FlowError::failed(format!("cannot pay {amount}: it is not positive")));
            }
            total = total.checked_add(amount)?;
        }
        Ok(total)
    }

    /// Returns the key for which the payer stands, if it is a fresh key.
    async fn fresh_owner(&self, ctx: &Context) -> Result<Option<PublicKey>, FlowError> {
        if !self.payer.is_fresh() {
            return Ok(None);
        }
        let owner = ctx.owner_of(&self.payer).await?.filter(|owner| ctx.is_host_of(owner));
        let refusal = || FlowError::internal("the payer is not a fresh key of this node");
        owner.map(Some).ok_or_else(refusal)
    }

    fn filter<'a>(&'a self, fresh_owner: Option<&'a PublicKey>) -> CoinFilter<'a> {
        CoinFilter {
            fresh_owner,
            notary: self.notary.as_ref(),
            issuers: &self.issuers,
            excluded: &self.excluded,
            ..CoinFilter::owned_by(&self.payer)
        }
    }

    fn allows(&self, token: &Token<K>) -> bool {
        token.unit == self.unit && (self.issuers.is_empty() || self.issuers.contains(&token.issuer))
    }
}

/// # Pay in a transaction of its own
impl<K: FungibleKind> Payment<K> {
    /// Selects tokens, and finalises the payment with the payees' nodes. If the backchain of some is too
    /// large to send, it pays with others. If a payee rejects them, it pays with those of other issuers.
    ///
    /// A package can call this only for its own application's tokens, because it cannot start another
    /// application's responder. It can use [`Self::add_to`] with any.
    ///
    /// # Errors
    /// Fails if the payer has too little, and with the errors of [`finalise`].
    pub async fn pay(&self, ctx: &Context) -> Result<Paid<K::Unit>, FlowError> {
        let amount = self.total()?;
        if self.payees.iter().any(|(key, _)| key.is_fresh() && *key != self.payer) {
            return Err(FlowError::internal(
                "a fresh key must sign for what it gets; pay its owner with \
                 `Payment::to_fresh_keys`, or use `Payment::add_to` and collect its signature",
            ));
        }
        let fresh_owner = self.fresh_owner(ctx).await?;
        let filter = self.filter(fresh_owner.as_ref());
        let mut coins = Coins::select(ctx, amount, filter, true).await?;
        let mut rejected_issuers = Vec::new();
        for _ in 1..MAX_PAYMENT_ATTEMPTS {
            let error = match self.pay_with(ctx, &coins).await {
                Ok(paid) => return Ok(paid),
                Err(error) => error,
            };
            let rejected = match &error {
                FlowError::BackchainTooLarge { parent, .. } if coins.has_output_of(*parent) => {
                    coins.set_aside(ctx, *parent).await?;
                    None
                }
                FlowError::Counterparty { peer, message, .. } if *peer != coins.notary.name => {
                    let Some((state, issuer)) = coins.suspect(amount, message) else {
                        return Err(error);
                    };
                    let rejected = coins.take_issued_by(&issuer);
                    rejected_issuers.push(issuer);
                    Some((rejected, state.tx))
                }
                _ => return Err(error),
            };
            let filter = CoinFilter { rejected_issuers: &rejected_issuers, ..filter };
            match coins.top_up(ctx, amount, filter).await {
                Err(FlowError::Internal(_) | FlowError::Coded { .. }) if rejected.is_some() => {
                    return Err(error);
                }
                Err(
                    FlowError::Internal(shortfall) | FlowError::Coded { message: shortfall, .. },
                ) => {
                    return Err(FlowError::internal(format!(
                        "{error}; if the backchain has too many transactions or bytes, both nodes \
                         can also raise `backchain.maxTransactions` or `backchain.maxBytes`. \
                         Without those outputs: {shortfall}"
                    )));
                }
                result => result?,
            }
            // Rejected tokens are avoided only if there are others.
            if let Some((mut rejected, parent)) = rejected {
                rejected.set_aside(ctx, parent).await?;
            }
        }
        self.pay_with(ctx, &coins).await
    }

    /// Like [`Self::pay`], with exactly the output `state` of an issuance that this flow has just
    /// finalised. No other flow can select it first, unless an operator or the node has completed the
    /// issuance for this flow. See [`Context::lock_states`].
    pub async fn pay_issued(
        &self,
        ctx: &Context,
        state: StateRef,
    ) -> Result<Paid<K::Unit>, FlowError> {
        let coins = Coins::lock_exact(ctx, &self.payer, vec![state]).await?;
        let coins = coins.ok_or_else(|| FlowError::failed("cannot lock the issued state"))?;
        self.pay_with(ctx, &coins).await
    }

    async fn pay_with(&self, ctx: &Context, coins: &Coins<K>) -> Result<Paid<K::Unit>, FlowError> {
        let mut payees = self.payees.clone();
        let mut sessions = Vec::new();
        if self.is_to_fresh_keys {
            for (payee, _) in &mut payees {
                let (session, key) = Box::pin(fresh_key::request(ctx, K::NAMES, payee)).await?;
                sessions.push(session);
                *payee = key;
            }
        }
        let builder = TransactionBuilder::new(coins.notary.clone());
        let (builder, change) = coins.add_payment(builder, self.total()?, &payees)?;
        let mut signed = coins.build_and_sign(ctx, builder).await?;
        if self.is_to_fresh_keys {
            signed = Box::pin(collect_signatures(ctx, &signed, &sessions)).await?;
        } else {
            let others = payees.iter().map(|(key, _)| key).filter(|key| !ctx.is_host_of(key));
            let hosts = BTreeSet::from_iter(others.map(PublicKey::host));
            for host in hosts {
                let payee = ctx.party_of_key(host).await?;
                sessions.push(ctx.session_for(&payee.name, K::NAMES.move_flow).await?);
            }
        }
        let tx = finalise(ctx, &signed, &sessions).await?.id();
        coins.merge_dust(ctx).await;
        Ok(Paid { tx, change })
    }
}

/// # Pay in an application's transaction
impl<K: FungibleKind> Payment<K> {
    /// Selects tokens of the payer, which is this node or one of its accounts, and adds the payment to
    /// a transaction. The flow must then sign with the payer's key.
    ///
    /// # Errors
    /// Fails if the payer has too little. Peers do not receive the text of that error.
    pub async fn add_to(
        &self,
        ctx: &Context,
        builder: TransactionBuilder,
    ) -> Result<TransactionBuilder, FlowError> {
        let total = self.total()?;
        let whole = [(self.payer.clone(), total.quantity)];
        let fresh_owner = self.fresh_owner(ctx).await?;
        let filter = self.filter(fresh_owner.as_ref());
        let coins = select_and_split::<K>(ctx, &builder, total, &whole, filter).await?;
        Ok(coins.add_payment(builder, total, &self.payees)?.0)
    }

    /// Selects tokens of the payer under `notary`, and sends them to a peer that runs
    /// [`Self::receive`]. Call [`SentPayment::check`] before you sign the peer's transaction.
    ///
    /// First check that the peer has a current claim to the payment. It learns the tokens and their
    /// backchain, and under a non-validating notary it could destroy them. Give the session a timeout,
    /// because they stay locked while the flow waits.
    pub async fn send(
        &self,
        ctx: &Context,
        session: &Session,
        notary: &Party,
    ) -> Result<SentPayment<K>, FlowError> {
        let builder = TransactionBuilder::new(notary.clone());
        let fresh_owner = self.fresh_owner(ctx).await?;
        let filter = self.filter(fresh_owner.as_ref());
        let coins = select_and_split::<K>(ctx, &builder, self.total()?, &self.payees, filter);
        let transfers = coins.await?.assign(&self.payees);
        let transfers = transfers.ok_or_else(|| FlowError::internal("the split is not exact"))?;
        send_states(ctx, session, &Vec::from_iter(transfers.iter().map(|(state, _)| *state)))
            .await?;
        Ok(SentPayment { payers: vec![self.payer.clone()], transfers })
    }

    /// Receives the tokens that the payer's node has [sent](Self::send), and adds the payment to a
    /// transaction. That node must sign it with the payer's key.
    ///
    /// Receive all payments of a kind of token before you add other inputs or outputs of that kind.
    ///
    /// # Errors
    /// Fails unless the tokens are the payer's and match this payment. If this node hosts a payee, it
    /// must also accept their issuers.
    pub async fn receive(
        &self,
        ctx: &Context,
        session: &Session,
        builder: TransactionBuilder,
    ) -> Result<TransactionBuilder, FlowError> {
        self.total()?;
        let malformed = |reason| session.malformed("the tokens of a payment", reason);
        let states = receive_states(ctx, session).await?;
        let mut issuers = BTreeSet::new();
        for state in &states {
            let held: Fungible<K> = state.read()?;
            if held.owner != self.payer || !self.allows(&held.token()) {
                return Err(malformed("they have another owner, unit or issuer than agreed"));
            }
            issuers.insert(held.issuer);
        }
        if self.payees.iter().any(|(payee, _)| ctx.is_host_of(payee)) {
            for issuer in &issuers {
                ctx.check_issuer(K::NAMES.app, issuer).await?;
            }
        }
        let notary = builder.notary().ok_or_else(no_notary_error)?.clone();
        let coins = Coins::<K>::from_states(&self.payer, notary, states)?;
        let transfers = coins.assign(&self.payees);
        let transfers =
            transfers.ok_or_else(|| malformed("they have another amount than agreed"))?;
        Ok(coins.add_transfers(builder, transfers))
    }
}

impl<K: FungibleKind> SentPayment<K> {
    /// Combines two payments for the same transaction, such as those in two units, for one check.
    pub fn and(mut self, other: Self) -> Self {
        self.payers.extend(other.payers);
        self.transfers.extend(other.transfers);
        self
    }

    /// Checks that the payer's signature on a peer's transaction authorises only this payment: each sent
    /// token goes to its payee, and the payer spends no other of this kind. Among the states of this kind,
    /// a token's input and its output must have the same position, as [`Payment::receive`] arranges.
    ///
    /// `commands` are the kinds of the other commands that the payer may sign. The caller must check
    /// what those do, and that the payer receives what was agreed in return.
    pub fn check(&self, tx: &ResolvedTransaction, commands: &[&str]) -> Result<(), FlowError> {
        let is_payer = |key: &PublicKey| self.payers.contains(key);
        K::NAMES.check_signed_commands(tx.wire(), &self.payers, commands)?;
        // Without positions, one output could satisfy two payers, and the peer keep the other's tokens.
        let outputs = tx.outputs_of::<Fungible<K>>()?;
        let inputs = tx.inputs().iter().filter(|it| it.state.is::<Fungible<K>>());
        let mut paid = 0;
        for (position, input) in inputs.enumerate() {
            match self.transfers.iter().find(|(state, _)| *state == input.reference) {
                Some((_, output)) => paid += usize::from(outputs.get(position) == Some(output)),
                None if is_payer(&input.read::<Fungible<K>>()?.owner) => {
                    let noun = K::NAMES.noun;
                    return Err(FlowError::failed(format!(
                        "the transaction spends other {noun} of the payer than it has sent"
                    )));
                }
                None => {}
            }
        }
        match paid == self.transfers.len() {
            true => Ok(()),
            false => Err(FlowError::failed(
                "the transaction does not make the agreed payment; its builder must call \
                 `Payment::receive` before it adds other tokens of that kind",
            )),
        }
    }
}

/// Selects tokens for a transaction that add up to exactly the quantity of each of `payees`, and moves
/// them to its notary if necessary.
async fn select_and_split<K: FungibleKind>(
    ctx: &Context,
    builder: &TransactionBuilder,
    total: Amount<K::Unit>,
    payees: &[(PublicKey, i64)],
    filter: CoinFilter<'_>,
) -> Result<Coins<K>, FlowError> {
    let notary = builder.notary().ok_or_else(no_notary_error)?;
    let filter = CoinFilter { notary: Some(&notary.name), may_change_notary: true, ..filter };
    // Two flows that hold tokens and wait for more could block each other.
    let holds_tokens = builder.commands().iter().any(|it| it.kind == K::NAMES.move_command);
    for _ in 0..MAX_PAYMENT_ATTEMPTS {
        let coins = Coins::select(ctx, total, filter, !holds_tokens).await?;
        if let Some(exact) = coins.split_off(ctx, total, payees).await? {
            return Ok(exact);
        }
    }
    Err(FlowError::internal(format!("other flows keep taking the {total} to be paid; try again")))
}

/// Selects `amount` of the tokens that `issuer` has issued to `owner`, which is this node or one of its
/// accounts, and adds their redemption to a transaction. Both keys must sign it.
///
/// # Errors
/// Fails if the owner has too little.
pub async fn add_redemption<K: FungibleKind>(
    ctx: &Context,
    builder: TransactionBuilder,
    amount: Amount<K::Unit>,
    owner: &PublicKey,
    issuer: &Party,
) -> Result<TransactionBuilder, FlowError> {
    let filter =
        CoinFilter { issuers: std::slice::from_ref(issuer), ..CoinFilter::owned_by(owner) };
    let whole = [(owner.clone(), amount.quantity)];
    let coins = select_and_split::<K>(ctx, &builder, amount, &whole, filter).await?;
    Ok(coins.add_redemption(builder, amount)?.0)
}

/// Returns the outputs whose owners `is_own` accepts.
fn own_outputs<K: FungibleKind>(
    wire: &WireTransaction,
    is_own: impl Fn(&PublicKey) -> bool,
) -> Result<Vec<Fungible<K>>, FlowError> {
    let mut outputs = wire.outputs_of::<Fungible<K>>()?;
    outputs.retain(|held| is_own(&held.owner));
    Ok(outputs)
}

/// Checks that this node [accepts the issuer](Context::check_issuer) of each token of this kind that a
/// transaction gives to [one of its keys](Context::is_host_of), and returns those tokens. Every responder that
/// can receive tokens must call it.
pub async fn check_issuers<K: FungibleKind>(
    ctx: &Context,
    transaction: &WireTransaction,
) -> Result<Vec<Fungible<K>>, FlowError> {
    let received = own_outputs::<K>(transaction, |key| ctx.is_host_of(key))?;
    let issuers: BTreeSet<Party> = received.iter().map(|held| held.issuer.clone()).collect();
    for issuer in &issuers {
        ctx.check_issuer(K::NAMES.app, issuer).await?;
    }
    Ok(received)
}

/// Checks that a transaction only moves tokens, and pays the keys of `me` in a single unit.
pub(super) fn check_is_payment<K: FungibleKind>(
    wire: &WireTransaction,
    me: &Party,
    is_own: impl Fn(&PublicKey) -> bool,
) -> Result<(), FlowError> {
    K::NAMES.check_only_moves(wire)?;
    let units =
        BTreeSet::from_iter(own_outputs::<K>(wire, is_own)?.iter().map(|it| it.amount.unit));
    match units.len() {
        0 => Err(FlowError::failed(format!("the transaction does not pay {me}"))),
        1 => Ok(()),
        _ => Err(FlowError::failed(format!("a payment must be in one {}", K::NAMES.unit_column))),
    }
}

/// Implements [`App::check_recovered`](quorate_flow::App::check_recovered) for this node's own
/// issuances, and for what [`ReceiveMove`](super::ReceiveMove) accepts.
pub fn check_recovered<K: FungibleKind>(recovered: Recovered<'_>) -> Result<Consent, FlowError> {
    let Recovered { transaction, me, .. } = recovered;
    let is_own = |key: &PublicKey| recovered.is_own(key);
    let received = own_outputs::<K>(transaction, is_own)?;
    // The contract ensures that the issuer has signed the command that issues the tokens.
    let is_own_issuance = !received.is_empty()
        && received.iter().all(|it| it.issuer == *me)
        && transaction.inputs().is_empty()
        && transaction.outputs().iter().all(|it| it.contract.name == Fungible::<K>::CONTRACT);
    if !is_own_issuance {
        check_is_payment::<K>(transaction, me, is_own)?;
    }
    Ok(Consent {
        issuers: received.into_iter().map(|it| it.issuer).collect(),
        ..Consent::default()
    })
}
