//! The application that simulated nodes run: a small coin contract, and flows that use every kind
//! of operation.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::standard::{
    ResolvedTransaction, collect_signatures, finalise, receive_finality, receive_finality_if,
    receive_transaction, send_transaction, sign_transaction_as,
};
use quorate_flow::{
    App, Consent, Context, Finality, Flow, FlowError, FlowId, FlowRegistry, HostError, LockTarget,
    Recovered, Responder, Session, SideEffect, SignaturePolicy, StatesToRecord,
};
use quorate_identity::{PublicKey, SecureHash, X500Name};
use quorate_ledger::fresh_key::fresh_keys_of;
use quorate_ledger::schema::{Column, ColumnKind, MappedSchema, Mapper, SchemaChange};
use quorate_ledger::vault::{Cmp, Criteria, VaultQuery};
use quorate_ledger::{
    AccountName, AttachmentId, Command, Contract, ContractState, ContractViolation,
    LedgerTransaction, SignedTransaction, StateAndRef, StateRef, TransactionBuilder,
    TransactionState, TxId,
};
use quorate_runtime::tasks::lock;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::random;

#[derive(Clone, Debug, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub(crate) struct Coin {
    pub(crate) owner: PublicKey,
    pub(crate) amount: i64,
}

impl ContractState for Coin {
    const TYPE: &'static str = "sim.Coin";
    const CONTRACT: &'static str = "sim.Coins";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.owner.clone()]
    }
}

pub(crate) const ISSUE: &str = "sim.Issue";
pub(crate) const MOVE: &str = "sim.Move";

/// The last progress step of an [`Issue`] that could not lock its own coin.
pub(crate) const LOCK_MISSED: &str = "missed lock";

pub(crate) struct Coins;

impl Contract for Coins {
    fn name(&self) -> &str {
        Coin::CONTRACT
    }

    fn code(&self) -> SecureHash {
        SecureHash::sha256(b"sim.Coins")
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        let inputs = tx.inputs_of::<Coin>()?;
        let outputs = tx.outputs_of::<Coin>()?;
        let sum = |coins: &[Coin]| coins.iter().map(|coin| coin.amount).sum::<i64>();
        let owners = |coins: &[Coin]| -> BTreeSet<PublicKey> {
            coins.iter().map(|coin| coin.owner.clone()).collect()
        };
        ContractViolation::require(
            outputs.iter().all(|coin| coin.amount > 0),
            "a coin must have a positive amount",
        )?;
        if inputs.is_empty() {
            let signers = tx.signers_of(ISSUE);
            return ContractViolation::require(
                owners(&outputs).iter().all(|owner| signers.contains(owner)),
                "the issuer of a coin must sign",
            );
        }
        let signers = tx.signers_of(MOVE);
        ContractViolation::require(sum(&inputs) == sum(&outputs), "money is conserved")?;
        ContractViolation::require(
            owners(&inputs).iter().all(|owner| signers.contains(owner)),
            "every owner signs",
        )
    }
}

fn failed(error: impl std::fmt::Display) -> FlowError {
    FlowError::failed(error.to_string())
}

fn coin(state: &StateAndRef) -> Result<Coin, FlowError> {
    state.read().map_err(failed)
}

pub(crate) fn total_amount(states: &[StateAndRef]) -> Result<i64, FlowError> {
    states.iter().try_fold(0, |sum, state| Ok(sum + coin(state)?.amount))
}

/// The member that may request notarisation.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Submitter {
    Initiator,
    Any,
}

/// The coins of a node or of one of its accounts: those under its own key, or under its fresh keys.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Wallet {
    pub(crate) account: Option<AccountName>,
    pub(crate) is_fresh: bool,
}

impl Wallet {
    /// Returns the key that receives coins for this node's wallet.
    pub(crate) async fn key(&self, ctx: &Context) -> Result<PublicKey, FlowError> {
        let owner = ctx.own_key(self.account.as_ref()).await?;
        if !self.is_fresh {
            return Ok(owner);
        }
        let key = ctx.fresh_key(&owner).await?;
        lock(&OWNERS).insert(key.clone(), owner);
        Ok(key)
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Holder {
    pub(crate) node: X500Name,
    pub(crate) wallet: Wallet,
}

impl Holder {
    /// Returns the key of the node or the account.
    pub(crate) async fn key(&self, ctx: &Context) -> Result<PublicKey, FlowError> {
        ctx.owner_key(&self.node, self.wallet.account.as_ref()).await
    }
}

/// The owner of each fresh key that any member has created.
static OWNERS: Mutex<BTreeMap<PublicKey, PublicKey>> = Mutex::new(BTreeMap::new());

/// Returns the key for which a fresh key stands, or else `key`.
pub(crate) fn owner_of(key: &PublicKey) -> PublicKey {
    lock(&OWNERS).get(key).unwrap_or(key).clone()
}

/// Returns the text under which its host's table has the wallet of `key`.
pub(crate) fn wallet_of(key: &PublicKey) -> String {
    if key.is_fresh() { fresh_keys_of(&owner_of(key)) } else { key.to_string() }
}

/// Returns `key`, and the other keys of its wallet that own one of `coins`.
pub(crate) fn signers_of(key: &PublicKey, coins: &[StateAndRef]) -> Vec<PublicKey> {
    let owners = coins.iter().flat_map(|it| &it.state.participants);
    let own = owners.filter(|it| wallet_of(it) == wallet_of(key)).chain([key]);
    BTreeSet::from_iter(own.cloned()).into_iter().collect()
}

/// Each key with the transactions for which a flow has decided to use it.
static ORDERS: Mutex<BTreeSet<(PublicKey, TxId)>> = Mutex::new(BTreeSet::new());

pub(crate) fn has_ordered(key: &PublicKey, id: TxId) -> bool {
    lock(&ORDERS).contains(&(key.clone(), id))
}

/// Builds a transaction, and signs it for the wallet whose key is `me`.
pub(crate) async fn build_and_sign(
    ctx: &Context,
    me: &PublicKey,
    inputs: &[StateAndRef],
    outputs: &[(PublicKey, i64)],
    submitter: Submitter,
) -> Result<SignedTransaction, FlowError> {
    let code = ctx.contract(Coin::CONTRACT).await?.code;
    let notary = ctx.notaries().await?.remove(0).identity;
    let mut signers: BTreeSet<PublicKey> = BTreeSet::from([me.clone()]);
    let mut builder = TransactionBuilder::new(notary.clone());
    for input in inputs {
        signers.insert(coin(input)?.owner);
        builder = builder.add_input(input);
    }
    for (owner, amount) in outputs {
        let state = Coin { owner: owner.clone(), amount: *amount };
        builder = builder.add_output(TransactionState::new(&state, code, notary.clone()));
    }
    let total: i64 = outputs.iter().map(|(_, amount)| amount).sum();
    if total % 2 == 0 {
        // All transactions with the same total share this attachment.
        let receipt = format!("{total} coins").into_bytes();
        builder = builder.add_attachment(AttachmentId::of(&receipt));
        ctx.store_attachment(receipt).await?;
    }
    let kind = if inputs.is_empty() { ISSUE } else { MOVE };
    let mut command = Command::new(kind, signers);
    command.data = ctx.flow_id().as_bytes().to_vec();
    if inputs.is_empty() && total % 8 == 0 {
        // This is too large for an offer or a journal, so a receiver requests and stages it.
        command.data.resize(132 * 1024, 0);
    }
    if me.is_fresh() {
        // This names no submitter, and makes the transaction need its notary.
        builder = builder.submitter(me.clone());
    } else if submitter == Submitter::Initiator {
        builder = builder.submitter(ctx.me().owning_key);
    }
    let wire = ctx.build(builder.add_command(command)).await?;
    let unsigned = SignedTransaction::unsigned(wire);
    let keys = signers_of(me, inputs);
    lock(&ORDERS).extend(keys.iter().map(|key| (key.clone(), unsigned.id())));
    let signatures = ctx.sign(unsigned.wire(), keys).await?;
    unsigned.with_signatures(signatures).map_err(failed)
}

/// Returns the flow that built a transaction of coins.
pub(crate) fn flow_of(transaction: &SignedTransaction) -> Option<FlowId> {
    let command = &transaction.wire().commands()[0];
    let has_coins = [ISSUE, MOVE].contains(&command.kind.as_str());
    has_coins.then(|| FlowId::from_bytes(*command.data.first_chunk().unwrap()))
}

fn coins_of(owner: &PublicKey) -> Criteria {
    let owned = Criteria::column("coins", "owner_key", Cmp::Equal, wallet_of(owner));
    Criteria::of_type(Coin::TYPE).and(owned)
}

pub(crate) async fn lock_coins(
    ctx: &Context,
    owner: &PublicKey,
    at_least: i64,
) -> Result<Vec<StateAndRef>, FlowError> {
    let target =
        LockTarget::Sum { schema: "coins".to_owned(), column: "amount".to_owned(), at_least };
    ctx.lock_states(coins_of(owner), target, 50).await
}

fn with_change(
    mut outputs: Vec<(PublicKey, i64)>,
    owner: PublicKey,
    change: i64,
) -> Vec<(PublicKey, i64)> {
    if change > 0 {
        outputs.push((owner, change));
    }
    outputs
}

/// Issues a coin to this node or to one of its accounts.
#[derive(Serialize, Deserialize)]
pub(crate) struct Issue {
    pub(crate) wallet: Wallet,
    pub(crate) amount: i64,
}

impl Flow for Issue {
    const NAME: &'static str = "sim.Issue";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let me = self.wallet.key(&ctx).await?;
        let outputs = [(me.clone(), self.amount)];
        let tx = build_and_sign(&ctx, &me, &[], &outputs, Submitter::Initiator).await?;
        let id = finalise(&ctx, &tx, &[]).await?.id();
        // No other flow can take the coin first, unless the node records a notarised issuance while
        // this flow is paused or slow. The history checks that this is the cause of a missed lock.
        let target = LockTarget::References(vec![StateRef::new(id, 0)]);
        match ctx.lock_states(Criteria::unconsumed(), target, 1).await {
            Err(FlowError::Insufficient { .. }) if tx.wire().needs_notary() => {
                ctx.progress(LOCK_MISSED)
            }
            locked => drop(locked?),
        }
        // A state can be read as soon as it is recorded.
        let outputs = ctx.states(vec![StateRef::new(id, 0)]).await?;
        assert_eq!(total_amount(&outputs)?, self.amount);
        Ok(id)
    }
}

/// Replaces coins with a single one, in a transaction that has no counterparty.
#[derive(Serialize, Deserialize)]
pub(crate) struct Merge {
    pub(crate) wallet: Wallet,
    pub(crate) at_least: i64,
}

impl Flow for Merge {
    const NAME: &'static str = "sim.Merge";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let me = self.wallet.key(&ctx).await?;
        let coins = lock_coins(&ctx, &me, self.at_least).await?;
        let outputs = [(me.clone(), total_amount(&coins)?)];
        let tx = build_and_sign(&ctx, &me, &coins, &outputs, Submitter::Initiator).await?;
        Ok(finalise(&ctx, &tx, &[]).await?.id())
    }
}

/// Pays the same amount to each of several parties.
#[derive(Serialize, Deserialize)]
pub(crate) struct Pay {
    pub(crate) wallet: Wallet,
    pub(crate) to: Vec<Holder>,
    /// A member that receives the transaction before notarisation, but none of its outputs.
    pub(crate) observer: Option<X500Name>,
    pub(crate) amount: i64,
    /// Selects coins without soft-locking them, so that other flows may spend them concurrently.
    pub(crate) skip_locking: bool,
    pub(crate) submitter: Submitter,
}

impl Flow for Pay {
    const NAME: &'static str = "sim.Pay";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let (tx, sessions) = self.propose(&ctx).await?;
        Ok(finalise(&ctx, &tx, &sessions).await?.id())
    }
}

/// A transaction that lacks only the notary's signature, and the sessions with its parties.
pub(crate) type Proposal = (SignedTransaction, Vec<Session>);

impl Pay {
    pub(crate) async fn propose(&self, ctx: &Context) -> Result<Proposal, FlowError> {
        ctx.progress("taking coins");
        let me = self.wallet.key(ctx).await?;
        let total = self.amount * self.to.len() as i64;
        let coins = if self.skip_locking {
            let requested = Criteria::unconsumed().and(coins_of(&me));
            let page = ctx.query(VaultQuery::new(requested)).await?;
            let mut coins = Vec::new();
            for found in page.states {
                if total_amount(&coins)? < total {
                    coins.push(found.state);
                }
            }
            let available = total_amount(&coins)?;
            if available < total {
                return Err(FlowError::Insufficient { wanted: total, available });
            }
            coins
        } else {
            lock_coins(ctx, &me, total).await?
        };
        ctx.progress("paying");
        let mut outputs = Vec::new();
        let mut sessions = Vec::new();
        for payee in &self.to {
            outputs.push((payee.key(ctx).await?, self.amount));
            sessions.push(ctx.session(&payee.node).await?);
        }
        if let Some(observer) = &self.observer {
            sessions.push(ctx.session(observer).await?);
        }
        let outputs = with_change(outputs, me.clone(), total_amount(&coins)? - total);
        Ok((build_and_sign(ctx, &me, &coins, &outputs, self.submitter).await?, sessions))
    }
}

/// Whether a transaction is final, according to the responders of each member. A node does not store
/// the results of responders.
static VERDICTS: Mutex<Vec<(X500Name, TxId, bool)>> = Mutex::new(Vec::new());

pub(crate) fn verdicts_of(member: &X500Name) -> Vec<(TxId, bool)> {
    let verdicts = lock(&VERDICTS);
    let own = verdicts.iter().filter(|(name, ..)| name == member);
    own.map(|(_, id, is_final)| (*id, *is_final)).collect()
}

fn note_verdict(
    ctx: &Context,
    id: TxId,
    result: Result<SignedTransaction, FlowError>,
) -> Result<(), FlowError> {
    if !matches!(result, Err(FlowError::InDoubt { .. })) {
        lock(&VERDICTS).push((ctx.me().name, id, result.is_ok()));
    }
    result.map(drop)
}

struct PayResponder;

impl Responder for PayResponder {
    const INITIATED_BY: &'static str = Pay::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let offered = OnceLock::new();
        let accept = |tx: SignedTransaction| {
            offered.get_or_init(|| tx.id());
            std::future::ready(Ok(()))
        };
        let result =
            receive_finality_if(&ctx, &session, StatesToRecord::OnlyRelevant, accept).await;
        // The node refuses this after `accept`, and so has not agreed. The payer can still notarise it.
        let is_refused = matches!(&result, Err(FlowError::Failed(it)) if it.contains("no account"));
        match offered.get().filter(|_| !is_refused) {
            Some(id) => note_verdict(&ctx, *id, result),
            None => result.map(drop),
        }
    }
}

/// Pays each of several parties and is paid by each, in one transaction that all of them sign.
#[derive(Serialize, Deserialize)]
pub(crate) struct Swap {
    pub(crate) wallet: Wallet,
    pub(crate) with: Vec<Holder>,
    pub(crate) give: i64,
    pub(crate) take: i64,
}

impl Flow for Swap {
    const NAME: &'static str = "sim.Swap";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let (tx, sessions) = self.propose(&ctx, Submitter::Initiator).await?;
        Ok(finalise(&ctx, &tx, &sessions).await?.id())
    }
}

impl Swap {
    pub(crate) async fn propose(
        &self,
        ctx: &Context,
        submitter: Submitter,
    ) -> Result<Proposal, FlowError> {
        let me = self.wallet.key(ctx).await?;
        let total = self.give * self.with.len() as i64;
        let mut inputs = lock_coins(ctx, &me, total).await?;
        let mut outputs = with_change(Vec::new(), me.clone(), total_amount(&inputs)? - total);
        let mut sessions = Vec::new();
        for holder in &self.with {
            let known = holder.key(ctx).await?;
            let (session, (sent, theirs)) = request_coins(ctx, holder, self.take).await?;
            let them = if holder.wallet.is_fresh { sent } else { known };
            outputs.extend([(them.clone(), self.give), (me.clone(), self.take)]);
            outputs = with_change(outputs, them, total_amount(&theirs)? - self.take);
            inputs.extend(theirs);
            sessions.push(session);
        }
        let tx = build_and_sign(ctx, &me, &inputs, &outputs, submitter).await?;
        Ok((collect_signatures(ctx, &tx, &sessions).await?, sessions))
    }
}

/// The key that receives for a wallet, and some of the wallet's coins.
pub(crate) type Offer = (PublicKey, Vec<StateAndRef>);

/// Starts the responder of a swap, and receives its offer.
pub(crate) async fn request_coins(
    ctx: &Context,
    holder: &Holder,
    amount: i64,
) -> Result<(Session, Offer), FlowError> {
    let session = ctx.session_for(&holder.node, Swap::NAME).await?;
    let (key, coins): Offer = session.send_and_receive(&(&holder.wallet, amount)).await?;
    let producers: BTreeSet<TxId> = coins.iter().map(|state| state.reference.tx).collect();
    for _ in producers {
        let received = receive_transaction(ctx, &session, SignaturePolicy::All).await?;
        ctx.record(vec![received.transaction], StatesToRecord::None, Finality::Final).await?;
    }
    Ok((session, (key, coins)))
}

/// Locks the coins for the responder's side of a swap, and sends them with their transactions.
pub(crate) async fn offer_coins(ctx: &Context, session: &Session) -> Result<Offer, FlowError> {
    let (wallet, requested): (Wallet, i64) = session.receive().await?;
    let owner = wallet.key(ctx).await?;
    let coins = match lock_coins(ctx, &owner, requested).await {
        // Converts the error, because `Insufficient` is not disclosed to the counterparty.
        Err(FlowError::Insufficient { .. }) => return Err(failed("not enough")),
        taken => taken?,
    };
    session.send(&(&owner, &coins)).await?;
    let producers: BTreeSet<TxId> = coins.iter().map(|state| state.reference.tx).collect();
    for tx in ctx.transactions(producers.into_iter().collect()).await? {
        send_transaction(ctx, session, &tx).await?;
    }
    Ok((owner, coins))
}

struct SwapResponder;

impl Responder for SwapResponder {
    const INITIATED_BY: &'static str = Swap::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let (owner, coins) = offer_coins(&ctx, &session).await?;
        let keys = signers_of(&owner, &coins);
        // It ignores the other inputs, so only the choice of the key protects this node's others.
        let check = |tx: ResolvedTransaction| {
            let has_coins = coins.iter().all(|coin| tx.wire().inputs().contains(&coin.reference));
            lock(&ORDERS).extend(keys.iter().filter(|_| has_coins).map(|it| (it.clone(), tx.id())));
            let refusal = || failed("these are not the coins we offered");
            std::future::ready(has_coins.then_some(()).ok_or_else(refusal))
        };
        let tx = sign_transaction_as(&ctx, &session, keys.clone(), check).await?;
        let states = StatesToRecord::OnlyRelevant;
        note_verdict(&ctx, tx.id(), receive_finality(&ctx, &session, Some(tx.id()), states).await)
    }
}

/// Finalises any valid transaction for the peer, as a careless application might.
pub(crate) struct Relay;

impl Responder for Relay {
    const INITIATED_BY: &'static str = "sim.Relay";

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let received = receive_transaction(&ctx, &session, SignaturePolicy::AllButNotary).await?;
        finalise(&ctx, &received.transaction, &[session]).await.map(drop)
    }
}

/// Tries to spend the same coins twice, which the notary must detect.
#[derive(Serialize, Deserialize)]
pub(crate) struct Cheat {
    pub(crate) wallet: Wallet,
}

impl Flow for Cheat {
    const NAME: &'static str = "sim.Cheat";
    type Output = TxId;

    async fn call(self, ctx: Context) -> Result<TxId, FlowError> {
        let me = self.wallet.key(&ctx).await?;
        let coins = lock_coins(&ctx, &me, 1).await?;
        let outputs = [(me.clone(), total_amount(&coins)?)];
        let first = build_and_sign(&ctx, &me, &coins, &outputs, Submitter::Initiator).await?;
        let second = build_and_sign(&ctx, &me, &coins, &outputs, Submitter::Initiator).await?;
        let id = finalise(&ctx, &first, &[]).await?.id();
        match finalise(&ctx, &second, &[]).await {
            Err(FlowError::Notary { .. }) => Ok(id),
            // A key succession between the two spends also refuses the second.
            Err(FlowError::Coded { code, .. }) if code == "quorate.CutOff" => Ok(id),
            Ok(_) => panic!("the notary has missed a double spend"),
            Err(other) => Err(other),
        }
    }
}

/// Sleeps, performs side effects and runs a sub-flow.
#[derive(Serialize, Deserialize)]
pub(crate) struct Chores {
    pub(crate) sleeps_ms: Vec<u64>,
    /// The number of times that the flow reads the clock.
    pub(crate) clock_reads: u32,
}

/// The argument and the result of a side effect.
pub(crate) type EffectRecord = (String, u64);

const RING: &str = "sim.Ring";

/// The side effect with which a hostile member keeps a transaction outside its node.
pub(crate) const KEEP: &str = "sim.Keep";

/// The world outside the ledger. Holds the argument of each idempotency key, and its number of uses.
#[derive(Default)]
pub(crate) struct Effects(Mutex<BTreeMap<String, (Value, u64)>>);

impl Effects {
    pub(crate) fn has_returned(&self, (nonce, response): &EffectRecord) -> bool {
        lock(&self.0).values().any(|(argument, uses)| argument == nonce && response <= uses)
    }

    /// Returns the most completely signed copy of each transaction that the hostile member has kept.
    pub(crate) fn kept_transactions(&self) -> Vec<SignedTransaction> {
        let effects = lock(&self.0);
        let kept = effects.values().filter_map(|it| serde_json::from_value(it.0.clone()).ok());
        let mut kept: Vec<SignedTransaction> = kept.collect();
        kept.sort_by_key(|it| (it.id(), it.missing_signers().len()));
        kept.dedup_by_key(|it| it.id());
        kept
    }
}

impl SideEffect for Effects {
    fn perform(
        &self,
        key: String,
        argument: Value,
    ) -> Pin<Box<dyn Future<Output = Result<Value, HostError>> + Send>> {
        let mut effects = lock(&self.0);
        let (first, uses) = effects.entry(key.clone()).or_insert((argument.clone(), 0));
        assert_eq!(*first, argument, "the side effect {key} ran with different arguments");
        *uses += 1;
        let result = match *uses == 1 && random::chance(200) {
            true => Err(HostError::Transient("the simulated service is busy".to_owned())),
            false => Ok(Value::from(*uses)),
        };
        Box::pin(std::future::ready(result))
    }
}

async fn run_effect(ctx: &Context) -> Result<EffectRecord, FlowError> {
    // The nonce would differ on a retry if it were not durable before the side effect runs.
    let nonce = SecureHash::sha256(&ctx.entropy().await?).to_string();
    let response: u64 = ctx.side_effect(RING, &nonce).await?;
    Ok((nonce, response))
}

impl Flow for Chores {
    const NAME: &'static str = "sim.Chores";
    type Output = Vec<EffectRecord>;

    async fn call(self, ctx: Context) -> Result<Vec<EffectRecord>, FlowError> {
        let mut effects = Vec::new();
        let mut before = ctx.now().await?;
        for (i, sleep_ms) in self.sleeps_ms.iter().enumerate() {
            ctx.progress(&format!("nap {i}"));
            ctx.sleep(Duration::from_millis(*sleep_ms)).await?;
            let now = ctx.now().await?;
            assert!(now >= before + Duration::from_millis(*sleep_ms), "a sleep has ended early");
            before = now;
            effects.push(run_effect(&ctx).await?);
            effects.extend(ctx.sub_flow(Subchore {}).await?);
        }
        for _ in 0..self.clock_reads {
            let now = ctx.now().await?;
            assert!(now >= before, "time has run backwards");
            before = now;
        }
        Ok(effects)
    }
}

#[derive(Serialize, Deserialize)]
struct Subchore {}

impl Flow for Subchore {
    const NAME: &'static str = "sim.Subchore";
    const STARTABLE_BY_RPC: bool = false;
    type Output = Vec<EffectRecord>;

    async fn call(self, ctx: Context) -> Result<Vec<EffectRecord>, FlowError> {
        Ok(vec![run_effect(&ctx).await?, run_effect(&ctx).await?])
    }
}

/// The message pattern between the two flows of a chat.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum ChatMode {
    /// The initiator waits for the response to each question.
    Alternating,
    /// The initiator sends all questions before it reads any response.
    Burst,
    /// The responder fails at the question with this number.
    ResponderFails(u64),
    /// The initiator fails at the question with this number.
    InitiatorFails(u64),
    /// The initiator closes the session and keeps running.
    Close,
    /// The initiator sends a last question and finishes without waiting for the response.
    TrailingSend,
    /// The initiator waits this many milliseconds for each response, and the responder is slow.
    WithTimeout(u64),
    /// No responder is registered for the session.
    NoResponder,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Chat {
    pub(crate) with: X500Name,
    pub(crate) questions: u64,
    pub(crate) mode: ChatMode,
}

/// A wrong response means that a message was lost, duplicated or reordered.
#[track_caller]
fn check_response(response: u64, question: u64) {
    assert_eq!(response, question * 2 + 1, "the response to question {question}");
}

impl Flow for Chat {
    const NAME: &'static str = "sim.Chat";
    type Output = String;

    async fn call(self, ctx: Context) -> Result<String, FlowError> {
        if self.mode == ChatMode::NoResponder {
            let session = ctx.session_for(&self.with, "sim.Nobody").await?;
            session.send_and_receive::<_, u64>(&1).await?;
            return Ok("answered".to_owned());
        }
        let session = ctx.session(&self.with).await?;
        session.send(&self.mode).await?;
        if self.mode == ChatMode::Burst {
            for question in 0..self.questions {
                session.send(&question).await?;
            }
            ctx.sleep(Duration::from_millis(20)).await?;
            for question in 0..self.questions {
                check_response(session.receive().await?, question);
            }
            return Ok("done".to_owned());
        }
        for question in 0..self.questions {
            if self.mode == ChatMode::InitiatorFails(question) {
                return Err(failed("enough"));
            }
            session.send(&question).await?;
            let response = match self.mode {
                ChatMode::WithTimeout(wait) => {
                    match session.receive_within(Duration::from_millis(wait)).await {
                        Err(FlowError::TimedOut { .. }) => return Ok("timed out".to_owned()),
                        response => response?,
                    }
                }
                _ => session.receive().await?,
            };
            check_response(response, question);
        }
        if self.mode == ChatMode::TrailingSend {
            session.send(&self.questions).await?;
        }
        if self.mode == ChatMode::Close {
            session.close().await?;
            assert!(session.receive_bytes().await.is_err(), "a closed session has a message");
            ctx.sleep(Duration::from_millis(50)).await?;
        }
        Ok("done".to_owned())
    }
}

struct ChatResponder;

impl Responder for ChatResponder {
    const INITIATED_BY: &'static str = Chat::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let mode: ChatMode = session.receive().await?;
        loop {
            let question: u64 = match session.receive().await {
                Err(FlowError::SessionEnded { .. }) => return Ok(()),
                question => question?,
            };
            if mode == ChatMode::ResponderFails(question) {
                return Err(failed("no more"));
            }
            if let ChatMode::WithTimeout(wait) = mode {
                ctx.sleep(Duration::from_millis(wait / 2 + question * 7)).await?;
            }
            session.send(&(question * 2 + 1)).await?;
        }
    }
}

/// Asks a slow peer, and waits a limited time for the answer.
#[derive(Serialize, Deserialize)]
pub(crate) struct Ask {
    pub(crate) with: X500Name,
    /// Identifies the answer in the inbox, and the flow's result.
    pub(crate) token: u64,
    pub(crate) delay_ms: u64,
    pub(crate) timeout_ms: u64,
}

const ANSWER: &str = "the answer to ";
const TIMED_OUT: &str = "no answer to ";

fn token_after(prefix: &str, bytes: &[u8]) -> Option<u64> {
    let start = bytes.windows(prefix.len()).position(|it| it == prefix.as_bytes())? + prefix.len();
    u64::from_str_radix(str::from_utf8(bytes.get(start..start + 16)?).ok()?, 16).ok()
}

/// Returns the token of the [`Ask`] that a message answers.
pub(crate) fn answer_in(envelope: &[u8]) -> Option<u64> {
    token_after(ANSWER, &envelope[..envelope.len().min(1_000)])
}

impl Ask {
    /// Returns the flow's token if `result` says that it has timed out.
    pub(crate) fn timed_out_token(result: &str) -> Option<u64> {
        token_after(TIMED_OUT, result.as_bytes())
    }
}

impl Flow for Ask {
    const NAME: &'static str = "sim.Ask";
    type Output = String;

    async fn call(self, ctx: Context) -> Result<String, FlowError> {
        let session = ctx.session(&self.with).await?;
        session.send(&(self.token, self.delay_ms)).await?;
        match session.receive_within::<String>(Duration::from_millis(self.timeout_ms)).await {
            Err(FlowError::TimedOut { .. }) => Ok(format!("{TIMED_OUT}{:016x}", self.token)),
            answer => answer.map(|_| "answered".to_owned()),
        }
    }
}

struct AskResponder;

impl Responder for AskResponder {
    const INITIATED_BY: &'static str = Ask::NAME;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let (token, delay_ms): (u64, u64) = session.receive().await?;
        ctx.sleep(Duration::from_millis(delay_ms)).await?;
        session.send(&format!("{ANSWER}{token:016x}")).await
    }
}

pub(crate) struct SimulatedApp(pub(crate) Arc<Effects>);

impl App for SimulatedApp {
    fn name(&self) -> &str {
        "simulated"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        vec![Arc::new(Coins)]
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        let columns = vec![
            Column::required("amount", ColumnKind::BigInt),
            Column::required("owner_key", ColumnKind::Text),
        ];
        vec![MappedSchema {
            name: "coins",
            table: "coins",
            versions: vec![SchemaChange::AddTable { columns }],
            map: Mapper::new(|state: &TransactionState| {
                let Coin { owner, amount } = state.read().ok()?;
                Some(vec![amount.into(), owner.to_string().into()])
            }),
            state_types: vec![Coin::TYPE],
        }]
    }

    /// The responders accept every coin.
    fn check_recovered(&self, _: Recovered<'_>) -> Result<Consent, FlowError> {
        Ok(Consent::default())
    }

    fn side_effects(&self) -> Vec<(&'static str, Arc<dyn SideEffect>)> {
        vec![(RING, self.0.clone()), (KEEP, self.0.clone())]
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        registry
            .flow::<Issue>()
            .flow::<Merge>()
            .flow::<Pay>()
            .responder::<PayResponder>()
            .flow::<Swap>()
            .responder::<SwapResponder>()
            .responder::<Relay>()
            .flow::<Cheat>()
            .flow::<Chores>()
            .flow::<Subchore>()
            .flow::<Ask>()
            .responder::<AskResponder>()
            .flow::<Chat>()
            .responder::<ChatResponder>();
    }
}
