//! Non-fungible tokens: single things that have one owner and cannot be divided.
//!
//! | Command | Effect on a token | Required signers |
//! |---|---|---|
//! | Issue | creates it | the issuer |
//! | Move | changes its owner, and nothing else | the old owner |
//! | Redeem | ends it | the owner and the issuer |
//!
//! A token is identified by its issuer and its ID together. Another issuer can use the same ID.

use std::marker::PhantomData;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::standard::{
    ResolvedTransaction, collect_signatures, finalise, receive_finality_if, receive_states,
    send_states,
};
use quorate_flow::{
    Consent, Context, Flow, FlowError, FlowRegistry, LockTarget, Recovered, Responder, Session,
    StateType, StatesToRecord,
};
use quorate_identity::{Party, PublicKey, X500Name};
use quorate_ledger::schema::MappedSchema;
use quorate_ledger::vault::Criteria;
use quorate_ledger::{
    AccountName, Command, Contract, ContractState, ContractViolation, Creator, LedgerTransaction,
    LinearChange, LinearState, SignedTransaction, StateAndRef, StateRef, TransactionBuilder, TxId,
    UniqueId, WireTransaction, contract_of,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::fresh_key;
use crate::kind::{Kind, Names, Value};

/// Declares a kind of non-fungible token.
///
/// ```
/// use quorate_tokens::{Names, NonFungibleKind, names};
///
/// #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
/// struct House;
///
/// impl NonFungibleKind for House {
///     const NAMES: Names = names!("land", "House", "land_houses");
///     type Details = String;
/// }
/// ```
pub trait NonFungibleKind: Kind {
    /// The names of the kind's contract, commands, flows and table.
    const NAMES: Names;
    /// What the token represents, such as an address. It never changes. For terms that do, store the
    /// unit of an [evolvable](crate::evolvable) type.
    type Details: Value;
}

/// A state that represents one thing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
#[serde(bound = "", deny_unknown_fields)]
pub struct NonFungible<K: NonFungibleKind> {
    /// The linear ID, which the token keeps when it moves.
    pub id: UniqueId,
    /// The party that has issued the token.
    pub issuer: Party,
    /// The key of the node or account that owns the token, or one of its fresh keys.
    pub owner: PublicKey,
    /// What the token represents.
    pub details: K::Details,
}

impl<K: NonFungibleKind> ContractState for NonFungible<K> {
    const TYPE: &'static str = K::NAMES.state_type;
    const CONTRACT: &'static str = K::NAMES.contract;

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.owner.clone()]
    }
}

impl<K: NonFungibleKind> LinearState for NonFungible<K> {
    fn linear_id(&self) -> UniqueId {
        self.id
    }

    fn creator(&self) -> Option<Creator<'_>> {
        Some(Creator { key: &self.issuer.owning_key, command: K::NAMES.issue })
    }
}

/// Returns the contract, for [`App::contracts`](quorate_flow::App::contracts).
pub fn contract<K: NonFungibleKind>() -> Arc<dyn Contract> {
    contract_of::<NonFungible<K>>(verify::<K>)
}

/// Returns the state type, for [`App::states`](quorate_flow::App::states).
pub fn state_type<K: NonFungibleKind>() -> StateType {
    let by_id = MappedSchema::linear::<NonFungible<K>>(K::NAMES.schema);
    StateType::of::<NonFungible<K>>().with_table(by_id)
}

/// Registers [`Issue`], [`Move`] with its responders, and [`Redeem`].
pub fn register_flows<K: NonFungibleKind>(registry: &mut FlowRegistry) {
    registry
        .flow_with_schema::<Issue<K>>()
        .flow_with_schema::<Move<K>>()
        .responder::<ReceiveMove<K>>()
        .responder::<ReceiveUnderFreshKey<K>>()
        .flow_with_schema::<Redeem<K>>();
}

fn verify<K: NonFungibleKind>(tx: &LedgerTransaction) -> Result<(), ContractViolation> {
    let Names { issue, move_command, redeem, .. } = K::NAMES;
    let is_known = |kind: &str| [issue, move_command, redeem].contains(&kind);
    if let Some(other) = K::NAMES.commands(tx).find(|it| !is_known(&it.kind)) {
        return Err(K::NAMES.unknown_command(&other.kind));
    }
    let [movers, redeemers] = [move_command, redeem].map(|it| tx.signers_of(it));
    for change in tx.linear_changes::<NonFungible<K>>()? {
        let (is_signed, rule) = match &change {
            // The issuer is the token's creator, whose signature `linear_changes` has checked.
            LinearChange::Created(_) => continue,
            LinearChange::Updated { before, after } => {
                let moved = NonFungible { owner: after.owner.clone(), ..before.clone() };
                ContractViolation::require(*after == moved, "a move must change only the owner")?;
                (movers.contains(&before.owner), "the owner must sign a move")
            }
            LinearChange::Ended(token) => (
                redeemers.contains(&token.owner) && redeemers.contains(&token.issuer.owning_key),
                "the owner and the issuer must sign a redemption",
            ),
        };
        ContractViolation::require(is_signed, rule)?;
    }
    Ok(())
}

/// Soft-locks the token `state` until the flow ends.
///
/// # Errors
/// Fails unless `owner` or one of its fresh keys holds it, and no other flow has locked it.
pub async fn lock<K: NonFungibleKind>(
    ctx: &Context,
    state: StateRef,
    owner: &PublicKey,
) -> Result<(StateAndRef, NonFungible<K>), FlowError> {
    let owned = Criteria::Refs(vec![state]).and(Criteria::Participants(vec![owner.clone()]));
    let criteria = owned.and(Criteria::of_type(K::NAMES.state_type)).and(Criteria::unconsumed());
    let locked = match ctx.lock_states(criteria, LockTarget::Count(1), 1).await {
        Err(FlowError::Insufficient { .. }) => None,
        locked => locked?.pop(),
    };
    let locked = locked.ok_or_else(|| {
        let noun = K::NAMES.noun;
        FlowError::failed(format!(
            "{state} is not a {noun} of this owner, or another flow is using it"
        ))
    })?;
    let token = locked.read()?;
    Ok((locked, token))
}

/// Adds the move of the token `state` to a transaction. Its owner must sign.
///
/// # Errors
/// Fails if the state is not such a token.
pub fn add_move<K: NonFungibleKind>(
    builder: TransactionBuilder,
    state: &StateAndRef,
    to: &PublicKey,
) -> Result<TransactionBuilder, FlowError> {
    let token: NonFungible<K> = state.read()?;
    let command = Command::new(K::NAMES.move_command, [token.owner.clone()]);
    let moved = NonFungible { owner: to.clone(), ..token };
    Ok(builder.add_input(state).add_output(state.successor(&moved)).merge_command(command))
}

/// Locks the token `state` of `owner`, and sends it to a peer that runs [`receive`] and builds the
/// transaction. Call [`SentToken::check`] before you sign that.
///
/// # Errors
/// Fails like [`lock`].
pub async fn send<K: NonFungibleKind>(
    ctx: &Context,
    session: &Session,
    state: StateRef,
    owner: &PublicKey,
) -> Result<SentToken<K>, FlowError> {
    let (_, token) = lock::<K>(ctx, state, owner).await?;
    send_states(ctx, session, &[state]).await?;
    Ok(SentToken { state, token })
}

/// Receives the token that a peer has [sent](send), and adds its move to a transaction. Also returns the
/// token, whose `owner` must sign. The caller must check that it is the agreed one.
///
/// # Errors
/// Fails unless the peer sends one such token. If this node hosts `to`, it must also accept the issuer.
pub async fn receive<K: NonFungibleKind>(
    ctx: &Context,
    session: &Session,
    builder: TransactionBuilder,
    to: &PublicKey,
) -> Result<(TransactionBuilder, NonFungible<K>), FlowError> {
    let states = receive_states(ctx, session).await?;
    let [state] = &states[..] else {
        return Err(session.malformed("one token", format!("it has {} states", states.len())));
    };
    let token: NonFungible<K> = state.read()?;
    if ctx.is_host_of(to) {
        ctx.check_issuer(K::NAMES.app, &token.issuer).await?;
    }
    Ok((add_move::<K>(builder, state, to)?, token))
}

/// The token that [`send`] has sent to a peer.
#[derive(Debug, Clone)]
#[must_use = "check the peer's transaction before you sign it"]
pub struct SentToken<K: NonFungibleKind> {
    state: StateRef,
    /// The token before its move. Sign with its `owner`, which may be a fresh key.
    pub token: NonFungible<K>,
}

impl<K: NonFungibleKind> SentToken<K> {
    /// Checks that the owner's signature on a peer's transaction moves this token to `to`, and no other
    /// token of this kind.
    ///
    /// `commands` are the kinds of the other commands that the owner may sign. The caller must check
    /// what those do, and that the owner receives what was agreed in return.
    pub fn check(
        &self,
        tx: &ResolvedTransaction,
        to: &PublicKey,
        commands: &[&str],
    ) -> Result<(), FlowError> {
        let Self { state, token } = self;
        K::NAMES.check_signed_commands(tx.wire(), std::slice::from_ref(&token.owner), commands)?;
        let noun = K::NAMES.noun;
        for input in tx.inputs().iter().filter(|it| it.state.is::<NonFungible<K>>()) {
            if input.reference != *state && input.read::<NonFungible<K>>()?.owner == token.owner {
                return Err(FlowError::failed(format!(
                    "the transaction also spends a {noun} that its owner has not sent"
                )));
            }
        }
        tx.require_input(*state)?;
        let moved = NonFungible { owner: to.clone(), ..token.clone() };
        match tx.outputs_of::<NonFungible<K>>()?.contains(&moved) {
            true => Ok(()),
            false => Err(FlowError::failed(format!("the {noun} does not go to the agreed owner"))),
        }
    }
}

/// A rule for a contract: the transaction gives `owner` the token `id` of `issuer`, which it did not own.
pub fn require_received<K: NonFungibleKind>(
    tx: &LedgerTransaction,
    owner: &PublicKey,
    id: UniqueId,
    issuer: &Party,
) -> Result<(), ContractViolation> {
    let is_owned = |tokens: Vec<NonFungible<K>>| {
        tokens.iter().any(|it| it.id == id && it.issuer == *issuer && it.owner == *owner)
    };
    if is_owned(tx.outputs_of()?) && !is_owned(tx.inputs_of()?) {
        return Ok(());
    }
    let noun = K::NAMES.noun;
    Err(ContractViolation::new(format!("{owner} must receive the {noun} {id} of {}", issuer.name)))
}

/// Like [`fungible::check_issuers`](crate::fungible::check_issuers).
pub async fn check_issuers<K: NonFungibleKind>(
    ctx: &Context,
    transaction: &WireTransaction,
) -> Result<Vec<NonFungible<K>>, FlowError> {
    let mut received = transaction.outputs_of::<NonFungible<K>>()?;
    received.retain(|token| ctx.is_host_of(&token.owner));
    for token in &received {
        ctx.check_issuer(K::NAMES.app, &token.issuer).await?;
    }
    Ok(received)
}

/// Implements [`App::check_recovered`](quorate_flow::App::check_recovered) for what [`ReceiveMove`]
/// accepts.
pub fn check_recovered<K: NonFungibleKind>(recovered: Recovered<'_>) -> Result<Consent, FlowError> {
    K::NAMES.check_only_moves(recovered.transaction)?;
    let mut received = recovered.transaction.outputs_of::<NonFungible<K>>()?;
    received.retain(|token| recovered.is_own(&token.owner));
    Ok(Consent {
        issuers: received.into_iter().map(|it| it.issuer).collect(),
        ..Consent::default()
    })
}

/// A flow that creates a token with this node as its issuer. It returns the new state's reference.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(bound = "", deny_unknown_fields)]
#[schemars(bound = "", rename = "Issue")]
pub struct Issue<K: NonFungibleKind> {
    /// What the token represents.
    pub details: K::Details,
    /// The account of this node that receives the token. Defaults to the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountName>,
    /// The legal name of the notary. Defaults to the network's oldest notary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notary: Option<X500Name>,
}

impl<K: NonFungibleKind> Flow for Issue<K> {
    const NAME: &'static str = K::NAMES.issue;
    type Output = StateRef;

    async fn call(self, ctx: Context) -> Result<StateRef, FlowError> {
        let owner = ctx.own_key(self.account.as_ref()).await?;
        let id = ctx.unique_id().await?;
        let token = NonFungible::<K> { id, issuer: ctx.me(), owner, details: self.details };
        let notary = ctx.notary(self.notary.as_ref()).await?;
        let builder = TransactionBuilder::new(notary.clone())
            .add_output(ctx.new_state(&token, &notary).await?)
            .add_command(Command::new(K::NAMES.issue, [ctx.me().owning_key]));
        let signed = ctx.build_and_sign(builder).await?;
        Ok(StateRef::new(finalise(&ctx, &signed, &[]).await?.id(), 0))
    }
}

/// A flow that gives a token to a node or an account. It returns the new state's reference.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(bound = "", rename_all = "camelCase", deny_unknown_fields)]
#[schemars(bound = "", rename = "Move")]
pub struct Move<K> {
    /// The reference of the token's state.
    pub token: StateRef,
    /// The account of this node that owns the token. Defaults to the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountName>,
    /// The legal name of the recipient's node.
    pub recipient: X500Name,
    /// The account on that node that receives the token. Defaults to the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recipient_account: Option<AccountName>,
    /// Whether the recipient receives under a fresh key, so that later holders cannot identify it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub to_fresh_key: bool,
    /// The kind of token.
    #[serde(skip)]
    pub kind: PhantomData<K>,
}

impl<K: NonFungibleKind> Flow for Move<K> {
    const NAME: &'static str = K::NAMES.move_flow;
    type Output = StateRef;

    async fn call(self, ctx: Context) -> Result<StateRef, FlowError> {
        let owner = ctx.own_key(self.account.as_ref()).await?;
        let mut recipient = ctx.owner_key(&self.recipient, self.recipient_account.as_ref()).await?;
        let (state, token) = lock::<K>(&ctx, self.token, &owner).await?;
        let mut sessions = Vec::new();
        if self.to_fresh_key {
            let (session, key) = fresh_key::request(&ctx, K::NAMES, &recipient).await?;
            sessions.push(session);
            recipient = key;
        } else if !ctx.is_host_of(&recipient) {
            sessions.push(ctx.session(&self.recipient).await?);
        }
        let builder = TransactionBuilder::new(state.state.notary.clone());
        let builder = add_move::<K>(builder, &state, &recipient)?;
        let mut signed = ctx.build_and_sign_as(builder, vec![token.owner]).await?;
        if self.to_fresh_key {
            signed = collect_signatures(&ctx, &signed, &sessions).await?;
        }
        Ok(StateRef::new(finalise(&ctx, &signed, &sessions).await?.id(), 0))
    }
}

/// The responder for [`Move`]. It accepts the tokens of an accepted issuer.
pub struct ReceiveMove<K>(PhantomData<K>);

impl<K: NonFungibleKind> Responder for ReceiveMove<K> {
    const INITIATED_BY: &'static str = K::NAMES.move_flow;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let ctx = &ctx;
        let check = |transaction: SignedTransaction| async move {
            check_received::<K>(ctx, transaction.wire()).await
        };
        receive_finality_if(ctx, &session, StatesToRecord::OnlyRelevant, check).await?;
        Ok(())
    }
}

/// Like [`ReceiveMove`], for a move to a fresh key.
pub struct ReceiveUnderFreshKey<K>(PhantomData<K>);

impl<K: NonFungibleKind> Responder for ReceiveUnderFreshKey<K> {
    const INITIATED_BY: &'static str = K::NAMES.fresh_move_flow;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let ctx = &ctx;
        let check = |transaction: ResolvedTransaction| async move {
            check_received::<K>(ctx, transaction.wire()).await
        };
        fresh_key::receive(ctx, &session, check).await
    }
}

async fn check_received<K: NonFungibleKind>(
    ctx: &Context,
    transaction: &WireTransaction,
) -> Result<(), FlowError> {
    K::NAMES.check_only_moves(transaction)?;
    match check_issuers::<K>(ctx, transaction).await?.is_empty() {
        true => Err(FlowError::failed(format!("the transaction gives {} nothing", ctx.me()))),
        false => Ok(()),
    }
}

/// A flow that ends a token that this node has issued. Another member first moves it back to this node.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(bound = "", deny_unknown_fields)]
#[schemars(bound = "", rename = "Redeem")]
pub struct Redeem<K> {
    /// The reference of the token's state.
    pub token: StateRef,
    /// The account of this node that owns the token. Defaults to the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<AccountName>,
    /// The kind of token.
    #[serde(skip)]
    pub kind: PhantomData<K>,
}

impl<K: NonFungibleKind> Flow for Redeem<K> {
    const NAME: &'static str = K::NAMES.redeem;
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let owner = ctx.own_key(self.account.as_ref()).await?;
        let (state, token) = lock::<K>(&ctx, self.token, &owner).await?;
        if token.issuer != ctx.me() {
            let issuer = token.issuer;
            return Err(FlowError::failed(format!(
                "only the issuer can redeem it; move it to {issuer}"
            )));
        }
        let command = Command::new(K::NAMES.redeem, [token.owner, ctx.me().owning_key]);
        let mut keys = command.signers.clone();
        keys.dedup();
        let builder = TransactionBuilder::new(state.state.notary.clone())
            .add_input(&state)
            .add_command(command);
        let signed = ctx.build_and_sign_as(builder, keys).await?;
        Ok(finalise(&ctx, &signed, &[]).await?.id())
    }
}
