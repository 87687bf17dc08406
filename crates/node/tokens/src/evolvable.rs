//! Evolvable token types: the terms of a unit, such as a share's dividend, which its issuer can change.
//!
//! The terms are a state of their own, so a change needs no holder's signature. A token points to it
//! with its issuer and its unit. A flow gets the current state from the issuer with [`fetch`], and adds
//! it to a transaction as a reference state. The notary then refuses outdated terms. The application's
//! contract reads them with [`referenced`].
//!
//! Every member can fetch the terms. Holders trust the issuer to keep only one state for each unit.

use std::marker::PhantomData;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::standard::{finalise, receive_states, send_states};
use quorate_flow::{Context, Flow, FlowError, FlowRegistry, Responder, Session, StateType};
use quorate_identity::{Party, PublicKey, X500Name};
use quorate_ledger::schema::{Column, ColumnKind, MappedSchema, Mapper, SchemaChange};
use quorate_ledger::vault::{Cmp, Criteria};
use quorate_ledger::{
    Command, Contract, ContractState, ContractViolation, LedgerTransaction, StateAndRef, StateRef,
    TimeWindow, Timestamp, TransactionBuilder, contract_of,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::kind::{Kind, Names, Value};
use crate::unit::Unit;

const ISSUER_KEY: &str = "issuer_key";

/// Declares a kind of evolvable token type.
///
/// ```
/// use quorate_flow::prelude::*;
/// use quorate_tokens::{EvolvableKind, Names, Symbol, evolvable, names};
///
/// #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
/// struct Share;
///
/// impl EvolvableKind for Share {
///     const NAMES: Names = names!("stock", "Dividend", "stock_dividends");
///     type Unit = Symbol;
///     /// The dividend for one share, in pence.
///     type Terms = i64;
/// }
///
/// async fn dividend(ctx: &Context, company: &Party, unit: Symbol) -> Result<i64, FlowError> {
///     let (_state, current) = evolvable::fetch::<Share>(ctx, company, unit).await?;
///     Ok(current.terms)
/// }
/// ```
pub trait EvolvableKind: Kind {
    /// The names of the kind's contract, command, flows and table. They must differ from the tokens'.
    const NAMES: Names;
    /// The unit of the tokens that the terms describe.
    type Unit: Unit;
    /// The terms.
    type Terms: Value;
}

/// A state with the current terms of one issuer's unit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
#[serde(bound = "", deny_unknown_fields)]
pub struct TokenType<K: EvolvableKind> {
    /// The issuer of the tokens, which alone can change the terms.
    pub issuer: Party,
    /// The unit of the tokens.
    pub unit: K::Unit,
    /// The terms.
    pub terms: K::Terms,
}

impl<K: EvolvableKind> ContractState for TokenType<K> {
    const TYPE: &'static str = K::NAMES.state_type;
    const CONTRACT: &'static str = K::NAMES.contract;

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.issuer.owning_key.clone()]
    }
}

impl<K: EvolvableKind> TokenType<K> {
    fn describes(&self, issuer: &Party, unit: K::Unit) -> bool {
        self.issuer == *issuer && self.unit == unit
    }
}

/// Returns the contract, for [`App::contracts`](quorate_flow::App::contracts).
pub fn contract<K: EvolvableKind>() -> Arc<dyn Contract> {
    contract_of::<TokenType<K>>(verify::<K>)
}

/// Returns the state type, for [`App::states`](quorate_flow::App::states).
pub fn state_type<K: EvolvableKind>() -> StateType {
    let columns = vec![K::NAMES.unit_column, ISSUER_KEY];
    let text = |name: &&'static str| Column::required(name, ColumnKind::Text);
    StateType::of::<TokenType<K>>().with_table(MappedSchema {
        name: K::NAMES.schema,
        table: K::NAMES.table,
        versions: vec![
            SchemaChange::AddTable { columns: columns.iter().map(text).collect() },
            SchemaChange::AddIndex { name: "by_unit", columns },
        ],
        state_types: vec![K::NAMES.state_type],
        map: Mapper::new(|state| {
            let TokenType::<K> { issuer, unit, .. } = state.read().ok()?;
            Some(vec![unit.to_string().into(), issuer.owning_key.to_string().into()])
        }),
    })
}

/// Registers [`Define`], [`Terms`] and the responder for [`fetch`].
pub fn register_flows<K: EvolvableKind>(registry: &mut FlowRegistry) {
    registry
        .flow_with_schema::<Define<K>>()
        .flow_with_schema::<Terms<K>>()
        .responder::<SendTerms<K>>();
}

fn verify<K: EvolvableKind>(tx: &LedgerTransaction) -> Result<(), ContractViolation> {
    if let Some(other) = K::NAMES.commands(tx).find(|it| it.kind != K::NAMES.issue) {
        return Err(K::NAMES.unknown_command(&other.kind));
    }
    let [new] = &tx.outputs_of::<TokenType<K>>()?[..] else {
        return Err(ContractViolation::new("a transaction must define exactly one token type"));
    };
    ContractViolation::require(
        tx.inputs_of::<TokenType<K>>()?.iter().all(|old| old.describes(&new.issuer, new.unit)),
        "a token type must keep its issuer and its unit",
    )?;
    ContractViolation::require(
        tx.signers_of(K::NAMES.issue).contains(&new.issuer.owning_key),
        "the issuer must sign the terms of a token type",
    )
}

/// Returns the terms of `issuer`'s `unit` from the reference states of a transaction.
///
/// # Errors
/// Returns a violation unless the transaction refers to exactly one such state.
pub fn referenced<K: EvolvableKind>(
    tx: &LedgerTransaction,
    issuer: &Party,
    unit: K::Unit,
) -> Result<K::Terms, ContractViolation> {
    let mut types = tx.references_of::<TokenType<K>>()?;
    types.retain(|it| it.describes(issuer, unit));
    match <[_; 1]>::try_from(types) {
        Ok([found]) => Ok(found.terms),
        Err(_) => Err(ContractViolation::new(format!(
            "the transaction must refer to the terms of {unit} issued by {issuer}"
        ))),
    }
}

/// Returns this node's states for `unit`, oldest first. Only concurrent definitions leave several.
async fn own_types<K: EvolvableKind>(
    ctx: &Context,
    unit: K::Unit,
) -> Result<Vec<(StateAndRef, TokenType<K>)>, FlowError> {
    let equals =
        |column, value: String| Criteria::column(K::NAMES.schema, column, Cmp::Equal, value);
    let issuer = equals(ISSUER_KEY, ctx.me().owning_key.to_string());
    ctx.query_of(equals(K::NAMES.unit_column, unit.to_string()).and(issuer)).await
}

async fn own_type<K: EvolvableKind>(
    ctx: &Context,
    unit: K::Unit,
) -> Result<(StateAndRef, TokenType<K>), FlowError> {
    let latest = own_types::<K>(ctx, unit).await?.pop();
    latest.ok_or_else(|| FlowError::failed(format!("{} has not defined {unit}", ctx.me())))
}

/// Returns the current state for `issuer`'s `unit`, with its decoded value. It asks the issuer's node,
/// and waits until that responds. A package can fetch only its own application's types.
///
/// # Errors
/// Fails if the issuer has not defined the unit.
pub async fn fetch<K: EvolvableKind>(
    ctx: &Context,
    issuer: &Party,
    unit: K::Unit,
) -> Result<(StateAndRef, TokenType<K>), FlowError> {
    // This node asks itself too, because the flow of a limited RPC user cannot query its states.
    let session = ctx.session_for(&issuer.name, K::NAMES.terms_flow).await?;
    session.send(&unit).await?;
    let state = receive_states(ctx, &session).await?.pop();
    let found = state.and_then(|state| Some((state.read::<TokenType<K>>().ok()?, state)));
    match found {
        Some((value, state)) if value.describes(issuer, unit) => Ok((state, value)),
        _ => Err(session.malformed("a token type", "it has sent another state")),
    }
}

struct SendTerms<K>(PhantomData<K>);

impl<K: EvolvableKind> Responder for SendTerms<K> {
    const INITIATED_BY: &'static str = K::NAMES.terms_flow;

    async fn call(ctx: Context, session: Session) -> Result<(), FlowError> {
        let (state, _) = own_type::<K>(&ctx, session.receive().await?).await?;
        send_states(&ctx, &session, &[state.reference]).await
    }
}

/// A flow that sets or replaces the terms of a unit that this node issues. It returns the new state's
/// reference. Its name ends in `Issue`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(bound = "", deny_unknown_fields)]
#[schemars(bound = "", rename = "Define")]
pub struct Define<K: EvolvableKind> {
    /// The unit.
    pub unit: K::Unit,
    /// The new terms.
    pub terms: K::Terms,
    /// The legal name of the notary of a new unit. Defaults to the network's oldest notary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notary: Option<X500Name>,
}

impl<K: EvolvableKind> Flow for Define<K> {
    const NAME: &'static str = K::NAMES.issue;
    type Output = StateRef;

    async fn call(self, ctx: Context) -> Result<StateRef, FlowError> {
        let new = TokenType::<K> { issuer: ctx.me(), unit: self.unit, terms: self.terms };
        let defined = define(&ctx, &new, self.notary.as_ref()).await?;
        // The first definition has no input, so a concurrent one would stay valid beside it.
        match own_types::<K>(&ctx, self.unit).await?.len() {
            ..=1 => Ok(defined),
            _ => define(&ctx, &new, None).await,
        }
    }
}

/// Replaces all of this node's states for a unit with `new`.
async fn define<K: EvolvableKind>(
    ctx: &Context,
    new: &TokenType<K>,
    notary: Option<&X500Name>,
) -> Result<StateRef, FlowError> {
    let old = own_types::<K>(ctx, new.unit).await?;
    let output = match old.first() {
        Some((state, _)) => state.successor(new),
        None => ctx.new_state(new, &ctx.notary(notary).await?).await?,
    };
    let mut builder = TransactionBuilder::new(output.notary.clone())
        .add_output(output)
        .add_command(Command::new(K::NAMES.issue, new.participants()));
    for (state, _) in &old {
        builder = builder.add_input(state);
    }
    if old.is_empty() {
        // Without the notary's signature, no holder could refer to it once the issuer's key is replaced.
        builder = builder.time_window(TimeWindow::from_time(Timestamp::EPOCH));
    }
    let signed = ctx.build_and_sign(builder).await?;
    Ok(StateRef::new(finalise(ctx, &signed, &[]).await?.id(), 0))
}

/// A flow that [fetches](fetch) the current terms of a unit.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(bound = "", deny_unknown_fields)]
#[schemars(bound = "", rename = "Terms")]
pub struct Terms<K: EvolvableKind> {
    /// The legal name of the issuer.
    pub issuer: X500Name,
    /// The unit.
    pub unit: K::Unit,
}

impl<K: EvolvableKind> Flow for Terms<K> {
    const NAME: &'static str = K::NAMES.terms_flow;
    type Output = K::Terms;

    async fn call(self, ctx: Context) -> Result<K::Terms, FlowError> {
        let issuer = ctx.party(&self.issuer).await?;
        Ok(fetch::<K>(&ctx, &issuer, self.unit).await?.1.terms)
    }
}
